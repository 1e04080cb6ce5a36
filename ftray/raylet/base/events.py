"""The ways in which components trigger work: by events, and periodically."""

from __future__ import annotations

from collections.abc import Callable

from ftray.base.wire.reactor import Alarm, Reactor


class Event[**P]:
    """Calls its subscribers synchronously, in the order in which they were subscribed."""

    def __init__(self) -> None:
        self._subscribers: list[Callable[P, object]] = []

    def subscribe(self, *subscribers: Callable[P, object]) -> None:
        self._subscribers += subscribers

    def subscribe_first(self, subscriber: Callable[P, object]) -> None:
        """Adds a subscriber ahead of the present ones, for a feature whose state they read."""
        self._subscribers.insert(0, subscriber)

    def emit(self, *args: P.args, **kwargs: P.kwargs) -> None:
        for subscriber in self._subscribers:
            subscriber(*args, **kwargs)


class Periodic:
    """Runs `action` after each period, for as long as `needed()`: an idle node must not wake up. It uses the reactor's
    timers, because a task that sleeps costs two passes through trio's scheduler each time."""

    def __init__(self, reactor: Reactor, action: Callable[[], None], needed: Callable[[], object]) -> None:
        self._action = action
        self._needed = needed
        self._timer = Alarm(reactor, self._run)
        self._period_ms = 0.0

    def start(self, period_ms: float) -> None:
        """Idempotent. Call it under the reactor's lock."""
        self._period_ms = period_ms
        self._timer.set(period_ms)

    def _run(self) -> None:
        if self._needed():
            self._timer.set(self._period_ms)
            self._action()
