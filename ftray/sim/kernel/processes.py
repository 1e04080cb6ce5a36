"""Simulated machines and processes: descriptor tables, fork, exit, signals, freezes and power losses.

Role: part of the simulated kernel. A forked child inherits descriptors, signal handlers and a copy of the parent's
`process_local` state. Other Python objects are shared, so a child must not use what its parent goes on using.

Rule: as in CPython, a signal handler runs in the main thread. It runs when that thread next blocks or is preempted.
"""

from __future__ import annotations

import copy
import errno
import io
import itertools
import os
import signal
import sys
from collections.abc import Callable
from types import FrameType
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from ftray.base import system
from ftray.sim.kernel.descriptors import Description, Inode, NullDevice, RawOutput, os_error
from ftray.sim.kernel.disk import ReliableDisk
from ftray.sim.kernel.scheduler import (
    LATE_WAKE_FACTOR,
    LATE_WAKE_SHARE,
    WAKE_MIN_MS,
    KernelThread,
    Scheduler,
    WaitQueue,
    running,
)
from ftray.sim.kernel.threads import Lock, Thread

if TYPE_CHECKING:
    from ftray.sim.kernel.network import Network
    from ftray.sim.kernel.sockets import Endpoint

FIRST_FD = 10_000
"""Lower numbers, apart from 0 to 2, are real descriptors: those of shared memory."""
FORK_MS = (1.0, 6.0)
EXIT_MS = (0.05, 2.0)
"""The range of the time from the end of a process until its descriptors are closed."""
WAKE_MS = 0.08
MEMORY_BYTES = 1 << 40
"""The memory of a machine, which is so large that every store fits."""


class Machine:
    """One host on the network, with its processes, its disk and its clock."""

    def __init__(
        self,
        scheduler: Scheduler,
        network: Network,
        name: str,
        address: str,
        disk_type: type[ReliableDisk] = ReliableDisk,
    ) -> None:
        self.scheduler = scheduler
        self.network = network
        self.name = name
        self.address = address
        self.powered = True
        self.rng = rng = scheduler.sim.stream(f"machine {name}")
        self.clock_offset_ms = rng.uniform(0.0, 1e6)
        self.wake_ms = WAKE_MS
        """The longest usual delay of a wakeup."""
        self.is_memory_full: Callable[[], bool] = lambda: False
        self.process_bytes = 32 << 20
        """The private memory of each process. Memory is not modelled: faults set these two."""
        self.disk = disk_type(scheduler.sim.stream(f"disk {name}"))
        self.files: dict[str, Inode] = {}
        """Logs, spilled objects and checkpoints. Journals are on `disk`."""
        self.synced_files: dict[str, Inode] = {}
        """The names that each folder had when it was last synced."""
        self.bound: dict[str | int, Endpoint] = {}
        """Sockets by path or port."""
        self.ports = itertools.count(32_768)
        self.processes: dict[int, Process] = {}
        """The machine's processes by pid, until they are reaped."""
        self.on_exit: Callable[[Process], None] = lambda process: None
        self.on_stderr: Callable[[Process, bytes], None] = lambda process, data: None
        self.on_sendfile: Callable[[Process, int, int, int], None] = lambda process, fd, offset, count: None
        self.pids = itertools.count(100)
        network.machines[address] = self

    def spawn(self, name: str, main: Callable[[], object]) -> Process:
        """Starts a process without a parent."""
        process = Process(self, name)
        process.start(main)
        return process

    def alive(self) -> list[Process]:
        return [process for process in self.processes.values() if process.alive]

    def power_off(self) -> None:
        """Ends all processes at once. Nothing is sent, and what was not synced is lost."""
        self.powered = False
        for process in self.processes.values():
            process.alive = False
        self.processes.clear()
        self.files.clear()
        self.files.update(self.synced_files)
        for inode in self.files.values():
            inode[:] = inode.synced
        self.bound.clear()
        self.disk.lose_power()
        self.network.forget(self)

    def power_on(self) -> None:
        self.powered = True
        self.network.update()


