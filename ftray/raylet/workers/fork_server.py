"""The fork server: a warm, single-threaded process that forks workers.

Role: shell. The node forks it before starting any thread, so forks here are safe and take a few milliseconds. It
imports the workers' modules, then only forks, ends and reaps workers (`fork_messages.py`). It also runs the library
servers (`library_servers.py`), whose workers become its own children.

Rules:
- Of the node's descriptors it holds only its end of the socketpair, the arena and the log.
- Kills go through here, because only the parent can be sure that a pid has not been reused. Each worker leads a process
  group, which is killed however the worker ends.
- Descendants that have left the group are found by an inherited mark (`system.mark_process`), and killed with their
  worker. Those of a worker that exits by itself, such as an idle one, may still serve its job: the node kills them when
  that ends.
- For a graceful exit a worker gets SIGTERM, and runs the user's `atexit` functions (`worker/execution/shutdown.py`). It
  is killed unless it begins within `BEGIN_MS` and finishes within `END_MS`, or `WRITING_END_MS` if it keeps writing.
  A request with a grace time replaces these limits, and extends to the worker's descendants. The worker's end is then
  reported when they have ended too.
- It exits with the node, on end-of-file or its parent-death signal (SIGTERM), after ending all workers. It ignores
  SIGTERM while the node lives. If it is killed, the workers' parent-death signal ends them.

Rejected: `multiprocessing.forkserver` (a second protocol, without our descriptors or process groups); forking from the
node (workers would inherit threads, sockets and a running loop); signalfd (not in the standard library; the wakeup
descriptor does the same); workers as subreapers (their users' code would inherit zombies); a mark in the environment
(a child may get another, and a forked one does not show changes).
"""

from __future__ import annotations

import gc
import importlib
import math
import os
import select
import signal
import sys
import traceback
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NoReturn

import msgspec
from msgspec.structs import replace

from ftray.base import system
from ftray.base.wire.termination import attach_termination_flags, termination_flags
from ftray.base.wire.threads import explained
from ftray.raylet.workers import process_memory
from ftray.raylet.workers.fork_messages import (
    End,
    Fork,
    Forked,
    ForkFailed,
    Kill,
    Load,
    Reaped,
    Report,
    StopServer,
    Terminating,
    decode_request,
    encode,
    receive,
)
from ftray.raylet.workers.worker_program import WorkerProgram, die_with_parent, mark_of, signal_marked
from ftray.store.arena import memory_file

if TYPE_CHECKING:
    from ftray.raylet.workers.library_servers import LibraryServers

LATER_MS = 500
LATER = (
    "asyncio",
    "concurrent.futures",
    "ftray.base.importing",
    "ftray.api.objects",
    "ftray.api.remote_function",
    "ftray.api.actor",
    "ftray.api.context",
    "ftray.features.succession.worker.ownership_transfer",
    "ftray.features.durable.actor.startup",
)
"""A replacement for a worker would spend much of its recovery time on these. A program's first task must not wait for
them, so by default they are imported after `LATER_MS` without a request, and requests are served in between."""
LATER_BUSY_S = 5.0
"""For so long, these imports also wait for a free CPU, so that they do not slow a short program down."""
BEGIN_MS = 1_000
END_MS = 3_000
WRITING_END_MS = 9_000
"""A worker gets another `END_MS` whenever it has written something, up to this total."""
POLL_MS = 20
"""The poll period while workers exit or library servers work."""
ENDING = "ftray:ending"
"""The process name of a worker that has begun to exit."""


class _Ending(msgspec.Struct, frozen=True):
    """Deadlines by `time.monotonic`."""

    begin_s: float
    end_s: float
    has_grace: bool = False
    written: str | None = None
    """What `_written` has returned at `begin_s`, or when `end_s` was last extended."""
    is_cut_off: bool = False


