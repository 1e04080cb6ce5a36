"""Holds back the producers of a consumer that has enough to read, while unread results fill the store.

Role: pure, a part of the owner's policy (`policy.py`); `pipelines.py` has the terms. A stored result counts until its
last reader ends, and a producer counts for its expected results. Work is held only if neither a barrier nor the program
waits for its result, it is no retry or reconstruction, and one of its pipelines is *saturated*:
- The counted bytes exceed `SHARE` of the stores, or of those on whose nodes the task could start.
- The pipeline has a real part in that. So other pipelines pass.
- Its consumer has its next input already, will end sooner than a spill would take, or has a backlog of readers that
  wait only for work that is under way, or for their own consumer.

Beyond its budget, a pipeline first gets what its oldest waiting reader lacks, since nothing is freed before that. Once
the counted bytes exceed the stores, as in a shuffle, a running producer no longer stands for a consumer's next input.

A held task is THROTTLED: it leaves its queue, so other tasks get its leases. A held source is asked to pause
(`source_pauses.py`).

When a pipeline stalls (`holds.py`), its budget doubles. It keeps that budget if a reader then ends at once, as when an
actor gathers a batch. If not, the reader was only slow, and the pipeline is more patient from then on.

Rejected: letting the store refuse a result (its task would keep a worker and its heap meanwhile).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Any, Final

from msgspec import Struct

from ftray.base.config import Config
from ftray.base.dicts import put_bounded
from ftray.base.holds import Hold, StallTimeout
from ftray.base.ids import task_id_of
from ftray.owner.effects import Effects
from ftray.owner.references.objects import Location
from ftray.owner.references.table import Entry
from ftray.owner.tasks.effects import (
    ReviewThrottled,
)
from ftray.owner.tasks.pipelines import SEARCHED_MAX, Consumer, Consumers, Line, Pipeline, Source
from ftray.owner.tasks.queue import Rank
from ftray.owner.tasks.records import TaskRecord, submission_order
from ftray.owner.tasks.source_pauses import SourcePauses
from ftray.owner.tasks.states import QUEUED, SENT, THROTTLED, WAITING
from ftray.owner.tasks.stored_results import StoredResults
from ftray.owner.tasks.table import TaskTable

SHARE: Final = 0.6
"""The gap to the default of `spill_threshold_percent` is for results that are not counted, and those that are being
freed."""
SOURCE_SHARE: Final = 0.45
"""A source goes on until the request to pause has reached it."""
MINOR_SHARE: Final = 0.1
"""This share of the stores is divided among the pipelines. Each may use its part whatever the others hold, so the sum
with `SHARE` must stay below the point at which spilling begins."""
SPILL_BYTES_PER_US: Final = 100
"""A task is *quick* if it takes less time than spilling its data at this rate."""
REMEMBERED_MAX: Final = 64
INPUTS_MAX: Final = 128
"""How many tasks the search for a reader's missing inputs visits."""
_REVIEW: Final = ReviewThrottled()


class _Reader(Struct, eq=False):
    pipelines: list[Pipeline]
    size_bytes: int = 0
    """The task's share of its stored arguments."""
    ready_ms: float = 0.0


class _Producer(Struct, eq=False):
    pipelines: list[Pipeline]
    size_bytes: int
    node_id: bytes
    """Empty if the task has no lease in sight."""
    is_tentative: bool = False
    """The producer was released because a node had space, and has not got its lease yet."""


