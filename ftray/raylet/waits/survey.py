"""Gathers facts in rounds until some waits are explained, and confirms the deadlocks among them.

Role: pure. The shell calls `advance`, adds what it has fetched to `snapshot`, and repeats this until nothing is needed.
It may stop earlier: `explanations` and `deadlocks` are valid after each round.

Processes answer at different times, so one snapshot may show a cycle that never existed. A cycle is a deadlock only if
a second snapshot, begun after the first was complete, shows the very same waits as stuck.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence

from ftray.raylet.waits.explanations import Deadlock, Explainer
from ftray.raylet.waits.graph import Event, WaitGraph
from ftray.raylet.waits.snapshot import Needs, Snapshot

ROUNDS_MAX = 200
EVENTS_MAX = 2_000
"""Bounds the time for which one round occupies a raylet."""
AGE_MIN_S = 0.2


class Phase(enum.Enum):
    GATHERING = enum.auto()
    CONFIRMING = enum.auto()
    DONE = enum.auto()


NEXT_PHASE = {
    (Phase.GATHERING, False): Phase.DONE,
    (Phase.GATHERING, True): Phase.CONFIRMING,
    (Phase.CONFIRMING, False): Phase.DONE,
    (Phase.CONFIRMING, True): Phase.DONE,
}
"""The next phase, by the phase whose snapshot is complete, and whether anything in it is stuck."""


class Survey:
    """Explains each of `subjects`, and finds the deadlocks that they or `suspects` wait for."""

    def __init__(
        self,
        subjects: Sequence[Event],
        suspects: Sequence[Event] = (),
        age_min_s: float = AGE_MIN_S,
        events_max: int = EVENTS_MAX,
    ) -> None:
        self.snapshot = Snapshot()
        self.explanations: list[list[str]] = [[] for _ in subjects]
        self.deadlocks: list[Deadlock] = []
        self._subjects = subjects
        self._suspects = suspects
        self._age_min_s = age_min_s
        self._events_max = events_max
        self._phase = Phase.GATHERING
        self._stuck_before: Collection[Event] = ()
        self._rounds = 0

    def advance(self) -> Needs | None:
        """Returns what to fetch next, or None when the survey is over."""
        while self._phase is not Phase.DONE and self._rounds < ROUNDS_MAX:
            self._rounds += 1
            graph = WaitGraph(self.snapshot, [*self._subjects, *self._suspects], self._age_min_s, self._events_max)
            explainer = Explainer(graph, self._stuck_before)
            explanations = [explainer.explain(subject) for subject in self._subjects]
            needs = self.snapshot.take_needs()
            if self._phase is Phase.GATHERING or needs is None:
                self.explanations = explanations
                self.deadlocks = explainer.deadlocks
            if needs is not None:
                return needs
            self._phase = NEXT_PHASE[self._phase, bool(graph.stuck)]
            self._stuck_before = graph.stuck
            self._suspects = [each for each in self._suspects if each in graph.stuck]
            self.snapshot = Snapshot()
        return None
