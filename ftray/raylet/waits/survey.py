"""Gathers facts in rounds, to explain waits and confirm deadlocks, or to find the needs of a process.

Role: pure. The shell calls `advance`, adds what it has fetched to `snapshot`, and repeats this until nothing is needed.
It may stop earlier: `explanations` and `deadlocks` are valid after each round.

Processes answer at different times, so one snapshot may show a cycle that never existed. A cycle is a deadlock only if
a second snapshot, begun after the first was complete, shows the very same waits as stuck.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ftray.base.wire.wait_queries import Process
from ftray.raylet.scheduling.needs import Need
from ftray.raylet.waits.explanations import Deadlock, Explainer
from ftray.raylet.waits.graph import Event, NeedsGraph, WaitGraph
from ftray.raylet.waits.snapshot import Missing, Snapshot

ROUNDS_MAX = 200
EVENTS_MAX = 2_000
"""Bounds the time for which one round occupies a raylet."""
NEEDS_EVENTS_MAX = 20_000
AGE_MIN_S = 0.2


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
        self._stuck_before: Collection[Event] = ()
        """What the first snapshot has shown as stuck. It is empty until that is complete."""
        self._rounds = 0

    def advance(self) -> Missing | None:
        """Returns what to fetch next, or None when the survey is over."""
        while self._rounds < ROUNDS_MAX:
            self._rounds += 1
            graph = WaitGraph(self.snapshot, [*self._subjects, *self._suspects], self._age_min_s, self._events_max)
            explainer = Explainer(graph, self._stuck_before)
            explanations = [explainer.explain(subject) for subject in self._subjects]
            missing = self.snapshot.take_missing()
            if not self._stuck_before or missing is None:
                self.explanations = explanations
                self.deadlocks = explainer.deadlocks
            if missing is not None:
                return missing
            if self._stuck_before or not graph.stuck:
                break
            self._stuck_before = graph.stuck
            self._suspects = [each for each in self._suspects if each in graph.stuck]
            self.snapshot = Snapshot()
        return None


class NeedsSurvey:
    """Finds what the unfinished tasks of `process` lack, for a node on which other work waits for its accelerators."""

    def __init__(self, process: Process) -> None:
        self.snapshot = Snapshot(for_needs=True)
        self.needs: dict[object, Need] = {}
        self._process = process

    def advance(self) -> Missing | None:
        """Returns what to fetch next, or None when the survey is over."""
        self.needs = NeedsGraph(self.snapshot, self._process, NEEDS_EVENTS_MAX).needs
        return self.snapshot.take_missing()