class Process:
    """A process. `status` is its exit code, or the negative number of the signal that ended it."""

    main_thread: KernelThread

    def __init__(self, machine: Machine, name: str, parent: Process | None = None) -> None:
        self.machine = machine
        self.scheduler = machine.scheduler
        self.name = name
        self.parent = parent
        self.pid = self.group = next(machine.pids)
        self.alive = True
        self.heap_bytes = 0
        """Private memory beyond the machine's `process_bytes`, which a simulated task may set."""
        self.status: int | None = None
        """The exit status; None until the process's descriptors are closed."""
        self.threads: WaitQueue = {}
        self.children: dict[int, Process] = {}
        self.child_waiters: WaitQueue = {}
        self.stops = 0
        """How many freezes hold it."""
        self.parked: WaitQueue = {}
        self.pending_signals: list[int] = []
        self.blocked_signals: set[int] = set()
        self.handlers: dict[int, Any] = {signal.SIGINT: signal.default_int_handler}
        self.wakeup_fd = -1
        self.parent_death_signal = 0
        self.exit_functions: list[Callable[[], object]] = []
        self.import_path: list[str] = []
        self.cwd = "/"
        self.library_state: tuple[Any, ...] = ()
        self.streams: tuple[Any, Any] = _text_stream(1), _text_stream(2)
        self.real_resources: WeakSet[Any] = WeakSet()
        """What the process has in the real kernel, and closes when it ends."""
        self.fds: dict[int, Description] = {}
        if parent is None:
            self.locals = [vars(type(state)()) for state in system.PROCESS_LOCALS]
            for fd in range(3):
                self.install(NullDevice(), fd)
        else:
            self._inherit(parent)
        machine.processes[self.pid] = self

    def _inherit(self, parent: Process) -> None:
        parent.children[self.pid] = self
        self.group = parent.group
        self.handlers = dict(parent.handlers)
        self.blocked_signals = set(parent.blocked_signals)
        self.locals = [{name: _forked(value) for name, value in each.items()} for each in parent.locals]
        for fd, description in parent.fds.items():
            self.install(description, fd)

    def __str__(self) -> str:
        return f"{self.machine.name}/{self.name.removeprefix('ftray:')}[{self.pid}]"

    # --- running ------------------------------------------------------------------------------------------------------

    def start(self, main: Callable[[], object]) -> None:
        handle = Thread(name="MainThread", daemon=False)
        self.main_thread = handle.kernel_thread = KernelThread(self, main, handle)
        self.scheduler.sim.later(self.machine.rng.uniform(*FORK_MS), self.main_thread.wake)

    def fork(self, child: Callable[[], object]) -> int:
        process = Process(self.machine, self.name, self)
        process.start(child)
        return process.pid

    def wake_delay_ms(self) -> float:
        draw = self.scheduler.random()
        if draw < LATE_WAKE_SHARE:
            draw *= LATE_WAKE_FACTOR / LATE_WAKE_SHARE
        return WAKE_MIN_MS + draw * self.machine.wake_ms

    def freeze(self) -> None:
        """Stops the process as SIGSTOP does: its sockets still accept connections and data."""
        self.stops += 1

    def thaw(self) -> None:
        self.stops -= 1
        if not self.stops:
            parked, self.parked = self.parked, {}
            for thread in parked:
                thread.wake()

    def terminate(self, status: int) -> None:
        """Ends the process. Does not return if one of its own threads calls it."""
        if self.alive:
            self.alive = False
            self.scheduler.sim.later(self.machine.rng.uniform(*EXIT_MS), lambda: self._release(status))
        if running.thread.process is self and not running.thread.finished:
            self.scheduler.hub.switch()

    def _release(self, status: int) -> None:
        machine = self.machine
        if machine.processes.get(self.pid) is not self:
            return  # The machine has lost power since.
        self.status = status
        for fd in list(self.fds):
            self.close(fd)
        for resource in self.real_resources:
            resource.close()
        for child in self.children.values():
            child.parent = None
            if child.status is not None:
                del machine.processes[child.pid]
            elif child.parent_death_signal:
                child.send_signal(child.parent_death_signal)
        if self.parent is None:
            del machine.processes[self.pid]
        else:
            self.parent.send_signal(signal.SIGCHLD)
            for thread in self.parent.child_waiters:
                thread.wake()
        machine.on_exit(self)

    # --- signals ------------------------------------------------------------------------------------------------------

    def send_signal(self, signum: int) -> None:
        handler = self.handlers.get(signum, signal.SIG_DFL)
        if not self.alive or not signum or handler == signal.SIG_IGN:
            return
        if signum not in self.blocked_signals and not callable(handler):
            if signum != signal.SIGCHLD:
                self.terminate(-signum)
            return
        if signum not in self.pending_signals:
            self.pending_signals.append(signum)
        if signum not in self.blocked_signals:
            if self.wakeup_fd in self.fds:
                self.fds[self.wakeup_fd].write(bytes([signum]))
            if running.thread is not self.main_thread:
                self.main_thread.wake()

    def set_blocked_signals(self, blocked: set[int]) -> None:
        released = [each for each in self.pending_signals if each in self.blocked_signals and each not in blocked]
        self.blocked_signals = blocked
        for signum in released:
            self.pending_signals.remove(signum)
            self.send_signal(signum)

    def run_signal_handlers(self) -> None:
        for signum in [each for each in self.pending_signals if each not in self.blocked_signals]:
            if signum in self.pending_signals:  # A handler that blocks lets the next ones run.
                self.pending_signals.remove(signum)
                handler = self.handlers.get(signum)
                if callable(handler):
                    handler(signum, _interrupted_frame())

    # --- descriptors --------------------------------------------------------------------------------------------------

    def install(self, description: Description, fd: int | None = None) -> int:
        """Gives an open file the lowest free descriptor, or `fd`."""
        description.references += 1
        if fd is None:
            fd = FIRST_FD
            while fd in self.fds:
                fd += 1
        elif fd in self.fds:
            self.close(fd)
        self.fds[fd] = description
        return fd

    def lookup(self, fd: Any) -> Description:
        try:
            return self.fds[fd if isinstance(fd, int) else fd.fileno()]
        except KeyError:
            raise os_error(errno.EBADF) from None

    def close(self, fd: int) -> None:
        if is_real(fd):
            os.close(fd)
        else:
            description = self.lookup(fd)
            del self.fds[fd]
            description.release()


def is_real(fd: int) -> bool:
    return 2 < fd < FIRST_FD


def _forked(value: Any) -> Any:
    """A child's copy of one attribute. With a shared lock, a process that is killed would block its siblings."""
    if isinstance(value, Lock):
        return type(value)()
    return copy.copy(value) if isinstance(value, dict | list | set) else value


def _text_stream(fd: int) -> io.TextIOWrapper[Any]:
    return io.TextIOWrapper(io.BufferedWriter(RawOutput(fd)), "utf-8", "backslashreplace", line_buffering=True)


def _interrupted_frame() -> FrameType | None:
    """The frame that made the system call: handlers look at it, and real system calls have no frames."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
    return frame
