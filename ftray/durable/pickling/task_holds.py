"""Records the locks, permits and queue items that asyncio tasks have taken, since a restart ends those tasks.

Role: shell, in the process of a durable actor that uses asyncio. asyncio records no owner, so `watch` wraps the methods
that take and give back. The wrappers only count.

Rules
- A hold belongs to a *family*: a call and the tasks that it starts, directly or not. One of them may acquire and
  another release, as with `wait_for`. Tasks that a call has started before it took anything are a family of their own.
- A hold is given back while a task of its family is unfinished. Otherwise it is left for a later call to release.
- A semaphore gets back no more than its initial permits, and those of open `async with` blocks. Others are signals.
- A primitive with holds has a weak reference, so a `DurableDict` saves its entry with each commit (`sharing.py`).

Rejected: taking every lock for a task's (one method may acquire it, and a later call release it); looking for a release
in the code of suspended coroutines (it may be in any function or callback).
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

_INITIAL_PERMITS = "_ftray_initial_permits"
"""An attribute of semaphores, which is saved with them."""


class _Family:
    __slots__ = ("__weakref__", "founder", "hold_count", "tasks")

    def __init__(self, founder: asyncio.Task[Any]) -> None:
        self.founder = ref(founder)
        self.tasks = WeakSet([founder])
        self.hold_count = 0

    @property
    def is_running(self) -> bool:
        return not all(task.done() for task in self.tasks)


class _Holds:
    """The holds of one primitive. They are listed by its identity, because a subclass need not be hashable."""

    __slots__ = ("_primitive", "by_family", "open_blocks")

    def __init__(self, primitive: Any) -> None:
        key = id(primitive)
        forget = _holds.pop
        self._primitive = ref(primitive, lambda _: forget(key, None))
        self.by_family: WeakKeyDictionary[_Family, int] = WeakKeyDictionary()
        self.open_blocks = 0


_families: WeakKeyDictionary[asyncio.Task[Any], _Family] = WeakKeyDictionary()
_holds: dict[int, _Holds] = {}


def watch(loop: asyncio.AbstractEventLoop) -> None:
    """Begins to record the holds of a loop's tasks."""
    _wrap_primitives()
    loop.set_task_factory(_create_task)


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


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> asyncio.Task[Any]:
    task = asyncio.Task(coroutine, loop=loop, **options)
    if (parent := asyncio.current_task(loop)) is not None:
        family = _families.get(parent) or _found_family(parent)
        _families.setdefault(task, family)  # An eager task has run already.
        family.tasks.add(task)
    return task


def _found_family(task: asyncio.Task[Any]) -> _Family:
    family = _families[task] = _Family(task)
    return family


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
    by_family = _holds_of(primitive).by_family
    by_family[family] = by_family.get(family, 0) + 1


def _on_given(primitive: Any) -> None:
    holds = _holds.get(id(primitive))
    if holds is None:
        return
    task = _current_task()
    family = None if task is None else _families.get(task)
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
