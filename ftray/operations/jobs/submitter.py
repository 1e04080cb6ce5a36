"""Starts submitted jobs, and cleans up after old ones.

Role: shell, stateless; it runs beside every head. A submission takes these steps, and its process may die after any:

1. Add a placeholder job, which holds the packages and the supervisor's class. `tidy` finishes an abandoned one.
2. Register the supervisor, with the submission as its argument. From here on the job runs without this process.
3. Claim the submission id. Of several submissions with one id, the first claim wins and the other supervisors exit.
4. Finish the placeholder. The GCS deletes its packages when its detached actor, the supervisor, is dead.

Rejected: claiming first (a claim without a supervisor could not be told from one whose supervisor died long ago).
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Iterator

import msgspec

from ftray.api.strategies import rules_of_selector
from ftray.base.ids import JOB_ID_BYTES
from ftray.base.serialization.codec import dump_inband, serialize_function
from ftray.base.token_variables import without_token
from ftray.base.wire.messages import ActorCreation
from ftray.base.wire.placement import ABSENT, DRIVER_NODE_LABEL, NODE_ID_LABELS, NOT_IN, LabelRule, Where
from ftray.base.wire.text import visible
from ftray.exceptions import FtrayError, GcsUnavailableError
from ftray.gcs.state.commands import AddJob, AnyCommand, FinishJob, JobKvPut, KillActor, RegisterActorWhere
from ftray.gcs.state.namespaces import FUNCTIONS, PACKAGE_USERS, PACKAGES
from ftray.gcs.state.submissions import NAMESPACE, SUPERVISOR
from ftray.gcs.state.tables import Code, JobState, NodeRecord, NodeState, Table
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.job_records import Job, JobRequest, Submission
from ftray.operations.admin.jobs import JobTable, now_ms
from ftray.operations.jobs.requests import environment_of, resources_of
from ftray.operations.jobs.supervisor import JobSupervisor
from ftray.operations.jobs.uploads import Uploads, missing
from ftray.runtime_env import FILES_OWNER_VARIABLE, PACKAGE_URI, encode, merge

ABANDONED_MS = 120_000
"""The age at which a placeholder that still runs is finished."""


class JobSubmitter:
    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection
        self._table = JobTable(connection)
        self._uploads = Uploads(connection)

    def submit(self, request: JobRequest) -> tuple[str, bool]:
        """Returns the submission id, and whether the job is new: repeating a request starts nothing.

        Raises ValueError for a bad request or an id that a different job has, and the errors of the connection.
        """
        submission_id = request.submission_id or f"ftraysubmit_{secrets.token_hex(8)}"
        submission = Submission(submission_id, os.urandom(16), now_ms(), request)
        job = self._table.stored(submission_id) or self._start(submission)
        if job is None or not request.repeats(job.submission.request):
            raise ValueError(
                f"a different job with submission_id {visible(submission_id)} already exists: use another id, or "
                "delete that job"
            )
        return submission_id, job.submission.supervisor == submission.supervisor

    def _start(self, submission: Submission) -> Job | None:
        request = submission.request
        connection = self._connection
        environment = environment_of(request, self._uploads.resolve)
        if "env_vars" in environment:  # Programs pass on their whole environment.
            tokens = (each.hex() for each in connection.keyring.read().accepted)
            environment["env_vars"] = without_token(environment["env_vars"], *tokens)
        if environment.has_working_dir():
            environment = merge(environment, {"env_vars": {FILES_OWNER_VARIABLE: submission.supervisor.hex()}})
        rules = rules_of_selector(request.entrypoint_label_selector or {}, "entrypoint_label_selector")
        nodes = [node for node in connection.read_all(Table.NODES).values() if node.state is NodeState.ALIVE]
        heads = [node for node in nodes if node.endpoint in connection.head_endpoints]
        where = Where(
            hard=(*rules, LabelRule(DRIVER_NODE_LABEL, ABSENT)),
            preferred=(LabelRule(NODE_ID_LABELS[0], NOT_IN, tuple(node.node_id.hex() for node in heads)),),
        )
        with self._placeholder(heads or nodes, bool(environment.uris)) as job_id:
            for uri in environment.uris:
                match = PACKAGE_URI.fullmatch(uri)
                assert match is not None
                connection.kv_put(PACKAGE_USERS, job_id + bytes.fromhex(match[1]), b"")
                if connection.kv_get(PACKAGES, bytes.fromhex(match[1])) is None:
                    raise missing(uri)
            pickled, class_id = serialize_function(JobSupervisor)
            self._apply(JobKvPut(job_id, FUNCTIONS, class_id, pickled))
            name = f"{submission.submission_id}#{submission.supervisor.hex()[:8]}"
            creation = ActorCreation(
                task_id=submission.supervisor,
                class_id=class_id,
                class_name=SUPERVISOR,
                args=dump_inband((msgspec.msgpack.encode(submission),)),
                deps=(),
                inline=(),
                max_concurrency=1,
                max_task_retries=0,
                asynchronous="",
                owner=b"",
                owner_endpoint="",
                max_restarts=request.max_restarts,
                name=name,
                environment=encode(environment),
            )
            self._apply(
                RegisterActorWhere(
                    submission.supervisor,
                    job_id,
                    None,
                    b"",
                    SUPERVISOR,
                    name,
                    NAMESPACE,
                    request.max_restarts,
                    detached=True,
                    resources=resources_of(request),
                    creation=msgspec.msgpack.encode(creation),
                    where=where,
                )
            )
            job = self._table.claim(submission)
            if job is None or job.submission.supervisor != submission.supervisor:
                connection.command(KillActor(submission.supervisor, True, "its job was submitted twice"))
        return job

    @contextlib.contextmanager
    def _placeholder(self, nodes: list[NodeRecord], packages: bool) -> Iterator[bytes]:
        """A job that runs during the block. With `packages`, its end deletes all packages that have no user."""
        if not nodes:
            raise GcsUnavailableError("the cluster has no live node yet: try again")
        job_id = os.urandom(JOB_ID_BYTES)
        driver_id = os.urandom(8) + now_ms().to_bytes(8, "big")  # It has no driver. `tidy` reads the time.
        self._apply(AddJob(job_id, driver_id, 0, secrets.choice(nodes).node_id, "", NAMESPACE))
        try:
            if packages:
                self._connection.kv_put(PACKAGE_USERS, job_id, b"")
            yield job_id
        except GcsUnavailableError:
            raise
        except Exception:
            self._connection.command(FinishJob(job_id))
            raise
        self._connection.command(FinishJob(job_id))

    def _apply(self, command: AnyCommand) -> None:
        result = self._connection.command(command)
        if result.code in (Code.EXISTS, Code.ENDED, Code.OWNER_DIED):  # Chance, or the placeholder's node has died.
            raise GcsUnavailableError(f"the submission was interrupted ({result.message}): submit it again")
        if not result.ok:
            raise FtrayError(f"the GCS refused the job: {result.message}")

    def tidy(self) -> None:
        """Deletes old jobs, uploads that have expired, and the remains of interrupted submissions."""
        connection = self._connection
        self._table.prune()
        for job in connection.read_all(Table.JOBS).values():
            if job.namespace == NAMESPACE and job.state is JobState.RUNNING:
                if now_ms() - int.from_bytes(job.driver_worker_id[8:], "big") > ABANDONED_MS:
                    connection.command(FinishJob(job.job_id))
        if self._uploads.unpin_expired():
            nodes = [node for node in connection.read_all(Table.NODES).values() if node.state is NodeState.ALIVE]
            with self._placeholder(nodes, packages=True):
                pass
