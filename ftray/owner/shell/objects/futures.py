"""`concurrent.futures` futures for object references.

Role: the result of `ObjectRef.future`, and the base of an executor's futures.

Rule: a pending object holds a future only if that has callbacks. So one that is cancelled or dropped leaves nothing.

Rejected: a plain `Future` whose state is checked before it is set (it may be cancelled in between).
"""

from __future__ import annotations

import weakref
from concurrent.futures import Future, InvalidStateError
from typing import TYPE_CHECKING, Any

from ftray.base.futures import NotifyingFuture

if TYPE_CHECKING:
    from collections.abc import Callable

    from ftray.owner.shell.runtime.callbacks import Callbacks
    from ftray.owner.shell.runtime.waiting import Listeners


class _Arrival:
    """Tells a future that its object is ready."""

    __slots__ = ("_future", "held", "listeners")

    def __init__(self, future: ObjectFuture[Any]) -> None:
        self._future: weakref.ref[ObjectFuture[Any]] | None = weakref.ref(future, self.cancel)
        self.held: ObjectFuture[Any] | None = None
        self.listeners: Listeners | None = None

    def __call__(self) -> None:
        if (weak := self._future) is not None and (future := weak()) is not None:
            future.arrived()

    def cancel(self, _: object = None) -> None:
        """Stops waiting for the object. This is also called when the future has been dropped."""
        if (listeners := self.listeners) is not None:
            listeners.discard(self)
        self.held = self.listeners = self._future = None


class ObjectFuture[T](NotifyingFuture[T]):
    """The value of a reference. Cancellable until the value arrives; that does not cancel the task."""

    def __init__(self, get: Callable[[], list[T]], callbacks: Callbacks) -> None:
        super().__init__()
        self._get: Callable[[], list[T]] | None = get
        """Holds the reference."""
        self._callbacks = callbacks
        self._arrival: _Arrival | None = None

    def listen(self, when_ready: Callable[[Callable[[], None]], Listeners | None]) -> None:
        arrival = self._arrival = _Arrival(self)
        arrival.listeners = when_ready(arrival)

    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        if (arrival := self._arrival) is not None:
            arrival.held = self
        super().add_done_callback(fn)
        if arrival is not None and self._get is None:
            arrival.cancel()

    def cancel(self) -> bool:
        cancelled = super().cancel()
        if cancelled:
            self._take_get()  # stop keeping the object alive
        return cancelled

    def _take_get(self) -> Callable[[], list[T]] | None:
        get, self._get = self._get, None
        if self._arrival is not None:
            self._arrival.cancel()
        return get

    def arrived(self) -> None:
        """The object is ready, under the runtime's lock."""
        if self._get is not None:
            self._callbacks.submit(self.deliver)

    def deliver(self) -> None:
        """Loads the value and completes the future, which runs its callbacks. Not under the lock."""
        get = self._take_get()
        if get is None or not self.set_running_or_notify_cancel():
            return
        value: Any = None
        failure: BaseException | None = None
        try:
            value = get()[0]
        except BaseException as error:
            failure = error
        get = None
        try:
            if failure is None:
                self.set_result(value)
            else:
                self.set_exception(failure)
        except InvalidStateError:
            pass  # already set elsewhere
        finally:
            # The traceback holds this frame, and would keep its locals alive.
            del self, value, failure
