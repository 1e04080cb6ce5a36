"""Forks worker processes through the fork server, captures their output, kills them and records their exits.

Role: shell around `pool.py`. Tracks each process, with its pipes and exit status, from the fork request until it is
reaped. It does not know what a worker runs.

Rules: a worker left over from a finished job exits gracefully, so the user's `atexit` functions run. Others are killed
at once, unless they are given a grace time. What a worker that exited by itself has left running is killed when its job
ends. `on_exit` is emitted once per process, when it is reaped or the fork server is lost, after all its output is read.
`on_fork_failed` is emitted once per failed fork.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable

import msgspec

from ftray.base import system
from ftray.base.wire.exit_limit import CUT_OFF
from ftray.base.wire.messages import PrepareExit
from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.clients import Client, Clients, Job, KillCause
from ftray.raylet.base.events import Event
from ftray.raylet.base.logs import LogHub, WorkerLogs
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.services import Services
from ftray.raylet.workers.fork_client import ForkClient, ForkServerProcess, ForkServerSpec
from ftray.raylet.workers.fork_messages import End, Fork, Forked, ForkFailed, Kill, Loaded, Reaped, Report, ServerGone
from ftray.raylet.workers.other_python import is_command
from ftray.raylet.workers.worker_program import mark_of, signal_marked
from ftray.store.scoreboard import Scoreboard, Scoreboards

log = logging.getLogger("ftray.raylet")

LINKS = 2
"""Connections of each worker to its node."""
DESCRIPTORS_SPARE = 8
"""For drivers, CLI clients and files."""


class Process(msgspec.Struct, eq=False):
    worker_id: bytes
    out_r: int
    err_r: int
    pid: int = 0
    """0 until it is known to be forked."""
    logs: WorkerLogs | None = None
    status: int | None = None
    """The exit code, or the negated signal number."""
    kill_reason: str = ""
    """Why this node killed it, if it did."""
    server_id: int = 0
    """The library server that was asked to fork it."""
    scoreboard_offset: int = 0
    is_command: bool = False
    """The process runs a `py_executable`, which may start the worker as its child."""

    def stderr_tail(self) -> list[str]:
        """The last lines that it wrote to stderr."""
        return list(self.logs.tail) if self.logs is not None else []

    def running(self) -> str:
        """The process's last task, according to its log markers."""
        if self.logs is None:
            return ""
        out, err = self.logs.streams
        return err.splitter.source.name or out.splitter.source.name


