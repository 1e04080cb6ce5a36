"""The search for a linearization: Wing and Gong's algorithm with Lowe's memoization.

Role: pure. A *configuration* is the set of operations ordered so far and the resulting state. The search extends it
with any operation invoked before the first unplaced answer, and backtracks when none fits. A history of n operations
with little overlap takes about n steps.

Optimizations, and why they are sound
- *Memoization*: equal configurations have equal futures, so each is entered once. The set is stored as the length of
  its complete prefix (by invocation) and a bitmask of the rest, so its width depends on the overlap, not on the length
  of the history.
- *Unanswered operations* may be omitted. They are tried last, latest first, because most explain nothing. With the same
  answered operations and state, an order that used fewer of them dominates one that used more. One that changes nothing
  is never needed, nor one that the next unanswered one overwrites. One that overwrites the state (a write) is tried
  only if, by the model's hints, an operation that needs it may follow directly. Of equal ones, the earliest goes first.
- *Read-only operations go first*: an operation that cannot change the state given its result (a read, a failed
  compare-and-set) can be moved here from any later position, if it fits here. No alternative is tried.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum

from ftray.chaos.checkers.history import Operation
from ftray.chaos.checkers.models import ANY, Model, ModelError, State

DEAD_ENDS_MAX = 4
"""How many states are kept of those in which the furthest answer could not be placed."""


class Verdict(Enum):
    """The result of a check."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNDECIDED = "undecided"
    """The budget of steps ran out."""


@dataclass(slots=True)
class Found:
    """The result of a search."""

    verdict: Verdict
    steps: int
    """The number of attempts to place an operation."""
    order: list[int]
    """The operations in the order found; if there is none, empty."""
    blocked: int | None = None
    """The operation whose answer no order could get past, of all such the one that was answered last."""
    states: list[State] = field(default_factory=list)
    """Some of the states in which it could not be placed."""
    memory: Memory = field(default_factory=dict)


type Configuration = tuple[int, int, State]
type Memory = dict[Configuration, list[int]]
"""Configurations that were entered: for each one without its unanswered operations, the bitmasks of those used up."""


def timeline(operations: Sequence[Operation]) -> list[tuple[int, bool]]:
    """The events in time order, as (index, is an invocation). At equal times invocations come first."""
    events = []
    for index, each in enumerate(operations):
        events.append((each.invoked_ms, 0, index))
        if each.completed_ms is not None:
            events.append((each.completed_ms, 1, index))
    events.sort()
    return [(index, not end) for _, end, index in events]


def memory_key(first: int, behind: int, state: State) -> Configuration:
    """A configuration without its unanswered operations: all the first ones are in it, and those in the mask behind."""
    return first, behind, state


def is_known(memory: Memory, key: Configuration, used: int) -> bool:
    """Whether this configuration or a dominating one was visited. If not, marks it as visited."""
    masks = memory.get(key)
    if masks is None:
        memory[key] = [used]
        return False
    for each in masks:
        if each & ~used == 0:
            return True
    masks[:] = [each for each in masks if used & ~each]
    masks.append(used)
    return False


def settled(model: Model, operation: Operation, state: State, following: State) -> bool:
    """Whether an operation that fits can go at once, so that nothing else has to be tried in its place.

    That it changes nothing *here* is not enough: a write of the value that is there already may be needed later.
    """
    looks = model.only_looks(operation)
    if looks and state != following:
        raise ModelError(
            f"{type(model).__name__}.only_looks says that {operation} changes nothing, but when {model.show(state)}, "
            "apply changes the state: correct the model"
        )
    return looks


