"""Finds the consumer at which a task's results end up, and keeps one account for each consumer.

Role: pure, a part of the owner's policy (`policy.py`). A *pipeline* is all the work that leads to one consumer: an
actor, the function at the end of a chain of tasks, or the program that reads one function's results. The chain is found
through the waiters of pending results, so submitting a task records nothing for it.

A *reader* is a task or actor call that has all its arguments, some of them stored results. A *producer* is a task whose
function has stored results before. A *source* is an actor or a generator, which produces without being scheduled again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec import Struct

from ftray.base.holds import Stall
from ftray.base.ids import return_id
from ftray.owner.references.table import Entry
from ftray.owner.tasks.queue import TaskQueue
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import WAITING
from ftray.owner.tasks.stored_results import StoredResult

BARRIER_ARGUMENTS: Final = 16
"""A task that lacks more is a barrier: its arguments will not be freed soon, whatever else reads them."""
STAGES_MAX: Final = 8
RETURNS_MAX: Final = 4
WAITERS_MAX: Final = 8
"""How many stages, returns of a task, and waiters of a return one search follows."""
SEARCHED_MAX: Final = 16
"""How many pipelines, readers, calls and leases one decision looks at."""
ORIGINS_MAX: Final = 1_024


class Consumer(NamedTuple):
    """The final reader of a pipeline's results. Exactly one field is set."""

    actor: Any = None
    """The `ActorCalls` of the consuming actor."""
    function: bytes | str = b""
    program_reads: bytes | str = b""
    """The function whose results the program itself reads."""


class Source(Struct, eq=False):
    task: TaskRecord
    """The generator, or a call of the actor."""
    worker_id: bytes
    endpoint: str
    paused_for: Pipeline | None = None
    renewal_ms: float = 0.0

    @property
    def is_generator(self) -> bool:
        return self.task.num_returns < 0

    @property
    def key(self) -> Any:
        return self.task if self.is_generator else self.task.actor


class Pipeline(TaskQueue):
    """One consumer's account, and the queue of its throttled producers."""

    def __init__(self, consumer: Consumer) -> None:
        super().__init__()
        self.consumer = consumer
        self.stall = Stall()
        self.throttled: set[TaskRecord] = set()
        self.sources: dict[Source, None] = {}
        """The sources that are paused for this pipeline."""
        self.readers: dict[TaskRecord, None] = {}
        self.producers: dict[TaskRecord, None] = {}
        """The producers that have been let through, and have not ended."""
        self.released: TaskRecord | None = None
        """The last throttled task that was let through although the store was full."""
        self.size_bytes = 0
        """The size of the readers' arguments and of the producers' expected results."""
        self.unread: dict[bytes, StoredResult] = {}
        """The results that the program has not dropped yet, if the program is the consumer."""
        self.unread_bytes = 0
        self.unread_bytes_on: Counter[bytes] = Counter()
        self.program_drops_results = False
        self.needed_bytes = 0
        """The budget to which a stall has raised the pipeline. The raise stays if it has ended the stall."""
        self.stalled_since_ms: float | None = None
        """The start of the stall that first raised the budget; None again once a reader ends."""
        self.supplied_ms = 0.0
        """The time at which the pipeline last got a reader."""

    def has(self, task: TaskRecord) -> bool:
        return task in self.throttled

    def add_unread(self, object_id: bytes, result: StoredResult) -> None:
        self.remove_unread(object_id)
        self.unread[object_id] = result
        self.unread_bytes += result.size_bytes
        self.unread_bytes_on[result.node_id] += result.size_bytes

    def remove_unread(self, object_id: bytes) -> None:
        if (result := self.unread.pop(object_id, None)) is not None:
            self.unread_bytes -= result.size_bytes
            self.unread_bytes_on[result.node_id] -= result.size_bytes

    @property
    def is_held(self) -> bool:
        return bool(self.throttled or self.sources)


