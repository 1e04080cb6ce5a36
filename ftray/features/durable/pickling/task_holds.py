"""Records the locks, permits and queue items that asyncio tasks have taken, since a restart ends those tasks.

Role: shell, in the process of a durable actor that uses asyncio. asyncio records no owner, so `watch` wraps the methods
that take and give back. The wrappers only count.

Rules
- A hold belongs to a *family*: a call and the tasks that it starts, directly or not. One of them may acquire and
  another release, as with `wait_for`. Tasks that a call has started before it took anything are a family of their own.
- A hold is given back while its family has an unfinished task, or a pending timer or callback. Otherwise it is left for
  a later call to release. Libraries' callbacks do not count, such as the timer that closes an idle connection.
- If the task that took a hold has ended, it may have been meant for a later call after all. A restart then warns.
- A semaphore gets back no more than its initial permits, and those of open `async with` blocks. Others are signals.
- A primitive with holds has a weak reference, so a `DurableDict` saves its entry with each commit (`sharing.py`).

Rejected: taking every lock for a task's (one method may acquire it, and a later call release it); looking for a release
in the code of suspended coroutines (it may be in any function or callback).
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable
from contextvars import Context, ContextVar
from functools import cache, partial, wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from ftray.base.origins import is_users_file
from ftray.base.serialization.reached_code import functions_in

log = logging.getLogger("ftray.durable")

PRESUMED_HOLDERS = "_ftray_presumed_holders"
"""An attribute of saved primitives. Loading sets it, which logs the warning. So the pickle names no code of ftray."""
_RELEASES = ("release", "task_done")
_INITIAL_PERMITS = "_ftray_initial_permits"
"""An attribute of semaphores, which is saved with them."""


class _Family:
    __slots__ = ("__weakref__", "callbacks", "founder", "futures", "hold_count", "tasks")

    def __init__(self, founder: asyncio.Task[Any]) -> None:
        self.founder = ref(founder)
        self.tasks = WeakSet([founder])
        self.callbacks: WeakSet[_Callback] = WeakSet()
        self.futures: WeakSet[asyncio.Future[Any]] = WeakSet()
        self.hold_count = 0

    @property
    def is_running(self) -> bool:
        return not all(task.done() for task in self.tasks) or bool(self.pending_callbacks())

    def pending_callbacks(self) -> list[Callable[..., Any]]:
        awaiting = [function for future in self.futures for function, _ in getattr(future, "_callbacks", None) or ()]
        return [*(callback.func for callback in self.callbacks), *filter(_may_release, awaiting)]


class _Callback(partial[Any]):
    """A scheduled callback of a family. A handle that is cancelled drops it, which takes it out of the family's set."""

    family: _Family

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        self.family.callbacks.discard(self)
        return super().__call__(*args, **kwargs)


class _Holds:
    """The holds of one primitive. They are listed by its identity, because a subclass need not be hashable."""

    __slots__ = ("_primitive", "by_family", "open_blocks", "takers")

    def __init__(self, primitive: Any) -> None:
        key = id(primitive)
        forget = _holds.pop
        self._primitive = ref(primitive, lambda _: forget(key, None))
        self.by_family: WeakKeyDictionary[_Family, int] = WeakKeyDictionary()
        self.takers: WeakSet[asyncio.Task[Any]] = WeakSet()
        self.open_blocks = 0


_families: WeakKeyDictionary[asyncio.Task[Any], _Family] = WeakKeyDictionary()
_family_of_callbacks: ContextVar[_Family | None] = ContextVar("ftray_family", default=None)
"""A callback has no task, but runs in a copy of the context that has scheduled it."""
_holds: dict[int, _Holds] = {}


def watch(loop: asyncio.AbstractEventLoop) -> None:
    """Begins to record the holds of a loop's tasks."""
    _wrap_primitives()
    loop.set_task_factory(_create_task)
    _follow_callbacks(loop)


def holds_of_tasks(primitive: Any) -> int:
    """Returns how often unfinished tasks hold a lock, a semaphore or items of a queue."""
    holds = _holds.get(id(primitive))
    if holds is None:
        return 0
    count = sum(count for family, count in holds.by_family.items() if family.is_running)
    count = max(min(count, _taken_from(primitive)), holds.open_blocks)
    if not count:
        del _holds[id(primitive)]
    return count


def presumed_holders(primitive: Any) -> str:
    """Names the tasks and callbacks that count as holders only because they were started after the hold was taken."""
    holds = _holds.get(id(primitive))
    if holds is None or not all(task.done() for task in holds.takers):
        return ""
    holders: list[Any] = []
    for family, count in holds.by_family.items():
        callbacks = family.pending_callbacks()
        if count and not any(getattr(callback, "__self__", None) is primitive for callback in callbacks):
            holders += [task.get_coro() for task in family.tasks if not task.done()]
            holders += [function for callback in callbacks for function in functions_in(callback)]
    return ", ".join(sorted({getattr(holder, "__qualname__", "a task") for holder in holders}))


@cache
def _warn_once(class_name: str, holders: str) -> None:
    log.warning(
        "a restart or rollback has given back a hold on an asyncio %s in this durable actor's state. The call that "
        "took it had returned, but %s, which it started afterwards, was unfinished and counted as the holder. If a "
        "later call was meant to release it, it can now have a second holder. In that case start such work before "
        "acquiring, or keep the hold in an ordinary attribute",
        class_name,
        holders,
    )


def free_permits(semaphore: asyncio.Semaphore) -> int:
    """Returns the permits that no task has got. asyncio deducts one as soon as it wakes a waiter."""
    own = vars(semaphore)
    woken: int = sum(waiter.done() and not waiter.cancelled() for waiter in own["_waiters"] or ())
    value: int = own["_value"]
    return value + woken