class Processes:
    """All worker processes of the node. `actor_owner(worker_id)` is None for no actor, and empty for a detached one."""

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        info: NodeInfo,
        forked: ForkServerProcess,
        spec: ForkServerSpec,
        clients: Clients,
        logs: LogHub,
        actor_owner: Callable[[bytes], bytes | None],
    ) -> None:
        self._reactor = reactor
        self._info = info
        self._clients = clients
        self._logs = logs
        self.actor_owner = actor_owner
        self.by_id: dict[bytes, Process] = {}
        self._scoreboards = Scoreboards(info.arena_fd, info.arena_bytes)
        self.has_untold_cut_off = False
        """A worker's exit was cut off after its driver had left."""
        self._left: dict[bytes, set[int]] = {}
        """By running job: the marks of its exited workers that have left processes."""
        self.on_exit: Event[[Process]] = Event()
        self.on_fork_failed: Event[[bytes, str]] = Event()
        self.on_restarted: Event[[]] = Event()
        """A new fork server is running."""
        self.on_server_report: Event[[Loaded | ServerGone]] = Event()
        self.forker = ForkClient(
            reactor, services, spec, forked, self._on_report, self._on_lost, self.on_restarted.emit
        )

    def fork(
        self,
        worker_id: bytes,
        successor: bool = False,
        python: str = "",
        server_id: int = 0,
        hash_seed: int | None = None,
    ) -> bool:
        """Requests a worker from the fork server. False if that has failed at once."""
        fds: list[int] = []
        error = ""
        try:
            for _ in range(2):
                fds += system.pipe2(os.O_CLOEXEC)
        except OSError as problem:
            error = problem.strerror or str(problem)
        else:
            # Reserve descriptors for unconnected workers; otherwise even runnable work would wait.
            unconnected = sum(worker_id not in self._clients.by_id for worker_id in self.by_id)
            limit = system.descriptor_limit()
            if 0 <= limit <= max(fds) + LINKS * unconnected + DESCRIPTORS_SPARE:
                error = f"the node may have {limit} files open at a time, which are used up: raise `ulimit -n`"
        if error:
            for fd in fds:
                system.close(fd)
            self.on_fork_failed.emit(worker_id, error)
            return False
        out_r, out_w, err_r, err_w = fds
        offset = self._scoreboards.allocate()
        self.by_id[worker_id] = Process(worker_id, out_r, err_r, server_id=server_id, scoreboard_offset=offset)
        self.by_id[worker_id].is_command = is_command(python)
        shared = ("raylet_endpoint", "token", "cluster_id", "node_id", "arena_fd", "arena_bytes", "session_dir")
        start = {name: getattr(self._info, name) for name in shared}
        start.update(
            worker_id=worker_id, config=self._reactor.config, is_successor=successor, tls_dir=self._reactor.tls_dir
        )
        start["scoreboard_offset"] = offset
        self.forker.send(Fork(worker_id, msgspec.msgpack.encode(start), python, server_id, hash_seed), (out_w, err_w))
        return True

    def scoreboard_of(self, worker_id: bytes) -> Scoreboard | None:
        process = self.by_id.get(worker_id)
        return None if process is None else self._scoreboards.open(process.scoreboard_offset)

    def kill(self, worker_id: bytes, reason: str, cause: KillCause = KillCause.ROUTINE, grace_ms: float = 0) -> bool:
        """Ends the worker and its descendants, with `grace_ms` after a SIGTERM. False if it is already gone."""
        process = self.by_id.get(worker_id)
        if process is None or process.status is not None:
            return False
        if not process.kill_reason:
            process.kill_reason = reason
            gracefully = self.is_left_over(worker_id)
            client = self._clients.by_id.get(worker_id)
            if client is not None:
                client.kill_cause = cause
            if gracefully and client is not None:
                client.link.send(PrepareExit())
                client.link.flush()  # must arrive before the signal
            job = self._job_of(process)
            # Not only once it has ended: the news of its driver's death may come first.
            if job and job.grace_ms is not None and cause is KillCause.ROUTINE and self.actor_owner(worker_id) != b"":
                self.forker.send(End(worker_id, job.grace_ms))
            elif grace_ms:
                self.forker.send(End(worker_id, grace_ms))
            else:
                self.forker.send(End(worker_id) if gracefully else Kill(worker_id))
        return True

    def is_left_over(self, worker_id: bytes) -> bool:
        """Whether the worker's job is over, and it is no detached actor."""
        job = self._job_of(self.by_id.get(worker_id))
        return job is not None and job.ended and self.actor_owner(worker_id) != b""

    def _job_of(self, process: Process | None) -> Job | None:
        return self._clients.jobs.get(process.logs.job_id) if process and process.logs is not None else None

    def on_job_ended(self, job_id: bytes) -> None:
        signal_marked(self._left.pop(job_id, ()), signal.SIGKILL)

    def send_last_output(self, driver: Client) -> None:
        """Sends an exiting driver its workers' output so far, then an empty message."""
        workers = {worker_id: each.logs for worker_id, each in self.by_id.items() if each.logs is not None}
        detached = [logs for worker_id, logs in workers.items() if self.actor_owner(worker_id) == b""]
        self._logs.send_last_output(driver.job_id, driver.link, workers.values(), detached)

    def close(self) -> None:
        """Ends the fork server and all workers, and reads their last output. Call it without the lock."""
        reaped = self.forker.close()
        with self._reactor.lock:
            for report in reaped:
                self._note_cut_off(report)
            for job_id in list(self._left):  # A replaced fork server does not know them.
                self.on_job_ended(job_id)
            for process in self.by_id.values():
                if process.logs is not None:
                    self._logs.finish(process.logs)

    def set_pid(self, process: Process, pid: int) -> None:
        """Records the pid, from the fork server's report or the worker's registration, whichever is first."""
        if not process.pid:
            process.pid = pid
            process.logs = self._logs.add(pid, process.out_r, process.err_r)

    def _on_report(self, report: Report) -> None:
        if isinstance(report, Loaded | ServerGone):
            self.on_server_report.emit(report)
            return
        process = self.by_id.get(report.worker_id)
        if process is None:
            return
        if isinstance(report, Forked):
            self.set_pid(process, report.pid)
        elif isinstance(report, ForkFailed):
            self._forget_unforked(process)
            self.on_fork_failed.emit(process.worker_id, report.error)
        else:
            if report.left_processes:
                self._keep_until_job_ends(process)
            self._note_cut_off(report)
            self._reaped(process, report.status)

    def _note_cut_off(self, report: Reaped) -> None:
        process = self.by_id.get(report.worker_id)
        if report.is_cut_off and process is not None and process.logs is not None:
            log.warning("pid %d: %s", report.pid, CUT_OFF)
            self._logs.add_error_line(process.logs, CUT_OFF)
            job = self._job_of(process)
            self.has_untold_cut_off |= job is None or job.ended or not self.forker.running

    def _keep_until_job_ends(self, process: Process) -> None:
        job = self._job_of(process)
        mark = mark_of(process.worker_id, process.pid)
        if job is None or job.ended:
            signal_marked({mark}, signal.SIGKILL)
        else:
            self._left.setdefault(job.job_id, set()).add(mark)

    def _reaped(self, process: Process, status: int) -> None:
        process.status = status
        if process.logs is not None:
            self._logs.finish(process.logs)
        del self.by_id[process.worker_id]
        self.on_exit.emit(process)
        self._scoreboards.release(process.scoreboard_offset)

    def _forget_unforked(self, process: Process) -> None:
        del self.by_id[process.worker_id]
        self._scoreboards.release(process.scoreboard_offset)
        system.close(process.out_r)
        system.close(process.err_r)

    def _on_lost(self, how: str) -> None:
        signal_marked({mark_of(each.worker_id, each.pid) for each in self.by_id.values()}, signal.SIGKILL)
        for process in list(self.by_id.values()):
            if process.pid:
                process.kill_reason = process.kill_reason or f"its fork server {how}"
                self._reaped(process, -9)
            else:
                self._forget_unforked(process)
                self.on_fork_failed.emit(process.worker_id, f"the fork server {how}")
