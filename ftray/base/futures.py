"""The base class of the futures that references and executors return."""

from __future__ import annotations

from concurrent.futures import Future

_NOTIFIED = "CANCELLED_AND_NOTIFIED"


class NotifyingFuture[T](Future[T]):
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
