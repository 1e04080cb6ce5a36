"""`ObjectRefGenerator`: the iterator that a generator task returns to its caller.

Role: shell around `owner/shell/submission/streams.py`. Each step waits for the next item, as `get` does for an object,
and returns a reference to it. Values are not fetched until they are requested.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from ftray.base import system
from ftray.base.ids import COMPLETION_INDEX, HANDLE_INDEX, return_id
from ftray.base.wire.messages import DYNAMIC
from ftray.owner.shell.objects.dynamic_results import DynamicObjectRefGenerator as DynamicObjectRefGenerator
from ftray.owner.shell.objects.refs import ObjectRef, check_current
from ftray.owner.shell.runtime.coroutines import waker
from ftray.owner.shell.runtime.waiting import Waiter, wait_lock

if TYPE_CHECKING:
    from ftray.features.core import Core
    from ftray.owner.tasks.streams import StreamRecord

log = logging.getLogger("ftray.worker")


def generator_result(core: Core, task_id: bytes, num_returns: int) -> Any:
    """Builds the return value of a generator task call."""
    if num_returns == DYNAMIC:
        return ObjectRef(return_id(task_id, 0), core.objects)
    return ObjectRefGenerator(core, task_id)


class ObjectRefGenerator[R]:
    """Iterates over references to a generator task's items, in order, each as soon as it is available.

    Use `for`, or `async for` under asyncio and trio. `ftray.wait` accepts a generator among references; it is ready
    when the next step would not block. If the task fails, `get` on the last reference raises the error.

    Dropping it stops the task, unless `completed()` is held. It cannot leave the calling process.
    """

    __slots__ = ("__weakref__", "_core", "_ftray_completion_ref", "_ftray_handle_id", "_record", "_turn")

    def __init__(self, core: Core, task_id: bytes) -> None:
        self._core = core
        self._ftray_handle_id = return_id(task_id, HANDLE_INDEX)
        self._ftray_completion_ref: ObjectRef[None] = ObjectRef(return_id(task_id, COMPLETION_INDEX), core.objects)
        self._record: StreamRecord = core.streams.records[task_id]
        self._turn = system.RLock()
        """Held by the thread that waits for the next item. Others queue here, so that an item does not wake them
        all."""

    def __del__(self) -> None:
        try:
            self._core.runtime.released.append(self._ftray_handle_id)
        except AttributeError:
            pass  # created without __init__

    def __repr__(self) -> str:
        return f"ObjectRefGenerator({self._record.task_id.hex()})"

    # --- reading -----------------------------------------------------------------------------------------------------

    def __iter__(self) -> ObjectRefGenerator[R]:
        return self

    def __next__(self) -> ObjectRef[R]:
        """Waits for the next item and returns its reference. Raises StopIteration at the end, ForeignRefError."""
        core = self._core
        while True:
            ref, head_id, waiter = core.streams.step(self._record, _new_waiter)
            if ref is not None:
                return ref  # type: ignore[no-any-return]
            if waiter is None:
                raise StopIteration
            if self._turn.acquire(blocking=False):
                try:
                    self._wait(waiter, head_id)
                finally:
                    self._turn.release()
            else:
                core.objects.remove_waiter([head_id], waiter)
                try:
                    wait_lock(self._turn, -1)  # type: ignore[arg-type]
                    return next(self)
                finally:
                    with contextlib.suppress(RuntimeError):  # interrupted before it was this thread's turn
                        self._turn.release()

    def _wait(self, waiter: Waiter, head_id: bytes) -> None:
        check_current(self._ftray_completion_ref)
        core = self._core
        warning_s = core.runtime.config.wait_warning_ms / 1000.0
        done = False
        try:
            with core.runtime.lock:
                core.objects.watch.begin(waiter, "next", (head_id,), has_timeout=False, report_after_s=None)
            done = core.objects.block(waiter, warning_s)
            if not done:
                log.warning("still waiting: %s", core.objects.describe_pending([head_id], warning_s))
                done = core.objects.block(waiter, None)
        finally:
            core.objects.waits.pop(waiter, None)
            if not done:
                core.objects.remove_waiter([head_id], waiter)

    def __aiter__(self) -> ObjectRefGenerator[R]:
        return self

    async def __anext__(self) -> ObjectRef[R]:
        """Returns the next reference like `__next__`, without blocking the event loop. Raises StopAsyncIteration at the
        end, ForeignRefError."""
        core = self._core
        while True:
            ref, head_id, waiter = core.streams.step(self._record, AsyncWaiter)
            if ref is not None:
                return ref  # type: ignore[no-any-return]
            if waiter is None:
                raise StopAsyncIteration
            done = False
            try:
                check_current(self._ftray_completion_ref)
                core.runtime.features.on_waiting(False)
                core.runtime.features.on_awaited(head_id)
                await waiter.wait()
                done = True
            finally:
                if not done:
                    core.objects.remove_waiter([head_id], waiter)  # type: ignore[arg-type]

    # --- looking -----------------------------------------------------------------------------------------------------

    def completed(self) -> ObjectRef[None]:
        """Returns a reference that resolves to None when the task ends. If the task failed, `get` raises its error.

        Waiting for it lifts the limit on unread items, because the task may have to yield more before it ends.
        """
        return self._ftray_completion_ref

    def next_ready(self) -> bool:
        """Whether `next` would return a reference immediately. False at the end."""
        state = self._record.state
        return state.read < state.arrived

    def is_finished(self) -> bool:
        """Whether the task has ended and all references are consumed, so that `next` would raise StopIteration."""
        state = self._record.state
        return state.over and state.read == state.arrived

    def _ftray_peek(self) -> NextItem:
        """Returns the item that `wait` watches for this generator."""
        core = self._core
        record = self._record
        with core.runtime.lock:
            state = record.state
            if state.read < state.arrived:
                return NextItem(record.item_id(state.read), core)
            core.streams.report_progress(record, True)
            return NextItem(record.item_id(state.arrived), core)

    # --- what it is not ----------------------------------------------------------------------------------------------

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "an ObjectRefGenerator cannot be sent to another process or copied: pass the references that it gives, or "
            "completed()"
        )


def _new_waiter() -> Waiter:
    return Waiter(1)


class AsyncWaiter:
    """Lets a coroutine wait for an object, under either asyncio or trio."""

    __slots__ = ("ready", "wait")

    def __init__(self) -> None:
        self.wait: Callable[[], Awaitable[object]]
        wake, self.wait = waker()
        self.ready: Callable[[bytes, Any], None] = lambda object_id, entry: wake()


class NextItem:
    """An object that need not exist yet, for `ObjectAccess.wait`."""

    __slots__ = ("_id", "_objects")

    def __init__(self, object_id: bytes, core: Core) -> None:
        self._id = object_id
        self._objects = core.objects


def wait_mixed(
    core: Core, waited: Sequence[Any], num_returns: int, timeout_s: float | None
) -> tuple[list[Any], list[Any]]:
    """`ObjectAccess.wait` for references and generators."""
    looked = [each._ftray_peek() if isinstance(each, ObjectRefGenerator) else each for each in waited]
    given = {id(look): each for look, each in zip(looked, waited, strict=True)}
    ready, rest = core.objects.wait(looked, num_returns, timeout_s)
    return [given[id(look)] for look in ready], [given[id(look)] for look in rest]
