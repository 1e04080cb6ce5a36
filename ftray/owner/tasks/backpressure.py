"""Holds back the producers of a consumer that has enough to read, while unread results fill the store.

Role: pure, a part of the owner's policy (`policy.py`); `pipelines.py` has the terms. A reader counts for its share of
its arguments until it ends, and a producer for its expected results. So do results whose reader lacks a few others.
Work is held only if all of this is true:
- The counted bytes exceed `SHARE` of the stores, or of those on whose nodes the task could start.
- Its own pipeline has a real part in that. So other pipelines pass.
- Its consumer has its next input already, or will end sooner than a spill would take.
- Waiting can save a spill. It cannot if this and all started work lead to one task whose inputs exceed the budget.
  Once results that no task can read yet fill the stores, a running producer does not count as that input.
- Neither a barrier nor the program waits for the result, and it is no retry or reconstruction.

A held task is THROTTLED: it leaves its queue, so other tasks get its leases. A held source is asked to pause
(`source_pauses.py`).

When a pipeline stalls (`holds.py`), its budget doubles. It keeps that budget if a reader then ends at once, as when an
actor gathers a batch. If not, the reader was only slow, and the pipeline is more patient from then on.

Rejected: letting the store refuse a result (its task would keep a worker and its heap meanwhile).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Mapping
from itertools import chain, islice
from typing import Any, Final

from msgspec import Struct

from ftray.base.config import Config
from ftray.base.holds import Hold, StallTimeout
from ftray.base.ids import task_id_of
from ftray.owner.effects import Effects
from ftray.owner.references.table import Entry
from ftray.owner.tasks.effects import (
    ReviewThrottled,
)
from ftray.owner.tasks.pipelines import SEARCHED_MAX, Consumer, Consumers, Pipeline, Source
from ftray.owner.tasks.queue import Rank
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.source_pauses import SourcePauses
from ftray.owner.tasks.states import QUEUED, THROTTLED
from ftray.owner.tasks.stored_results import StoredResult, StoredResults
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
_REVIEW: Final = ReviewThrottled()


class _Count(Struct, eq=False):
    pipeline: Pipeline
    size_bytes: int
    bytes_on: Mapping[bytes, int]
    since_ms: float = 0.0
    is_tentative: bool = False
    """The producer was released because a node had space, and has not got its lease yet."""


class Backpressure:
    def __init__(self, tasks: TaskTable, entries: Mapping[bytes, Entry], effects: Effects) -> None:
        self._tasks = tasks
        self.stored = StoredResults()
        self.consumers = Consumers(entries)
        self.is_active = False
        defaults = Config()
        self.stall_after_ms = defaults.stall_after_ms
        self.spill_threshold_percent = defaults.spill_threshold_percent
        self._effects = effects
        self.sources = SourcePauses(
            self.consumers, self._saturated_pipeline, self._on_source_paused, self._on_changed, effects
        )
        self.inputs: dict[TaskRecord, _Count] = {}
        self.outputs: dict[TaskRecord, _Count] = {}
        self.throttled: dict[TaskRecord, Pipeline] = {}
        self.held: dict[Pipeline, None] = {}
        """The pipelines with throttled tasks or paused sources, in the order in which `release` visits them."""
        self._pipelines: dict[Consumer, Pipeline] = {}
        self._remembered: dict[Consumer, Pipeline] = {}
        """The latest pipelines that have stalled, also while they are empty."""
        self._changed: dict[Pipeline, None] = {}
        self._rerouted: dict[TaskRecord, None] = {}
        """Throttled tasks whose results have got new waiters."""
        self._incomplete: dict[bytes, StoredResult] = {}
        self._incomplete_bytes = 0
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

    def _add(self, count: _Count, sign: int) -> None:
        count.pipeline.size_bytes += sign * count.size_bytes
        self._bytes += sign * count.size_bytes
        for node_id, size_bytes in count.bytes_on.items():
            self._bytes_on[node_id] += sign * size_bytes

    def _on_changed(self, pipeline: Pipeline) -> None:
        if pipeline.is_held:
            self.held[pipeline] = self._changed[pipeline] = None
            self._effects.append(_REVIEW)
            return
        self.held.pop(pipeline, None)
        self._changed.pop(pipeline, None)
        pipeline.stall.on_progress()
        pipeline.released = None
        if not pipeline.size_bytes and not pipeline.unread:
            self._pipelines.pop(pipeline.consumer, None)

    def on_readable(self, task: TaskRecord, bytes_on: Mapping[bytes, int]) -> None:
        """Counts a reader that has all its arguments. `bytes_on` is the task's share of its arguments, by node."""
        if task.original is not None or task.rerun or task in self.inputs:
            return
        pipeline = self._pipeline_of(self.consumers.of_reader(task))
        pipeline.readers[task] = None
        pipeline.supplied_ms = self._now_ms
        self.inputs[task] = _Count(pipeline, sum(bytes_on.values()), bytes_on, self._now_ms)
        self._add(self.inputs[task], 1)
        for _, object_id in islice(task.deps, SEARCHED_MAX):
            if (result := self.stored.by_id.get(object_id)) is not None:
                self.consumers.remember(result.origin, pipeline.consumer)

    def on_started(self, task: TaskRecord) -> None:
        """Counts a producer that has started before there was pressure."""
        if (consumer := self.consumers.of_results(task)) is not None:
            self._count_output(task, self._pipeline_of(consumer))

    def _count_output(self, task: TaskRecord, pipeline: Pipeline) -> None:
        room = task.cls.room
        size_bytes = max(1, task.function.output_bytes)
        pipeline.producers[task] = None
        self.outputs[task] = _Count(pipeline, size_bytes, {room[0].node_id: size_bytes} if room else {})
        self._add(self.outputs[task], 1)

    def on_unread(self, object_id: bytes) -> None:
        """No task takes this stored result, so the program will read it."""
        result = self.stored.by_id[object_id]
        self._pipeline_of(Consumer(program_reads=result.origin)).add_unread(object_id, result)

    def on_incomplete(self, object_id: bytes) -> None:
        """A task that takes this result lacks other arguments, or is throttled."""
        if self.is_active and object_id not in self._incomplete and object_id in self.stored.by_id:
            result = self._incomplete[object_id] = self.stored.by_id[object_id]
            self._incomplete_bytes += result.size_bytes
            self._bytes += result.size_bytes
            self._bytes_on[result.node_id] += result.size_bytes

    def on_read(self, object_id: bytes, is_dropped: bool) -> None:
        """The program has dropped a result, or has passed it to a task."""
        if (result := self._incomplete.pop(object_id, None)) is not None:
            self._incomplete_bytes -= result.size_bytes
            self._bytes -= result.size_bytes
            self._bytes_on[result.node_id] -= result.size_bytes
        result = self.stored.by_id.get(object_id)
        pipeline = None if result is None else self._pipelines.get(Consumer(program_reads=result.origin))
        if pipeline is not None and object_id in pipeline.unread:
            pipeline.remove_unread(object_id)
            pipeline.program_drops_results = is_dropped
            self._on_progress(pipeline)
            self._on_changed(pipeline)

    def on_ended(self, task: TaskRecord) -> None:
        if task in self.inputs:
            self._on_progress(self.inputs[task].pipeline)
        self._uncount(task)

    def _uncount(self, task: TaskRecord) -> None:
        if (count := self.inputs.pop(task, None)) is not None:
            del count.pipeline.readers[task]
            self._add(count, -1)
            self._on_changed(count.pipeline)
        if (count := self.outputs.pop(task, None)) is not None:
            del count.pipeline.producers[task]
            self._add(count, -1)
            self._on_changed(count.pipeline)

    def reset(self) -> None:
        """The pressure is over, and nothing is held."""
        for task in [*self.inputs, *self.outputs]:
            self._uncount(task)
        for pipeline in list(self._pipelines.values()):
            self._forget_unread(pipeline)
        self._incomplete.clear()
        self._incomplete_bytes = self._bytes = 0
        self._bytes_on.clear()
        self.consumers.latest.clear()

    def _forget_unread(self, pipeline: Pipeline) -> None:
        for object_id in list(pipeline.unread):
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
        reads = pipeline.program_drops_results or pipeline.readers or pipeline.producers
        is_patient = reads and pipeline.needed_bytes < 2 * self.stored.capacity_bytes
        return (StallTimeout.READERS_RUN if is_patient else StallTimeout.NOTHING_RUNS) * self.stall_after_ms

    def _on_stalled(self, pipeline: Pipeline) -> None:
        pipeline.needed_bytes = 2 * (pipeline.size_bytes + pipeline.unread_bytes)
        if pipeline.stalled_since_ms is None:
            pipeline.stalled_since_ms = self._now_ms - self._stall_timeout_ms(pipeline)
        self._changed[pipeline] = None
        self._remembered[pipeline.consumer] = pipeline
        if len(self._remembered) > REMEMBERED_MAX:
            del self._remembered[next(iter(self._remembered))]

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
        if self._bytes + pipeline.unread_bytes + more_bytes > share * capacity_bytes:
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

    def _has_input(self, pipeline: Pipeline, producer: TaskRecord | None) -> bool:
        """Whether the consumer loses less by going without this producer, or a source, than a spill would cost."""
        if producer is not None and self._is_needed_first(pipeline, producer):
            return False
        is_quick = producer is None or _is_quick(producer, producer.function.output_bytes)
        if is_quick and pipeline.producers and not self._spills_anyway:
            return True
        if pipeline.consumer.program_reads:
            is_long = producer is not None and producer.function.mean_us > 1000 * self.stall_after_ms
            return len(pipeline.unread) > 2 and (pipeline.program_drops_results or not is_long)
        readers = [reader for reader in islice(reversed(pipeline.readers), SEARCHED_MAX) if reader is not producer]
        if (calls := pipeline.consumer.actor) is not None:
            return len(readers) > 1 and bool(calls.advances)
        for reader in readers:
            if reader.state is QUEUED:
                if is_quick or (producer is not None and reader.cls is not producer.cls):
                    return True
            elif is_quick and (self._ends_soon(reader, pipeline) or not reader.cls.resources):
                return True
        return False

    @property
    def _spills_anyway(self) -> bool:
        """Whether results that no task can read yet fill the stores, as in a shuffle of several stages. The end of a
        running producer frees none of them, so waiting for it would only leave all other CPUs idle."""
        return 100 * self._incomplete_bytes > self.spill_threshold_percent * self.stored.capacity_bytes

    def _is_needed_first(self, pipeline: Pipeline, producer: TaskRecord) -> bool:
        """Whether the pipeline must exceed its budget in any order, and frees no space before this producer has run.
        That is so in the first half of a shuffle with too few blocks for a barrier."""
        gatherer = self.consumers.gatherer_of(producer)
        budget_bytes = SHARE * self.stored.capacity_bytes
        if gatherer is None or self._peak_bytes(gatherer, producer.function.output_bytes) <= budget_bytes:
            return False
        started = chain(pipeline.readers, pipeline.producers)
        return all(self.consumers.gatherer_of(task) is gatherer and not self._frees_space(task) for task in started)

    def _peak_bytes(self, gatherer: TaskRecord, input_bytes: int) -> int:
        """How much must be stored before a task can start, if each of its inputs has this size."""
        return max(len(gatherer.deps) * input_bytes, self._incomplete_bytes + gatherer.deps_left * input_bytes)

    def _frees_space(self, task: TaskRecord) -> bool:
        return task in self.inputs and 2 * task.function.output_bytes < self.inputs[task].size_bytes

    def _ends_soon(self, reader: TaskRecord, pipeline: Pipeline) -> bool:
        """A function that has not been measured counts as quick until its oldest task has shown otherwise."""
        size_bytes = self.inputs[reader].size_bytes
        if reader.function.mean_us >= 0:
            return _is_quick(reader, size_bytes)
        oldest = self.inputs[next(iter(pipeline.readers))]
        return (self._now_ms - oldest.since_ms) * 1000 * SPILL_BYTES_PER_US < size_bytes

    # --- tasks -------------------------------------------------------------------------------------------------------

    def throttles(self, task: TaskRecord, rank: Rank) -> bool:
        """Decides whether to throttle the next task of a queue, which has expected results. If so, the caller pops
        it."""
        if task.attempt or task.original is not None:
            return False
        was_released = task in self.outputs
        if was_released and not self._uncount_if_misplaced(task):
            return False
        consumer = self.consumers.of_results(task)
        if consumer is None:
            return False
        pipeline = self._pipeline_of(consumer)
        is_behind_others = not was_released and bool(pipeline.throttled) and pipeline.rank >= rank
        if not self._frees_space(task) and (is_behind_others or self._must_wait(task, pipeline)):
            self._tasks.park(task, THROTTLED, Hold.UNREAD_RESULTS.value)
            if was_released:  # It stays ahead of the others, because an actor reads their results in order.
                rank = rank[0], rank[1] + 1
            self._enter(task, pipeline, rank)
            self._uncount(task)
            for _, object_id in islice(task.deps, SEARCHED_MAX):
                self.on_incomplete(object_id)
            self.consumers.watch(task, self._on_new_waiter)
            return True
        self._count_output(task, pipeline)
        return False

    def _uncount_if_misplaced(self, task: TaskRecord) -> bool:
        """A released producer is judged again if its lease is not on the node that it was counted for."""
        count = self.outputs[task]
        room = task.cls.room
        if not count.is_tentative or not room or room[0].node_id in count.bytes_on:
            return False
        self._uncount(task)
        return True

    def _must_wait(self, task: TaskRecord, pipeline: Pipeline) -> bool:
        is_full = self._is_full(pipeline, task.function.output_bytes, SHARE, task.cls.room)
        return is_full and self._has_input(pipeline, task)

    def _enter(self, task: TaskRecord, pipeline: Pipeline, rank: Rank) -> None:
        self.throttled[task] = pipeline
        pipeline.throttled.add(task)
        pipeline.add(task, rank)
        self.held[pipeline] = None

    def take_out(self, task: TaskRecord) -> None:
        """Removes a throttled task. The caller changes its state."""
        pipeline = self.throttled.pop(task)
        self._rerouted.pop(task, None)
        pipeline.throttled.remove(task)
        pipeline.on_left()
        if not pipeline.is_held:
            self._on_changed(pipeline)

    def _on_new_waiter(self, task: TaskRecord, is_patient: bool) -> None:
        pipeline = self.throttled.get(task)
        if pipeline is None:
            return
        if not is_patient and pipeline.unread:  # The program wants more before it drops what it has.
            self._forget_unread(pipeline)
        self._rerouted[task] = None
        self._effects.append(_REVIEW)

    def let_pass(self, task: TaskRecord) -> None:
        """Makes a throttled task QUEUED, and keeps it from being throttled again. The caller queues it."""
        self._count_output(task, self.throttled[task])
        self.take_out(task)
        self._tasks.move(task, QUEUED)

    def release(self) -> Iterator[tuple[TaskRecord, Rank]]:
        """Makes the tasks QUEUED that may start now, and lets sources go on. The caller queues the tasks."""
        for task in list(self._rerouted):
            consumer = self.consumers.of_results(task)
            rank = (task.options.priority, task.tier)
            if consumer is None:
                self.take_out(task)
                self._tasks.move(task, QUEUED)
                yield task, rank
            elif consumer != self.throttled[task].consumer:
                self.take_out(task)
                self._enter(task, self._pipeline_of(consumer), rank)
                self._changed[self.throttled[task]] = None
        self._rerouted.clear()
        visited = list(dict.fromkeys(chain(self._changed, islice(self.held, SEARCHED_MAX))))
        self._changed.clear()
        for pipeline in visited:
            yield from self._release_tasks(pipeline)
            for source in list(pipeline.sources):
                self.sources.review(source, self._now_ms)
            if pipeline in self.held:
                self.held[pipeline] = self.held.pop(pipeline)  # to the back

    def _release_tasks(self, pipeline: Pipeline) -> Iterator[tuple[TaskRecord, Rank]]:
        """Releases a pipeline's throttled tasks. Beyond its budget a pipeline gets one task at a time, so that each
        finds a CPU while it is still needed."""
        if pipeline.unread and pipeline.queue and self.consumers.of_results(pipeline.queue[0]) is None:
            self._forget_unread(pipeline)  # An iterator over its results has run dry.
        while pipeline.queue:
            task = pipeline.queue[0]
            rank = pipeline.rank
            is_full = self._is_full(pipeline, task.function.output_bytes, SHARE, task.cls.room)
            if is_full:
                is_one_queued = pipeline.released is not None and pipeline.released.state is QUEUED
                if is_one_queued or self._has_input(pipeline, task):
                    return
                task = pipeline.released = self._input_of_next_call(pipeline) or task
                self._effects.append(_REVIEW)
            self.let_pass(task)
            self.outputs[task].is_tentative = not is_full and len(self.stored.capacities) > 1
            pipeline.stall.on_progress()
            yield task, rank

    def _input_of_next_call(self, pipeline: Pipeline) -> TaskRecord | None:
        """The throttled producer of the consuming actor's next call. An actor runs its calls in order, so the results
        of other throttled tasks would only wait in the store."""
        calls = pipeline.consumer.actor
        if calls is None or not calls.queue:
            return None
        for _, object_id in islice(calls.queue[0].deps, SEARCHED_MAX):
            producer = self._tasks.by_id.get(task_id_of(object_id))
            if (
                producer is not None
                and producer in pipeline.throttled
                and producer.options.priority == pipeline.rank[0]
            ):
                return producer
        return None

    def throttled_names(self) -> tuple[str, ...]:
        """The names of the functions that are next in the first held pipelines, for `ftray status`."""
        names: set[str] = set()
        for pipeline in islice(self.held, SEARCHED_MAX):
            names.update(task.function.name for task in islice(pipeline.queue, 1))
            names.update(source.task.function.name for source in pipeline.sources)
        return tuple(sorted(names))

    # --- sources -----------------------------------------------------------------------------------------------------

    def on_output(self, source: Source) -> None:
        """A generator or an actor has stored a result."""
        self.sources.on_output(source, self._now_ms)

    def _saturated_pipeline(self, consumer: Consumer) -> Pipeline | None:
        """The consumer's pipeline, if it needs no more results from a source."""
        pipeline = None if consumer.program_reads else self._pipelines.get(consumer)
        if pipeline is None or not self._is_full(pipeline, 0, SOURCE_SHARE) or not self._has_input(pipeline, None):
            return None
        return pipeline

    def _on_source_paused(self, pipeline: Pipeline) -> None:
        self.held[pipeline] = None


def _is_quick(task: TaskRecord, size_bytes: int) -> bool:
    return 0 <= task.function.mean_us * SPILL_BYTES_PER_US < size_bytes
