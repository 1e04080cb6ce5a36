"""The ways in which components trigger work: by events, after a delay, and periodically."""

from __future__ import annotations

from collections.abc import Callable

from ftray.base.wire.reactor import Reactor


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


class Debounced:
    """Runs `action` once for all the calls of `schedule` that precede it."""

    def __init__(self, reactor: Reactor, action: Callable[[], None]) -> None:
        self._reactor = reactor
        self._action = action
        self._due = False

    def schedule(self, delay_ms: float = 0) -> None:
        """Without a delay, the action runs at the end of this loop iteration."""
        if not self._due:
            self._due = True
            self._reactor.call_later(delay_ms, self._run)

    def _run(self) -> None:
        self._due = False
        self._action()


class Periodic:
    """Runs `action` after each period, for as long as `needed()`: an idle node must not wake up. It uses the reactor's
    timers, because a task that sleeps costs two passes through trio's scheduler each time."""

    def __init__(self, reactor: Reactor, action: Callable[[], None], needed: Callable[[], object]) -> None:
        self._action = action
        self._needed = needed
        self._timer = Debounced(reactor, self._run)
        self._period_ms = 0.0

    def start(self, period_ms: float) -> None:
        """Idempotent. Call it under the reactor's lock."""
        self._period_ms = period_ms
        self._timer.schedule(period_ms)

    def _run(self) -> None:
        if self._needed():
            self._timer.schedule(self._period_ms)
            self._action()
