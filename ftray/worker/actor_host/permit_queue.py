"""Lets the retries of calls that a crash has cut off run alone, so that the next crash costs only its culprit a retry.

Role: pure, in the actor. A caller keeps such a retry until the actor gives it a *permit* (`calls.py`). The actor does
so when its earlier calls are answered, and holds back those that arrive, until the caller has the reply. A call that
has not been sent cannot have started, so the budgets hold whatever is lost in the next crash.

Rules:
- Permits are given in the order of the requests. The held calls run between two permits.
- A call may wait for a held one, and a caller may be stuck. So the actor waits only for a time while it could run
  another call. It then goes on, and no longer waits for the calls that are running. That time halves with each such
  timeout in a row, and an incarnation waits at most `WAIT_TOTAL_MS` in all.

Rejected: a notice from the actor before it starts a retry (a lost notice would let the call start too often).
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Collection
from typing import NamedTuple

WAIT_MS = 5_000.0
WAIT_TOTAL_MS = 30_000.0


class Phase(enum.Enum):
    OPEN = "no permit is wanted, and no call is held"
    CLEARING = "waits until the earlier calls are answered"
    GRANTED = "waits for the call of the permit"
    RUNNING = "waits until the caller has the reply"


TRANSITIONS = {
    Phase.OPEN: (Phase.CLEARING,),
    Phase.CLEARING: (Phase.GRANTED,),
    Phase.GRANTED: (Phase.RUNNING, Phase.OPEN),
    Phase.RUNNING: (Phase.OPEN,),
}


class Permit(NamedTuple):
    caller: bytes
    number: int


class Load(NamedTuple):
    """What the actor is doing."""

    running: Collection[bytes]
    has_backlog: bool
    """A call that is not held waits to start, or a reply waits to be written."""
    is_full: bool
    """Whether the actor is at its concurrency limit, and can start no further call."""


class CallPermits:
    """The permits of one incarnation. The shell releases the held calls whenever the phase has become OPEN."""

    def __init__(self) -> None:
        self.phase = Phase.OPEN
        self.wanted: deque[Permit] = deque()
        """The first is the current permit, unless the phase is OPEN."""
        self._overdue: frozenset[bytes] = frozenset()
        self._waited_ms = 0.0
        self._wait_max_ms = WAIT_MS
        self._total_left_ms = WAIT_TOTAL_MS

    def ask(self, permit: Permit) -> None:
        self.wanted.append(permit)

    def on_retry_arrived(self, caller: bytes) -> bool:
        """Returns whether a retry that has arrived from this caller is the call of the current permit."""
        if self.phase is not Phase.GRANTED or self.wanted[0].caller != caller:
            return False
        self._move(Phase.RUNNING)
        return True

    def end(self, permit: Permit) -> None:
        if self.phase in (Phase.GRANTED, Phase.RUNNING) and self.wanted[0] == permit:
            self._wait_max_ms = WAIT_MS
            self._open()

    def advance(self, load: Load, elapsed_ms: float) -> Permit | None:
        """Returns the permit to give now, if any. `elapsed_ms` is the time since the last call."""
        if self.phase is Phase.OPEN:
            if not self.wanted:
                return None
            self._move(Phase.CLEARING)
        if load.is_full:
            return None
        if self.phase is Phase.CLEARING:
            is_clear = not load.has_backlog and self._overdue.issuperset(load.running)
            if is_clear or self._times_out(load, elapsed_ms):
                self._move(Phase.GRANTED)
                return self.wanted[0]
        elif self._times_out(load, elapsed_ms):
            self._open()
        return None

    def _times_out(self, load: Load, elapsed_ms: float) -> bool:
        self._waited_ms += elapsed_ms
        if load.running:
            self._total_left_ms -= elapsed_ms
        if self._waited_ms < self._wait_max_ms and self._total_left_ms > 0:
            return False
        self._wait_max_ms /= 2
        self._overdue = frozenset(load.running)
        return True

    def _open(self) -> None:
        self.wanted.popleft()
        self._move(Phase.OPEN)

    def _move(self, phase: Phase) -> None:
        assert phase in TRANSITIONS[self.phase], (self.phase, phase)
        self.phase = phase
        self._waited_ms = 0.0
