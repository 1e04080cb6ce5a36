"""The fork server: a warm, single-threaded process that forks workers.

Role: shell. The node forks it before starting any thread, so forks here are safe and take a few milliseconds. It
imports the workers' modules, then only forks, ends and reaps workers. Before the first fork it calls `prepare`, if the
module of the workers' function has one, with the same argument.

    node -> fork server   Fork (with the worker's stdout and stderr as SCM_RIGHTS), End, Kill, Terminating
    fork server -> node   Forked | ForkFailed, Reaped

Rules:
- Of the node's descriptors it holds only its end of the socketpair, the arena and the log.
- Kills go through here, because only the parent can be sure that a pid has not been reused. Each worker leads a process
  group, which is killed however the worker ends.
- For a graceful exit a worker gets SIGTERM, and runs the user's `atexit` functions (`worker/execution/shutdown.py`). It
  is killed unless it begins within `BEGIN_MS` and finishes within `END_MS`.
- It exits with the node, on end-of-file or its parent-death signal (SIGTERM), after ending all workers. It ignores
  SIGTERM while the node lives. If it is killed, the workers' parent-death signal ends them.

Rejected: `multiprocessing.forkserver` (a second protocol, without our descriptors or process groups); forking from the
node (workers would inherit threads, sockets and a running loop); signalfd (not in the standard library; the wakeup
descriptor does the same).
"""

from __future__ import annotations

import gc
import importlib
import os
import select
import signal
import socket
import sys
import traceback
import types
from array import array
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NoReturn

import msgspec

from ftray import system
from ftray.raylet.workers import other_python
from ftray.store.arena import memory_file
from ftray.wire.termination import attach_termination_flags, termination_flags
from ftray.wire.threads import explained

MESSAGE_BYTES_MAX = 1 << 16
LATER_MS = 500
LATER = ("asyncio", "concurrent.futures")
"""Imported after `LATER_MS` without a request: many workers need these, but not the first ones."""
BEGIN_MS, END_MS = 1_000, 3_000
EXIT_POLL_MS = 20
"""The poll period for exiting workers."""
ENDING = "ftray:ending"
"""The process name of a worker that has begun to exit."""


class Fork(msgspec.Struct, array_like=True, tag=1):
    """`start` is the `WorkerStart` of the worker, encoded. Two descriptors come with it."""

    worker_id: bytes
    start: bytes
    python: str = ""
    """The interpreter that the worker executes after the fork, if any."""


class Kill(msgspec.Struct, array_like=True, tag=2):
    worker_id: bytes


class End(msgspec.Struct, array_like=True, tag=6):
    worker_id: bytes


class Terminating(msgspec.Struct, array_like=True, tag=7):
    """The node got SIGTERM: workers that get it too leave their exit to the node."""


class Forked(msgspec.Struct, array_like=True, tag=3):
    worker_id: bytes
    pid: int


class ForkFailed(msgspec.Struct, array_like=True, tag=4):
    worker_id: bytes
    error: str


class Reaped(msgspec.Struct, array_like=True, tag=5):
    """`status` is an exit code, or the negated signal number."""

    worker_id: bytes
    pid: int
    status: int


RunWorker = Callable[[bytes], object]
Request = Fork | Kill | End | Terminating
Report = Forked | ForkFailed | Reaped
encode = msgspec.msgpack.Encoder().encode
_decode_request = msgspec.msgpack.Decoder(Request).decode
decode_report = msgspec.msgpack.Decoder(Report).decode


def die_with_parent(parent_pid: int, signum: int) -> None:
    """Asks for `signum` when the parent dies; ends this process at once if it has died already."""
    system.set_parent_death_signal(signum)
    if system.getppid() != parent_pid:
        system.exit_now(0)


