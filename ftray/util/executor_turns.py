"""Keeps the order of an executor with one worker, although it dispatches short calls ahead.

Role: tasks are unordered: one may wait for an argument, be recalled from a blocked worker, or be retried. So each call
carries a *ticket*, and a worker runs it only if it has just run the call with the previous ticket, or the ticket says
that no earlier call is unfinished. Otherwise it *refuses* the call, and so all behind it. The engine dispatches the
refused calls again, in order, once no call is in flight.

The *window* limits the calls in flight. It grows by one with each result while calls are queued, and falls to one after
a refusal and when the executor is idle. This bounds the wasted work, and calls behind a first long one stay
cancellable.

Rejected: one call at a time (a third of the speed); ordered scheduling classes (each path that requeues a task would
have to know of them).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftray.base import system

REFUSED = b"\x00ftr: this call is not next \xa7\x1c\xe3\x58\x0b\x96\x4d\xf2"
"""The result of a refused call."""


def in_turn(call: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps the worker side of a call. Each worker gets its own copy of the closure, with its own last ticket."""
    last = [0]

    def call_in_turn(ticket: int, /, *args: Any, **kwargs: Any) -> Any:
        if ticket > 0 and ticket != last[0] + 1:
            return REFUSED
        last[0] = abs(ticket)
        return call(*args, **kwargs)

    return call_in_turn


def is_refusal(value: object) -> bool:
    return type(value) is bytes and value == REFUSED


class Turns:
    """The engine's side, under its lock."""

    def __init__(self) -> None:
        self.window = 1
        self._draining = False
        """A call was refused, and others are still in flight."""
        self._ticket = int.from_bytes(system.urandom(7)) + 1
        """Random, because executors share workers."""

    def ticket(self, first: bool) -> int:
        """Returns the ticket for the next call. With `first`, no call is in flight, and the ticket is negative."""
        self._ticket += 1
        if first:
            self._draining = False
        return -self._ticket if first else self._ticket

    def on_result(self, refused: bool, in_flight: int, queued: bool) -> None:
        """Records the result of a call. `in_flight` and `queued` say what is left."""
        self._draining = self._draining or refused
        if self._draining or not (in_flight or queued):
            self.window = 1
        elif queued:
            self.window += 1
