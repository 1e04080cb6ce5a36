"""Tells apart the user's calls that a utility runs in one task, so that each has its own progress.

Role: shell. A utility iterates over its batch through `SeparateCalls`, or runs a step through `run_separately`. Both
only set a context variable. A call's name is computed when it first uses progress, and is the same in each attempt of
the task, because a retry has the same arguments.

Rejected: one counter for the batch (a thread that outlives its call would save into the next call); numbering only the
calls that use progress (a call that skips its loop in a retry would shift the others).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from contextvars import ContextVar
from itertools import chain, count
from types import GeneratorType
from typing import Any, cast

from ftray.owner.shell.runtime.context import TaskContext, current_task


class UserCall:
    __slots__ = ("label", "parent", "progress", "task")

    def __init__(self, task: TaskContext | None, parent: UserCall | None, label: object) -> None:
        self.task = task
        self.parent = parent
        self.label = label
        """A value whose `str` distinguishes the call from the others of its parent, or a function that returns one."""
        self.progress: Any = None
        """Belongs to `api/task_progress.py`."""

    def name(self) -> str:
        parent = self.parent
        prefix = parent.name() if parent is not None and parent.task is self.task else ""
        return f"{prefix}/{self.label() if callable(self.label) else self.label}"


_current: ContextVar[UserCall | None] = ContextVar("ftray_user_call", default=None)


def current_call(task: TaskContext) -> UserCall | None:
    """The running call of a batch, or None if the task itself is the call."""
    call = _current.get()
    # In local mode a task inherits the context of the call that has submitted it.
    return call if call is not None and call.task is task else None


class SeparateCalls[T]:
    """A context manager that gives an iterator over the items of a batch. Taking an item begins the next call.

    Until a call uses progress, the iterator is that of a list, and all calls share one `UserCall`. The first
    call that asks for its name keeps that `UserCall`, and each later call gets a new one.
    """

    __slots__ = ("_count", "_early", "_later", "_outer")

    def __init__(self, items: Iterable[T]) -> None:
        listed = list(items)
        self._count = len(listed)
        self._early = iter(listed)
        self._later: list[T] = []
        self._outer = _current.get()

    def __enter__(self) -> Iterator[T]:
        _current.set(UserCall(current_task.get(), self._outer, self._first_position))
        return chain(self._early, self._later_calls())

    def _first_position(self) -> int:
        self._later.extend(self._early)
        return self._count - len(self._later) - 1

    def _later_calls(self) -> Iterator[T]:
        for position, item in enumerate(self._later, self._count - len(self._later)):
            _current.set(UserCall(current_task.get(), self._outer, position))
            yield item

    def __exit__(self, *error: object) -> None:
        _current.set(self._outer)


def run_separately[T](label: object, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Runs a function as a call of its own. If it returns a generator, the code of that belongs to the call too."""
    call = UserCall(current_task.get(), _current.get(), label)
    token = _current.set(call)
    try:
        result: Any = function(*args, **kwargs)
    finally:
        _current.reset(token)
    return cast(T, _resumed_in(call, result) if type(result) is GeneratorType else result)


def _resumed_in[T](call: UserCall, generator: Generator[T, Any, Any]) -> Generator[T, Any, Any]:
    sent = None
    with closing(generator):
        while True:
            token = _current.set(call)
            try:
                item = generator.send(sent)
            except StopIteration as end:
                return end.value
            finally:
                _current.reset(token)
            sent = yield item


def each_separately(label_of: Callable[[Any, int, Any, Any], object], name: object, function: Any) -> Any:
    """Wraps a function that other code calls repeatedly. `label_of` gets `name`, a call's number and its arguments."""
    numbers = count()
    task = current_task.get()
    parent = _current.get()

    def call(*args: Any, **kwargs: Any) -> Any:
        token = _current.set(UserCall(task, parent, label_of(name, next(numbers), args, kwargs)))
        try:
            return function(*args, **kwargs)
        finally:
            _current.reset(token)

    return call
