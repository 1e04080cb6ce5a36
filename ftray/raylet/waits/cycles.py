"""Finds the events that can never happen, and the cycles that cause this.

Role: pure. An event can happen once enough of its prerequisites can. That one rule covers "all" (the arguments of a
task), "any" (the threads of an actor), "some" (`wait`) and amounts (the holders of a resource).

Rejected: a plain search for cycles (a cycle is harmless if one of its members has another way to go on).
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from typing import NamedTuple


class Rule[T: Hashable](NamedTuple):
    """The weights of the prerequisites that happen must add up to `needed`."""

    weights: Mapping[T, float]
    needed: float


def impossible_events[T: Hashable](rules: Mapping[T, Rule[T]]) -> dict[T, list[T]]:
    """Each event that can never happen, with its prerequisites of that kind. An event without a rule can happen."""
    lacking = {event: rule.needed for event, rule in rules.items() if rule.needed > 0}
    dependents = _reversed({event: rules[event].weights for event in lacking})
    possible = [event for event in dependents if event not in lacking]
    while possible:
        event = possible.pop()
        for dependent in dependents.get(event, ()):
            if dependent in lacking:
                lacking[dependent] -= rules[dependent].weights[event]
                if lacking[dependent] <= 0:
                    del lacking[dependent]
                    possible.append(dependent)
    return {event: [each for each in rules[event].weights if each in lacking] for event in lacking}


def knots[T: Hashable](edges: Mapping[T, list[T]]) -> list[list[T]]:
    """The largest sets of events that all wait for each other, and for nothing else. Every event leads to one."""
    backward = _reversed(edges)
    starts = []
    seen: set[T] = set()
    for event in edges:
        if event not in seen:
            starts.append(event)
            reachable(backward, event, seen)
    # No start leads to an earlier one. So a start that leads to no later knot is in a knot itself.
    found = []
    seen = set()
    for event in reversed(starts):
        if event not in seen:
            found.append(reachable(edges, event, set()))
            reachable(backward, event, seen)
    return found


def reachable[T: Hashable](edges: Mapping[T, list[T]], start: T, seen: set[T]) -> list[T]:
    """The events that `start` leads to, depth first. It skips those in `seen`, and adds the others to it."""
    found = []
    stack = [start]
    while stack:
        event = stack.pop()
        if event not in seen:
            seen.add(event)
            found.append(event)
            stack.extend(reversed(edges.get(event, ())))
    return found


def _reversed[T: Hashable](edges: Mapping[T, Iterable[T]]) -> dict[T, list[T]]:
    backward: dict[T, list[T]] = {}
    for source, targets in edges.items():
        for target in targets:
            backward.setdefault(target, []).append(source)
    return backward
