"""Scheduling classes that differ only in their amounts, such as tasks that each ask for their own `memory`.

Role: pure; the bookkeeping with which `dispatch.py` avoids negotiating a lease for each such task.

Rules:
- Nothing changes for the first `SIBLINGS_MIN` classes.
- While `ASKING_MAX` classes wait for their first lease, the demand of further ones is *held back*.
- A lease without work of its own is *shared*: it takes short tasks of held classes, if it has at least their amounts
  and the same CPUs. So nothing ever runs without its resources. If such a task turns out to be slow, the lease shrinks
  to its amounts.
- A lease that finds no such task is returned at once while siblings wait.
- Each grant releases two held classes, so that a large cluster fills quickly: the oldest, and the largest, whose lease
  suits the most tasks. Each tick releases more, and soon all while nothing moves: a held class may fit where the
  others do not.

Rejected: rounding amounts up (tasks that fit together would wait for each other, or never fit); letting the raylet
change a lease for each task (still a round trip each).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sized
from heapq import heappop, heappush
from itertools import count, islice
from operator import ge
from typing import Final, Generic, Protocol, TypeVar

SIBLINGS_MIN: Final = 4
ASKING_MAX: Final = 2
HELD_TASKS_MAX: Final = 4
"""A class with more queued tasks is worth leases of its own."""
SEARCHED_MAX: Final = 16
"""How many of the oldest held classes a lease looks at."""
RELEASED_PER_TICK: Final = 4


class Member(Protocol):
    """What is read here of a `dispatch.ClassQueue`."""

    resources: dict[str, float]
    want: int

    @property
    def queue(self) -> Sized: ...

    @property
    def leases(self) -> Sized: ...


C = TypeVar("C", bound=Member)


def covers(lease: Mapping[str, float], task: Mapping[str, float]) -> bool:
    """Whether a lease can run a sibling's task. Threads follow the CPUs, so those must be equal."""
    return lease.get("CPU") == task.get("CPU") and all(map(ge, map(lease.__getitem__, task), task.values()))


class Siblings(Generic[C]):
    """The classes of one such family that wait without a lease."""

    __slots__ = ("__weakref__", "_asking", "_held", "_largest", "_numbers", "_per_tick", "members", "moved")

    def __init__(self) -> None:
        self.members = 0
        """The number of classes that have ever joined the family."""
        self.moved = False
        """Whether a lease was granted, or a task ran on a shared lease, since the last tick."""
        self._asking: OrderedDict[C, None] = OrderedDict()
        self._held: OrderedDict[C, None] = OrderedDict()
        """The classes that have declared their demand, and those that hold it back. Both may have stale entries."""
        self._largest: list[tuple[list[float], int, C]] = []
        self._numbers = count()
        self._per_tick = RELEASED_PER_TICK

    @property
    def is_active(self) -> bool:
        return self.members > SIBLINGS_MIN

    def hold(self, cls: C) -> None:
        """Holds back the demand of a class that has tasks, but neither demand nor leases."""
        if cls not in self._held:
            self._held[cls] = None
            heappush(self._largest, ([-cls.resources[x] for x in sorted(cls.resources)], next(self._numbers), cls))

    def asks(self, cls: C) -> None:
        """Records that a class is about to declare its demand."""
        self._held.pop(cls, None)
        self._asking[cls] = None

    def asking(self) -> int:
        """How many classes wait for their first lease, up to `ASKING_MAX`."""
        while True:
            first = list(islice(self._asking, ASKING_MAX))
            served = [cls for cls in first if cls.leases or not cls.queue or not cls.want]
            if not served:
                return len(first)
            for cls in served:
                del self._asking[cls]

    def oldest(self) -> C | None:
        """The class that has been held longest."""
        held = self._held
        while held:
            cls = next(iter(held))
            if cls.queue and not cls.want:
                return cls
            del held[cls]
        self._largest.clear()
        return None

    def largest(self) -> C | None:
        """The held class with the largest amounts."""
        while self._largest:
            cls = self._largest[0][2]
            if cls in self._held and cls.queue and not cls.want:
                return cls
            heappop(self._largest)
            if not cls.queue or cls.want:
                self._held.pop(cls, None)
        return None

    def candidates(self) -> Iterator[C]:
        """The oldest held classes. Nothing may be added or removed meanwhile."""
        if self.oldest() is None:
            return iter(())
        return (cls for cls in islice(self._held, SEARCHED_MAX) if cls.queue and not cls.want)

    def tick(self) -> int:
        """How many held classes to release now."""
        released, moved, self.moved = self._per_tick, self.moved, False
        self._per_tick = RELEASED_PER_TICK if moved else min(4 * released, RELEASED_PER_TICK + len(self._held))
        if len(self._largest) > 2 * len(self._held):
            self._largest = sorted(each for each in self._largest if each[2] in self._held)
        return RELEASED_PER_TICK if moved else released
