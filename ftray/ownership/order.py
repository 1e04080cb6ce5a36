"""Runs first the tasks that let stored results be freed, however the program has submitted its stages.

Role: pure. The end of each task with stored results begins a *wave*, and later waves run first, so the graph is worked
off depth first. Within a wave tasks keep their order. A task without stored arguments is in wave 0.

Rules:
- A task that a stored result makes ready is in that result's wave.
- A stored result whose consumers lack other arguments *pursues* the one that lacks the fewest: the unstarted tasks that
  this consumer depends on join the wave. Each waiting task is expanded once, so the cost is linear in the graph.
- A task whose stored arguments were ready when it was submitted is in wave 1. So are the inputs of the next calls of an
  actor that reads stored results, since it runs them in order.
- Tasks for which other processes' workers block, and their unstarted inputs, go before all waves, oldest first. A node
  admits few tasks beside blocked ones, and the oldest is the least likely to block as well.
- While a program keeps submitting, a task that later waves overtake joins the newest one after about a second.

Rejected: ordering the whole graph in advance, as Dask does (the owner cannot know when it is complete, nor which
results will be large).
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Final

from ftray.ids import PUT_INDEX
from ftray.ownership.dispatch import ClassQueue, TaskDispatcher
from ftray.ownership.objects import IN_STORE
from ftray.ownership.references import Entry
from ftray.ownership.task_states import QUEUED, THROTTLED, WAITING
from ftray.ownership.tasks import TaskRecord

FIRST_WAVE: Final = 1
BARRIER_ARGUMENTS: Final = 16
"""A task that lacks more is a barrier: its arguments will not be freed soon, whatever else reads them."""
CALLS_AHEAD: Final = 32
OVERTAKEN_US: Final = 1e6
AWAITED_WAVES: Final = range(1 << 64, 1 << 96)
"""Each awaited task has its own, by its time of submission and its number."""
AWAITED_MAX: Final = 64
"""Bounds the search for an awaited task's inputs. One that blocks for a further input starts another."""
_UNSTARTED: Final = (WAITING, QUEUED, THROTTLED)


class TaskOrder:
    def __init__(self, dispatcher: TaskDispatcher, entries: Mapping[bytes, Entry]) -> None:
        self._dispatcher, self._entries, self._pressure = dispatcher, entries, dispatcher.pressure
        self.enabled = True
        """If False, all tasks stay in wave 0."""
        self._wave = FIRST_WAVE
        self._producer = b""
        """The task that began the wave."""
        self.lacking: dict[bytes, TaskRecord] = {}
        """By stored result: the consumer to pursue. By actor: a call that reads stored results."""
        self._at_barrier: set[bytes] = set()
        self._ticks = 0
        self._newest = b""
        self._last_in_line: dict[ClassQueue, TaskRecord] = {}

    def on_stored(self, consumer: TaskRecord, object_id: bytes) -> None:
        """A waiting task has got a stored argument. `pursue` follows when all consumers have."""
        if object_id[:16] != self._producer:
            self._producer, self._wave = object_id[:16], self._wave + 1
        if consumer.deps_left > BARRIER_ARGUMENTS:
            self._at_barrier.add(object_id)
        if consumer.deps_left and consumer.deps_left < self.lacking.setdefault(object_id, consumer).deps_left:
            self.lacking[object_id] = consumer

    def on_waiting(self, task: TaskRecord) -> None:
        """A new task lacks arguments. Stored results that it alone reads pursue it."""
        for _, object_id in task.deps:
            entry = self._entries[object_id]
            if entry.state is IN_STORE and entry.submitted == 1 and not object_id.endswith(PUT_INDEX):
                self.lacking[object_id] = task
                return

    def on_ready(self, task: TaskRecord, has_waited: bool) -> None:
        """A task or actor call has all its arguments. Counts those that it will read, and sets its wave."""
        entries, share, reads, largest = self._entries, 0, False, (0, b"")
        for position, object_id in task.deps:
            entry = entries[object_id]
            if entry.state is IN_STORE and not object_id.endswith(PUT_INDEX):
                reads = True
                if object_id not in self._at_barrier:
                    size = position[2] if isinstance(position, tuple) else entry.value.size // max(entry.submitted, 1)
                    share, largest = share + size, max(largest, (size, entry.value.node_id))
        if share:
            self._pressure.on_readable(task, share, largest[1])
        if reads and task.actor is not None:
            self.lacking[task.actor.actor_id] = task
        if self.enabled and (reads or task.pursued) and task.wave < AWAITED_WAVES.start:
            task.wave = self._wave if has_waited else FIRST_WAVE

    def on_awaited(self, task: TaskRecord) -> None:
        """A worker blocks until this task has ended."""
        if not self.enabled or task.actor is not None or task.state not in _UNSTARTED:
            return
        tasks, found = self._dispatcher.tasks.by_id, [task]
        for each in found:
            for object_id in islice(each.holds, AWAITED_MAX - len(found)):
                producer = tasks.get(object_id[:16])
                if producer is not None and producer.state in _UNSTARTED and producer not in found:
                    found.append(producer)
        for each in found:
            if each.wave < AWAITED_WAVES.start:
                age = int(each.created_s * 1e6) << 32 | int.from_bytes(each.task_id[12:], "little")
                each.wave = AWAITED_WAVES.stop - age
                self._dispatcher.promote(each, each.wave)

    def on_freed(self, object_id: bytes) -> None:
        self._at_barrier.discard(object_id)

    def pursue(self) -> None:
        """Promotes what the chosen consumers wait for."""
        lacking, self.lacking = self.lacking, {}
        if not self.enabled:
            return
        for key, task in lacking.items():
            if task.actor is None or key != task.actor.actor_id:
                self._promote_inputs(task, self._wave)
            else:
                for call in list(islice(task.actor.queue, CALLS_AHEAD)):
                    self._promote_inputs(call, FIRST_WAVE)

    def _promote_inputs(self, consumer: TaskRecord, wave: int) -> None:
        """Depth first."""
        tasks, ahead = self._dispatcher.tasks.by_id, [consumer] if consumer.state is WAITING else []
        while ahead:
            task = ahead.pop()
            if task.state is not WAITING:
                self._dispatcher.promote(task, wave)
            elif not task.pursued:
                task.pursued = True
                ahead += [x for _, object_id in reversed(task.deps) if (x := tasks.get(object_id[:16])) is not None]

    def tick(self) -> None:
        self._ticks += 1
        if not self.enabled or self._ticks * self._dispatcher.tick_us < OVERTAKEN_US or self._wave == FIRST_WAVE:
            return
        newest, before = next(reversed(self._dispatcher.tasks.by_id), b""), self._last_in_line
        classes = (cls for cls in self._dispatcher.by_id.values() if cls.irregular)
        self._last_in_line = {cls: task for cls in classes if (task := cls.last_in_line()) is not None}
        for cls, task in self._last_in_line.items():
            if newest != self._newest and before.get(cls) is task:
                self._dispatcher.promote(task, self._wave)
        self._ticks, self._newest = 0, newest
