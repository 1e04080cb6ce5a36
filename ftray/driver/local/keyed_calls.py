"""Idempotency keys in local mode: runs a durable actor's method once for each key, and repeats its outcome.

Role: shell. The rules are those of `durable/log/keyed_replies.py`, without a budget for large replies. A keyed
generator runs to its end before its first item is read, as on a cluster.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from importlib import import_module
from types import GeneratorType
from typing import Any

from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.wire.messages import ActorCreation
from ftray.exceptions import IdempotencyKeyError
from ftray.features.durable.log.keyed_replies import KEYS_DEFAULT, misuse
from ftray.owner.shell.runtime.coroutines import must_await
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.retries import class_names, covers


@dataclass
class _Outcome:
    """What the first call with a key has returned, yielded or raised."""

    method: str
    num_returns: int
    values: list[bytes] = field(default_factory=list)
    refs: list[Any] = field(default_factory=list)
    yielded: bool = False
    error: Exception | None = None

    def add(self, value: Any) -> None:
        serialized = serialize(value, "return value")
        self.values.append(serialized.to_bytes())
        self.refs += serialized.refs

    def add_result(self, result: Any) -> None:
        self.yielded = isinstance(result, GeneratorType if self.num_returns in (0, 1) else Iterator)
        for value in result if self.yielded else (result,):
            self.add(value)

    def repeat(self) -> Any:
        return self._items() if self.yielded else next(self._items())

    def _items(self) -> Iterator[Any]:
        yield from map(deserialize, self.values)
        if self.error is not None:
            raise self.error


class LocalKeys:
    """The idempotency keys of one actor."""

    def __init__(self, creation: ActorCreation) -> None:
        self._creation = creation
        self._outcomes: OrderedDict[str, _Outcome] = OrderedDict()
        self._unsaved: list[str] = []
        """The keys of the calls that have run since the state was saved."""
        self._running: dict[str, Any] = {}
        """For each key whose coroutine is suspended, the event that is set at its end."""

    def on_saved(self) -> None:
        self._unsaved.clear()
        while len(self._outcomes) > (self._creation.max_idempotency_keys or KEYS_DEFAULT):
            self._outcomes.popitem(last=False)

    def on_restored(self) -> None:
        while self._unsaved:
            self._outcomes.pop(self._unsaved.pop(), None)

    def call(self, task: TaskRecord, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Calls the method unless the task's key has an outcome, and returns or raises that outcome."""
        if (outcome := self._find(task)) is None:
            outcome = _Outcome(task.method, task.num_returns)
            try:
                outcome.add_result(method(*args, **kwargs))
            except Exception as error:
                outcome.error = error
            self._store(task.idempotency_key, outcome)
        return outcome.repeat()

    async def call_in_loop(self, task: TaskRecord, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Does what `call` does, in an async actor. A repetition waits while the first call is suspended."""
        key = task.idempotency_key
        while key in self._running:
            await self._running[key].wait()
        if (outcome := self._find(task)) is None:
            outcome = _Outcome(task.method, task.num_returns)
            self._running[key] = import_module(self._creation.asynchronous).Event()
            try:
                await _add_awaited(outcome, method(*args, **kwargs))
            except Exception as error:
                outcome.error = error
            finally:
                self._running.pop(key).set()
            self._store(key, outcome)
        return outcome.repeat()

    def _find(self, task: TaskRecord) -> _Outcome | None:
        """Returns the outcome that the task repeats, if there is one. Raises IdempotencyKeyError."""
        first = self._outcomes.get(task.idempotency_key)
        if first is None:
            return None
        problem = misuse(task.idempotency_key, (first.method, first.num_returns), (task.method, task.num_returns))
        if not problem and first.error is not None and covers(task.options.retry_exceptions, class_names(first.error)):
            return None
        task.retries_left = 0  # A retry for an exception would only get it again.
        if problem:
            raise IdempotencyKeyError(problem)
        return first

    def _store(self, key: str, outcome: _Outcome) -> None:
        self._outcomes[key] = outcome
        self._unsaved.append(key)


async def _add_awaited(outcome: _Outcome, result: Any) -> None:
    if isinstance(result, AsyncIterator):
        outcome.yielded = True
        async for item in result:
            outcome.add(item)
    else:
        outcome.add_result(await result if must_await(result) else result)
