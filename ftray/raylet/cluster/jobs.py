"""Tracks the jobs of local drivers, and remote jobs that have workers here.

Role: shell, under the reactor's lock. Workers' settings for a remote job come from the GCS. The leader announces a
job's end. After a reconnect this node asks, because missed announcements are not kept.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from ftray.gcs.state.commands import AddJob, DeathCauseRecord, FinishJob, JobKvPut, WorkerDied
from ftray.gcs.state.tables import Code, JobRecord, JobState, KvRecord, Record, Result, Table, kv_key
from ftray.ids import JOB_ID_BYTES
from ftray.raylet.base.clients import Client, Job
from ftray.raylet.cluster.peers import ProxyLink
from ftray.wire.messages import RegisterClient
from ftray.wire.reactor import Timer

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

JOBS = "ftray.jobs"
"""The key-value namespace with each job's settings for workers on other nodes."""


class JobFacts(msgspec.Struct, array_like=True):
    """A job's entry in `JOBS`."""

    sys_path: tuple[str, ...]
    cwd: str
    trace: bool


class Jobs:
    """Registers, looks up and finishes jobs."""

    def __init__(self, raylet: Raylet) -> None:
        self.raylet = raylet
        self._reading: dict[bytes, list[Callable[[], None]]] = {}
        """Jobs being read from the GCS -> waiting callbacks."""

    # --- drivers here ------------------------------------------------------------------------------------------------

    def add(self, client: Client, hello: RegisterClient) -> None:
        """Registers a driver's job, and replies when the GCS has committed it."""
        raylet = self.raylet
        job_id = raylet.reactor.draw(JOB_ID_BYTES)
        # The default namespace is unique, so that names of different drivers never collide.
        namespace = hello.namespace or raylet.reactor.draw(16).hex()
        timer: Timer

        def late() -> None:
            nonlocal timer
            if raylet.gcs.responsive and not client.gone:  # A leader answers, so the writes are only slow.
                timer = raylet.reactor.call_later(raylet.config.job_wait_ms, late)
            elif not client.gone:
                why = f"the job could not be entered: {raylet.gcs.unavailable()}"
                raylet.answer(client, why, gcs_away=True)
                client.link.close("the GCS does not answer")
                raylet.client_gone(client, "the GCS does not answer")

        def committed(result: Result) -> None:
            timer.cancel()
            if result.code == Code.EXISTS and not client.gone:
                self.add(client, hello)
            elif not result.ok:
                raylet.answer(client, f"the job was refused: {result.message}")
                client.link.close("the job was refused")
                raylet.client_gone(client, "the job was refused")
            else:
                client.job_id = job_id
                job = Job(job_id, client.worker_id, namespace, hello.sys_path, hello.cwd)
                raylet.clients.add_job(job)
                if client.gone:  # while the job was being written
                    self.finish(client, job, None)
                    return
                if hello.trace:
                    raylet.traces.begin(job_id, client.link)
                if client.log_to_driver:
                    raylet.logs.forward(job_id, client.link)
                    raylet.logs.tell(job_id, raylet.leases.failing)
                raylet.answer(client, "", namespace)

        command = AddJob(job_id, client.worker_id, client.pid, raylet.node_id, hello.entrypoint, namespace)
        timer = raylet.reactor.call_later(raylet.config.job_wait_ms, late)
        if not raylet.info.address:
            raylet.gcs.command(command, committed)
            return
        facts = msgspec.msgpack.encode(JobFacts(hello.sys_path, hello.cwd, hello.trace))
        added: list[Result] = []
        raylet.gcs.command(command, added.append)
        # Other nodes may ask for this as soon as the driver is answered.
        described = JobKvPut(job_id, JOBS, job_id, facts, False)
        raylet.gcs.command(described, lambda result: committed(added[0] if added else result))

    def finish(self, client: Client, job: Job, cause: DeathCauseRecord | None) -> None:
        """Finishes the job of an exited driver. A `cause` means that it died."""
        raylet = self.raylet
        job.ended = True
        raylet.logs.stop_forwarding(job.job_id)
        raylet.gcs.command(FinishJob(job.job_id, cause), _ignored)
        if cause is not None:
            raylet.gcs.command(WorkerDied(client.worker_id, raylet.node_id, cause), _ignored)
        raylet.leases.kill_idle_of(job.job_id)

    # --- jobs of other nodes -----------------------------------------------------------------------------------------

    def with_job(self, job_id: bytes, then: Callable[[], None]) -> None:
        """Calls `then` once the job's settings are known. Its driver may be on another node."""
        raylet = self.raylet
        waiting = self._reading.get(job_id)
        if waiting is not None:
            waiting.append(then)
            return
        if job_id in raylet.clients.jobs:
            then()
            return
        self._reading[job_id] = waiting = [then]

        def described(job: JobRecord, record: Record | None) -> None:
            facts = JobFacts((), "", False)
            if isinstance(record, KvRecord):
                facts = msgspec.msgpack.decode(record.value, type=JobFacts)
            driver = job.driver_worker_id
            raylet.clients.add_job(Job(job_id, driver, job.namespace, facts.sys_path, facts.cwd))
            if job.node_id != raylet.node_id and job.state is JobState.RUNNING:
                link = ProxyLink(raylet.peers, job.node_id, driver)
                raylet.logs.forward(job_id, link)
                if facts.trace:
                    raylet.traces.begin(job_id, link)
            known()

        def known() -> None:
            del self._reading[job_id]
            for each in waiting:
                each()

        def read(record: Record | None) -> None:
            if isinstance(record, JobRecord):
                raylet.gcs.read(Table.KV, kv_key(JOBS, job_id), partial(described, record), immutable=True)
            else:
                known()

        raylet.gcs.read(Table.JOBS, job_id, read, immutable=True)  # the fields used here are immutable

    def ended(self, job_id: bytes) -> None:
        """The job's driver has exited, on any node."""
        raylet = self.raylet
        job = raylet.clients.jobs.get(job_id)
        if job is not None:
            job.ended = True
        raylet.logs.stop_forwarding(job_id)
        raylet.traces.end(job_id)
        raylet.leases.kill_idle_of(job_id)

    def gcs_connected(self) -> None:
        """Rechecks remote jobs, since announcements were lost while disconnected."""
        raylet = self.raylet
        for job in raylet.clients.jobs.values():
            if not job.ended and job.driver_id not in raylet.clients.by_id:
                raylet.gcs.read(Table.JOBS, job.job_id, partial(self._looked, job.job_id), on_error=_no_answer)

    def _looked(self, job_id: bytes, record: Record | None) -> None:
        if not isinstance(record, JobRecord) or record.state is JobState.FINISHED:
            self.ended(job_id)


def _ignored(result: Result) -> None:
    """A refusal means that the GCS knows it already."""


def _no_answer(code: str, text: str) -> None:
    """The next connection retries."""
