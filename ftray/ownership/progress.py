"""Which attempt of a task may save its progress, and which saved value counts.

Role: pure.

Rules
- Of the attempts that the owner has not given up, only the newest gets a turn.
- The keeper takes a value whole or not at all, and only if its rank is the highest so far. So a value that was delayed
  on its way does not replace one of a later attempt.
- Nor is it kept if its task has ended meanwhile, since nothing would drop it. A reconstruction has higher ranks.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Generic, TypeVar

T = TypeVar("T")
Rank = tuple[int, ...]
ENDED_MAX = 10_000


def rank_of(attempt: int, running: Iterable[int], last_attempt: int, generation: int) -> Rank | None:
    """An attempt that has outlived its backup ranks above it, and below the next."""
    if attempt != max(running, default=-1):
        return None
    return generation, last_attempt, last_attempt - attempt


class Ended:
    """The latest tasks that have ended, each with the rank of its last turn."""

    def __init__(self) -> None:
        self._turns: OrderedDict[bytes, Rank] = OrderedDict()

    def __contains__(self, task_id: bytes) -> bool:
        return task_id in self._turns

    def add(self, task_id: bytes, turn: Rank) -> None:
        self._turns[task_id] = max(turn, self._turns.pop(task_id, ()))
        if len(self._turns) > ENDED_MAX:
            self._turns.popitem(last=False)

    def is_late(self, task_id: bytes, rank: Rank) -> bool:
        """Whether a value of this rank was sent before the task ended."""
        turn = self._turns.get(task_id)
        return turn is not None and rank[: len(turn)] <= turn


class Saved(Generic[T]):
    """The value of one task, in parts."""

    def __init__(self) -> None:
        self.rank: Rank = ()
        self.parts: list[T] = []
        self._staged_rank: Rank = ()
        self._staged: list[T] = []

    def add(self, rank: Rank, index: int, count: int, part: T) -> bool:
        """Returns whether a new value has taken effect. A part may come twice."""
        if rank > self._staged_rank:
            self._staged_rank, self._staged = rank, []
        if rank != self._staged_rank or rank <= self.rank or index != len(self._staged):
            return False
        self._staged.append(part)
        if len(self._staged) < count:
            return False
        self.rank, self.parts, self._staged = rank, self._staged, []
        return True
