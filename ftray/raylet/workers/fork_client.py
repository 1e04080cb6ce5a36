"""The fork server's client: starts it, sends requests, receives reports, and restarts it.

Role: shell. The first fork server is forked before the node has threads. If it dies, its workers die too, and a
replacement is executed, which costs one interpreter start. It is also replaced if it lacks the cluster's hash seed.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import socket
import sys
from collections import deque
from collections.abc import Callable
from functools import partial

import msgspec
import trio

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.hash_seed import RANDOM_SEED, SEED_VARIABLE, format_seed, parse_seed
from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.events import Event
from ftray.raylet.base.services import Services
from ftray.raylet.workers import fork_server
from ftray.raylet.workers.fork_messages import (
    MESSAGE_BYTES_MAX,
    Reaped,
    Report,
    Request,
    decode_report,
    encode,
    sockets_for_child,
)
from ftray.raylet.workers.fork_server import WRITING_END_MS, run_fork_server

log = logging.getLogger("ftray.raylet")

RESEND_S = 0.002
RESTART_S = Backoff(0.1, 10.0)
CLOSE_MS = WRITING_END_MS + 1_000
CLOSE_STEP_MS = 250


class ForkServerSpec(msgspec.Struct, frozen=True):
    arena_fd: int
    log_path: str
    entry: str
    start_type: str


class ForkServerProcess(msgspec.Struct, frozen=True):
    """A running fork server: its process, and our end of the socketpair."""

    pid: int
    sock: system.Socket


def start_by_fork(spec: ForkServerSpec, imports_first: bool = False) -> ForkServerProcess:
    """Forks a fork server. Only safe before threads start. Raises OSError."""
    arguments = system.getpid(), spec.entry, spec.start_type, (spec.arena_fd,), spec.log_path, imports_first
    with sockets_for_child() as (ours, theirs):
        return ForkServerProcess(system.fork(partial(run_fork_server, theirs.fileno(), *arguments)), ours)


def start_by_exec(spec: ForkServerSpec) -> ForkServerProcess:
    """Executes a fork server, when forking is unsafe. Raises OSError."""
    # Pass the current `sys.path`, since the launcher may have got it from anywhere.
    code = f"import sys; sys.path[:] = {sys.path!r}; from {fork_server.__name__} import main; main(sys.argv[1:])"
    with sockets_for_child() as (ours, theirs):
        top = max(theirs.fileno(), spec.arena_fd, 2) + 1
        inherited = [
            (os.POSIX_SPAWN_DUP2, theirs.fileno(), top),
            # The arena keeps its descriptor number for workers. The detour clears close-on-exec, which dup2 onto
            # itself does only since glibc 2.29.
            (os.POSIX_SPAWN_DUP2, spec.arena_fd, top + 1),
            (os.POSIX_SPAWN_DUP2, top + 1, spec.arena_fd),
            (os.POSIX_SPAWN_CLOSE, top + 1),
        ]
        arguments = top, system.getpid(), spec.entry, spec.start_type, spec.arena_fd, spec.log_path
        command = [sys.executable, "-P", "-c", code, *map(str, arguments)]
        return ForkServerProcess(os.posix_spawn(sys.executable, command, os.environ, file_actions=inherited), ours)


class ForkClient:
    """Talks to the fork server on the reactor.

    `on_report` gets its reports. `on_lost(how)` is called when it dies with all workers, and `on_restarted` when it is
    replaced.
    """

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        spec: ForkServerSpec,
        process: ForkServerProcess,
        on_report: Callable[[Report], None],
        on_lost: Callable[[str], None],
        on_restarted: Callable[[], None],
    ) -> None:
        self.spec = spec
        self.running = True
        self._reactor = reactor
        self._services = services
        self._process = process
        self._on_report = on_report
        self._on_lost = on_lost
        self._on_restarted = on_restarted
        self.on_restart_failed: Event[[str]] = Event()
        self._queue: deque[tuple[bytes, tuple[int, ...]]] = deque()
        self._resending = False
        self._restarts = 0
        self._watch()

    @property
    def pid(self) -> int:
        return self._process.pid

    def adopt_hash_seed(self, seed: int) -> None:
        """Replaces the fork server unless it has this seed. Call it before the node takes work."""
        if not system.owns_interpreter:
            return
        inherited = None if sys.flags.ignore_environment else os.environ.get(SEED_VARIABLE)
        os.environ[SEED_VARIABLE] = format_seed(seed)
        if self.running and parse_seed(inherited, RANDOM_SEED) != seed:
            self._replace()

    def _watch(self) -> None:
        sock = self._process.sock
        sock.setblocking(False)
        self._reactor.watch(sock.fileno(), self._on_readable)

    def send(self, request: Request, fds: tuple[int, ...] = ()) -> None:
        """Sends a request, to the next fork server if none is running. `fds` are closed here once they are sent."""
        self._queue.append((encode(request), fds))
        self._send_queue()

    def _send_queue(self) -> None:
        if not self._resending and not self._flush():
            self._resending = True
            self._services.start(self._resend)

    async def _resend(self) -> None:
        """The fork server is busy, and no event signals free space in a packet queue."""
        while not self._flush():
            await trio.sleep(RESEND_S)
        self._resending = False

    def _flush(self) -> bool:
        """False if requests have to wait for free space."""
        while self._queue:
            data, fds = self._queue[0]
            try:
                if fds:
                    system.send_fds(self._process.sock, [data], list(fds))
                else:
                    self._process.sock.send(data)
            except BlockingIOError:
                return False
            except OSError:
                break  # end-of-file follows
            self._queue.popleft()
            _close(fds)
        return True

    def _on_readable(self) -> None:
        for _ in range(32):
            try:
                data = self._process.sock.recv(MESSAGE_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if not data:
                self._on_end_of_file()
                return
            self._restarts = 0
            self._on_report(decode_report(data))

    def _on_end_of_file(self) -> None:
        how = self._replace()
        log.error("the fork server %d %s; all workers died with it", self.pid, how)

    def _replace(self) -> str:
        """Ends the fork server with its workers, and begins to start another. Returns how it has ended."""
        self.running = False
        self._reactor.unwatch(self._process.sock.fileno())
        self._process.sock.close()
        self._drop_queue()
        how = self._wait()
        self._services.start(self._restart)
        self._on_lost(how)
        return how

    async def _restart(self) -> None:
        pause_s = RESTART_S.pause(self._restarts) if self._restarts else 0
        while not self.running:
            await trio.sleep(pause_s)
            self._restarts = self._restarts + 1
            pause_s = RESTART_S.longest
            try:
                # Only a real fork is unsafe in a process that has threads.
                self._process = (start_by_exec if system.owns_interpreter else start_by_fork)(self.spec)
                self.running = True
            except OSError as error:
                log.error("cannot start a fork server: %s", error)
                with self._services.locked():
                    self.on_restart_failed.emit(str(error))
        with self._services.locked():
            self._watch()
            self._send_queue()
            self._on_restarted()

    def _drop_queue(self) -> None:
        while self._queue:
            _close(self._queue.popleft()[1])

    def _wait(self) -> str:
        try:
            system.kill(self.pid, signal.SIGKILL)  # it has closed its socket: dead or unusable
            _, status = system.waitpid(self.pid, 0)
        except ChildProcessError, ProcessLookupError:
            return "is gone"
        code = os.waitstatus_to_exitcode(status)
        return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"

    def close(self) -> list[Reaped]:
        """Stops the fork server, which ends and reaps all workers, and waits. Call after the reactor has stopped."""
        self._drop_queue()
        reaped: list[Reaped] = []
        if not self.running:
            return reaped
        self.running = False
        try:
            if not self._wait_for_end_of_file(reaped):
                log.error("the fork server %d does not exit: killing it", self.pid)
                system.kill(self.pid, signal.SIGKILL)
            system.waitpid(self.pid, 0)
        except ChildProcessError, ProcessLookupError:
            pass
        self._process.sock.close()
        return reaped

    def _wait_for_end_of_file(self, reaped: list[Reaped]) -> bool:
        """Sends end-of-file and waits for the fork server's. False on timeout.

        A freeze of the machine counts as one step at most: the fork server could not end its workers in that time.
        """
        sock = self._process.sock
        poll = system.poll()
        poll.register(sock, select.POLLIN)
        left_ms: float = CLOSE_MS
        try:
            sock.shutdown(socket.SHUT_WR)
            while left_ms > 0:
                began_ms = self._reactor.now_ms()
                if poll.poll(CLOSE_STEP_MS):
                    if not (data := sock.recv(MESSAGE_BYTES_MAX)):
                        return True
                    if isinstance(report := decode_report(data), Reaped):
                        reaped.append(report)
                left_ms -= min(self._reactor.now_ms() - began_ms, CLOSE_STEP_MS)
        except OSError:  # it has died, with requests unread
            return True
        return False


def _close(fds: tuple[int, ...]) -> None:
    for fd in fds:
        system.close(fd)
