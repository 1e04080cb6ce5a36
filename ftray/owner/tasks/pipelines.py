"""Finds the consumers at which a task's results end up, and keeps one account for each consumer.

Role: pure, a part of the owner's policy (`policy.py`). A *pipeline* is all the work that leads to one consumer: an
actor, the function at the end of a chain of tasks, or the program that reads one function's results. A task is in the
pipelines of all its consumers. They are found through the waiters of pending results, so submitting a task records
nothing for it.

A *reader* is an unfinished task or actor call with stored results among its arguments. It is *ready* if it has all
arguments and is not held, and *waiting* otherwise. A *producer* is a task whose function has stored results before. A
*source* is an actor or a generator, which produces without being scheduled again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec import Struct

from ftray.base.dicts import put_bounded
from ftray.base.holds import Stall
from ftray.base.ids import return_id
from ftray.owner.references.table import Entry
from ftray.owner.tasks.queue import TaskQueue
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import WAITING
from ftray.owner.tasks.stored_results import StoredResult

BARRIER_ARGUMENTS: Final = 16
"""A task that lacks more is a barrier: its arguments will not be freed soon, whatever else reads them."""
RETURNS_MAX: Final = 4
WAITERS_MAX: Final = 8
"""How many returns of a task, and waiters of a return, one search follows."""
SEARCHED_MAX: Final = 16
"""How many stages, pipelines, readers, calls and leases one decision looks at."""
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


class Line(TaskQueue):
    """The throttled producers that have the same consumers. They wait for one of those at a time."""

    def __init__(self, consumers: tuple[Consumer, ...], held_for: Pipeline) -> None:
        super().__init__()
        self.consumers = consumers
        self.held_for = held_for
        self.left: set[Pipeline] = set()
        """The pipelines for which it was held before, since it has last released a task."""
        self.throttled: set[TaskRecord] = set()
        self.released: list[TaskRecord] = []
        """The latest tasks that were let through although the store was full, at most one of each class."""

    def has(self, task: TaskRecord) -> bool:
        return task in self.throttled


class Pipeline:
    """One consumer's account."""

    def __init__(self, consumer: Consumer) -> None:
        self.consumer = consumer
        self.stall = Stall()
        self.lines: dict[Line, None] = {}
        self.sources: dict[Source, None] = {}
        """The lines and sources that are held for this pipeline."""
        self.ready: dict[TaskRecord, None] = {}
        self.waiting: dict[TaskRecord, None] = {}
        """The readers, in the order in which they became so."""
        self.producers: dict[TaskRecord, None] = {}
        """The producers that have been let through, and have not ended."""
        self.size_bytes = 0
        """The readers' shares of their arguments, and the size of the producers' expected results."""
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
        return bool(self.lines or self.sources)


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
        self._latest: dict[bytes | str, tuple[bytes, tuple[Consumer, ...]]] = {}
        """The last result of each origin (`origin_of`) that a task has taken, and its consumers."""

    def remember(self, origin: bytes | str, object_id: bytes, consumers: tuple[Consumer, ...]) -> None:
        last_id, known = self._latest.get(origin, (b"", ()))
        if last_id == object_id:
            consumers = tuple(dict.fromkeys((*known, *consumers)))[-SEARCHED_MAX:]
        put_bounded(self._latest, origin, (object_id, consumers), ORIGINS_MAX)

    def forget(self) -> None:
        self._latest.clear()

    def usual(self, task: TaskRecord) -> tuple[Consumer, ...]:
        """Where the earlier results of a task's origin went. A task may get its turn before its readers are known."""
        return self._latest.get(origin_of(task), (b"", ()))[1]

    def of_results(self, task: TaskRecord) -> tuple[Consumer, ...]:
        """The consumers of a task's results; none if holding the task back would free nothing, or would keep the
        program waiting."""
        results = list(self._results(task))
        waiters = [waiter for entry in results for waiter in islice(entry.waiters or (), WAITERS_MAX)]
        later = (x for entry in self._results_of_chain(task) for x in islice(entry.waiters or (), WAITERS_MAX))
        if not results or any(hasattr(waiter, "remaining") for waiter in waiters):
            return ()
        if any(0 < getattr(waiter, "remaining", 0) <= BARRIER_ARGUMENTS for waiter in later):
            return ()
        if all(getattr(waiter, "has_input", False) for waiter in waiters):
            return Consumer(program_reads=origin_of(task)), *self.usual(task)
        return self.of_readers(self._next_stages(task))

    def of_readers(self, readers: list[TaskRecord]) -> tuple[Consumer, ...]:
        """Follows the results of these tasks to the last stages."""
        found: list[Consumer] = []
        stages = list(readers)
        for stage in stages:
            stores_nothing = stage.function.mean_us >= 0 and not stage.function.output_bytes
            if stage.actor is not None:
                found.append(Consumer(actor=stage.actor))
            elif not stores_nothing and len(stages) < SEARCHED_MAX and (following := self._next_stages(stage)):
                stages += [each for each in following if each not in stages]
            elif (usual := self.usual(stage)) and not any(entry.waiters for entry in self._results(stage)):
                found += usual
            else:
                found.append(Consumer(function=stage.function.function_id))
        return tuple(dict.fromkeys(found))[:SEARCHED_MAX]

    def feeds_tasks(self, task: TaskRecord) -> bool:
        return any(entry.submitted for entry in self._results(task))

    def _next_stages(self, task: TaskRecord) -> list[TaskRecord]:
        """The tasks that take results of this task. None of them if a barrier takes any."""
        waiters = (waiter for entry in self._results(task) for waiter in islice(entry.waiters or (), WAITERS_MAX))
        readers = [waiter.task for waiter in waiters if hasattr(waiter, "task") and waiter.task.state is WAITING]
        return [] if any(len(reader.deps) > BARRIER_ARGUMENTS for reader in readers) else readers

    def _results_of_chain(self, task: TaskRecord) -> Iterator[Entry]:
        """The large results that further tasks make from this task's alone."""
        for _ in range(SEARCHED_MAX):
            stages = self._next_stages(task)
            if len(stages) != 1 or len(stages[0].deps) != 1 or stages[0].actor is not None:
                return
            task = stages[0]
            if task.function.output_bytes:
                yield from self._results(task)

    def watch(self, task: TaskRecord, on_added: Callable[[TaskRecord, bool], None]) -> None:
        """Calls `on_added(task, is_patient)` for each further waiter of its results, and of those made from them."""
        for entry in (*self._results(task), *self._results_of_chain(task)):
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
