"""Tracks the jobs of local drivers, and remote jobs that have workers here.

Role: shell, under the reactor's lock. Workers' settings for a remote job come from the GCS. The leader announces a
job's end. After a reconnect this node asks, because missed announcements are not kept.
"""

from __future__ import annotations

import contextlib
import signal
import socket
import struct
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from ftray.base import system
from ftray.base.ids import JOB_ID_BYTES
from ftray.base.wire.messages import RegisterClient
from ftray.base.wire.reactor import Reactor, Timer
from ftray.gcs.client import GcsClient
from ftray.gcs.state import submissions
from ftray.gcs.state.commands import AddJob, DeathCauseRecord, FinishJob, JobKvPut, WorkerDied
from ftray.gcs.state.namespaces import JOB_SETTINGS
from ftray.gcs.state.tables import Code, JobRecord, JobState, KvRecord, Record, Result, Table, kv_key
from ftray.raylet.base.clients import Client, Clients, Job
from ftray.raylet.base.events import Event
from ftray.raylet.base.logs import LogHub
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.traces import Traces
from ftray.raylet.cluster.peers import PeerNodes, ProxyLink

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import StopJobs


class JobSettings(msgspec.Struct, array_like=True):
    """A job's entry in `JOBS`."""

    sys_path: tuple[str, ...]
    cwd: str
    trace: bool
    argv: tuple[bytes, ...] = ()


