"""Forks worker processes through the fork server, captures their output, kills them and records their exits.

Role: shell around `pool.py`. Tracks each process, with its pipes and exit status, from the fork request until it is
reaped. It does not know what a worker runs.

Rules: a worker left over from a finished job exits gracefully, so the user's `atexit` functions run. Others are killed
at once. `on_exit` is called once per process, when it is reaped or the fork server is lost, after all its output is
read. `on_failed` is called once per failed fork.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from ftray import system
from ftray.raylet.base.logs import LogHub, WorkerLogs
from ftray.raylet.base.services import Services
from ftray.raylet.workers.fork_client import Forker, TemplateProcess, TemplateSpec
from ftray.raylet.workers.fork_server import End, Fork, Forked, ForkFailed, Kill, Report
from ftray.wire.messages import EndInOrder
from ftray.wire.reactor import Reactor

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

log = logging.getLogger("ftray.raylet")

LINKS = 2
"""Connections of each worker to its node."""
DESCRIPTORS_SPARE = 8
"""For drivers, CLI clients and files."""


class Process:
    """A worker process."""

    __slots__ = ("err_r", "kill_reason", "logs", "out_r", "pid", "status", "worker_id")

    def __init__(self, worker_id: bytes, out_r: int, err_r: int) -> None:
        self.worker_id = worker_id
        self.pid = 0
        """0 until it is known to be forked."""
        self.out_r = out_r
        self.err_r = err_r
        self.logs: WorkerLogs | None = None
        self.status: int | None = None
        """The exit code, or the negated signal number."""
        self.kill_reason = ""
        """Why this node killed it, if it did."""

    def stderr_tail(self) -> list[str]:
        """The last lines that it wrote to stderr."""
        return list(self.logs.tail) if self.logs is not None else []

    def running(self) -> str:
        """Its last task, according to its log markers."""
        if self.logs is None:
            return ""
        out, err = self.logs.streams
        return err.splitter.name or out.splitter.name


class Processes:
    """All worker processes of the node, under the reactor's lock."""

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        template: TemplateProcess,
        spec: TemplateSpec,
        logs: LogHub,
        make_start: Callable[[bytes], bytes],
        on_exit: Callable[[Process], None],
        on_failed: Callable[[bytes, str], None],
        on_restarted: Callable[[], None],
        raylet: Raylet,
    ) -> None:
        self.by_id: dict[bytes, Process] = {}
        self.forker = Forker(reactor, services, spec, template, self._on_report, self._on_lost, on_restarted)
        self._logs = logs
        self._make_start = make_start
        self._on_exit = on_exit
        self._on_failed = on_failed
        self._raylet = raylet

    def fork(self, worker_id: bytes) -> str:
        """Requests a worker from the fork server, which must be running. Returns an error text, or ""."""
        fds: list[int] = []
        error = ""
        try:
            for _ in range(2):
                fds += system.pipe2(os.O_CLOEXEC)
        except OSError as problem:
            error = problem.strerror or str(problem)
        else:
            # Reserve descriptors for unconnected workers; otherwise even runnable work would wait.
            unconnected = sum(worker_id not in self._raylet.clients.by_id for worker_id in self.by_id)
            limit = system.descriptor_limit()
            if 0 <= limit <= max(fds) + LINKS * unconnected + DESCRIPTORS_SPARE:
                error = f"the node may have {limit} files open at a time, which are used up: raise `ulimit -n`"
        if error:
            for fd in fds:
                system.close(fd)
            return error
        out_r, out_w, err_r, err_w = fds
        self.by_id[worker_id] = Process(worker_id, out_r, err_r)
        self.forker.send(Fork(worker_id, self._make_start(worker_id)), (out_w, err_w))
        return ""

    def kill(self, worker_id: bytes, reason: str) -> bool:
        """Ends the worker and its child processes. False if it is already gone."""
        process = self.by_id.get(worker_id)
        if process is None or process.status is not None:
            return False
        if not process.kill_reason:
            process.kill_reason = reason
            in_order = self.is_left_over(worker_id)
            client = self._raylet.clients.by_id.get(worker_id)
            if in_order and client is not None:
                client.link.send(EndInOrder())
                client.link.flush()  # must arrive before the signal
            self.forker.send(End(worker_id) if in_order else Kill(worker_id))
        return True

    def is_left_over(self, worker_id: bytes) -> bool:
        """Whether the worker's job is over, and it is no detached actor."""
        process = self.by_id.get(worker_id)
        job = self._raylet.clients.jobs.get(process.logs.job_id) if process and process.logs is not None else None
        if job is None or not job.ended:
            return False
        actor = self._raylet.actors.in_worker(worker_id)
        return actor is None or bool(actor.owner)

    def born(self, process: Process, pid: int) -> None:
        """Records the pid, from the fork server's report or the worker's registration, whichever is first."""
        if not process.pid:
            process.pid = pid
            process.logs = self._logs.add(pid, process.out_r, process.err_r)

    def _on_report(self, report: Report) -> None:
        process = self.by_id.get(report.worker_id)
        if process is None:
            return
        if isinstance(report, Forked):
            self.born(process, report.pid)
        elif isinstance(report, ForkFailed):
            self._forget_unborn(process)
            self._on_failed(process.worker_id, report.error)
        else:
            self._reaped(process, report.status)

    def _reaped(self, process: Process, status: int) -> None:
        process.status = status
        if process.logs is not None:
            self._logs.finish(process.logs)
        del self.by_id[process.worker_id]
        self._on_exit(process)

    def _forget_unborn(self, process: Process) -> None:
        del self.by_id[process.worker_id]
        system.close(process.out_r)
        system.close(process.err_r)

    def _on_lost(self, how: str) -> None:
        for process in list(self.by_id.values()):
            if process.pid:
                process.kill_reason = process.kill_reason or f"its template process {how}"
                self._reaped(process, -9)
            else:
                self._forget_unborn(process)
                self._on_failed(process.worker_id, f"the template process {how}")
