"""The fork server's client: starts it, sends requests, receives reports, and restarts it.

Role: shell. The first fork server is forked before the node has threads. If it dies, its workers die too, and a
replacement is executed, which costs one interpreter start.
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
from typing import NamedTuple

from ftray import system
from ftray.raylet.workers import fork_server
from ftray.raylet.workers.fork_server import END_MS, MESSAGE_BYTES_MAX, Report, Request, decode_report, run_template
from ftray.wire.reactor import Reactor

log = logging.getLogger("ftray.raylet")

WORKER_ENTRY = "ftray.worker.main:worker_main"
WORKER_START = "ftray.worker.runtime.start:WorkerStart"
RESEND_MS = 2.0
RESTART_FIRST_MS = 100.0
RESTART_MAX_MS = 10_000.0
CLOSE_MS = END_MS + 1_000


class TemplateSpec(NamedTuple):
    """The arguments for starting a fork server."""

    arena_fd: int
    log_path: str
    entry: str = WORKER_ENTRY
    start_type: str = WORKER_START


class TemplateProcess:
    """A running fork server: its process, and our end of the socketpair."""

    __slots__ = ("pid", "sock")

    def __init__(self, pid: int, sock: system.Socket) -> None:
        self.pid = pid
        self.sock = sock


def fork_template(spec: TemplateSpec) -> TemplateProcess:
    """Forks a fork server. Only safe before threads start. Raises OSError."""
    ours, theirs = system.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    kept = (spec.arena_fd,) if spec.arena_fd >= 0 else ()
    child = partial(run_template, theirs.fileno(), system.getpid(), spec.entry, spec.start_type, kept, spec.log_path)
    try:
        pid = system.fork(child)
    except OSError:
        ours.close()
        raise
    finally:
        theirs.close()
    return TemplateProcess(pid, ours)


def spawn_template(spec: TemplateSpec) -> TemplateProcess:
    """Executes a fork server, when forking is unsafe. Raises OSError."""
    ours, theirs = system.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    top = max(theirs.fileno(), spec.arena_fd, 2) + 1
    inherited = [(os.POSIX_SPAWN_DUP2, theirs.fileno(), top)]
    if spec.arena_fd >= 0:
        # dup2 onto itself clears close-on-exec, and keeps the arena's descriptor number for workers.
        inherited.append((os.POSIX_SPAWN_DUP2, spec.arena_fd, spec.arena_fd))
    # Pass the current `sys.path`, since the launcher may have got it from anywhere.
    code = f"import sys; sys.path[:] = {sys.path!r}; from {fork_server.__name__} import main; main(sys.argv[1:])"
    command = [
        sys.executable, "-P", "-c", code, str(top), str(system.getpid()),
        spec.entry, spec.start_type, str(spec.arena_fd), spec.log_path,
    ]  # fmt: skip
    try:
        pid = os.posix_spawn(sys.executable, command, os.environ, file_actions=inherited)
    except OSError:
        ours.close()
        raise
    finally:
        theirs.close()
    return TemplateProcess(pid, ours)


class Forker:
    """Talks to the fork server on the reactor.

    `on_report` gets its reports. `on_lost(how)` is called when it dies with all workers, and `on_restarted` when it is
    replaced.
    """

    def __init__(
        self,
        reactor: Reactor,
        spec: TemplateSpec,
        process: TemplateProcess,
        on_report: Callable[[Report], None],
        on_lost: Callable[[str], None],
        on_restarted: Callable[[], None],
    ) -> None:
        self.spec = spec
        self.running = True
        self._reactor = reactor
        self._process = process
        self._on_report = on_report
        self._on_lost = on_lost
        self._on_restarted = on_restarted
        self._queue: deque[tuple[bytes, tuple[int, ...]]] = deque()
        self._resend_due = False
        self._closed = False
        self._restarts = 0
        self._watch()

    @property
    def pid(self) -> int:
        """The fork server's pid."""
        return self._process.pid

    def _watch(self) -> None:
        sock = self._process.sock
        sock.setblocking(False)
        self._reactor.watch(sock.fileno(), self._readable)

    def send(self, request: Request, fds: tuple[int, ...] = ()) -> None:
        """Sends a request; `fds` are closed here once they are sent."""
        self._queue.append((fork_server.encode(request), fds))
        if not self._resend_due:
            self._flush()

    def _flush(self) -> None:
        self._resend_due = False
        while self._queue:
            data, fds = self._queue[0]
            try:
                if fds:
                    system.send_fds(self._process.sock, [data], list(fds))
                else:
                    self._process.sock.send(data)
            except BlockingIOError:  # it is busy forking; no event signals free space in a packet queue
                self._resend_due = True
                self._reactor.call_later(RESEND_MS, self._flush)
                return
            except OSError:
                return  # end-of-file follows
            self._queue.popleft()
            _close(fds)

    def _readable(self) -> None:
        for _ in range(32):
            try:
                data = self._process.sock.recv(MESSAGE_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if not data:
                self._lost()
                return
            self._restarts = 0
            self._on_report(decode_report(data))

    def _lost(self) -> None:
        self.running = False
        self._reactor.unwatch(self._process.sock.fileno())
        self._process.sock.close()
        while self._queue:
            _close(self._queue.popleft()[1])
        how = self._wait()
        if self._closed:
            return
        log.error("the template process %d %s; all workers died with it", self.pid, how)
        pause_ms = min(RESTART_FIRST_MS * 2 ** min(self._restarts, 10), RESTART_MAX_MS) if self._restarts else 0
        self._restarts += 1
        self._reactor.call_later(pause_ms, self._restart)
        self._on_lost(how)

    def _restart(self) -> None:
        if self._closed:
            return
        try:
            # Only a real fork is unsafe in a process that has threads.
            self._process = (spawn_template if system.owns_interpreter else fork_template)(self.spec)
        except OSError as error:
            log.error("cannot start a template process: %s", error)
            self._restarts += 1
            self._reactor.call_later(RESTART_MAX_MS, self._restart)
            return
        self.running = True
        self._watch()
        self._on_restarted()

    def _wait(self) -> str:
        try:
            system.kill(self.pid, signal.SIGKILL)  # it has closed its socket: dead or unusable
            _, status = system.waitpid(self.pid, 0)
        except (ChildProcessError, ProcessLookupError):
            return "is gone"
        code = os.waitstatus_to_exitcode(status)
        return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"

    def close(self) -> None:
        """Stops the fork server, which ends and reaps all workers, and waits. Call after the reactor has stopped."""
        self._closed = True
        while self._queue:
            _close(self._queue.popleft()[1])
        if not self.running:
            return
        self.running = False
        try:
            if not self._hears_its_end():
                log.error("the template process %d does not end: killing it", self.pid)
                system.kill(self.pid, signal.SIGKILL)
            system.waitpid(self.pid, 0)
        except (ChildProcessError, ProcessLookupError):
            pass
        self._process.sock.close()

    def _hears_its_end(self) -> bool:
        """Sends end-of-file and waits for the fork server's. False on timeout."""
        sock = self._process.sock
        poll = system.poll()
        poll.register(sock, select.POLLIN)
        until_ms = self._reactor.now_ms() + CLOSE_MS
        try:
            sock.shutdown(socket.SHUT_WR)
            while (left_ms := until_ms - self._reactor.now_ms()) > 0:
                if poll.poll(left_ms) and not sock.recv(MESSAGE_BYTES_MAX):
                    return True
        except OSError:  # it has died, with requests unread
            return True
        return False


def _close(fds: tuple[int, ...]) -> None:
    for fd in fds:
        system.close(fd)