class Problem:
    """Operations that are to be put in an order. None of them has failed.

    Answered operations have ranks, and unanswered ones bits, both by invocation.
    """

    __slots__ = (
        "answered", "bits", "call_of", "invocations", "is_call", "leaves", "leaving", "model", "needs", "of_event",
        "operations", "rank", "return_of", "twin", "unanswered", "wiping",
    )  # fmt: skip

    def __init__(self, operations: Sequence[Operation], model: Model) -> None:
        self.operations = operations
        self.model = model
        # Event 0 is the head of the list of events.
        self.of_event = [-1]
        self.is_call = [True]
        self.call_of = [0] * len(operations)
        self.return_of = [0] * len(operations)
        self.rank = [-1] * len(operations)
        self.answered: list[int] = []
        self.unanswered: list[int] = []
        self.invocations: list[int] = []
        """Events at which the unanswered were invoked, in order."""
        self.bits = [0] * len(operations)
        self.twin = [0] * len(operations)
        """For an unanswered operation, the bit of the latest equal one before it."""
        self.leaves = [model.leaves(each) for each in operations]
        self.leaving: dict[State, list[int]] = {}
        """The places of the unanswered operations that leave a state, whatever it was before."""
        self.wiping = 0
        """The bits of all these."""
        self.needs = [ANY if each.completed_ms is None else model.needs(each) for each in operations]
        equal: dict[Hashable, int] = {}
        for event, (index, call) in enumerate(timeline(operations), 1):
            each = operations[index]
            (self.call_of if call else self.return_of)[index] = event
            if each.completed_ms is None and not model.only_looks(each):
                self.bits[index] = bit = 1 << len(self.unanswered)
                self.twin[index] = equal.get((each.action, each.arguments), 0)
                equal[each.action, each.arguments] = bit
                if self.leaves[index] is not ANY:
                    self.leaving.setdefault(self.leaves[index], []).append(len(self.unanswered))
                    self.wiping |= bit
                self.unanswered.append(index)
                self.invocations.append(event)
            elif call and each.completed_ms is not None:
                self.rank[index] = len(self.answered)
                self.answered.append(index)
            self.of_event.append(index)
            self.is_call.append(call)

    def links(self) -> Iterator[int]:
        """The events that the search walks over: those of answered operations."""
        return (event for event in range(1, len(self.of_event)) if self.rank[self.of_event[event]] >= 0)

    def last_quiet(self, operation: int) -> int:
        """How many answered operations were over at the last moment before this one's when none was open."""
        quiet = began = ended = 0
        for event in range(1, self.call_of[operation] + 1):
            if self.rank[self.of_event[event]] < 0:
                continue
            if self.is_call[event]:
                if began == ended:
                    quiet = ended
                began += 1
            else:
                ended += 1
        return quiet


class _Walk:
    """The answered operations that are not in the order yet, as a linked list of their ends in time."""

    __slots__ = ("after", "before", "problem")

    def __init__(self, problem: Problem) -> None:
        self.problem = problem
        self.after = [0] * len(problem.of_event)
        self.before = [0] * len(problem.of_event)
        last = 0
        for event in problem.links():
            self.after[last] = event
            self.before[event] = last
            last = event
        self.before[0] = last

    def take(self, index: int) -> None:
        after = self.after
        before = self.before
        for event in (self.problem.call_of[index], self.problem.return_of[index]):
            ahead = after[event]
            back = before[event]
            after[back] = ahead
            before[ahead] = back

    def give_back(self, index: int) -> None:
        """Undoes the latest `take`."""
        after = self.after
        before = self.before
        for event in (self.problem.return_of[index], self.problem.call_of[index]):
            after[before[event]] = before[after[event]] = event

    def first_return(self) -> int:
        event = self.after[0]
        while self.problem.is_call[event]:
            event = self.after[event]
        return event

    def choices(self, state: State, used: int, after_unanswered: bool) -> Iterator[int]:
        """The candidates for the next position: operations invoked before the first answer, unanswered ones last.

        The iterator may be resumed once the list is restored. The arguments give the search's position, and whether the
        last ordered operation is unanswered.
        """
        problem = self.problem
        after = self.after
        event = after[0]
        while problem.is_call[event]:
            yield problem.of_event[event]
            event = after[event]
        count = bisect_left(problem.invocations, event)
        fresh = ((1 << count) - 1) & ~used
        if not fresh:
            return
        # One that wipes out the state is of use if the next one is unanswered too and does not, or if it is
        # an answered one that does not come to the same without it.
        places: Iterable[int] = range(count)
        if fresh & problem.wiping == fresh:
            if after_unanswered:
                return
            needed = self._needed(state)
            if needed is not None:
                places = sorted(place for each in needed for place in problem.leaving.get(each, ()) if place < count)
        for place in reversed([place for place in places if fresh >> place & 1]):
            if not (after_unanswered and problem.wiping >> place & 1):
                yield problem.unanswered[place]

    def _needed(self, state: State) -> set[State] | None:
        """The states that an unanswered operation would have to leave, so that an answered one fits; None: any."""
        problem = self.problem
        event = self.after[0]
        needed = set()
        while problem.is_call[event]:
            index = problem.of_event[event]
            if problem.needs[index] is not ANY:
                needed.add(problem.needs[index])
            elif problem.leaves[index] is ANY:
                return None
            else:
                operation = problem.operations[index]
                _, result = problem.model.apply(state, operation.action, operation.arguments)
                if not problem.model.agrees(operation, result):
                    return None
            event = self.after[event]
        return needed


