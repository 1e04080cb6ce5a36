"""Explains why a history is not linearizable, as briefly as possible.

Role: pure. An explanation has four parts:
- the *culprit*: the operations completed before it can be ordered, but not together with its result (given the later
  results of operations that were still open);
- the longest prefix that can be ordered, and one such order;
- the *contradiction*: operations that cannot be ordered even if all other results are ignored since the last quiescent
  point (no open operations) before the culprit. It is minimized by ignoring one result at a time, as long as no order
  appears;
- for each state in which the search got stuck, the result that the culprit would have had.

Rejected: removing operations instead of ignoring their results (a read whose write was removed would be a false
contradiction).
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass

from ftray.chaos.checkers.history import Operation, clock, counted
from ftray.chaos.checkers.models import WHOLE, Model, State
from ftray.chaos.checkers.search import Found, Problem, Verdict, search

FORGET_MAX = 60
"""Minimization is skipped with more operations than this since the quiescent point."""
FORGET_STEPS_MAX = 5_000
"""Budget of each such attempt."""
STARTS_MAX = 16
"""Minimization is skipped with more configurations than this at the quiescent point."""
SHOWN_MAX = 8
"""Most operations of a list that are shown."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why a history is not linearizable. `str()` formats it."""

    key: Hashable
    """The part of the object it is about, or `models.WHOLE`."""
    culprit: Operation
    prefix: tuple[Operation, ...]
    """A valid order of the operations completed before the culprit, with the others that they need."""
    quiet: int
    """How many operations had completed at the last quiescent point before the culprit."""
    quiet_states: tuple[str, ...]
    """Descriptions of the possible states at that point."""
    contradiction: tuple[Operation, ...]
    """The operations that cannot be ordered, by invocation time, including the culprit."""
    minimal: bool
    """Whether each operation of the contradiction is known to be needed for it."""
    reasons: tuple[str, ...]
    """Why the culprit fits nowhere."""

    def __str__(self) -> str:
        end_ms = clock(self.culprit.completed_ms or 0.0)
        part = "" if self.key == WHOLE else f" on {self.key!r}"
        lines = [
            f"Operations{part} completed before {end_ms} ms can be ordered, but not together with this one:",
            f"    {self.culprit}",
            *self.reasons,
        ]
        either = _either(self.quiet_states)
        if self.quiet:
            so_far = counted(self.quiet, "operation")
            lines.append(f"At the last point with no open operations, after {so_far}, {either}.")
        else:
            lines.append(f"At the beginning {either}.")
        if any(each is not self.culprit for each in self.contradiction):
            lines.append(f"From there these operations cannot be ordered{' (a minimal set)' if self.minimal else ''}:")
            lines += _listed(self.contradiction)
        elif self.minimal:
            lines.append("From there its result is impossible, regardless of the other operations.")
        if self.prefix:
            lines.append("A valid order of the earlier operations:")
            lines += _listed(self.prefix)
        return "\n".join(lines)


def explain(problem: Problem, found: Found, key: Hashable) -> Explanation:
    """The explanation of a search that found nothing."""
    assert found.blocked is not None
    operations = problem.operations
    model = problem.model
    culprit = operations[found.blocked]
    limit = problem.return_of[found.blocked]
    start = model.initial()
    order = search(problem, start, found.steps + 1, limit=limit - 1).order
    quiet = problem.last_quiet(found.blocked)
    starts = _configurations(found, quiet, start)
    contradiction, minimal = _contradiction(problem, found.blocked, quiet, starts)
    return Explanation(
        key=key,
        culprit=culprit,
        prefix=tuple(operations[index] for index in order),
        quiet=quiet,
        quiet_states=tuple(dict.fromkeys(model.show(state) for state, _ in starts)),
        contradiction=contradiction,
        minimal=minimal,
        reasons=tuple(_reason(model, state, culprit) for state in found.states),
    )


def _reason(model: Model, state: State, culprit: Operation) -> str:
    _, result = model.apply(state, culprit.action, culprit.arguments)
    return f"When {model.show(state)}, {culprit.call} returns {result!r}, not {culprit.result!r}."


def _configurations(found: Found, quiet: int, start: State) -> list[tuple[State, int]]:
    """The states that the first `quiet` answered operations may lead to, each with the unanswered ones used up."""
    if not quiet:
        return [(start, 0)]
    return [
        (state, used)
        for (first, behind, state), masks in found.memory.items()
        if first == quiet and not behind
        for used in masks
    ]


def _contradiction(
    problem: Problem, blocked: int, quiet: int, starts: Sequence[tuple[State, int]]
) -> tuple[tuple[Operation, ...], bool]:
    """The operations that cannot be ordered, and whether that set is known to be minimal."""
    limit = problem.return_of[blocked]
    since = [index for index, event in enumerate(problem.call_of) if event < limit and problem.rank[index] >= quiet]
    since.sort(key=problem.call_of.__getitem__)
    if len(since) > FORGET_MAX or len(starts) > STARTS_MAX:
        return tuple(problem.operations[index] for index in since), False
    forgotten: set[int] = set()
    minimal = True
    for index in since:
        if index == blocked:
            continue
        verdict = _without(problem, blocked, quiet, starts, forgotten | {index})
        if verdict is Verdict.NOT_LINEARIZABLE:
            forgotten.add(index)
        elif verdict is Verdict.UNDECIDED:
            minimal = False
    return tuple(problem.operations[index] for index in since if index not in forgotten), minimal


def _without(
    problem: Problem, blocked: int, quiet: int, starts: Sequence[tuple[State, int]], forgotten: set[int]
) -> Verdict:
    """Whether the culprit can be placed if the outcomes of the `forgotten` operations are unknown."""
    limit = problem.return_of[blocked]
    for state, used in starts:
        operations: list[Operation] = []
        for index, each in enumerate(problem.operations):
            if problem.call_of[index] > limit or problem.bits[index] & used or 0 <= problem.rank[index] < quiet:
                continue
            if index == blocked:
                new_blocked = len(operations)
            if index in forgotten:
                each = Operation(each.process, each.invoked_ms, None, each.action, each.arguments)
            operations.append(each)
        smaller = Problem(operations, problem.model)
        found = search(smaller, state, FORGET_STEPS_MAX, limit=smaller.return_of[new_blocked])
        if found.verdict is not Verdict.NOT_LINEARIZABLE:
            return found.verdict
    return Verdict.NOT_LINEARIZABLE


def _either(texts: Sequence[str]) -> str:
    more = f" (or {len(texts) - 3} more)" if len(texts) > 3 else ""
    return ", or ".join(texts[:3]) + more


def _listed(operations: Sequence[Operation]) -> list[str]:
    """One line per operation; only the latest of a long list."""
    lines = [f"    {each}" for each in operations[-SHOWN_MAX:]]
    return lines if len(operations) <= SHOWN_MAX else [f"    ({len(operations) - SHOWN_MAX} before these)", *lines]
