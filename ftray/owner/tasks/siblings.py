"""The line in which scheduling classes wait that differ only in their amounts, such as each task's own `memory`.

Role: pure, a part of `dispatch.py`. A node's work for each grant grows with the classes that ask it for leases, so an
owner keeps their number small. A family of more than `SIBLINGS_MIN` classes has a line for those without a lease.

Rules:
- The first few classes *ask*: they declare their demand. The others are *held*, by rank and then by age. Each class
  that asks gets a turn on some lease, which costs a handover. So their number grows with the owner's leases.
- The class that needs the least of a resource might start although no other can, so it asks too. So does the one with
  the highest rank. These *extremes* are chosen after each grant and tick.
- While no lease comes, `ASKING_MAX` more ask after each stall. The stalls grow longer, so an hour adds about 130.
- A lease without work of its own takes short tasks from the line as *guests*, if it has at least their amounts. So
  nothing ever runs without its resources. If a guest turns out to be slow, the lease shrinks to its amounts. A lease
  that finds no guest is returned at once.
- Among short tasks the largest asks instead of the first, because its lease can run all the others.

Rejected: rounding amounts up (tasks that fit together would wait for each other, or never fit); letting the raylet
change a lease for each task (still a round trip each); letting more classes ask at each tick (behind slow tasks, soon
all do).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Final

from ftray.base.holds import Stall

if TYPE_CHECKING:
    from ftray.owner.tasks.dispatch import ClassQueue

SIBLINGS_MIN: Final = 4
ASKING_MIN: Final = 2
ASKING_MAX: Final = 6
LEASES_PER_ASKING: Final = 3

type _Key = tuple[float, ...]


def asking_beside(leases: int) -> int:
    return min(ASKING_MAX, ASKING_MIN + leases // LEASES_PER_ASKING)


def covers(lease: Mapping[str, float], task: Mapping[str, float]) -> bool:
    return all(lease[name] >= amount for name, amount in task.items())


def _waits(cls: ClassQueue) -> bool:
    return bool(cls.queue) and not cls.leases


def _by_rank(cls: ClassQueue) -> _Key:
    return -cls.rank[0], -cls.rank[1]


def _by_turn(cls: ClassQueue) -> _Key:
    return *_by_rank(cls), cls.queue[0].created_s


def _by_amount(name: str, cls: ClassQueue) -> _Key:
    return (cls.resources[name],)


def _by_size(cls: ClassQueue) -> _Key:
    return tuple(-amount for _, amount in sorted(cls.resources.items()))


class _Order:
    """The held classes by one key, the lowest first. An entry is stale unless `held` has its number."""

    __slots__ = ("_heap", "_held", "key")

    def __init__(self, held: dict[ClassQueue, int], key: Callable[[ClassQueue], _Key]) -> None:
        self._held = held
        self._heap: list[tuple[_Key, int, ClassQueue]] = []
        self.key = key

    def add(self, cls: ClassQueue) -> None:
        if len(self._heap) > 2 * len(self._held):
            self._heap = sorted(entry for entry in self._heap if self._held.get(entry[2]) == entry[1])
        heappush(self._heap, (self.key(cls), self._held[cls], cls))

    def first(self) -> ClassQueue | None:
        if not self._held:
            self._heap.clear()
        while self._heap:
            _, number, cls = self._heap[0]
            if self._held.get(cls) == number:
                if _waits(cls):
                    return cls
                del self._held[cls]
            heappop(self._heap)
        return None


class Siblings:
    """One family, whose classes all request the resources `names`. Guests run only if it `shares_leases`."""

    __slots__ = (
        "__weakref__", "_asking", "_extremes", "_held", "_largest", "_numbers", "_oldest", "_orders", "members",
        "shares_leases", "stall",
    )  # fmt: skip

    def __init__(self, names: Iterable[str], shares_leases: bool) -> None:
        self.shares_leases = shares_leases
        self.members = 0
        """The number of classes that have ever joined the family."""
        self.stall = Stall()
        self._asking: list[ClassQueue] = []
        self._extremes: dict[_Order, ClassQueue] = {}
        self._held: dict[ClassQueue, int] = {}
        """All three may have classes that no longer wait."""
        self._numbers = count()
        self._oldest = _Order(self._held, _by_turn)
        self._largest = _Order(self._held, _by_size)
        self._orders = [_Order(self._held, _by_rank), *(_Order(self._held, partial(_by_amount, x)) for x in names)]

    @property
    def has_line(self) -> bool:
        return self.members > SIBLINGS_MIN

    @property
    def held_count(self) -> int:
        return len(self._held) if self._oldest.first() else 0

    def hold(self, cls: ClassQueue) -> None:
        """Puts a class into the line, or moves it to the place of its present rank."""
        self._held[cls] = next(self._numbers)
        for order in (self._oldest, self._largest, *self._orders):
            order.add(cls)

    def leave(self, cls: ClassQueue) -> None:
        """Stops counting a class among those that ask."""
        self._asking = [each for each in self._asking if each is not cls]
        self._extremes = {order: each for order, each in self._extremes.items() if each is not cls}

    def _drop_served(self) -> None:
        self._asking = [cls for cls in self._asking if cls.want and _waits(cls)]
        self._extremes = {order: cls for order, cls in self._extremes.items() if cls.want and _waits(cls)}

    def asking(self) -> list[ClassQueue]:
        self._drop_served()
        return [*self._asking, *self._extremes.values()]

    def front(self) -> list[ClassQueue]:
        """The classes whose tasks may be the next guests, in their order. One that asks has a lease coming and costs
        messages to withdraw, so it goes before the first held one only by rank."""
        first = self._oldest.first()
        if first is None:
            return sorted(self.asking(), key=_by_turn)
        return [*sorted((cls for cls in self.asking() if cls.rank > first.rank), key=_by_turn), first]

    def tick(self, now_ms: float, stall_after_ms: float) -> int:
        """After a stall, returns how many classes may ask now. Else returns 0."""
        self._drop_served()
        asking = len(self._asking)
        has_stalled = self.stall.is_due(now_ms, stall_after_ms * max(1, asking // ASKING_MAX) ** 2)
        return asking + ASKING_MAX if has_stalled else 0

    def next_to_ask(self, is_guest: Callable[[ClassQueue], bool], asking_max: int) -> ClassQueue | None:
        """Takes a held class that may ask now. The caller declares its demand."""
        self._drop_served()
        if len(self._asking) >= asking_max or (first := self._oldest.first()) is None:
            return None
        largest = self._largest.first() or first
        chosen = largest if is_guest(first) and is_guest(largest) else first
        del self._held[chosen]
        self._asking.append(chosen)
        return chosen

    def new_extremes(self) -> Iterator[tuple[ClassQueue, ClassQueue | None]]:
        """Takes the held classes that ask as extremes, each with the one that it replaces. The caller declares the
        demand of the former, and holds the latter."""
        for order in self._orders:
            if (cls := order.first()) is not None and all(order.key(cls) < order.key(x) for x in self.asking()):
                replaced = self._extremes.get(order)
                del self._held[cls]
                self._extremes[order] = cls
                yield cls, replaced
