"""Simulated threads, and the scheduler that runs one of them at a time.

Role: the bottom of the simulated kernel. A thread runs until it blocks or is preempted, and computing takes no virtual
time. Every wakeup takes a seeded delay, which decides the order of threads.

Rules: a killed thread is never resumed, and its stack is not unwound, so no `finally` block runs. On each switch the
scheduler swaps what Python keeps per process or per thread. Races between two switch points are not simulated.

Rejected: real threads that pass a baton (a switch costs 20 times as much).
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from greenlet import getcurrent, greenlet

from ftray.base import system
from ftray.sim.kernel.engine import Event, Simulation

if TYPE_CHECKING:
    from ftray.sim.kernel.processes import Process

WaitQueue = dict["KernelThread", None]
_SavedLocals = list[tuple[dict[str, Any], dict[str, Any]]]

WAKE_MIN_MS = 0.002
LATE_WAKE_SHARE = 0.02
"""The share of wakeups that take much longer than the others, as when another program has the CPU."""
LATE_WAKE_FACTOR = 25.0
SPINS_MAX = 64
"""A thread that polls this often without blocking is descheduled for `SPIN_MS`, or time would stand still."""
SPIN_MS = 0.05
_NO_HOOKS = (None, None)


class KernelThread:
    """One thread of a simulated process."""

    def __init__(self, process: Process, body: Callable[[], object], handle: Any) -> None:
        self.process = process
        self.scheduler = scheduler = process.scheduler
        self.handle = handle
        """What `threading.current_thread` returns in it."""
        scheduler.threads.append(self)
        self.ident = len(scheduler.threads)
        self.finished = False
        self.joiners: WaitQueue = {}
        self.greenlet = greenlet(self._run, scheduler.hub)
        self._body = body
        self._wakeup: Event | None = None
        self._timeout: Event | None = None
        self._saved: tuple[_SavedLocals, Any, Any, Any] | None = None
        process.threads[self] = None

    def _run(self) -> None:
        process = self.process
        status = 0
        try:
            self._body()
        except SystemExit as stop:
            status = stop.code if isinstance(stop.code, int) else int(stop.code is not None)
        except BaseException as error:
            status = 1
            self.scheduler.on_exception(self, error)
        del self._body
        self.finished = True
        del process.threads[self]
        for joiner in self.joiners:
            joiner.wake()
        if self is process.main_thread:
            process.terminate(status)

    def wake(self) -> None:
        """Makes the thread runnable. It checks again what it was waiting for."""
        if self._wakeup is None:
            sim = self.scheduler.sim
            self._wakeup = sim.at(sim.now_ms + self.process.wake_delay_ms(), self._resume)

    def suspend(self, deadline_ms: float | None) -> None:
        """Blocks the running thread until it is woken, or until shortly after the deadline."""
        scheduler = self.scheduler
        if deadline_ms is not None:
            self._timeout = scheduler.sim.at(deadline_ms + self.process.wake_delay_ms(), self._resume)
        scheduler.hub.switch()

    def _resume(self) -> None:
        if self._wakeup is not None:
            self._wakeup.fn = None
            self._wakeup = None
        if self._timeout is not None:
            self._timeout.fn = None
            self._timeout = None
        process = self.process
        scheduler = self.scheduler
        if not process.alive or self.finished:
            return
        if process.stops:
            process.parked[self] = None
            return
        if scheduler.loaded is not process:
            scheduler.load(process)
        if self._saved is not None:
            self._restore(*self._saved)
        running.thread = self
        scheduler.spins = 0
        self.greenlet.switch()
        running.thread = scheduler.idle
        self._save()

    def _save(self) -> None:
        """Takes from the interpreter what Python keeps per thread."""
        used = []
        for live in filter(None, self.scheduler.thread_locals):
            used.append((live, live.copy()))
            live.clear()
        loop = asyncio._get_running_loop()
        task = None
        if loop is not None:
            task = _swap_task(loop, None)
            asyncio._set_running_loop(None)
        hooks = sys.get_asyncgen_hooks()
        if used or loop is not None or hooks != _NO_HOOKS:
            self._saved = used, loop, task, hooks
            sys.set_asyncgen_hooks(None, None)

    def _restore(self, saved: _SavedLocals, loop: Any, task: Any, hooks: Any) -> None:
        self._saved = None
        for live, values in saved:
            live.update(values)
        if loop is not None:
            asyncio._set_running_loop(loop)
            _swap_task(loop, task)
        sys.set_asyncgen_hooks(*hooks)


def _swap_task(loop: Any, task: Any) -> Any:
    """Sets the running asyncio task, and returns the previous one. asyncio keeps the running task per thread."""
    tasks: Any = asyncio.tasks
    return tasks._swap_current_task(loop, task)


class Scheduler:
    """Runs threads as events of a `Simulation`. `preemption` is the chance of a switch at each lock and each send."""

    idle: KernelThread
    """Stands for the simulator's own code, which never blocks."""
    loaded: Process
    """The process whose state the interpreter has now."""

    def __init__(self, sim: Simulation, preemption: float) -> None:
        self.sim = sim
        self.random = sim.stream("scheduler").random
        self.preemption = preemption
        self.hub = getcurrent()
        self.spins = 0
        self.threads: list[KernelThread] = []
        """All that were ever made. The garbage collector would unwind a killed one."""
        self.thread_locals: list[dict[str, Any]] = []
        """The attribute dictionaries of `threading.local` objects that were made before the run."""
        self.on_load: Callable[[Process], None] = lambda process: None
        """Swaps the per-process state of libraries."""
        self.on_exception: Callable[[KernelThread, BaseException], None] = lambda thread, error: None

    def load(self, process: Process) -> None:
        """Gives the interpreter the state of another process."""
        self.loaded.streams = sys.stdout, sys.stderr
        self.loaded = process
        sys.stdout, sys.stderr = process.streams
        for state, attributes in zip(system.PROCESS_LOCALS, process.locals):
            state.__dict__ = attributes
        self.on_load(process)


class _Running:
    """The thread that has the CPU. Locks and sockets find the kernel through it, as real ones do."""

    __slots__ = ("thread",)
    thread: KernelThread


running = _Running()


def wait[T](ready: Callable[[], T], queues: Iterable[WaitQueue], timeout_s: float | None) -> T:
    """Blocks until `ready()` is true or the timeout passes, and returns its last result. A signal handler may run
    meanwhile, and may raise."""
    thread = running.thread
    process = thread.process
    sim = thread.scheduler.sim
    deadline_ms = None if timeout_s is None else sim.now_ms + timeout_s * 1000.0
    while True:
        if process.pending_signals and thread is process.main_thread:
            process.run_signal_handlers()
        if (result := ready()) or (deadline_ms is not None and sim.now_ms >= deadline_ms):
            return result
        for queue in queues:
            queue[thread] = None
        thread.suspend(deadline_ms)
        for queue in queues:
            queue.pop(thread, None)


def sleep(seconds: float) -> None:
    if seconds < 0:
        raise ValueError("sleep length must be non-negative")
    wait(bool, (), max(seconds, 1e-9))


def maybe_preempt() -> None:
    """A point at which another thread may get the CPU, and at which a fault may hit the process."""
    thread = running.thread
    scheduler = thread.scheduler
    if scheduler.preemption and thread is not scheduler.idle and scheduler.random() < scheduler.preemption:
        sleep(0.0)


def count_spin() -> None:
    """Called by each poll, so that a loop which never blocks still lets time pass."""
    scheduler = running.thread.scheduler
    scheduler.spins += 1
    if scheduler.spins > SPINS_MAX:
        sleep(SPIN_MS / 1000.0)
