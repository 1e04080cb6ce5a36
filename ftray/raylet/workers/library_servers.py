"""The fork server's side of its library servers: starts and stops them, and passes them requests.

Role: shell, in the fork server, which never waits for one. Each request that is taken ends in one worker, or goes back
to the fork server's own queue (`give_back`).

Rules: requests are held here while a server imports, so they can be given back at any time. Those that were sent are
given back only after its socket is shut, since its workers then cannot report, and exit.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import NoReturn

import msgspec

from ftray.base import system
from ftray.base.wire.termination import termination_flags
from ftray.raylet.session.dir_lock import stat_fields
from ftray.raylet.workers import other_python
from ftray.raylet.workers.fork_messages import (
    Fork,
    Forked,
    Load,
    Loaded,
    Report,
    ServerGone,
    decode_report,
    encode,
    receive,
    sockets_for_child,
)
from ftray.raylet.workers.worker_program import WorkerProgram, die_with_parent, reset_signals

STALL_S = 2.0
"""A server is stuck if it forks nothing for this long, or imports without using any CPU time."""
HOLD_S = 20.0
"""The longest that requests wait for an import."""
LOAD_S = 300.0
SERVER = "ftray.raylet.workers.library_server"

Queued = tuple[Fork, tuple[int, ...]]


class _Server(msgspec.Struct, eq=False):
    server_id: int
    pid: int
    sock: socket.socket
    progress_s: float
    loading_since_s: float | None
    cpu_ticks: list[str] = []
    held: dict[bytes, Queued] = {}
    sent: dict[bytes, Queued] = {}
    farewell: ServerGone | None = None


class LibraryServers:
    def __init__(
        self,
        program: WorkerProgram,
        poll: select.poll,
        report: Callable[[Report], None],
        adopt: Callable[[Forked], None],
        give_back: Callable[[Queued], None],
    ) -> None:
        self._program = program
        self._poll = poll
        self._report = report
        self._adopt = adopt
        self._give_back = give_back
        self._servers: dict[int, _Server] = {}
        self._newest_id = 0

    def is_busy(self) -> bool:
        return any(server.sent or server.loading_since_s is not None for server in self._servers.values())

    # --- from the node -----------------------------------------------------------------------------------------------

    def load(self, request: Load) -> None:
        if (server := self._servers.get(request.server_id)) is not None:
            server.loading_since_s = server.progress_s = time.monotonic()
            self._send(server, request, ())
        elif request.server_id > self._newest_id:  # Otherwise its end has been reported.
            self._newest_id = request.server_id
            try:
                self._start(request)
            except OSError as error:
                self._report(ServerGone(request.server_id, f"it could not be started: {error}"))

    def stop(self, server_id: int) -> None:
        if (server := self._servers.get(server_id)) is not None:
            self._end(server, "it was stopped")

    def take(self, request: Fork, fds: tuple[int, ...]) -> bool:
        """False if the request names no running server."""
        if (server := self._servers.get(request.server_id)) is None:
            return False
        server.held[request.worker_id] = request, fds
        self._forward(server)
        return True

    def withdraw(self, worker_id: bytes) -> None:
        """Gives the request back, unless its worker exists by now."""
        self.read()
        for server in self._servers.values():
            if queued := server.held.pop(worker_id, None) or server.sent.pop(worker_id, None):
                self._give_back(queued)

    def close(self) -> None:
        for server in list(self._servers.values()):
            self.stop(server.server_id)
            os.waitpid(server.pid, 0)

    # --- from the servers --------------------------------------------------------------------------------------------

    def read(self) -> None:
        for server in list(self._servers.values()):
            if not self._read(server) or server.farewell is not None:
                self._end(server, "it has died")
            else:
                self._forward(server)

    def on_exit(self, pid: int) -> None:
        """A child has exited, and is about to be reaped."""
        self.read()
        for server in [server for server in self._servers.values() if server.pid == pid]:
            self._end(server, "it has died")

    def check(self, now_s: float) -> None:
        for server in list(self._servers.values()):
            if server.loading_since_s is None:
                if server.sent and now_s - server.progress_s > STALL_S:
                    self._end(server, f"it has forked nothing for {STALL_S:g} s")
                continue
            if (ticks := stat_fields(f"/proc/{server.pid}/stat")[11:13]) != server.cpu_ticks:
                server.cpu_ticks = ticks
                server.progress_s = now_s
            is_stalled = now_s - server.progress_s > STALL_S
            if now_s - server.loading_since_s > LOAD_S or (is_stalled and server.sent):
                self._end(server, "its import does not finish")
            elif is_stalled or now_s - server.loading_since_s > HOLD_S:  # A slow disk may be the cause.
                while server.held:
                    self._give_back(server.held.pop(next(iter(server.held))))

    # --- internals ---------------------------------------------------------------------------------------------------

    def _read(self, server: _Server) -> bool:
        """False at end-of-file."""
        while True:
            try:
                data, _ = receive(server.sock)
            except BlockingIOError:
                return True
            except ConnectionResetError:  # It left requests unread. Its reports follow.
                continue
            if not data:
                return False
            report = decode_report(data)
            server.progress_s = time.monotonic()
            if isinstance(report, Loaded):
                server.loading_since_s = None
                self._report(report)
            elif isinstance(report, ServerGone):
                server.farewell = report
            elif (queued := server.sent.pop(report.worker_id, None)) is not None:
                assert isinstance(report, Forked)
                self._adopt(report)
                for fd in queued[1]:
                    os.close(fd)
            elif isinstance(report, Forked):  # It was withdrawn. It is our child, and is not reaped before this read.
                os.kill(report.pid, signal.SIGKILL)

    def _forward(self, server: _Server) -> None:
        while server.held and server.loading_since_s is None and server.server_id in self._servers:
            if not server.sent:
                server.progress_s = time.monotonic()
            worker_id = next(iter(server.held))
            server.sent[worker_id] = server.held.pop(worker_id)
            self._send(server, *server.sent[worker_id])

    def _send(self, server: _Server, request: Fork | Load, fds: tuple[int, ...]) -> None:
        try:
            socket.send_fds(server.sock, [encode(request)], fds)
        except OSError as error:
            self._end(server, f"it takes no requests: {error.strerror}")

    def _end(self, server: _Server, reason: str) -> None:
        del self._servers[server.server_id]
        self._poll.unregister(server.sock)
        server.sock.shutdown(socket.SHUT_RDWR)
        self._read(server)
        server.sock.close()
        for kill in (os.killpg, os.kill):  # It may not lead its group yet.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                kill(server.pid, signal.SIGKILL)
        self._report(server.farewell or ServerGone(server.server_id, reason))
        for queued in (*server.sent.values(), *server.held.values()):
            self._give_back(queued)

    def _start(self, first: Load) -> None:
        with sockets_for_child() as (ours, theirs):
            pid = system.fork(partial(self._become_server, theirs, first, os.getpid()))
        ours.setblocking(False)
        self._poll.register(ours, select.POLLIN)
        self._servers[first.server_id] = _Server(first.server_id, pid, ours, time.monotonic(), time.monotonic())

    def _become_server(self, sock: socket.socket, first: Load, parent_pid: int) -> NoReturn:
        try:
            reset_signals()
            os.setpgid(0, 0)
            die_with_parent(parent_pid, signal.SIGKILL)
            for server in self._servers.values():
                server.sock.close()
            program, flags_fd = self._program, termination_flags().fd
            kept_fds = (sock.fileno(), *program.kept_fds)
            system.close_all_but((flags_fd, *kept_fds))
            from ftray.raylet.workers.library_server import ServerStart, serve  # only in the child

            if first.python:
                start = encode(ServerStart(first, sock.fileno(), program.entry, program.start_type, program.kept_fds))
                other_python.execute(
                    first.python, first.hash_seed, f"{SERVER}:main", f"{SERVER}:ServerStart", start, flags_fd, kept_fds
                )
            serve(sock, program, first)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(70)
