"""Measures the CPU time and memory growth of a worker's tasks, and reports them to its raylet.

Role: shell, in workers. The main loop compares the clock with `due_s` after each task, and seldom takes a reading.
What was used since the previous reading is charged to the task that has just ended. So each task longer than
`INTERVAL_S` is measured, and shorter ones are sampled in proportion to their run time.

Rules:
- The peak is the kernel's high-water mark of resident memory, less the mapped files and the object store. A worker of
  tasks resets that mark. An actor does not, because its own code may read it.
- Concurrent calls share their process, so such an actor is measured as a whole, by a timer. No other worker has one.
- The simulator's processes share one real process, and measure nothing.

Rejected: a reading around each task (it costs more than a small task); a sampling thread (it needs the GIL).
"""

from __future__ import annotations

import contextlib
import os
import resource
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from ftray.base import system
from ftray.base.unwatched import UNWATCHED
from ftray.base.wire.messages import PushTask, ReportUsage, TaskUsage
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.store import private_maps
from ftray.worker.execution.functions import FunctionCache
from ftray.worker.execution.state import Push, WorkerState
from ftray.worker.execution.task_events import TaskEvents

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import LoneTask

INTERVAL_S = 0.05
SLOW_S, EXTRA_EVERY_S, EXTRAS_MAX = 0.005, 0.25, 20
"""A task this slow may have used much memory. It gets an extra reading, from a budget that refills at this rate."""
REPORT_EVERY_S = 1.0
REPORT_AT_ONCE_S, REPORT_AT_ONCE_BYTES = 0.25, 16 << 20
"""A task that has run this long or grown this much is reported at once, since its worker may be killed."""
IDLE_EVERY_S = 10.0
"""The period of a concurrent actor's readings while it uses no CPU."""
RESET_BYTES_MIN = 1 << 20
PAGE_BYTES = resource.getpagesize()


class _Reading(NamedTuple):
    at_s: float
    own_cpu_s: float
    thread_cpu_s: float
    children_cpu_s: float
    private_bytes: int
    shared_bytes: int
    high_water_bytes: int
    unmapped_bytes: int
    has_children: bool


def _read() -> _Reading:
    own = resource.getrusage(resource.RUSAGE_SELF)
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    try:
        fd = os.open("/proc/self/statm", os.O_RDONLY | UNWATCHED)
        try:
            _, resident, shared, _ = os.read(fd, 256).split(maxsplit=3)
        finally:
            os.close(fd)
    except OSError, ValueError:  # The task may have left no descriptor.
        resident = shared = b"0"
    return _Reading(
        system.perf_counter(),
        own.ru_utime + own.ru_stime,
        system.thread_time(),
        children.ru_utime + children.ru_stime,
        (int(resident) - int(shared)) * PAGE_BYTES,
        int(shared) * PAGE_BYTES,
        own.ru_maxrss << 10,
        private_maps.totals.unmapped_bytes,
        system.has_children(),
    )


def _peak_bytes(before: _Reading, now: _Reading) -> int:
    """The most private memory between two readings; 0 if unknown."""
    if not now.private_bytes or now.high_water_bytes <= before.high_water_bytes:
        return now.private_bytes
    mapped_bytes = now.shared_bytes + now.unmapped_bytes - before.unmapped_bytes
    return max(now.private_bytes, now.high_water_bytes - mapped_bytes)


def _reset_high_water(reading: _Reading) -> _Reading:
    if reading.high_water_bytes - reading.private_bytes - reading.shared_bytes < RESET_BYTES_MIN:
        return reading
    flags = os.O_WRONLY | UNWATCHED
    with contextlib.suppress(OSError), open(os.open("/proc/self/clear_refs", flags), "wb", buffering=0) as file:
        file.write(b"5")
    return reading._replace(high_water_bytes=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10)