class Jobs:
    def __init__(
        self,
        reactor: Reactor,
        info: NodeInfo,
        gcs: GcsClient,
        clients: Clients,
        peers: PeerNodes,
        logs: LogHub,
        traces: Traces,
    ) -> None:
        self._reactor = reactor
        self._info = info
        self._gcs = gcs
        self._clients = clients
        self._peers = peers
        self._logs = logs
        self._traces = traces
        self.on_job_ended: Event[[bytes]] = Event()
        """May be emitted more than once for a job."""
        self.on_remote_job: Event[[bytes]] = Event()
        """A job of another node has its first work here. Emitted before its settings are read."""
        self._reading: dict[bytes, list[Callable[[], None]]] = {}
        """Jobs being read from the GCS -> waiting callbacks."""
        self._stopped: set[bytes] = set()
        """The jobs whose drivers this node or their supervisor signals."""
        self.driver_nodes: dict[bytes, bytes] = {}
        """Running jobs that have had work here -> the other node that receives their output."""

    # --- drivers here ------------------------------------------------------------------------------------------------

    def add(self, client: Client, hello: RegisterClient, reply: Callable[[str, str, bool], None]) -> None:
        """Registers a driver's job. `reply(namespace, error, gcs_unavailable)` is called when the GCS has committed
        it."""
        job_id = self._reactor.draw(JOB_ID_BYTES)
        # The default namespace is unique, so that names of different drivers never collide.
        namespace = hello.namespace or self._reactor.draw(16).hex()
        timer: Timer

        def on_timeout() -> None:
            nonlocal timer
            if self._gcs.responsive and not client.gone:  # A leader answers, so the writes are only slow.
                timer = self._reactor.call_later(self._reactor.config.job_wait_ms, on_timeout)
            elif not client.gone:
                reply("", f"the job could not be registered: {self._gcs.unavailable()}", True)

        def committed(result: Result) -> None:
            timer.cancel()
            if result.code == Code.EXISTS and not client.gone:
                self.add(client, hello, reply)
            elif not result.ok:
                reply("", f"the job was refused: {result.message}", False)
            else:
                client.job_id = job_id
                self._clients.add_job(Job(job_id, client.worker_id, namespace, hello.sys_path, hello.cwd, hello.argv))
                if client.gone:  # while the job was being written
                    self.on_driver_gone(client, None)
                    return
                if hello.trace:
                    self._traces.begin(job_id, client.link)
                if client.log_to_driver:
                    self._logs.forward(job_id, client.link)
                    self._logs.notify(job_id, self._logs.warning)
                reply(namespace, "", False)

        command = AddJob(job_id, client.worker_id, client.pid, self._info.node_id, hello.entrypoint, namespace)
        timer = self._reactor.call_later(self._reactor.config.job_wait_ms, on_timeout)
        if not self._info.address:
            self._gcs.command(command, committed)
            return
        settings = msgspec.msgpack.encode(JobSettings(hello.sys_path, hello.cwd, hello.trace, hello.argv))
        added: list[Result] = []
        self._gcs.command(command, added.append)
        # Other nodes may ask for this as soon as the driver is answered.
        described = JobKvPut(job_id, JOB_SETTINGS, job_id, settings, False)
        self._gcs.command(described, lambda result: committed(added[0] if added else result))

    def on_driver_gone(self, driver: Client, cause: DeathCauseRecord | None) -> None:
        """Finishes the driver's job. The cause counts only if it did not announce its exit."""
        if driver.job_id in self._clients.jobs:
            cause = cause if driver.exit_reason is None else None
            if driver.job_id in self._stopped:
                self._stopped.remove(driver.job_id)
                ids = self._info.node_id.hex(), driver.pid, driver.worker_id.hex()
                cause = DeathCauseRecord(*ids, what="driver", reason=submissions.STOPPED_REASON)
            # A refusal means that the GCS knows it already.
            self._gcs.command(FinishJob(driver.job_id, cause), lambda result: None)
            if cause is not None:
                self._gcs.command(WorkerDied(driver.worker_id, self._info.node_id, cause), lambda result: None)
            self.end(driver.job_id)

    def on_stop_query(self, prepare: Callable[[list[bytes], Callable[[], None]], None], query: Query[StopJobs]) -> None:
        """Replies once `prepare` has called back. Raises ValueError for a bad grace time, or a driver that this node
        may not signal."""
        job_ids = [bytes.fromhex(each) for each in query.arguments.job_ids]
        grace_ms = submissions.check_grace(query.arguments.grace_s) * 1000
        drivers = []
        for job in filter(None, map(self._clients.jobs.get, job_ids)):
            job.grace_ms = grace_ms
            if query.arguments.drivers and (driver := self._clients.by_id.get(job.driver_id)):
                drivers.append(driver)
            elif query.arguments.submitted and job.driver_id in self._clients.by_id:
                self._stopped.add(job.job_id)
        for driver in drivers:
            if not self._signal(driver, 0 if driver.job_id in self._stopped else signal.SIGTERM):
                raise ValueError(f"this node may not signal the driver, process {driver.pid}: stop it on its machine")
            self._stopped.add(driver.job_id)
            self._reactor.call_later(grace_ms, partial(self._kill, driver))
        prepare(job_ids, lambda: query.reply({"drivers": len(drivers)}))

    def _kill(self, driver: Client) -> None:
        self._signal(driver, signal.SIGKILL)

    def _signal(self, driver: Client, signum: int) -> bool:
        """The kernel names the process. The pid that a driver states may be that of another namespace."""
        if driver.gone or driver.link.hung_up:
            return True
        try:
            pid = struct.unpack("3i", driver.link.sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
            if pid > 0:
                system.kill(pid, signum)
        except OSError as error:
            return isinstance(error, ProcessLookupError)
        return bool(pid > 0)

    # --- jobs of other nodes -----------------------------------------------------------------------------------------

    def with_job(self, job_id: bytes, then: Callable[[], None]) -> None:
        """Calls `then` once the job's settings are known. Its driver may be on another node."""
        waiting = self._reading.get(job_id)
        if waiting is not None:
            waiting.append(then)
            return
        if job_id in self._clients.jobs:
            then()
            return
        self._reading[job_id] = waiting = [then]
        self.on_remote_job.emit(job_id)

        def described(job: JobRecord, record: Record | None) -> None:
            settings = JobSettings((), "", False)
            if isinstance(record, KvRecord):
                with contextlib.suppress(ValueError):  # Any client of the GCS can write there.
                    settings = msgspec.msgpack.decode(record.value, type=JobSettings)
            driver = job.driver_worker_id
            self._clients.add_job(Job(job_id, driver, job.namespace, settings.sys_path, settings.cwd, settings.argv))
            if job.namespace == submissions.NAMESPACE:  # It has no driver, and its end may have been announced already.
                self._clients.jobs[job_id].ended = True
            elif job.node_id != self._info.node_id and job.state is JobState.RUNNING:
                self.driver_nodes[job_id] = job.node_id
                self._peers.use(job.node_id)
                link = ProxyLink(self._peers, job.node_id, driver)
                self._logs.forward(job_id, link)
                if settings.trace:
                    self._traces.begin(job_id, link)
            known()

        def known() -> None:
            del self._reading[job_id]
            for each in waiting:
                each()

        def read(record: Record | None) -> None:
            if isinstance(record, JobRecord):
                self._gcs.read(Table.KV, kv_key(JOB_SETTINGS, job_id), partial(described, record), immutable=True)
            else:
                known()

        self._gcs.read(Table.JOBS, job_id, read, immutable=True)  # the fields used here are immutable

    def find(self, job_id: bytes, then: Callable[[bool], None]) -> None:
        """Works like `with_job`, and tells `then` whether the job is running."""
        self.with_job(job_id, lambda: then((job := self._clients.jobs.get(job_id)) is not None and not job.ended))

    def end(self, job_id: bytes) -> None:
        """The job's driver has exited, on any node."""
        job = self._clients.jobs.get(job_id)
        if job is not None:
            job.ended = True
        self.driver_nodes.pop(job_id, None)
        self._logs.stop_forwarding(job_id)
        self._traces.end(job_id)
        self.on_job_ended.emit(job_id)

    def on_gcs_connected(self) -> None:
        """Rechecks remote jobs, since announcements were lost while disconnected. The next connection retries."""
        for job in self._clients.jobs.values():
            if not job.ended and job.driver_id not in self._clients.by_id:
                on_record = partial(self._on_record, job.job_id)
                self._gcs.read(Table.JOBS, job.job_id, on_record, on_error=lambda code, text: None)

    def _on_record(self, job_id: bytes, record: Record | None) -> None:
        if not isinstance(record, JobRecord) or record.state is JobState.FINISHED:
            self.end(job_id)
