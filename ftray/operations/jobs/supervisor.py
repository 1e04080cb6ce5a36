"""The supervisor of a submitted job: a detached actor that runs the entrypoint and records the outcome.

Role: shell, in a worker. The actor machinery provides placement, resources, the runtime environment, fencing and
restarts. The supervisor has no methods: it works in a thread, and learns of a stop request by watching the GCS.

Rules:
- It stores the submission itself if the head died before doing so, and exits if another submission has the id.
- It records an attempt before it starts the entrypoint. So `max_restarts` also limits the moves of a drain, which cost
  an actor no restart.
- It finishes the jobs of earlier drivers before it starts the entrypoint, so their actors' names are free.
- A driver fails when its node does. So a failure counts only if the node still responds and this incarnation is the
  current one.
"""

from __future__ import annotations

import math
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, NoReturn

import msgspec

from ftray.base.ids import host_of
from ftray.base.wire.node_queries import ReadJobLog
from ftray.base.wire.text import last_drawn
from ftray.driver.submitted import JOB_VARIABLE, JobLink, shared_file
from ftray.exceptions import GcsUnavailableError
from ftray.gcs.state.commands import DeathCauseRecord, FinishJob
from ftray.gcs.state.namespaces import JOB_LOG_TAILS, JOB_SUBMISSIONS
from ftray.gcs.state.submissions import GRACE_S_MAX, check_grace
from ftray.gcs.state.tables import ActorRecord, ActorState, Change, KvRecord, NodeRecord, NodeState, Table, kv_key
from ftray.operations.admin import job_records as records
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.job_records import Attempt, Job, LogTail, Outcome, Submission, key_of
from ftray.operations.admin.jobs import JobTable, now_ms
from ftray.operations.jobs import uv_wrapper
from ftray.operations.jobs.entrypoint import Entrypoint, node_variables, variables_for
from ftray.operations.jobs.output import OutputWriter, choose_copies, lacks_copies
from ftray.operations.jobs.requests import resources_of
from ftray.runtime_env import decode

if TYPE_CHECKING:
    from ftray.features.core import Core


NODE_CHECK_S = 30.0
KILLED_WAIT_S = 0.5
"""A machine that shuts down kills its processes one by one. A killed entrypoint's supervisor waits for its own turn."""
NODE_DEATH_WAIT_S = 5.0
COPY_RETRY_S = 30.0
"""How often missing copies of the output are looked for, and how long a node that failed is not chosen."""
COPIES_LISTED_MAX = 16
MESSAGE_LINES = 10
MESSAGE_CHARS_MAX = 2_000
AS_RAY_HINT = " It imports ray: submit it with --as-ray (as_ray=True), which makes `import ray` give ftray."


class JobSupervisor:
    """The actor's class. Its name and argument are stored in the GCS, so they must stay as they are."""

    def __init__(self, submission: bytes) -> None:
        from ftray.features.current_core import get_core

        supervision = _Supervision(get_core(), msgspec.msgpack.decode(submission, type=Submission))
        threading.Thread(target=supervision.main, name="ftray-job", daemon=True).start()


def was_killed(exit_code: int) -> bool:
    """A shell reports its command's death as 128 plus the signal. Higher codes, as of `sys.exit(-1)`, are failures."""
    return exit_code < 0 or 128 < exit_code < 128 + signal.NSIG


def outcome_of(exit_code: int, stopped: bool, tail: bytes) -> Outcome:
    if stopped:
        return Outcome(records.STOPPED, records.STOPPED_MESSAGE, now_ms(), exit_code=exit_code)
    if exit_code == 0:
        return Outcome(records.SUCCEEDED, "The job finished successfully.", now_ms(), exit_code=0)
    how = f"failed with exit code {exit_code}"
    if exit_code < 0:
        how = f"was killed by signal {-exit_code} ({signal.strsignal(-exit_code)})"
    lines = "\n".join(last_drawn(tail.decode("utf-8", "replace")).splitlines()[-MESSAGE_LINES:])[-MESSAGE_CHARS_MAX:]
    hint = AS_RAY_HINT if lines.endswith("No module named 'ray'") else ""
    message = f"The entrypoint {how}.{hint}" + (f" Its last output:\n{lines}" if lines else "")
    return Outcome(records.FAILED, message, now_ms(), "JOB_ENTRYPOINT_COMMAND_ERROR", exit_code)