class UsageMeter:
    def __init__(
        self, runtime: Runtime, state: WorkerState, functions: FunctionCache, raylet: RayletClient, events: TaskEvents
    ) -> None:
        self._events = events
        self._runtime = runtime
        self._state = state
        self._functions = functions
        self._raylet = raylet
        self.due_s = inf
        """The first task that ends after this time gets a reading."""
        self.latest: Push | None = None
        """The task or call that the main loop has taken last."""
        self._last: _Reading | None = None
        self._unsent: list[TaskUsage] = []
        self._sent_s = 0.0
        self._extras_spent_s = -inf
        """The budget has one extra reading for each `EXTRA_EVERY_S` since then."""
        self._whole_base_bytes: int | None = None
        """The size of a concurrent actor after its constructor."""

    def begin(self) -> None:
        """What the worker has used so far, for its start or its environment, is no task's."""
        if system.owns_interpreter:
            if self._last is None:
                system.at_exit(self._on_exit)
            self._last = _read()
            self._sent_s = self._last.at_s
            self.due_s = self._last.at_s + INTERVAL_S

    def on_task_ended(self, message: Push, started_s: float, now_s: float) -> None:
        """Measures a task that has ended. The main thread calls it if a reading is due, or if the task has taken
        `SLOW_S`."""
        if now_s < self.due_s:
            spent_s = max(self._extras_spent_s, now_s - EXTRAS_MAX * EXTRA_EVERY_S) + EXTRA_EVERY_S
            if spent_s > now_s or self.due_s == inf:
                return
            self._extras_spent_s = spent_s
        with self._runtime.lock:
            self._charge(self._name_of(message), message.task_id, started_s)

    def on_actor_created(self, started_s: float) -> None:
        if self._last is None:
            return
        with self._runtime.lock:
            self._charge(self._method("__init__"), self._state.actor_id, started_s)
            if self._state.actor is not None and not self._state.actor.serial:
                self.due_s = inf
                self._whole_base_bytes = self._last.private_bytes
                self._runtime.reactor.call_later(REPORT_EVERY_S * 1000, self._on_timer)

    def answer(self) -> LoneTask:
        """Reports all readings, and names the task that runs alone here, if any. Under the runtime's lock."""
        if self._whole_base_bytes is not None:
            self._charge_whole_actor()
        self._report()
        running = self._running()
        return {} if running is None else {"function": running[0], "task_id": running[1].hex()}

    def _running(self) -> tuple[str, bytes, float] | None:
        state = self._state
        message = self.latest
        if state.actor is None and state.creation is not None and not state.exit_reason:
            return self._method("__init__"), state.actor_id, 0.0
        if message is None or self._whole_base_bytes is not None:
            return None
        started_s = state.started.get(message.task_id)
        return None if started_s is None else (self._name_of(message), message.task_id, started_s)

    def _name_of(self, message: Push) -> str:
        if isinstance(message, PushTask):
            return self._functions.function_name(message.function_id).encode(errors="replace").decode()
        return self._method(message.method)

    def _method(self, name: str) -> str:
        creation = self._state.creation
        return name if creation is None else f"{creation.class_name}.{name}"

    def _charge(self, name: str, task_id: bytes, started_s: float) -> None:
        before = self._last
        now = _read()
        assert before is not None
        is_actor = self._state.creation is not None
        took_s = now.at_s - started_s
        cpu_s = now.own_cpu_s - before.own_cpu_s
        thread_s = now.thread_cpu_s - before.thread_cpu_s
        others_s = cpu_s - thread_s
        is_alone = took_s >= INTERVAL_S or took_s >= max(SLOW_S, thread_s - SLOW_S)
        if others_s > INTERVAL_S and (between_s := others_s - took_s * (os.cpu_count() or 1)) > 0:
            cpu_s -= between_s  # Other threads cannot have used this much during the task.
            if is_actor:
                self._unsent.append(TaskUsage(self._method("*"), b"", between_s))
        growth = max(0, _peak_bytes(before, now) - before.private_bytes) if before.private_bytes else 0
        self._unsent.append(
            TaskUsage(
                name,
                task_id if is_alone else b"",
                cpu_s + now.children_cpu_s - before.children_cpu_s,
                growth,
                started_s,
                now.at_s,
                0 if before.has_children else before.private_bytes,
            )
        )
        self._last = now if is_actor else _reset_high_water(now)
        self.due_s = now.at_s + INTERVAL_S
        if took_s >= REPORT_AT_ONCE_S or growth >= REPORT_AT_ONCE_BYTES or now.at_s >= self._sent_s + REPORT_EVERY_S:
            self._report()

    def _charge_whole_actor(self) -> float:
        """Returns the CPU time since the last reading."""
        before = self._last
        now = _read()
        assert before is not None and self._whole_base_bytes is not None
        cpu_s = now.own_cpu_s + now.children_cpu_s - before.own_cpu_s - before.children_cpu_s
        growth = max(0, _peak_bytes(before, now) - self._whole_base_bytes)
        self._unsent.append(TaskUsage(self._method("*"), b"", cpu_s, growth))
        self._last = now
        return cpu_s

    def _on_timer(self) -> None:
        if not self._runtime.closed:
            is_busy = self._charge_whole_actor() >= INTERVAL_S or bool(self._state.started)
            self._report()
            self._runtime.reactor.call_later((REPORT_EVERY_S if is_busy else IDLE_EVERY_S) * 1000, self._on_timer)

    def _on_exit(self) -> None:
        if self._state.forked:
            return
        with self._runtime.lock:
            if self._whole_base_bytes is not None:
                self._charge_whole_actor()
            elif system.get_ident() == self._state.main_thread and (running := self._running()) is not None:
                self._charge(*running)
            self._report()

    def _report(self) -> None:
        last = self._last
        link = self._raylet.link
        if self._unsent and last is not None and link is not None:
            cpu_s = last.own_cpu_s + last.children_cpu_s
            pauses = self._events.take_unsent()
            link.send(ReportUsage(self._unsent, last.at_s, cpu_s, last.private_bytes, last.has_children, pauses))
            self._runtime.reactor.flush_dirty()
            self._sent_s = last.at_s
        self._unsent = []
