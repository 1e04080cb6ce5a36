"""How submitted jobs appear in the GCS tables.

Role: pure. The state machine knows nothing of submissions. Each has a detached supervisor actor, and a placeholder in
the job table to which that actor and its packages belong. `admin/job_records.py` has their key-value records.
"""

from __future__ import annotations

from ftray.gcs.state.lifecycle import restarts_left
from ftray.gcs.state.namespaces import JOB_SUPERVISORS
from ftray.gcs.state.store import Store
from ftray.gcs.state.tables import ActorState, JobRecord, kv_key

NAMESPACE = "_ftray_jobs"
"""The namespace of supervisors and placeholders. Lists of jobs leave placeholders out."""
SUPERVISOR = "JobSupervisor"
"""The class name of supervisors."""
STOP = b"x"
"""In the key of a stop request, between the submission id with its NUL and the supervisor's actor id."""
STOPPED_REASON = "it was stopped by request"
"""The reason in the cause of a stopped job."""
GRACE_S_MAX = 86_400


def was_stopped(job: JobRecord) -> bool:
    """Whether the job's driver was stopped by request."""
    return job.cause is not None and job.cause.reason == STOPPED_REASON


def check_grace(grace_s: object) -> float:
    """The time between a stopped job's SIGTERM and SIGKILL. Raises ValueError."""
    if isinstance(grace_s, bool) or not isinstance(grace_s, int | float) or not 0 <= grace_s <= GRACE_S_MAX:
        raise ValueError(f"the grace time must be from 0 to {GRACE_S_MAX:,} seconds, not {grace_s!r:.40}")
    return float(grace_s)


def is_restartable(store: Store, job: JobRecord) -> bool:
    """Whether the driver belongs to a submission that starts again if its node dies."""
    entry = store.kv.get(kv_key(JOB_SUPERVISORS, job.job_id))
    supervisor = store.actors.get(entry.value) if entry is not None else None
    return supervisor is not None and supervisor.state is ActorState.ALIVE and restarts_left(supervisor)