class ForkServer:
    """The fork server's loop. `entry` is `module:function`, called with the decoded start in each forked worker."""

    def __init__(self, sock: system.Socket, entry: str, start_type: str, kept_fds: tuple[int, ...]) -> None:
        self._sock = sock
        self._entry = entry
        self._start_type = start_type
        self._kept_fds = kept_fds
        """The descriptors that workers inherit (the arena)."""
        self._workers: dict[int, bytes] = {}
        self._pids: dict[bytes, int] = {}
        self._queue: deque[tuple[Fork, tuple[int, ...]]] = deque()
        self._ending: dict[int, float] = {}
        """Workers that were asked to end -> when, by `time.monotonic`."""
        self._prepare: RunWorker | None = None
        """Set until the first fork."""
        self._stopping = False
        self._pid = system.getpid()
        self._node_pid = system.getppid()
        if system.owns_interpreter:
            attach_termination_flags(memory_file("ftray-termination"))
        self._termination = termination_flags()

    def run(self) -> NoReturn:
        """Serves until the node is gone."""
        wake_r, wake_w = system.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        system.set_signal_handler(signal.SIGCHLD, lambda signum, frame: None)
        system.set_signal_handler(signal.SIGTERM, self._terminate)
        system.set_signal_handler(signal.SIGINT, signal.SIG_IGN)
        system.set_wakeup_fd(wake_w, warn_on_full_buffer=False)
        run_worker = self._warm_up()
        poll = system.poll()
        poll.register(self._sock, select.POLLIN)
        poll.register(wake_r, select.POLLIN)
        later: tuple[str, ...] = LATER if system.owns_interpreter else ()
        while not self._stopping:
            ready = poll.poll(0 if self._queue else EXIT_POLL_MS if self._ending else LATER_MS if later else None)
            if self._ending:
                self._kill_overdue()
            elif not ready and not self._queue and later:
                for name in later:
                    importlib.import_module(name)
                gc.freeze()
                later = ()
                continue
            self._read_requests()
            try:
                system.read(wake_r, 4096)
            except BlockingIOError:
                pass
            self._reap()
            if self._queue and not self._stopping:
                self._fork(*self._queue.popleft(), run_worker)
        poll.unregister(self._sock)
        self._end(poll, wake_r)

    def _terminate(self, signum: int, frame: object) -> None:
        if system.getppid() != self._node_pid:
            self._stopping = True

    def _warm_up(self) -> RunWorker:
        """Does what is the same for all workers. Each page that a worker writes instead is copied for it."""
        names = self._entry.partition(":"), self._start_type.partition(":")
        function, start_type = (getattr(importlib.import_module(path), name) for path, _, name in names)
        decode = msgspec.msgpack.Decoder(start_type).decode
        if system.owns_interpreter:
            if prepare := getattr(sys.modules[function.__module__], "prepare", None):
                self._prepare = lambda start: prepare(decode(start))
            sys.modules["__main__"] = types.ModuleType("__main__")  # a worker's main program is not the node's
            sys.argv = [""]
            gc.freeze()  # without a collection: imports leave little garbage, and it would copy every inherited page
            gc.disable()
        return lambda start: function(decode(start))

    # --- requests ----------------------------------------------------------------------------------------------------

    def _read_requests(self) -> None:
        while not self._stopping:
            try:
                data, fds = receive(self._sock)
            except BlockingIOError:
                return
            except OSError:
                data, fds = b"", ()
            if not data:
                self._stopping = True
                return
            request = _decode_request(data)
            if isinstance(request, Fork):
                self._queue.append((request, fds))
            elif isinstance(request, Terminating):
                self._termination.set_node_terminating()
            else:
                self._stop(request.worker_id, isinstance(request, End))

    def _stop(self, worker_id: bytes, graceful: bool) -> None:
        pid = self._pids.get(worker_id)
        if pid is not None:
            if graceful:
                self._request_exit(pid)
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

    def _fork(self, request: Fork, fds: tuple[int, ...], run_worker: RunWorker) -> None:
        if self._prepare is not None:
            self._prepare(request.start)
            self._prepare = None
            gc.freeze()
            if sys.version_info < (3, 12):  # Evicting a name writes its reference count; later they are immortal.
                sys._clear_type_cache()  # noqa: SLF001
        # SIGTERM would be lost in the child while it still has our handler.
        system.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM,))
        try:
            pid = system.fork(partial(self._become_worker, request, fds, run_worker))
        except OSError as error:  # out of processes or memory
            system.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGTERM,))
            self._report(ForkFailed(request.worker_id, f"cannot fork: {explained(error)}"))
        else:
            system.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGTERM,))
            try:
                system.setpgid(pid, pid)  # both sides do it, so that neither has to wait for the other
            except OSError:
                pass
            self._workers[pid] = request.worker_id
            self._pids[request.worker_id] = pid
            self._report(Forked(request.worker_id, pid))
        for fd in fds:
            system.close(fd)

    def _become_worker(self, request: Fork, fds: tuple[int, ...], run_worker: RunWorker) -> NoReturn:
        code = 70
        try:
            system.set_wakeup_fd(-1)
            system.set_signal_handler(signal.SIGCHLD, signal.SIG_DFL)
            system.set_signal_handler(signal.SIGTERM, signal.SIG_DFL)
            system.set_signal_handler(signal.SIGINT, signal.default_int_handler)
            system.pthread_sigmask(signal.SIG_SETMASK, ())
            die_with_parent(self._pid, signal.SIGKILL)
            system.setpgid(0, 0)
            system.set_process_name("ftray:worker")
            null = system.open_fd(os.devnull, os.O_RDONLY)
            system.dup2(null, 0)
            system.dup2(fds[0], 1)
            system.dup2(fds[1], 2)
            if request.python:
                flags_fd, kept_fds = self._termination.fd, self._kept_fds
                system.close_all_but((flags_fd, *kept_fds))
                other_python.execute(request.python, self._entry, self._start_type, request.start, flags_fd, kept_fds)
            system.close_all_but(self._kept_fds)
            if system.owns_interpreter:
                gc.enable()
            run_worker(request.start)
            code = 0
        except SystemExit as stop:
            code = stop.code if isinstance(stop.code, int) else 1
        except BaseException:
            traceback.print_exc()
        finally:
            try:
                sys.stdout.flush()
                sys.stderr.flush()
            finally:
                system.exit_now(code)

    # --- worker exits ------------------------------------------------------------------------------------------------

    def _request_exit(self, pid: int) -> None:
        if pid not in self._ending:
            self._ending[pid] = system.monotonic()
            self._termination.set_exit_requested(pid, True)
            system.kill(pid, signal.SIGTERM)

    def _kill_overdue(self) -> None:
        now = system.monotonic()
        for pid, asked in self._ending.items():
            passed_ms = (now - asked) * 1000.0
            if passed_ms > END_MS or (passed_ms > BEGIN_MS and system.process_name(pid) != ENDING):
                _kill_group(pid)

    def _reap(self) -> None:
        while pid := system.exited_child():
            worker_id = self._workers.pop(pid, None)
            if self._ending.pop(pid, None) is not None:
                self._termination.set_exit_requested(pid, False)
            if worker_id is not None:
                _kill_group(pid)  # until it is reaped, its pid still names this group
            _, status = system.waitpid(pid, 0)
            if worker_id is not None:  # otherwise an adopted grandchild
                del self._pids[worker_id]
                self._report(Reaped(worker_id, pid, os.waitstatus_to_exitcode(status)))

    def _report(self, report: Report) -> None:
        try:
            self._sock.send(encode(report))
        except OSError:
            self._stopping = True

    def _end(self, wake: system.poll, wake_r: int) -> NoReturn:
        for pid in self._workers:
            self._request_exit(pid)
        while True:
            self._reap()
            if not self._workers:
                system.exit_now(0)
            if wake.poll(EXIT_POLL_MS):
                system.read(wake_r, 4096)
            self._kill_overdue()


