"""Lets a component notify those built on top of it. `raylet.py` subscribes them, and so fixes their order."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, ParamSpec

from ftray.wire.reactor import Reactor

P = ParamSpec("P")


class Event(Generic[P]):
    """Calls its subscribers synchronously, in the order of subscription."""

    def __init__(self) -> None:
        self._subscribers: list[Callable[P, object]] = []

    def subscribe(self, *subscribers: Callable[P, object]) -> None:
        self._subscribers += subscribers

    def emit(self, *args: P.args, **kwargs: P.kwargs) -> None:
        for subscriber in self._subscribers:
            subscriber(*args, **kwargs)


class Debounced:
    """Runs `action` once for all the calls of `schedule` that precede it."""

    def __init__(self, reactor: Reactor, action: Callable[[], None]) -> None:
        self._reactor, self._action = reactor, action
        self._due = False

    def schedule(self, delay_ms: float = 0) -> None:
        """Without a delay, the action runs at the end of this loop iteration."""
        if not self._due:
            self._due = True
            self._reactor.call_later(delay_ms, self._run)

    def _run(self) -> None:
        self._due = False
        self._action()