def search(problem: Problem, start: State, steps_max: int, used: int = 0, limit: int | None = None) -> Found:
    """Looks for an order from a state on, with some unanswered operations used up already.

    With `limit`, an order is enough that has all that was answered until that event.
    """
    operations = problem.operations
    model = problem.model
    walk = _Walk(problem)
    rank = problem.rank
    bits = problem.bits
    twin = problem.twin
    return_of = problem.return_of
    if limit is None:
        limit = len(problem.of_event)
    left = sum(return_of[index] <= limit for index in problem.answered)

    memory: Memory = {}
    is_known(memory, memory_key(0, 0, start), used)
    # Where the search stands: operations of ranks below `first` are all in the order, and of those from `first` on
    # the ones in `behind`.
    state = start
    first = 0
    behind = 0
    path: list[tuple[int, State, int, int, int, bool, Iterator[int]]] = []
    steps = furthest = 0
    states: list[State] = []
    choices = walk.choices(state, used, False)

    while left:
        entered = in_vain = False
        for index in choices:
            bit = bits[index]
            if twin[index] & ~used:
                continue
            if steps >= steps_max:
                return Found(Verdict.UNDECIDED, steps, [], problem.of_event[furthest] if furthest else None, states)
            steps += 1
            operation = operations[index]
            following, result = model.apply(state, operation.action, operation.arguments)
            # Without an answer, only what it does to the state counts.
            if state == following if bit else not model.agrees(operation, result):
                continue
            if bit and path and bits[path[-1][0]]:
                if model.apply(path[-1][1], operation.action, operation.arguments)[0] == following:
                    continue  # the unanswered one before it would have been for nothing
            first_then = first
            behind_then = behind
            if not bit:
                behind_then |= 1 << (rank[index] - first)
                while behind_then & 1:
                    behind_then >>= 1
                    first_then += 1
            forced = not bit and settled(model, operation, state, following)
            if is_known(memory, memory_key(first_then, behind_then, following), used | bit):
                if forced:
                    in_vain = True  # all that could be done from here was tried from there
                    break
                continue
            path.append((index, state, first, behind, used, forced, choices))
            state = following
            first = first_then
            behind = behind_then
            used = used | bit
            if not bit:
                left -= return_of[index] <= limit
                walk.take(index)
            choices = walk.choices(state, used, bit > 0)
            entered = True
            break
        if entered:
            continue
        if not in_vain:
            event = walk.first_return()
            if event > furthest:
                furthest = event
                states = []
            if event == furthest and len(states) < DEAD_ENDS_MAX and state not in states:
                states.append(state)
        forced = True
        while forced:
            if not path:
                return Found(Verdict.NOT_LINEARIZABLE, steps, [], problem.of_event[furthest], states, memory)
            index, state, first, behind, used, forced, choices = path.pop()
            if not bits[index]:
                left += return_of[index] <= limit
                walk.give_back(index)
    return Found(Verdict.LINEARIZABLE, steps, [step[0] for step in path], memory=memory)