def _kill_group(pid: int) -> None:
    try:
        system.killpg(pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
    except PermissionError:  # a member runs as another user; the leader is still ours
        system.kill(pid, signal.SIGKILL)


def receive(sock: system.Socket) -> tuple[bytes, tuple[int, ...]]:
    """One message and the descriptors that came with it, without waiting. Raises OSError.

    Not `socket.recv_fds`: it ignores its flags.
    """
    fds = array("i")
    flags = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
    data, ancillary, _, _ = sock.recvmsg(MESSAGE_BYTES_MAX, socket.CMSG_SPACE(2 * fds.itemsize), flags)
    for level, kind, content in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(content[: len(content) - len(content) % fds.itemsize])
    return data, tuple(fds)


def run_fork_server(
    fd: int, parent_pid: int, entry: str, start_type: str, kept_fds: tuple[int, ...], log_path: str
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
        ForkServer(system.Socket(fileno=fd), entry, start_type, kept_fds).run()
    except BaseException:
        traceback.print_exc()
        sys.stderr.flush()
    finally:
        system.exit_now(70)


def main(arguments: list[str]) -> NoReturn:
    """Runs a replacement fork server, which is executed because the node can no longer fork safely."""
    fd, parent_pid, entry, start_type, arena_fd, log_path = arguments
    run_fork_server(int(fd), int(parent_pid), entry, start_type, (int(arena_fd),), log_path)