class ForkServer:
    """The fork server's loop. `entry` is `module:function`, called with the decoded start in each forked worker."""

    def __init__(self, sock: system.Socket, entry: str, start_type: str, kept_fds: tuple[int, ...]) -> None:
        self._sock = sock
        self._program = WorkerProgram(entry, start_type, kept_fds)
        self._poll = system.poll()
        self._servers: LibraryServers | None = None
        self._workers: dict[int, bytes] = {}
        self._pids: dict[bytes, int] = {}
        self._queue: deque[tuple[Fork, tuple[int, ...]]] = deque()
        self._ending: dict[int, _Ending] = {}
        """Workers that were asked to end."""
        self._outlived: dict[int, tuple[Reaped, float]] = {}
        """By mark: reaped workers whose descendants still have grace time, and its end."""
        self._left: set[int] = set()
        """The marks of workers that have exited by themselves, and left processes."""
        self._stopping = False
        self._is_signalled = False
        self._pid = system.getpid()
        self._node_pid = system.getppid()
        if system.owns_interpreter:
            attach_termination_flags(memory_file("ftray-termination"))
        self._termination = termination_flags()
        self._memory_socket: system.Socket | None = None

    def run(self, imports_first: bool = False) -> NoReturn:
        """Serves until the node is gone. With `imports_first`, even the first worker inherits `LATER`."""
        wake_r, wake_w = system.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        system.set_signal_handler(signal.SIGCHLD, lambda signum, frame: None)
        system.set_signal_handler(signal.SIGTERM, self._terminate)
        system.set_signal_handler(signal.SIGINT, signal.SIG_IGN)
        system.set_wakeup_fd(wake_w, warn_on_full_buffer=False)
        self._program.warm_up()
        poll = self._poll
        poll.register(self._sock, select.POLLIN)
        poll.register(wake_r, select.POLLIN)
        self._memory_socket = process_memory.listen() if system.owns_interpreter else None
        if self._memory_socket is not None:
            poll.register(self._memory_socket, select.POLLIN)
        later = deque(LATER if system.owns_interpreter else ())
        while imports_first and later:
            _import_for_workers(later.popleft())
        self._serve(wake_r, later)
        poll.unregister(self._sock)
        if self._memory_socket is not None:
            poll.unregister(self._memory_socket)
            self._memory_socket.close()
        if self._servers is not None:
            self._servers.close()
        self._end(poll, wake_r)

    def _serve(self, wake_r: int, later: deque[str]) -> None:
        """Forks and reaps workers until it is told to stop. While idle, it imports the modules in `later`."""
        quiet_ms = LATER_MS
        due_s = system.monotonic() + LATER_BUSY_S
        while not self._stopping:
            has_deadline = self._ending or self._outlived or (self._servers is not None and self._servers.is_busy())
            ready = self._poll.poll(0 if self._queue else POLL_MS if has_deadline else quiet_ms if later else None)
            if self._memory_socket is not None and (self._memory_socket.fileno(), select.POLLIN) in ready:
                process_memory.answer(self._memory_socket)
            if self._servers is not None:
                self._servers.read()
                self._servers.check(system.monotonic())
            if self._ending or self._outlived:
                self._kill_overdue()
            elif not ready and not self._queue and not has_deadline and later:
                quiet_ms = LATER_MS if system.monotonic() < due_s and _are_cpus_busy() else 0
                if not quiet_ms:
                    _import_for_workers(later.popleft())
                continue
            self._read_requests()
            try:
                system.read(wake_r, 4096)
            except BlockingIOError:
                pass
            self._reap()
            if self._queue and not self._stopping:
                self._fork(*self._queue.popleft())

    def _terminate(self, signum: int, frame: object) -> None:
        if system.getppid() != self._node_pid:
            self._stopping = True

    # --- requests ----------------------------------------------------------------------------------------------------

    def _read_requests(self) -> None:
        while not self._stopping:
            try:
                data, fds = receive(self._sock)
            except BlockingIOError:
                return
            except OSError:
                data = b""
                fds = ()
            if not data:
                self._stopping = True
                return
            request = decode_request(data)
            if isinstance(request, Fork):
                if self._servers is None or not self._servers.take(request, fds):
                    self._queue.append((request, fds))
            elif isinstance(request, Load):
                self._library_servers().load(request)
            elif isinstance(request, StopServer):
                self._library_servers().stop(request.server_id)
            elif isinstance(request, Terminating):
                self._termination.set_node_terminating()
                self._is_signalled = True
            else:
                self._stop(request)

    def _library_servers(self) -> LibraryServers:
        if self._servers is None:
            from ftray.raylet.workers.library_servers import LibraryServers  # many nodes never need one

            self._servers = LibraryServers(self._program, self._poll, self._report, self._adopt, self._queue.append)
        return self._servers

    def _stop(self, request: End | Kill) -> None:
        worker_id = request.worker_id
        if self._servers is not None and worker_id not in self._pids:
            self._servers.withdraw(worker_id)
        pid = self._pids.get(worker_id)
        if pid is not None:
            if isinstance(request, End):
                self._request_exit(pid, request.grace_ms)
            else:
                _kill_group(pid)
            return
        for waiting in self._queue:
            if waiting[0].worker_id == worker_id:
                self._queue.remove(waiting)
                for fd in waiting[1]:
                    system.close(fd)
                self._report(ForkFailed(worker_id, "not wanted any more"))
                return

    def _fork(self, request: Fork, fds: tuple[int, ...]) -> None:
        self._program.prepare(request.start)
        attach = partial(die_with_parent, self._pid, signal.SIGKILL)
        # SIGTERM would be lost in the child while it still has our handler.
        system.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM,))
        try:
            pid = system.fork(partial(self._program.run, request, fds, request.python, attach))
        except OSError as error:  # out of processes or memory
            system.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGTERM,))
            self._report(ForkFailed(request.worker_id, f"cannot fork: {explained(error)}"))
        else:
            system.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGTERM,))
            try:
                system.setpgid(pid, pid)  # both sides do it, so that neither has to wait for the other
            except OSError:
                pass
            self._adopt(Forked(request.worker_id, pid))
        for fd in fds:
            system.close(fd)

    def _adopt(self, forked: Forked) -> None:
        self._workers[forked.pid] = forked.worker_id
        self._pids[forked.worker_id] = forked.pid
        self._report(forked)

    # --- worker exits ------------------------------------------------------------------------------------------------

    def _request_exit(self, pid: int, grace_ms: float | None = None) -> None:
        if pid in self._ending:
            return
        now_s = system.monotonic()
        begin_ms, end_ms = (BEGIN_MS, END_MS) if grace_ms is None else (grace_ms, grace_ms)
        self._ending[pid] = _Ending(now_s + begin_ms / 1000, now_s + end_ms / 1000, grace_ms is not None)
        self._termination.set_exit_requested(pid, True)
        system.kill(pid, signal.SIGTERM)
        if grace_ms is not None:
            signal_marked({mark_of(self._workers[pid], pid)}, signal.SIGTERM, but=pid)

    def _kill_overdue(self, everything: bool = False) -> None:
        now_s = math.inf if everything else system.monotonic()
        for pid, ending in self._ending.items():
            if now_s > ending.begin_s:
                if ending.has_grace or system.process_name(pid) != ENDING:
                    _kill_group(pid)
                else:
                    self._ending[pid] = _extend_or_kill(pid, ending, now_s)
        running = set(system.marked_processes(self._outlived).values()) if self._outlived else ()
        for mark, (reaped, end_s) in list(self._outlived.items()):
            if now_s > end_s or mark not in running:
                signal_marked({mark}, signal.SIGKILL)
                del self._outlived[mark]
                self._report(reaped)

    def _reap(self) -> None:
        while pid := system.exited_child():
            if self._servers is not None and pid not in self._workers:
                self._servers.on_exit(pid)  # It may be a worker whose report is unread.
            if (worker_id := self._workers.pop(pid, None)) is not None:
                self._reap_worker(worker_id, pid)
            else:  # an adopted grandchild or a library server
                system.waitpid(pid, 0)

    def _reap_worker(self, worker_id: bytes, pid: int) -> None:
        del self._pids[worker_id]
        if (ending := self._ending.pop(pid, None)) is not None:
            self._termination.set_exit_requested(pid, False)
        mark = mark_of(worker_id, pid)
        found = system.marked_processes({mark, *self._left})
        self._left.intersection_update(found.values())
        is_outlived = any(each != pid and its == mark for each, its in found.items())
        has_grace = is_outlived and ending is not None and ending.has_grace
        if not has_grace:
            _kill_group(pid)  # until it is reaped, its pid still names this group
        reaped = Reaped(worker_id, pid, os.waitstatus_to_exitcode(system.waitpid(pid, 0)[1]))
        reaped.is_cut_off = ending is not None and ending.is_cut_off
        if has_grace and ending is not None:
            self._outlived[mark] = reaped, ending.end_s
            return
        if is_outlived and ending is None and reaped.status == 0:
            self._left.add(mark)
            reaped.left_processes = True
        elif is_outlived:
            signal_marked({mark}, signal.SIGKILL)
        self._report(reaped)

    def _report(self, report: Report) -> None:
        try:
            self._sock.send(encode(report))
        except OSError:
            self._stopping = True

    def _end(self, wake: system.poll, wake_r: int) -> NoReturn:
        for pid in self._workers:
            self._request_exit(pid)
        # The node does not wait for a longer grace time. After a signal, its sender may soon kill the node.
        has_grace = self._outlived or any(ending.has_grace for ending in self._ending.values())
        latest_s = system.monotonic() + (END_MS if has_grace or self._is_signalled else WRITING_END_MS) / 1000
        while True:
            self._reap()
            if not self._workers and not self._outlived:
                signal_marked(self._left, signal.SIGKILL)
                system.exit_now(0)
            if wake.poll(POLL_MS):
                system.read(wake_r, 4096)
            self._kill_overdue(everything=system.monotonic() > latest_s)