def _taken_from(primitive: Any) -> int:
    """Returns an upper bound on the holds. A family's count is too high if another has released for it."""
    own = vars(primitive)
    if isinstance(primitive, asyncio.Semaphore):
        initial: int = own.get(_INITIAL_PERMITS, sys.maxsize)
        return initial - free_permits(primitive)
    if isinstance(primitive, asyncio.Queue):
        return int(own["_unfinished_tasks"]) - primitive.qsize()
    return int(primitive.locked())


# --- counting ---------------------------------------------------------------------------------------------------------


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # A plain method runs outside the loop.
        return None


def _current_family() -> _Family | None:
    task = _current_task()
    return _family_of_callbacks.get() if task is None else _families.get(task)


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> asyncio.Task[Any]:
    parent = asyncio.current_task(loop)
    family = _family_of_callbacks.get() if parent is None else _families.get(parent) or _found_family(parent)
    task = asyncio.Task(coroutine, loop=loop, **options)
    if family is not None:
        _families.setdefault(task, family)  # An eager task has run already.
        family.tasks.add(task)
    return task


def _found_family(task: asyncio.Task[Any]) -> _Family:
    family = _families[task] = _Family(task)
    _family_of_callbacks.set(family)
    return family


def _counted(callback: Callable[..., Any], context: Context | None) -> Callable[..., Any]:
    """Returns what the loop schedules for a callback."""
    family = _family_of_callbacks.get() if context is None else context.get(_family_of_callbacks)
    if family is None or not family.hold_count or not _may_release(callback):
        return callback
    counted = _Callback(callback)
    counted.family = family
    family.callbacks.add(counted)
    return counted


def _may_release(callback: Callable[..., Any]) -> bool:
    return any(x.__name__ in _RELEASES or is_users_file(x.__code__.co_filename) for x in functions_in(callback))


def _holds_of(primitive: Any) -> _Holds:
    return _holds.get(id(primitive)) or _holds.setdefault(id(primitive), _Holds(primitive))


def _on_taken(primitive: Any) -> None:
    task = _current_task()
    if task is None:
        return
    family = _families.get(task)
    if family is None or (family.founder() is task and not family.hold_count and len(family.tasks) > 1):
        family = _found_family(task)
    family.hold_count += 1
    holds = _holds_of(primitive)
    holds.by_family[family] = holds.by_family.get(family, 0) + 1
    holds.takers.add(task)


def _on_given(primitive: Any) -> None:
    holds = _holds.get(id(primitive))
    if holds is None:
        return
    if (task := _current_task()) is not None:
        holds.takers.discard(task)
    family = _current_family()
    if family is not None and holds.by_family.get(family):
        family.hold_count -= 1
        holds.by_family[family] -= 1
    elif isinstance(primitive, asyncio.Lock):
        holds.by_family.clear()


# --- wrapping ---------------------------------------------------------------------------------------------------------


def _on_semaphore_created(semaphore: asyncio.Semaphore) -> None:
    vars(semaphore)[_INITIAL_PERMITS] = free_permits(semaphore)


def _on_block_entered(semaphore: asyncio.Semaphore) -> None:
    _holds_of(semaphore).open_blocks += 1


def _on_block_left(semaphore: asyncio.Semaphore) -> None:
    holds = _holds_of(semaphore)
    holds.open_blocks = max(holds.open_blocks - 1, 0)


@cache
def _wrap_primitives() -> None:
    """Wraps asyncio's methods once. A condition calls those of its lock, and `Queue.get` calls `get_nowait`."""
    for cls in (asyncio.Lock, asyncio.Semaphore):
        _follow_coroutine(cls, "acquire", _on_taken)
        _follow(cls, "release", _on_given)
    _follow(asyncio.Queue, "get_nowait", _on_taken)
    _follow(asyncio.Queue, "task_done", _on_given)
    _follow(asyncio.Semaphore, "__init__", _on_semaphore_created)
    _follow_coroutine(asyncio.Semaphore, "__aenter__", _on_block_entered)
    _follow_coroutine(asyncio.Semaphore, "__aexit__", _on_block_left)
    warning = property(lambda _: "", lambda primitive, holders: _warn_once(type(primitive).__name__, holders))
    for kind in (asyncio.Lock, asyncio.Semaphore):
        setattr(kind, PRESUMED_HOLDERS, warning)


def _follow_callbacks(loop: Any) -> None:
    """Wraps a loop's methods. `call_later` calls `call_at`, and a future that is done calls `call_soon`."""
    cls = type(loop)

    def call_soon(callback: Callable[..., Any], *args: Any, context: Context | None = None) -> Any:
        return cls.call_soon(loop, _counted(callback, context) if _holds else callback, *args, context=context)

    def call_at(when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None) -> Any:
        return cls.call_at(loop, when, _counted(callback, context), *args, context=context)

    def create_future() -> Any:
        future = cls.create_future(loop)
        if (family := _family_of_callbacks.get()) is not None and family.hold_count:
            family.futures.add(future)
        return future

    loop.call_soon = call_soon
    loop.call_at = call_at
    loop.create_future = create_future


def _follow(cls: type, name: str, on_returned: Callable[[Any], None]) -> None:
    method = getattr(cls, name)

    @wraps(method)
    def followed(self: Any, *args: Any, **kwargs: Any) -> Any:
        result = method(self, *args, **kwargs)
        on_returned(self)
        return result

    setattr(cls, name, followed)


def _follow_coroutine(cls: type, name: str, on_returned: Callable[[Any], None]) -> None:
    method = getattr(cls, name)

    @wraps(method)
    async def followed(self: Any, *args: Any, **kwargs: Any) -> Any:
        result = await method(self, *args, **kwargs)
        on_returned(self)
        return result

    setattr(cls, name, followed)
