"""`concurrent.futures` futures for object references.

Role: the result of `ObjectRef.future`, and the base of an executor's futures.

Rejected: a plain `Future` whose state is checked before it is set (it may be cancelled in between).
"""

from __future__ import annotations

from concurrent.futures import Future, InvalidStateError
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

    from ftray.worker.runtime.callbacks import Callbacks

T = TypeVar("T")

_NOTIFIED = "CANCELLED_AND_NOTIFIED"


class NotifyingFuture(Future[T]):
    """A future whose cancellation wakes `wait` and `as_completed` at once, not when it would have run."""

    def cancel(self) -> bool:
        """Cancels it if it has not started; returns whether it is cancelled."""
        try:
            cancelled = super().cancel()
        finally:
            if self.cancelled():  # even if a callback raised
                self.set_running_or_notify_cancel()
        return cancelled

    def set_running_or_notify_cancel(self) -> bool:
        """False if it was cancelled. May be called again."""
        with self._condition:
            return self._state != _NOTIFIED and super().set_running_or_notify_cancel()


class ObjectFuture(NotifyingFuture[T]):
    """The value of a reference. Cancellable until the value arrives; that does not cancel the task."""

    def __init__(self, get: Callable[[], list[T]], callbacks: Callbacks) -> None:
        super().__init__()
        self._get: Callable[[], list[T]] | None = get
        """Holds the reference."""
        self._callbacks = callbacks

    def cancel(self) -> bool:
        cancelled = super().cancel()
        if cancelled:
            self._get = None  # stop keeping the object alive
        return cancelled

    def arrived(self) -> None:
        """The object is ready, under the runtime's lock."""
        if self._get is not None:
            self._callbacks.submit(self.deliver)

    def deliver(self) -> None:
        """Loads the value and completes the future, which runs its callbacks. Not under the lock."""
        get, self._get = self._get, None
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
