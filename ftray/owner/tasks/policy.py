"""The owner's scheduling policy: in which order its ready tasks start, and which of them wait.

Role: pure. The shells report events here, and `dispatch.py` hands out the tasks. The node's policy is in
`scheduling/policy.py`.

| phase | tasks start | next phase |
| --- | --- | --- |
| plenty | by priority, and then as they became ready | pressure, when results fill the stores (`stored_results.py`) |
| pressure | so as to free results (`order.py`, `backpressure.py`) | plenty, when most are freed and nothing is held |

In both phases, tasks that run again and tasks for which a worker blocks go first. With plenty of space the policy only
adds up the sizes of results. The change to pressure reads all unfinished tasks once.

When the tasks of a class block and it gets no further lease, a limit on workers holds it: the node's, or its own. After
a stall (`holds.py`), the tasks of other functions leave for a class of their own, and the own limit rises.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ftray.base.holds import Stall, StallTimeout
from ftray.base.ids import PUT_INDEX
from ftray.base.wire.placement import BLOCKED_MIN
from ftray.owner.references.objects import IN_STORE, Location
from ftray.owner.references.table import Entry
from ftray.owner.tasks.dispatch import ClassQueue, TaskDispatcher
from ftray.owner.tasks.order import URGENT_TIERS, TaskOrder
from ftray.owner.tasks.pipelines import BARRIER_ARGUMENTS, Source, origin_of
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import QUEUED, SENT, WAITING
from ftray.owner.tasks.stored_results import StoredResult

OUTPUT_BYTES_MIN: Final = 1024
DECAY: Final = 0.9
"""The expected size is the largest recent one: a filter may have many small results between two large ones."""
PRESSURE_MS_PER_TASK: Final = 2.0
"""While tasks remain, pressure lasts at least this long for each task that was read when it began."""
EXTRA_LEASES_PER_STEP: Final = 16
"""A class waits one more period for its next lease for every `EXTRA_LEASES_PER_STEP` that it has beyond its limit."""


class OwnerPolicy:
    def __init__(self, dispatcher: TaskDispatcher, entries: Mapping[bytes, Entry]) -> None:
        self._dispatcher = dispatcher
        self._entries = entries
        self._backpressure = dispatcher.backpressure
        self._stored = dispatcher.backpressure.stored
        self.order = TaskOrder(dispatcher, entries)
        self.throttles = True
        self.has_pressure = False
        self._pressure_until_ms = 0.0
        self._producer: tuple[bytes | str, str, str] = (b"", "", "")
        """The origin, name and site of the results that are arriving."""
        self._at_barrier: set[bytes] = set()
        self._blocked: dict[ClassQueue, tuple[Stall, int]] = {}
        """The classes with blocked and queued tasks, and how many tasks their leases had begun at the last tick."""

    # --- results -----------------------------------------------------------------------------------------------------

    def on_returned(self, task: TaskRecord, stored_bytes: int) -> None:
        """Learns the size of a function's stored results."""
        function = task.function
        if stored_bytes and not function.output_bytes and task.actor is None:
            self._dispatcher.recall_queued(task.cls)  # The policy does not reach them at the workers.
        expected = max(stored_bytes, int(function.output_bytes * DECAY))
        function.output_bytes = expected if stored_bytes or expected >= OUTPUT_BYTES_MIN else 0

    def before_stored(self, task: TaskRecord, node_id: bytes, capacity_bytes: int, used_share: float) -> None:
        """A reply with stored results has arrived. `on_stored` follows for those that are wanted."""
        self._producer = origin_of(task), task.function.name, task.function.first_site
        if capacity_bytes:
            self._stored.on_report(node_id, capacity_bytes, used_share)

    def on_stored(self, object_id: bytes, size_bytes: int, node_id: bytes) -> None:
        """A result is about to be resolved."""
        self._stored.add(object_id, StoredResult(size_bytes, node_id, *self._producer))
        if self._backpressure.is_active:
            self._count_if_unread(object_id)
        elif not self.has_pressure:
            room_bytes = self._stored.room_bytes(node_id) - size_bytes
            is_near = room_bytes <= size_bytes * len(self._dispatcher.leases)
            if is_near and room_bytes <= self._running_output_bytes(node_id):
                self._begin_pressure()

    def _running_output_bytes(self, node_id: bytes) -> int:
        busy = (lease for lease in self._dispatcher.leases.values() if lease.inflight and lease.node_id == node_id)
        return sum(next(iter(lease.inflight.values())).function.output_bytes for lease in busy)

    def on_source_output(self, task: TaskRecord, worker_id: bytes, endpoint: str) -> None:
        """A stream or an actor call has stored a result, in a worker that can pause."""
        calls = task.actor
        if not self._backpressure.is_active or task.rerun or (calls is not None and calls.durable is not None):
            return
        if task.num_returns < 0 or (calls is not None and not calls.out_of_order):
            self._backpressure.on_output(Source(task, worker_id, endpoint))

    def on_freed(self, object_id: bytes) -> None:
        if self.has_pressure:
            self._at_barrier.discard(object_id)
            self._backpressure.on_read(object_id, is_dropped=True)
        self._stored.remove(object_id)

    def on_node_dead(self, node_id: bytes) -> None:
        for object_id in self._stored.on_node(node_id):
            self.on_freed(object_id)
        self._stored.forget_node(node_id)

    def _count_if_unread(self, object_id: bytes) -> None:
        entry = self._entries.get(object_id)
        if entry is not None and not entry.submitted:
            self._backpressure.on_unread(object_id)

    # --- tasks ------------------------------------------------------------------------------------------------------

    def on_argument_stored(self, consumer: TaskRecord, object_id: bytes) -> None:
        if consumer.deps_left and len(consumer.deps) > BARRIER_ARGUMENTS:
            self._at_barrier.add(object_id)
        elif consumer.deps_left:
            self._count_reader(consumer)
        self.order.on_stored(consumer, object_id)

    def on_waiting(self, task: TaskRecord) -> None:
        """A task has some of its arguments, and lacks others."""
        if len(task.deps) > BARRIER_ARGUMENTS:
            self._at_barrier.update(object_id for _, object_id in task.deps if object_id in self._stored.by_id)
        self._count_reader(task)
        self.order.on_waiting(task)

    def on_ready(self, task: TaskRecord, has_waited: bool) -> None:
        """A task or actor call has all its arguments."""
        if self._count_reader(task) or task.is_promoted:
            self.order.on_ready(task, has_waited)

    def _count_reader(self, task: TaskRecord) -> bool:
        """Counts the stored results that a task has so far, except those that a barrier keeps. False if it has none."""
        arguments: dict[bytes, Location] = {}
        share_bytes = 0
        reads = False
        for position, object_id in task.deps:
            entry = self._entries.get(object_id)
            if entry is None or entry.state is not IN_STORE or object_id.endswith(PUT_INDEX):
                continue
            reads = True
            self._backpressure.on_read(object_id, is_dropped=False)
            if object_id not in self._at_barrier:
                arguments[object_id] = entry.value
                readers = max(entry.submitted, 1)
                share_bytes += position[2] if isinstance(position, tuple) else entry.value.size // readers
        if arguments and self.throttles:
            self._backpressure.on_reader(task, arguments, max(1, share_bytes))
        elif task in self._backpressure.inputs:
            self._backpressure.on_ended(task)
        return reads

    def may_backfill(self, cls: ClassQueue, limit_ms: float) -> bool:
        """Whether the next task of a class should end in time, by its function's finished and running tasks."""
        if not cls.queue:
            return False
        function = cls.queue[0].function
        limit_us = 1000 * limit_ms
        slow = (x for x in self._dispatcher.leases.values() if x.slow_ticks * self._dispatcher.tick_us > limit_us)
        has_slow_task = any(task.function is function for lease in slow for task in lease.inflight.values())
        return 0 <= function.mean_us <= limit_us and not has_slow_task

    # --- phases ------------------------------------------------------------------------------------------------------

    def _begin_pressure(self) -> None:
        """Catches up on the events that were not reported while there was plenty of space."""
        tasks = list(self._dispatcher.tasks.by_id.values())
        self.has_pressure = True
        self._backpressure.is_active = self.throttles
        self._backpressure.tick(self._dispatcher.now_ms)
        self._pressure_until_ms = self._dispatcher.now_ms + PRESSURE_MS_PER_TASK * len(tasks)
        for task in tasks:
            if task.state is WAITING and task.deps_left < len(task.deps):
                self.on_waiting(task)
        for task in tasks:
            if task.deps and task.state in (QUEUED, SENT):
                self.on_ready(task, has_waited=True)
                if task.tier:
                    self._dispatcher.promote(task, task.tier)
            if self.throttles and task.state is SENT and task.actor is None and task.function.output_bytes:
                self._backpressure.on_started(task)
        for object_id in self._stored.by_id if self.throttles else ():
            self._count_if_unread(object_id)

    def tick(self) -> None:
        """Watches for stalls and for the end of pressure. Call it after the dispatcher's tick."""
        now_ms = self._dispatcher.now_ms
        is_idle = not self._dispatcher.tasks.by_id
        if self._dispatcher.blocked_classes or self._blocked:
            self._watch_blocked_classes()
        self.order.forget_idle_classes()
        if self.has_pressure:
            self._backpressure.tick(now_ms)
            may_end = is_idle or now_ms >= self._pressure_until_ms
            if may_end and self._stored.is_relieved and not self._backpressure.held:
                self.has_pressure = self._backpressure.is_active = False
                self._backpressure.reset()
                self._at_barrier.clear()
        elif is_idle and not self._stored.by_id:
            for node_id in list(self._stored.capacities):
                self._stored.forget_node(node_id)

    # --- classes whose tasks block -----------------------------------------------------------------------------------

    def _watch_blocked_classes(self) -> None:
        former, self._blocked = self._blocked, {}
        for cls in self._dispatcher.blocked_classes:
            begun = sum(lease.done_count + 1 for lease in cls.leases.values())
            stall, begun_before = former.get(cls) or (Stall(), begun)
            self._blocked[cls] = stall, begun
            if begun != begun_before:
                stall.on_progress()
            stall_timeout = StallTimeout.NOTHING_RUNS + cls.want_extra // EXTRA_LEASES_PER_STEP
            if stall.is_due(self._dispatcher.now_ms, stall_timeout * self._backpressure.stall_after_ms):
                self._on_class_stalled(cls)

    def _on_class_stalled(self, cls: ClassQueue) -> None:
        blocked = [task for lease in cls.leases.values() if lease.has_waited for task in lease.inflight.values()]
        if len(blocked) >= BLOCKED_MIN:
            functions = {task.function.function_id for task in blocked}
            self._dispatcher.set_apart(cls, lambda x: x.function.function_id not in functions or x.tier in URGENT_TIERS)
        if len(blocked) >= len(cls.leases):
            self._dispatcher.raise_limit(cls)