class Backpressure:
    def __init__(self, tasks: TaskTable, entries: Mapping[bytes, Entry], effects: Effects) -> None:
        self._tasks = tasks
        self._entries = entries
        self.stored = StoredResults()
        self.consumers = Consumers(entries)
        self.is_active = False
        self.stall_after_ms = Config().stall_after_ms
        self._effects = effects
        self.sources = SourcePauses(self.consumers, self._saturated_by_source, self._on_held, self._on_changed, effects)
        self.inputs: dict[TaskRecord, _Reader] = {}
        self.outputs: dict[TaskRecord, _Producer] = {}
        self.throttled: dict[TaskRecord, Line] = {}
        self.lines: dict[tuple[Consumer, ...], Line] = {}
        self.held: dict[Pipeline, None] = {}
        """The pipelines for which lines or sources are held, in the order in which `release` visits them."""
        self._pipelines: dict[Consumer, Pipeline] = {}
        self._remembered: dict[Consumer, Pipeline] = {}
        """The latest pipelines that have stalled, also while they are empty."""
        self._changed: dict[Pipeline, None] = {}
        self._rerouted: dict[TaskRecord, None] = {}
        """Throttled tasks whose results have got new waiters."""
        self._arguments: dict[bytes, Location] = {}
        """The stored results that have readers."""
        self._unread: dict[bytes, Pipeline] = {}
        """The stored results that the program will read."""
        self._bytes = 0
        self._bytes_on: Counter[bytes] = Counter()
        self._now_ms = 0.0

    # --- counting ----------------------------------------------------------------------------------------------------

    def _pipeline_of(self, consumer: Consumer) -> Pipeline:
        pipeline = self._pipelines.get(consumer)
        if pipeline is None:
            pipeline = self._remembered.get(consumer) or Pipeline(consumer)
            self._pipelines[consumer] = pipeline
        return pipeline

    def _add(self, node_id: bytes, size_bytes: int) -> None:
        self._bytes += size_bytes
        self._bytes_on[node_id] += size_bytes

    def _on_held(self, pipeline: Pipeline) -> None:
        self.held[pipeline] = None

    def _on_changed(self, pipeline: Pipeline) -> None:
        if pipeline.is_held:
            self.held[pipeline] = self._changed[pipeline] = None
            self._effects.append(_REVIEW)
            return
        self.held.pop(pipeline, None)
        self._changed.pop(pipeline, None)
        pipeline.stall.on_progress()
        if not pipeline.size_bytes and not pipeline.unread:
            self._pipelines.pop(pipeline.consumer, None)

    def on_reader(self, task: TaskRecord, arguments: Mapping[bytes, Location], share_bytes: int) -> None:
        """Counts a reader with the stored arguments that it has so far, and its share of them."""
        if task.original is not None or task.rerun:
            return
        if (reader := self.inputs.get(task)) is None:
            reader = self.inputs[task] = _Reader(list(map(self._pipeline_of, self.consumers.of_readers([task]))))
            for pipeline in reader.pipelines:
                pipeline.supplied_ms = self._now_ms
        for pipeline in reader.pipelines:
            pipeline.size_bytes += share_bytes - reader.size_bytes
        reader.size_bytes = share_bytes
        self._set_ready(task, not task.deps_left)
        for object_id, location in arguments.items():
            if object_id not in self._arguments:
                self._arguments[object_id] = location
                self._add(location.node_id, location.size)
        consumers = tuple(pipeline.consumer for pipeline in reader.pipelines)
        for object_id in islice(arguments, SEARCHED_MAX):
            if (result := self.stored.by_id.get(object_id)) is not None:
                self.consumers.remember(result.origin, object_id, consumers)

    def _set_ready(self, task: TaskRecord, is_ready: bool) -> None:
        reader = self.inputs[task]
        reader.ready_ms = self._now_ms
        for pipeline in reader.pipelines:
            (pipeline.waiting if is_ready else pipeline.ready).pop(task, None)
            (pipeline.ready if is_ready else pipeline.waiting)[task] = None

    def on_started(self, task: TaskRecord) -> None:
        """Counts a producer that has started before there was pressure."""
        if consumers := self.consumers.of_results(task):
            self._count_output(task, consumers)

    def _count_output(self, task: TaskRecord, consumers: tuple[Consumer, ...]) -> None:
        room = task.cls.room
        size_bytes = max(1, task.function.output_bytes)
        producer = _Producer(list(map(self._pipeline_of, consumers)), size_bytes, room[0].node_id if room else b"")
        self.outputs[task] = producer
        self._add(producer.node_id, size_bytes)
        for pipeline in producer.pipelines:
            pipeline.producers[task] = None
            pipeline.size_bytes += size_bytes

    def on_unread(self, object_id: bytes) -> None:
        """No task takes this stored result, so the program will read it."""
        result = self.stored.by_id[object_id]
        if (former := self._unread.get(object_id)) is not None:  # A reconstruction may have another origin.
            former.remove_unread(object_id)
        pipeline = self._unread[object_id] = self._pipeline_of(Consumer(program_reads=result.origin))
        pipeline.add_unread(object_id, result)

    def on_read(self, object_id: bytes, is_dropped: bool) -> None:
        """The program has dropped a result, or has passed it to a task."""
        if is_dropped:
            self._uncount_argument(object_id)
        if (pipeline := self._unread.pop(object_id, None)) is not None:
            pipeline.remove_unread(object_id)
            pipeline.program_drops_results = is_dropped
            self._on_progress(pipeline)
            self._on_changed(pipeline)

    def on_ended(self, task: TaskRecord) -> None:
        """Call it while the task still holds its arguments."""
        if (reader := self.inputs.pop(task, None)) is not None:
            for _, object_id in task.deps:
                if (entry := self._entries.get(object_id)) is None or entry.submitted <= 1:
                    self._uncount_argument(object_id)
            for pipeline in reader.pipelines:
                pipeline.ready.pop(task, None)
                pipeline.waiting.pop(task, None)
                pipeline.size_bytes -= reader.size_bytes
                self._on_progress(pipeline)
                self._on_changed(pipeline)
        self._uncount_output(task)

    def _uncount_argument(self, object_id: bytes) -> None:
        if (location := self._arguments.pop(object_id, None)) is not None:
            self._add(location.node_id, -location.size)

    def _uncount_output(self, task: TaskRecord) -> None:
        if (producer := self.outputs.pop(task, None)) is not None:
            self._add(producer.node_id, -producer.size_bytes)
            for pipeline in producer.pipelines:
                del pipeline.producers[task]
                pipeline.size_bytes -= producer.size_bytes
                self._on_changed(pipeline)

    def reset(self) -> None:
        """The pressure is over, and nothing is held."""
        for task in [*self.inputs, *self.outputs]:
            self.on_ended(task)
        for pipeline in list(self._pipelines.values()):
            self._forget_unread(pipeline)
        for object_id in list(self._arguments):
            self._uncount_argument(object_id)
        self._bytes_on.clear()
        self.consumers.forget()

    def _forget_unread(self, pipeline: Pipeline) -> None:
        for object_id in list(pipeline.unread):
            del self._unread[object_id]
            pipeline.remove_unread(object_id)
        pipeline.program_drops_results = False
        self._on_changed(pipeline)

    # --- stalls ------------------------------------------------------------------------------------------------------

    def tick(self, now_ms: float) -> None:
        self._now_ms = now_ms
        for pipeline in self.held:
            if pipeline.stall.is_due(now_ms, self._stall_timeout_ms(pipeline)):
                self._on_stalled(pipeline)

    def _stall_timeout_ms(self, pipeline: Pipeline) -> float:
        """The time without progress after which a pipeline stalls. It is short once stalls have raised the budget to
        twice the stores, because most results are spilled anyway."""
        reads = pipeline.program_drops_results or pipeline.ready or pipeline.waiting or pipeline.producers
        is_patient = reads and pipeline.needed_bytes < 2 * self.stored.capacity_bytes
        return (StallTimeout.READERS_RUN if is_patient else StallTimeout.NOTHING_RUNS) * self.stall_after_ms

    def _on_stalled(self, pipeline: Pipeline) -> None:
        pipeline.needed_bytes = 2 * (pipeline.size_bytes + pipeline.unread_bytes)
        if pipeline.stalled_since_ms is None:
            pipeline.stalled_since_ms = self._now_ms - self._stall_timeout_ms(pipeline)
        self._changed[pipeline] = None
        put_bounded(self._remembered, pipeline.consumer, pipeline, REMEMBERED_MAX)

    def _on_progress(self, pipeline: Pipeline) -> None:
        pipeline.stall.on_progress()
        if pipeline.stalled_since_ms is None:
            return
        if self._now_ms - pipeline.supplied_ms >= self.stall_after_ms:
            pipeline.needed_bytes = 0
            pipeline.stall.expect(self._now_ms - pipeline.stalled_since_ms)
        pipeline.stalled_since_ms = None

    # --- deciding ----------------------------------------------------------------------------------------------------

    def _is_full(self, pipeline: Pipeline, more_bytes: int, share: float, room: deque[Any] | None = None) -> bool:
        """Whether the pipeline has used up its budget. If not, the first lease in `room` is on a node with space."""
        capacity_bytes = self.stored.capacity_bytes
        own_bytes = pipeline.size_bytes + pipeline.unread_bytes
        if own_bytes < pipeline.needed_bytes or not capacity_bytes:
            return False
        is_minor = (own_bytes + more_bytes) * len(self._pipelines) <= MINOR_SHARE * capacity_bytes < self._bytes
        if is_minor and len(self._pipelines) > 1:
            return False
        line = self.throttled.get(next(iter(pipeline.waiting))) if pipeline.waiting else None
        unread_bytes = max(pipeline.unread_bytes, 0 if line is None else line.held_for.unread_bytes)
        if self._bytes + unread_bytes + more_bytes > share * capacity_bytes:
            return True

        def is_node_full(node_id: bytes) -> bool:
            counted_bytes = self._bytes_on[node_id] + pipeline.unread_bytes_on[node_id]
            return 0 < share * self.stored.capacities.get(node_id, 0) < counted_bytes + more_bytes

        if not room:  # The result may land on any node.
            return any(map(is_node_full, islice(self.stored.capacities, SEARCHED_MAX)))
        for _ in range(min(len(room), SEARCHED_MAX)):
            if not is_node_full(room[0].node_id):
                return False
            room.rotate(-1)
        return True

    def _full_pipelines(self, consumers: tuple[Consumer, ...], task: TaskRecord) -> list[Pipeline]:
        pipelines = map(self._pipeline_of, consumers)
        return [each for each in pipelines if self._is_full(each, task.function.output_bytes, SHARE, task.cls.room)]

    def _saturated(self, full: Iterable[Pipeline], producer: TaskRecord) -> Pipeline | None:
        return next((each for each in full if self._has_input(each, producer)), None)

    def _has_input(self, pipeline: Pipeline, producer: TaskRecord) -> bool:
        """Whether the consumer loses less by going without this producer, or source, than a spill would cost."""
        is_source = producer.actor is not None or producer.num_returns < 0
        is_quick = is_source or _is_quick(producer, producer.function.output_bytes)
        next_readers = _next_readers(pipeline)
        is_needed_first = producer in self._held_inputs(next_readers[:1], producer)
        spills_anyway = self._bytes > self.stored.capacity_bytes
        if is_quick and pipeline.producers and not (is_needed_first or spills_anyway):
            return True
        if pipeline.consumer.program_reads:
            is_long = producer.function.mean_us > 1000 * self.stall_after_ms
            return len(pipeline.unread) > 2 and (pipeline.program_drops_results or not is_long)
        readers = [reader for reader in islice(reversed(pipeline.ready), SEARCHED_MAX) if reader is not producer]
        backlog = len(pipeline.waiting)
        if (calls := pipeline.consumer.actor) is not None:
            if len(readers) > 1 and calls.advances:
                return True
            backlog += len(pipeline.ready)
        else:
            for reader in filter(self._frees_space, readers) if is_needed_first else readers:
                if reader.state is QUEUED:
                    if is_quick or reader.cls is not producer.cls:
                        return True
                elif is_quick and (self._ends_soon(reader, pipeline) or not reader.cls.resources):
                    return True
        hungry = [x for x in next_readers if x not in self.throttled or self.throttled[x].held_for is pipeline]
        return backlog > len(pipeline.producers) + 1 and not any(self._held_inputs(hungry, producer))

    def _held_inputs(self, readers: list[TaskRecord], producer: TaskRecord) -> Iterator[TaskRecord]:
        """The throttled tasks that these readers wait for, in their order. The `producer` counts as throttled, and
        stands for its actor's other calls, and for whatever lies beyond the search."""
        tasks = self._tasks.by_id
        ahead = readers[::-1]
        seen: set[TaskRecord] = set()
        while ahead and len(seen) < INPUTS_MAX + len(readers):
            if (task := ahead.pop()) in seen:
                continue
            seen.add(task)
            if task is producer or (task.actor is not None and task.actor is producer.actor):
                yield producer
            elif task.state is THROTTLED:
                yield task
            elif task.state is WAITING:
                ahead += filter(None, [tasks.get(task_id_of(x)) for _, x in reversed(task.deps[:INPUTS_MAX])])
            if task.actor is not None and task.state is not SENT:
                ahead += islice(task.actor.queue, 1)
        if ahead:
            yield producer

    def _frees_space(self, task: TaskRecord) -> bool:
        return task in self.inputs and 2 * task.function.output_bytes < self.inputs[task].size_bytes

    def _ends_soon(self, reader: TaskRecord, pipeline: Pipeline) -> bool:
        """A function that has not been measured counts as quick until its oldest task has shown otherwise."""
        size_bytes = self.inputs[reader].size_bytes
        if reader.function.mean_us >= 0:
            return _is_quick(reader, size_bytes)
        oldest = self.inputs[next(iter(pipeline.ready))]
        return (self._now_ms - oldest.ready_ms) * 1000 * SPILL_BYTES_PER_US < size_bytes

    # --- tasks -------------------------------------------------------------------------------------------------------

    def throttles(self, task: TaskRecord, rank: Rank) -> bool:
        """Decides whether to throttle the next task of a queue, which has expected results. If so, the caller pops
        it."""
        if task.attempt or task.original is not None:
            return False
        was_released = task in self.outputs
        if was_released and not self._uncount_if_misplaced(task):
            return False
        if not (consumers := self.consumers.of_results(task)):
            return False
        line = self.lines.get(consumers)
        if consumers[0].program_reads:  # A program usually reads in its own order, and later tiers would come first.
            rank = rank[0], 0
        if self._frees_space(task):
            saturated = None
        elif line is not None and not was_released and line.rank >= rank:
            saturated = line.held_for
        else:
            saturated = self._saturated(self._full_pipelines(consumers, task), task)
        if saturated is None:
            self._count_output(task, consumers)
            return False
        self._tasks.park(task, THROTTLED, Hold.UNREAD_RESULTS.value)
        if was_released:  # It stays ahead of the others, because an actor reads their results in order.
            rank = rank[0], rank[1] + 1
        self._enter(task, rank, consumers, saturated)
        if task in self.inputs:
            self._set_ready(task, False)
            self._on_changed(saturated)
        self.consumers.watch(task, self._on_new_waiter)
        return True

    def _uncount_if_misplaced(self, task: TaskRecord) -> bool:
        """A released producer is judged again if its lease is not on the node that it was counted for."""
        producer = self.outputs[task]
        room = task.cls.room
        if not producer.is_tentative or not room or room[0].node_id == producer.node_id:
            return False
        self._uncount_output(task)
        return True

    def _enter(self, task: TaskRecord, rank: Rank, consumers: tuple[Consumer, ...], pipeline: Pipeline) -> None:
        if (line := self.lines.get(consumers)) is None:
            line = self.lines[consumers] = Line(consumers, pipeline)
            pipeline.lines[line] = None
            self._on_changed(pipeline)
        self.throttled[task] = line
        line.throttled.add(task)
        line.add(task, rank)

    def _hold_for(self, line: Line, pipeline: Pipeline | None) -> None:
        """Makes a line wait for another pipeline, or ends it."""
        former = line.held_for
        del former.lines[line]
        if pipeline is None:
            del self.lines[line.consumers]
        else:
            line.held_for = pipeline
            pipeline.lines[line] = None
            self._on_held(pipeline)
        self._on_changed(former)

    def take_out(self, task: TaskRecord) -> None:
        """Removes a throttled task. The caller changes its state."""
        line = self.throttled.pop(task)
        self._rerouted.pop(task, None)
        line.throttled.remove(task)
        line.on_left()
        if not line.throttled:
            self._hold_for(line, None)

    def _on_new_waiter(self, task: TaskRecord, is_patient: bool) -> None:
        line = self.throttled.get(task)
        if line is None:
            return
        if not is_patient and line.held_for.unread:  # The program wants more before it drops what it has.
            self._forget_unread(line.held_for)
        self._rerouted[task] = None
        self._effects.append(_REVIEW)

    def let_pass(self, task: TaskRecord) -> None:
        """Makes a throttled task QUEUED, and keeps it from being throttled again. The caller queues it."""
        self._count_output(task, self._consumers_of_held(task))
        self.take_out(task)
        self._tasks.move(task, QUEUED)

    def _consumers_of_held(self, task: TaskRecord) -> tuple[Consumer, ...]:
        """The present consumers and those of the task's line, which may be from before later stages were measured."""
        return tuple(dict.fromkeys(self.consumers.of_results(task) + self.throttled[task].consumers))

    def release(self) -> Iterator[tuple[TaskRecord, Rank]]:
        """Makes the tasks QUEUED that may start now, and lets sources go on. The caller queues the tasks."""
        for task in list(self._rerouted):
            consumers = self.consumers.of_results(task)
            rank = (task.options.priority, task.tier)
            if not consumers:
                self.take_out(task)
                self._tasks.move(task, QUEUED)
                yield task, rank
            elif consumers != self.throttled[task].consumers:
                self.take_out(task)
                self._enter(task, rank, consumers, self._pipeline_of(consumers[0]))
        self._rerouted.clear()
        visited = list(dict.fromkeys(chain(self._changed, islice(self.held, SEARCHED_MAX))))
        self._changed.clear()
        for pipeline in visited:
            for line in list(pipeline.lines):
                yield from self._release_tasks(line)
            for source in list(pipeline.sources):
                self.sources.review(source, self._now_ms)
            if pipeline in self.held:
                self.held[pipeline] = self.held.pop(pipeline)  # to the back

    def _release_tasks(self, line: Line) -> Iterator[tuple[TaskRecord, Rank]]:
        """Releases a line's tasks. Beyond the budget it releases one task of a class at a time, so that each finds a
        CPU while it is still needed."""
        if line.held_for.unread and not self.consumers.of_results(line.queue[0]):
            self._forget_unread(line.held_for)  # An iterator over its results has run dry.
        while line.queue:
            task = line.queue[0]
            rank = line.rank
            if full := self._full_pipelines(self._consumers_of_held(task), task):
                busy = {_line_for_leases(x) for x in line.released if x.state is QUEUED}
                needed = self._held_inputs(_next_readers(full[0])[:1], task)
                fit = (x for x in chain(needed, [task]) if x in line.throttled and x.options.priority == rank[0])
                if (first := next((x for x in fit if _line_for_leases(x) not in busy), None)) is None:
                    return
                task = first
                # Two pipelines may each be saturated only while the line is held for the other.
                if (saturated := self._saturated(full, task)) is not None and saturated not in line.left:
                    if saturated is not line.held_for:
                        line.left.add(line.held_for)
                        self._hold_for(line, saturated)
                    return
                line.released = [task, *(x for x in line.released if x.state is QUEUED)]
                self._effects.append(_REVIEW)
            line.left.clear()
            line.held_for.stall.on_progress()
            self.let_pass(task)
            self.outputs[task].is_tentative = not full and len(self.stored.capacities) > 1
            yield task, rank

    def throttled_names(self) -> tuple[str, ...]:
        """The names of the functions that are next in the first held pipelines, for `ftray status`."""
        names: set[str] = set()
        for pipeline in islice(self.held, SEARCHED_MAX):
            names.update(line.queue[0].function.name for line in pipeline.lines)
            names.update(source.task.function.name for source in pipeline.sources)
        return tuple(sorted(names))

    # --- sources -----------------------------------------------------------------------------------------------------

    def on_output(self, source: Source) -> None:
        """A generator or an actor has stored a result."""
        self.sources.on_output(source, self._now_ms)

    def _saturated_by_source(self, consumers: tuple[Consumer, ...], task: TaskRecord) -> Pipeline | None:
        pipelines = filter(None, (self._pipelines.get(each) for each in consumers if not each.program_reads))
        return self._saturated((each for each in pipelines if self._is_full(each, 0, SOURCE_SHARE)), task)


def _next_readers(pipeline: Pipeline) -> list[TaskRecord]:
    """The waiting work that the consumer runs next. An actor runs its calls in order. Of tasks, the oldest that lack
    arguments come first, and each running producer may be about to make one ready."""
    if (calls := pipeline.consumer.actor) is not None and calls.queue:
        return [calls.queue[0]]
    count = len(pipeline.producers) + 2
    ends = (islice(end, count + SEARCHED_MAX) for end in (pipeline.waiting, reversed(pipeline.waiting)))
    readers = dict.fromkeys(chain(*ends))
    return sorted(readers, key=lambda task: (task.state is not WAITING, submission_order(task)))[:count]


def _line_for_leases(task: TaskRecord) -> object:
    """Tasks that each state their own amounts have a class each, but wait for leases as one (`siblings.py`)."""
    siblings = task.cls.siblings
    return siblings if siblings is not None and siblings.has_line else task.cls


def _is_quick(task: TaskRecord, size_bytes: int) -> bool:
    return 0 <= task.function.mean_us * SPILL_BYTES_PER_US < size_bytes