class _WatchedWaiters(list[Any]):
    """The waiters of a throttled task's result. A new one may be a reason to start the task."""

    __slots__ = ("_on_added", "_task")

    def __init__(self, waiters: Any, task: TaskRecord, on_added: Callable[[TaskRecord, bool], None]) -> None:
        super().__init__(waiters)
        self._task = task
        self._on_added = on_added

    def append(self, waiter: Any) -> None:
        super().append(waiter)
        self._on_added(self._task, hasattr(waiter, "task") or getattr(waiter, "has_input", False))


class Consumers:
    """A waiter with a `task` stands for a task's argument, and one with `remaining` for a thread that blocks. One that
    `has_input` is an iterator over results whose reader is busy."""

    def __init__(self, entries: Mapping[bytes, Entry]) -> None:
        self._entries = entries
        self.latest: dict[bytes | str, Consumer] = {}
        """The consumer of the last result of each origin (`origin_of`). A producer may get its turn before its reader
        is submitted."""

    def remember(self, origin: bytes | str, consumer: Consumer) -> None:
        self.latest[origin] = consumer
        if len(self.latest) > ORIGINS_MAX:
            del self.latest[next(iter(self.latest))]

    def of_results(self, task: TaskRecord) -> Consumer | None:
        """The consumer of a task's results; None if holding the task back would free nothing, or would keep the program
        waiting."""
        results = list(self._results(task))
        waiters = [waiter for entry in results for waiter in islice(entry.waiters or (), WAITERS_MAX)]
        if not results or any(hasattr(waiter, "remaining") for waiter in waiters):
            return None
        if all(getattr(waiter, "has_input", False) for waiter in waiters):
            origin = origin_of(task)
            return self.latest.get(origin) or Consumer(program_reads=origin)
        reader = self._next_stage(task)
        return None if reader is None else self.of_reader(reader)

    def of_reader(self, reader: TaskRecord) -> Consumer:
        """If no task takes the last stage's results yet, they are expected to go where its earlier ones went."""
        for _ in range(STAGES_MAX):
            stores_nothing = reader.function.mean_us >= 0 and not reader.function.output_bytes
            if reader.actor is not None or stores_nothing or (following := self._next_stage(reader)) is None:
                break
            reader = following
        if reader.actor is not None:
            return Consumer(actor=reader.actor)
        usual = self.latest.get(origin_of(reader))
        if usual is not None and not any(entry.waiters for entry in self._results(reader)):
            return usual
        return Consumer(function=reader.function.function_id)

    def gatherer_of(self, task: TaskRecord) -> TaskRecord | None:
        """The task at which this one's results will wait for others. None if a stage before it may free their space."""
        size_bytes = task.function.output_bytes
        for _ in range(STAGES_MAX):
            reader = self._next_stage(task)
            if reader is None or reader.deps_left > 1:
                return reader
            if 2 * reader.function.output_bytes < size_bytes:
                break
            task = reader
        return None

    def feeds_tasks(self, task: TaskRecord) -> bool:
        return any(entry.submitted for entry in self._results(task))

    def _next_stage(self, task: TaskRecord) -> TaskRecord | None:
        """The first task that takes a result of this task. None if a barrier takes any."""
        first = None
        for entry in self._results(task):
            for waiter in islice(entry.waiters or (), WAITERS_MAX):
                reader: TaskRecord | None = getattr(waiter, "task", None)
                if reader is not None and reader.state is WAITING:
                    if len(reader.deps) > BARRIER_ARGUMENTS:
                        return None
                    first = first or reader
        return first

    def watch(self, task: TaskRecord, on_added: Callable[[TaskRecord, bool], None]) -> None:
        """Calls `on_added(task, is_patient)` for each further waiter of its results."""
        for entry in self._results(task):
            entry.waiters = _WatchedWaiters(entry.waiters or (), task, on_added)

    def _results(self, task: TaskRecord) -> Iterator[Entry]:
        for index in range(min(task.num_returns, RETURNS_MAX)):
            if (entry := self._entries.get(return_id(task.task_id, index))) is not None:
                yield entry


def origin_of(task: TaskRecord) -> bytes | str:
    """Results of one origin are expected to go the same way: those of a generator, a function or a method."""
    if task.num_returns < 0:
        return task.task_id
    return task.function.function_id or task.function.own_name
