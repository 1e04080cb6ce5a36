"""Runs first the tasks that let stored results be freed, however the program has submitted its stages.

Role: pure, a part of the owner's policy (`policy.py`). Under pressure, the end of each task with stored results begins
a *tier*, and later tiers run first, so the graph is worked off depth first. Within a tier tasks keep their order. All
other tasks are in tier 0.

Rules:
- A task that a stored result makes ready is in that result's tier.
- A stored result whose consumers lack other arguments promotes the one that lacks the fewest: the unstarted tasks that
  this consumer depends on join the tier. Each waiting task is expanded once, so the cost is linear in the graph.
- A task whose stored arguments were ready when it was submitted is in tier 1. So are the inputs of the next calls of an
  actor that reads stored results, since it runs them in order. So is a task that takes only its own function's result:
  the steps of a loop free nothing, and several loops end sooner side by side.
- Each tier takes along the next task of tier 0, unless that would store results for further tasks.
- While a program keeps submitting, a task that later tiers overtake goes first after a stall (`holds.py`).

With or without pressure, *urgent* tasks go before all tiers, oldest first. They are those that have run before and
must run again, and those for which other processes' workers block, with their unstarted inputs. When queued tasks
lose their arguments, the older ones in the queues become urgent with them, so that all keep their order.

Rejected: ordering the whole graph in advance, as Dask does (the owner cannot know when it is complete, nor which
results will be large).
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Final

from msgspec import Struct

from ftray.base.holds import Stall, StallTimeout
from ftray.base.ids import PUT_INDEX, TASK_ID_BYTES
from ftray.owner.references.objects import IN_STORE
from ftray.owner.references.table import Entry
from ftray.owner.tasks.dispatch import ClassQueue, TaskDispatcher
from ftray.owner.tasks.records import TaskRecord, submission_order
from ftray.owner.tasks.states import QUEUED, THROTTLED, WAITING

FIRST_TIER: Final = 1
CALLS_AHEAD: Final = 32
URGENT_TIERS: Final = range(1 << 64, 1 << 96)
"""The tiers of urgent tasks. Each such task has its own, derived from its submission time and its number."""
AWAITED_MAX: Final = 64
"""Bounds the search for an awaited task's inputs. One that blocks for a further input starts another."""
_UNSTARTED: Final = (WAITING, QUEUED, THROTTLED)


class _Overtaken(Struct):
    """The task that was last in line in its class a period ago, and the newest of all tasks then."""

    stall: Stall
    task: TaskRecord | None = None
    newest: bytes = b""