class _Supervision:
    """One incarnation of a supervisor."""

    def __init__(self, core: Core, submission: Submission) -> None:
        assert core.execution is not None
        self._runtime = core.runtime
        self._execution = core.execution
        self._submission = submission
        self._incarnation = core.execution.state.incarnation
        self._gcs = core.gcs.client
        reactor = core.runtime.reactor
        self._connection = ClusterConnection(
            ClusterAddress(tuple(self._gcs.endpoints), reactor.token, None, reactor.tls_dir)
        )
        self._connection.keyring.session_dir = reactor.keyring.session_dir
        self._table = JobTable(self._connection)
        self._changed = threading.Event()
        self._actor: ActorRecord | None = None
        self._stop_requested = False
        self._grace_s = 0.0
        self._lost_copies: dict[bytes, float] = {}
        """Nodes that failed to store output -> when, by `time.monotonic`."""

    def main(self) -> None:
        try:
            self._supervise()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        self._execution.state.exit_reason = "its job has finished"
        self._execution.shutdown.force_exit()

    def _supervise(self) -> None:
        submission = self._submission
        with self._runtime.lock:
            keys = (submission.supervisor, kv_key(JOB_SUBMISSIONS, key_of(submission, records.STOP)))
            self._gcs.watch((Table.ACTORS, Table.KV), keys, self._on_change)
            self._runtime.flush()
        while self._actor is None or self._actor.state is not ActorState.ALIVE:
            self._wait(None)
        job = self._retry_until_leader(
            lambda: self._table.stored(submission.submission_id) or self._table.claim(submission)
        )
        if job is None or job.submission.supervisor != submission.supervisor or job.outcome is not None:
            return
        if job.stop_requested or not job.may_start:
            outcome = records.outcome_without(job, self._actor, now_ms())
        elif job.has_used(self._incarnation):
            os._exit(1)  # The next incarnation has a higher number.
        else:
            outcome = self._attempt(job)
        self._retry_until_leader(partial(self._table.finish, submission, outcome))

    def _retry_until_leader[T](self, call: Callable[[], T]) -> T:
        """Repeats an idempotent request until the GCS has a leader."""
        while True:
            self._connection.suggest_heads(tuple(self._gcs.endpoints))
            try:
                return call()
            except GcsUnavailableError:
                continue

    def _on_change(self, change: Change) -> None:
        """Handles a change of a watched key. The worker's loop calls it."""
        if isinstance(change.record, ActorRecord):
            self._actor = change.record
        elif isinstance(change.record, KvRecord):
            try:
                self._grace_s = check_grace(float(change.record.value))
            except ValueError:  # A request that an earlier release has stored names none.
                self._grace_s = min(self._runtime.config.job_stop_grace_ms / 1000, GRACE_S_MAX)
            self._stop_requested = True
        self._changed.set()

    def _wait(self, timeout_s: float | None) -> None:
        self._changed.wait(timeout_s)
        self._changed.clear()
        if self._actor is not None and self._actor.incarnation > self._incarnation:
            os._exit(1)  # The job runs elsewhere, or has ended. The guard kills the entrypoint.

    # --- the entrypoint -----------------------------------------------------------------------------------------------

    def _attempt(self, job: Job) -> Outcome:
        copies: list[NodeRecord] = []
        name = job.log_name(self._incarnation)
        writer = OutputWriter(self._connection, name, self._runtime.raylet_endpoint, copies, self._on_copy_lost)
        attempt = self._retry_until_leader(partial(self._record_attempt, None, copies))
        own = self._retry_until_leader(partial(self._connection.read, Table.NODES, self._runtime.node_id))
        if job.attempts:
            note = f"\n[ftray: restart {len(job.attempts)} of the job, because {records.loss_of(self._actor)}]\n"
            writer.write(note.encode())
            self._finish_earlier_drivers(job)
        try:
            entrypoint = Entrypoint(self._submission.request.entrypoint, self._variables(job))
        except OSError as error:
            text = f"The entrypoint could not be started: {error}"
            return Outcome(records.FAILED, text, now_ms(), "JOB_ENTRYPOINT_COMMAND_START_ERROR")
        ended = threading.Event()

        def forward_output() -> None:
            try:
                writer.write_all(entrypoint.read)
            finally:
                ended.set()
                self._changed.set()

        threading.Thread(target=forward_output, name="ftray-job-output", daemon=True).start()
        stopped = False
        grace_s = math.inf
        while not ended.is_set():
            if self._stop_requested and self._grace_s < grace_s and entrypoint.exit_code is None:
                stopped = True
                grace_s = self._grace_s
                entrypoint.stop(grace_s)
            self._wait(COPY_RETRY_S if lacks_copies(own, copies) else None)
            if lacks_copies(own, copies) and not (self._stop_requested or ended.is_set()):
                try:
                    attempt = self._record_attempt(attempt, copies)
                except GcsUnavailableError:
                    continue
        exit_code = entrypoint.exit_code
        assert exit_code is not None, "its output could not be read"
        killed = was_killed(exit_code) and not stopped
        if exit_code and not stopped:
            self._exit_if_node_failed(name, killed)
        self._exit_if_replaced()
        if killed and not self._stop_requested and self._resumes():
            writer.write(
                f"\n[ftray: the entrypoint was killed (exit code {exit_code}); its supervisor restarts]".encode()
            )
            os._exit(1)
        if writer.tail:
            tail = LogTail(self._incarnation, writer.size_bytes - len(writer.tail), writer.tail)
            self._retry_until_leader(
                partial(self._connection.kv_put, JOB_LOG_TAILS, job.submission.supervisor, msgspec.msgpack.encode(tail))
            )
        return outcome_of(exit_code, stopped, writer.tail)

    def _resumes(self) -> bool:
        job = self._retry_until_leader(partial(self._table.stored, self._submission.submission_id))
        return job is not None and job.resumes(self._incarnation)

    def _finish_earlier_drivers(self, job: Job) -> None:
        """A driver may outlive its supervisor for a moment, or for as long as its node is slow to report its end."""
        for driver in job.drivers:
            if driver.incarnation == job.drivers[-1].incarnation:  # That incarnation has finished the earlier ones.
                cause = DeathCauseRecord(pid=driver.pid, what="driver", reason=records.loss_of(self._actor))
                self._retry_until_leader(partial(self._connection.command, FinishJob(driver.job_id, cause)))

    def _has_other_machines(self) -> bool:
        nodes = self._retry_until_leader(partial(self._connection.read_all, Table.NODES)).values()
        return len({(node.hostname, host_of(node.endpoint)) for node in nodes if node.state is NodeState.ALIVE}) > 1

    def _variables(self, job: Job) -> dict[str, str]:
        runtime = self._runtime
        submission = self._submission
        own = decode(runtime.environment).get("env_vars", {})
        variables = variables_for(os.environ, node_variables(), own, bool(submission.request.entrypoint_num_gpus))
        session_dir = os.path.dirname(os.path.dirname(runtime.raylet_endpoint.removeprefix("unix:")))
        if "PATH" not in own:
            variables["PATH"] = uv_wrapper.install(session_dir) + os.pathsep + variables["PATH"]
        may_restart = job.allows_starts(2)  # `job` does not have this start yet.
        link = JobLink(
            runtime.reactor.cluster_id,
            submission.supervisor,
            self._incarnation,
            key_of(submission, records.DRIVER),
            runtime.environment,
            resources_of(submission.request),
            folder=os.readlink("/proc/self/cwd"),  # Unlike `getcwd`, this works in a deleted folder.
            may_restart=may_restart,
            has_other_machines=may_restart and self._has_other_machines(),
            earlier_jobs=tuple(driver.job_id for driver in job.drivers),
            drivers_path=shared_file(),
        )
        variables[JOB_VARIABLE] = link.save()
        variables["FTRAY_ADDRESS"] = session_dir
        variables["FTRAY_JOB_SUBMISSION_ID"] = submission.submission_id
        return variables

    def _on_copy_lost(self, node: NodeRecord) -> None:
        self._lost_copies[node.node_id] = time.monotonic()
        self._changed.set()

    def _record_attempt(self, known: Attempt | None, copies: list[NodeRecord]) -> Attempt:
        """Records this attempt, if it is new or gets further copies of its output. Those are added to `copies`."""
        nodes: dict[bytes, NodeRecord] = self._connection.read_all(Table.NODES)
        own = nodes[self._runtime.node_id]
        recent = time.monotonic() - COPY_RETRY_S
        kept = list(copies)
        able = [node for node in nodes.values() if self._lost_copies.get(node.node_id, recent) <= recent]
        added = choose_copies(able, own, kept)[len(kept) :]
        attempt = known or Attempt(self._incarnation, now_ms(), own.node_id, host_of(own.endpoint), (), True)
        listed = dict.fromkeys((*attempt.log_copies, *(node.node_id for node in added)))
        attempt = msgspec.structs.replace(attempt, log_copies=tuple(listed)[-COPIES_LISTED_MAX:])
        if attempt != known:
            key = key_of(self._submission, records.ATTEMPT, self._incarnation.to_bytes(8, "big"))
            self._connection.kv_put(JOB_SUBMISSIONS, key, msgspec.msgpack.encode(attempt))
        copies += added
        return attempt

    def _exit_if_node_failed(self, log_name: str, killed: bool) -> None:
        if killed:
            time.sleep(KILLED_WAIT_S)
        query = (self._runtime.raylet_endpoint, ReadJobLog(log_name, -1))
        if self._connection.ask([query], NODE_CHECK_S)[0].error:
            _abandon()

    def _exit_if_replaced(self) -> None:
        actor = self._retry_until_leader(partial(self._connection.read, Table.ACTORS, self._submission.supervisor))
        if actor is None or actor.incarnation != self._incarnation:
            _abandon()


def _abandon() -> NoReturn:
    """Exits without an outcome. The node's death, which is the better explanation, gets time to come first."""
    time.sleep(NODE_DEATH_WAIT_S)
    os._exit(1)