def _extend_or_kill(pid: int, ending: _Ending, now_s: float) -> _Ending:
    """For a worker that runs its exit functions."""
    if now_s <= ending.end_s:
        return ending if ending.written is not None else replace(ending, written=_written(pid))
    latest_s = ending.begin_s + (WRITING_END_MS - BEGIN_MS) / 1000
    if now_s < latest_s and (written := _written(pid)) != (ending.written or ""):
        return replace(ending, end_s=min(now_s + END_MS / 1000, latest_s), written=written)
    _kill_group(pid)
    return replace(ending, is_cut_off=True)


def _written(pid: int) -> str:
    """The kernel's count of the bytes that a process has written, or ''."""
    try:
        return (system.read_kernel_file(f"/proc/{pid}/io") or "").partition("wchar:")[2].partition("\n")[0]
    except OSError:
        return ""


def _kill_group(pid: int) -> None:
    try:
        system.killpg(pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
    except PermissionError:  # a member runs as another user; the leader is still ours
        system.kill(pid, signal.SIGKILL)


def _are_cpus_busy() -> bool:
    """Whether more threads can run than there are CPUs, this one included."""
    try:
        runnable = (system.read_kernel_file("/proc/loadavg") or "").split()[3].partition("/")[0]
        return int(runnable) > len(os.sched_getaffinity(0))
    except OSError, IndexError, ValueError:
        return False


def _import_for_workers(name: str) -> None:
    """A failure, as for a lack of memory, must not end the running workers. A new one imports the module itself."""
    with suppress(Exception):
        importlib.import_module(name)
    gc.freeze()


def run_fork_server(
    fd: int,
    parent_pid: int,
    entry: str,
    start_type: str,
    kept_fds: tuple[int, ...],
    log_path: str,
    imports_first: bool = False,
) -> NoReturn:
    """Turns this fresh child of the node into the fork server. `fd` is its socket to the node."""
    try:
        system.adopt_orphans()  # reap the workers' orphans here
        die_with_parent(parent_pid, signal.SIGTERM)
        system.set_process_name("ftray:template")
        null = system.open_fd(os.devnull, os.O_RDONLY)
        log = system.open_fd(log_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        system.dup2(null, 0)
        system.dup2(log, 1)
        system.dup2(log, 2)
        system.close_all_but((fd, *kept_fds))
        ForkServer(system.Socket(fileno=fd), entry, start_type, kept_fds).run(imports_first)
    except BaseException:
        traceback.print_exc()
        sys.stderr.flush()
    finally:
        system.exit_now(70)


def main(arguments: list[str]) -> NoReturn:
    """Runs a replacement fork server, which is executed because the node can no longer fork safely."""
    fd, parent_pid, entry, start_type, arena_fd, log_path = arguments
    run_fork_server(int(fd), int(parent_pid), entry, start_type, (int(arena_fd),), log_path)