class TaskOrder:
    def __init__(self, dispatcher: TaskDispatcher, entries: Mapping[bytes, Entry]) -> None:
        self._dispatcher = dispatcher
        self._entries = entries
        self.enabled = True
        """Whether tasks are reordered. If not, only tasks that run again leave tier 0."""
        self._tier = FIRST_TIER
        self._producer = b""
        """The task that began the tier."""
        self.lacking: dict[bytes, TaskRecord] = {}
        """The tasks whose inputs are to be promoted: the consumer of each stored result, and for each actor a call that
        reads such results."""
        self._overtaken: dict[ClassQueue, _Overtaken] = {}

    def on_stored(self, consumer: TaskRecord, object_id: bytes) -> None:
        """A waiting task has got a stored argument. `promote_lacking` follows when all consumers have."""
        if object_id[:TASK_ID_BYTES] != self._producer:
            self._producer = object_id[:TASK_ID_BYTES]
            self._tier = self._tier + 1
        if consumer.deps_left and consumer.deps_left < self.lacking.setdefault(object_id, consumer).deps_left:
            self.lacking[object_id] = consumer

    def on_waiting(self, task: TaskRecord) -> None:
        """A new task lacks arguments. It is promoted if it alone reads a stored result."""
        for _, object_id in task.deps:
            entry = self._entries[object_id]
            if entry.state is IN_STORE and entry.submitted == 1 and not object_id.endswith(PUT_INDEX):
                self.lacking[object_id] = task
                return

    def on_ready(self, task: TaskRecord, has_waited: bool) -> None:
        """A task or actor call has all its arguments, and reads stored results or is promoted."""
        if task.actor is not None:
            self.lacking[task.actor.actor_id] = task
        elif self.enabled and task.tier not in URGENT_TIERS:
            task.tier = self._tier if has_waited and not self._is_iteration(task) else FIRST_TIER
            if task.cls.queue:
                self._take_along(task)
                self._watch_last_in_line(task.cls)

    def _is_iteration(self, task: TaskRecord) -> bool:
        result = self._dispatcher.backpressure.stored.by_id.get(task.deps[0][1]) if len(task.deps) == 1 else None
        return result is not None and result.origin == task.function.function_id

    def _take_along(self, task: TaskRecord) -> None:
        plain = next((each for each in task.cls.front_of((task.options.priority, 0)) if not each.tier), None)
        if plain is None:
            return
        if not plain.function.output_bytes or not self._dispatcher.backpressure.consumers.feeds_tasks(plain):
            plain.tier = task.tier
            self._dispatcher.promote(plain, plain.tier)

    def _watch_last_in_line(self, cls: ClassQueue) -> None:
        dispatcher = self._dispatcher
        if cls not in self._overtaken:
            self._overtaken[cls] = _Overtaken(Stall())
        seen = self._overtaken[cls]
        if not seen.stall.is_due(dispatcher.now_ms, StallTimeout.NOTHING_RUNS * dispatcher.backpressure.stall_after_ms):
            return
        task = cls.last_in_line()
        newest = next(reversed(dispatcher.tasks.by_id), b"")
        if task is not None and task is seen.task and newest != seen.newest:
            make_urgent(task)
            dispatcher.promote(task, task.tier)
        seen.task = task
        seen.newest = newest

    def on_awaited(self, task: TaskRecord) -> None:
        """A worker blocks until this task has ended."""
        if not self.enabled or task.actor is not None or task.state not in _UNSTARTED:
            return
        tasks = self._dispatcher.tasks.by_id
        found = [task]
        for each in found:
            for object_id in islice(each.pinned_ids, AWAITED_MAX - len(found)):
                producer = tasks.get(object_id[:TASK_ID_BYTES])
                if producer is not None and producer.state in _UNSTARTED and producer not in found:
                    found.append(producer)
        for each in found:
            if each.tier not in URGENT_TIERS:
                make_urgent(each)
                self._dispatcher.promote(each, each.tier)
            if each.state is THROTTLED:
                self._dispatcher.let_pass(each)

    def promote_lacking(self) -> None:
        """Promotes what the chosen consumers wait for."""
        lacking, self.lacking = self.lacking, {}
        if not self.enabled:
            return
        for key, task in lacking.items():
            if task.actor is None or key != task.actor.actor_id:
                self._promote_inputs(task, self._tier)
            else:
                for call in list(islice(task.actor.queue, CALLS_AHEAD)):
                    self._promote_inputs(call, FIRST_TIER)

    def _promote_inputs(self, consumer: TaskRecord, tier: int) -> None:
        """Depth first."""
        tasks = self._dispatcher.tasks.by_id
        ahead = [consumer] if consumer.state is WAITING else []
        while ahead:
            task = ahead.pop()
            if task.state is not WAITING:
                self._dispatcher.promote(task, tier)
            elif not task.is_promoted:
                task.is_promoted = True
                ahead += [
                    x for _, object_id in reversed(task.deps) if (x := tasks.get(object_id[:TASK_ID_BYTES])) is not None
                ]

    def on_arguments_lost(self, tasks: list[TaskRecord]) -> None:
        """Makes tasks urgent that have left their queues to wait for reconstructions, and older queued readers."""
        left = set(tasks)
        for task in self._dispatcher.tasks.by_id.values():
            if not left:
                break
            if task.deps and task.state is QUEUED and task.tier not in URGENT_TIERS:
                make_urgent(task)
                self._dispatcher.promote(task, task.tier)
            left.discard(task)
        for task in tasks:
            make_urgent(task)

    def forget_idle_classes(self) -> None:
        if self._overtaken:
            self._overtaken = {cls: seen for cls, seen in self._overtaken.items() if cls.queue}


def make_urgent(task: TaskRecord) -> None:
    """Ranks a task before all tiers, by its age. If it is queued already, the caller promotes it."""
    task.tier = URGENT_TIERS[-1] - submission_order(task)
