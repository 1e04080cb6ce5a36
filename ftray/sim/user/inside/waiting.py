"""Skips virtual time in which the whole program only waits, and describes a hang.

Role: reads the stacks of simulated threads. An idle cluster still sends heartbeats, so an hour of `sleep` would cost
many seconds. When nothing has happened for a while, the clock jumps instead, as if all machines had been suspended,
which the runtime tolerates. A jump ends at the program's next deadline. It is also no longer than the quiet time so
far, which keeps the runtime's own timers in order.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any

from ftray.chaos.evidence.own_code import is_users
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.runtime.waiting import block
from ftray.sim.cluster.nodes import SimCluster
from ftray.sim.kernel.processes import Process
from ftray.sim.user.inside.calls import Calls

FRAMES_MAX = 6
STACKS_MAX = 8
WAITS_MAX = 4
_RUNTIME = ("ftray.base.wire.", "ftray.owner.", "ftray.worker.", "ftray.raylet.", "ftray.features.")


def frames_from(frame: FrameType | None) -> list[FrameType]:
    return [each for each, _ in traceback.walk_stack(frame)] if frame else []


def deadlines_ms(cluster: SimCluster, calls: Calls, driver: Process) -> list[float]:
    """When the sleeps and timeouts of the program end."""
    sim = cluster.sim
    timers: dict[object, float] = {event: when_ms for when_ms, _, event in sim._heap if event.fn is not None}
    deadlines = []
    for process in (each for each in (driver, *calls.workers) if each.alive and not each.stops):
        deadlines += [call.started_ms + call.timeout_s * 1000.0 for call in calls.running_in(process) if call.timeout_s]
        for thread in (each for each in process.threads if not each.handle.name.startswith("ftray-loop")):
            deadline_ms = _deadline_ms(process, frames_from(thread.greenlet.gr_frame), timers.get(thread._timeout))
            if deadline_ms is not None:
                deadlines.append(deadline_ms)
    return deadlines


def _deadline_ms(process: Process, stack: Iterable[FrameType], timer_ms: float | None) -> float | None:
    """When a thread's wait ends: the timeout of its call to ftray, or else its timer if user code has set that."""
    frames = [x for x in stack if not x.f_globals.get("__name__", "").startswith("ftray.sim.kernel")]
    for frame in frames:
        if frame.f_code is block.__code__:
            deadline_s = frame.f_locals.get("deadline")
            return None if deadline_s is None else deadline_s * 1000.0 - process.machine.clock_offset_ms
    if frames and not frames[0].f_globals.get("__name__", "").startswith(_RUNTIME):
        return timer_ms
    return None


def stack_lines(frames: list[FrameType]) -> list[str]:
    """The user's frames among these, which are given innermost first."""
    own = [(each, each.f_lineno) for each in reversed(frames) if is_users(each.f_code.co_filename)][-FRAMES_MAX:]
    return [line for text in traceback.StackSummary.extract(iter(own)).format() for line in text.splitlines()]


def describe_hang(cluster: SimCluster, calls: Calls, driver: Process) -> list[str]:
    """What the driver waits for, and then the stacks of user code."""
    waits = _awaited_objects(cluster)
    lines = [f"the driver waits{_place_of(driver)}" + (f" for {'; '.join(waits[driver])}" if waits.get(driver) else "")]
    stacks: dict[tuple[str, ...], list[str]] = {}
    for process in (each for each in (driver, *calls.workers) if each.alive):
        names = ", ".join(dict.fromkeys(f"`{each.name}`" for each in calls.running_in(process)))
        title = "the driver" if process is driver else f"{names or 'a worker'} on {process.machine.name}"
        if process is not driver and waits.get(process):
            title += f", waiting for {'; '.join(waits[process])}"
        for frames in _threads_and_coroutines(process):
            if stack := stack_lines(frames):
                stacks.setdefault(tuple(stack), []).append(title)
    for stack_text, titles in list(stacks.items())[:STACKS_MAX]:
        lines += [titles[0] + (f", and {len(titles) - 1} more alike:" if len(titles) > 1 else ":"), *stack_text]
    return lines


def _awaited_objects(cluster: SimCluster) -> dict[Process, list[str]]:
    """Describes the objects for which each process is blocked, or else its pending objects."""
    waits: dict[Process, list[str]] = {}
    for process, core in cluster.cores():
        pending = [key for key, x in core.runtime.entries.items() if x.state is PENDING]
        awaited = [key for key in pending if core.runtime.entries[key].waiters] or pending
        waits[process] = list(dict.fromkeys(core.describe(key) for key in awaited[:100]))[:WAITS_MAX]
    return waits


def _place_of(driver: Process) -> str:
    """The innermost line of user code in the driver's main thread, as " at FILE:LINE", or an empty string."""
    own = [each for each in frames_from(driver.main_thread.greenlet.gr_frame) if is_users(each.f_code.co_filename)]
    return f" at {own[0].f_code.co_filename.rpartition('/')[2]}:{own[0].f_lineno}" if own else ""


def _threads_and_coroutines(process: Process) -> Iterator[list[FrameType]]:
    for thread in process.threads:
        yield frames_from(thread.greenlet.gr_frame)
        loop = thread._saved[1] if thread._saved is not None else None
        for task in sorted(asyncio.all_tasks(loop) if loop is not None else (), key=lambda each: each.get_name()):
            frames = []
            coroutine: Any = task.get_coro()
            while (frame := getattr(coroutine, "cr_frame", None)) is not None:
                frames.append(frame)
                coroutine = getattr(coroutine, "cr_await", None)
            yield frames[::-1]
