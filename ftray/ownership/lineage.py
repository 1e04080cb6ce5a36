"""How objects were made, for as long as it may matter: what an owner needs to make them again.

Role: pure. A task whose results are large, and so lie on some node, is remembered when it has ended. What has been lost
is then made again by running it again, and before it those that have made its arguments, if these are gone too.

Rules
- A task is remembered while somebody holds one of its stored results, or another remembered task needs one. It need not
  hold the values of arguments that can be made again themselves (`needs`); all others stay held for it.
- Over `bytes_max` the oldest tasks are forgotten. Their results can't be made again, and that is said when it matters.
- `plan` names each task once, arguments first, however many ways lead to it. One that runs again already is left out.

Rejected: a copy of each object on another node (twice the memory and the network for what hardly ever happens);
remembering tasks with small results (their values are at their owner, and are lost only with it).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

FORGOTTEN_MAX = 100_000
"""Of so many tasks it is known that they were forgotten for want of room."""


class Yielded(NamedTuple):
    """How far a generator has got."""

    items: int = 0
    complete: bool = True
    """False if it was closed or has failed, so that a replay may yield more."""


ALL_RETURNS = Yielded()
"""Of a task with a fixed number of returns."""


class Remembered:
    """A task that has ended."""

    __slots__ = ("held", "needed_by", "needs", "runs", "size", "task", "task_id", "yielded")

    def __init__(self, task_id: bytes, task: Any, size: int, needs: tuple[bytes, ...], yielded: Yielded) -> None:
        self.task_id = task_id
        self.task = task
        self.size = size
        self.needs = needs
        """Arguments whose values are not held for it: results of other remembered tasks."""
        self.held: set[bytes] = set()
        """Its results that have references, and are or were stored."""
        self.needed_by: set[bytes] = set()
        """Remembered tasks that need one of its results."""
        self.runs = False
        """It runs again."""
        self.yielded = yielded


class Lineage:
    """See the module. Results are named by 20 bytes, of which the first 16 are their task."""

    __slots__ = ("_bytes", "_forgotten", "bytes_max", "tasks")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.tasks: OrderedDict[bytes, Remembered] = OrderedDict()
        self._bytes = 0
        self._forgotten: OrderedDict[bytes, None] = OrderedDict()

    def of(self, object_id: bytes) -> Remembered | None:
        """The task that has made an object, if it is remembered."""
        return self.tasks.get(object_id[:16])

    def maker(self, object_id: bytes) -> Remembered | None:
        """The same for an object that has references, but only if running the task again would make it."""
        found = self.tasks.get(object_id[:16])
        return found if found is not None and object_id in found.held else None

    def was_forgotten(self, object_id: bytes) -> bool:
        """Whether there was no room for how this was made."""
        return object_id[:16] in self._forgotten

    def keep(
        self, task_id: bytes, task: Any, size: int, results: Iterable[bytes], needs: Iterable[bytes],
        yielded: Yielded = ALL_RETURNS,
    ) -> list[Remembered]:  # fmt: skip
        """A task has ended, perhaps anew, and these of its results are stored and held. `needs` must be of remembered
        tasks. Returns those that are forgotten for it."""
        wanted = tuple(needs)
        former = self.tasks.pop(task_id, None)
        made = self.tasks[task_id] = Remembered(task_id, task, size, wanted, yielded)
        made.held.update(results)
        self._bytes += size
        for object_id in wanted:
            self.tasks[object_id[:16]].needed_by.add(task_id)
        gone: list[Remembered] = []
        if former is not None:
            self._bytes -= former.size
            made.needed_by = former.needed_by
            made.held |= former.held
            makers = {object_id[:16] for object_id in wanted}
            for object_id in former.needs:
                if object_id[:16] not in makers:
                    self._unneeded(task_id, object_id, gone)
        while self._bytes > self.bytes_max and self.tasks:
            oldest = next(iter(self.tasks.values()))
            self._forgotten[oldest.task_id] = None
            if len(self._forgotten) > FORGOTTEN_MAX:
                self._forgotten.popitem(last=False)
            self._forget(oldest, gone)
        return gone

    def restore(self, tasks: Iterable[Remembered]) -> None:
        """Fills an empty lineage with that of a former process."""
        self.tasks.update((found.task_id, found) for found in tasks)
        for found in self.tasks.values():
            self._bytes += found.size
            for object_id in found.needs:
                self.tasks[object_id[:16]].needed_by.add(found.task_id)

    def evict(self, found: Remembered) -> list[Remembered]:
        """Forgets a task. Returns all that are forgotten with it."""
        gone: list[Remembered] = []
        self._forget(found, gone)
        return gone

    def freed(self, object_id: bytes) -> list[Remembered]:
        """Nobody holds this result any more. Returns the tasks that need not be remembered for it."""
        found = self.tasks.get(object_id[:16])
        gone: list[Remembered] = []
        if found is not None:
            found.held.discard(object_id)
            self._look(found, gone)
        return gone

    def ran(self, task_id: bytes) -> list[Remembered]:
        """A task that ran again has ended. Returns what need not be remembered any more."""
        found = self.tasks.get(task_id)
        gone: list[Remembered] = []
        if found is not None:
            found.runs = False
            self._look(found, gone)
        return gone

    def plan(self, object_id: bytes, is_there: Callable[[bytes], bool]) -> list[Remembered]:
        """The tasks to run again for a lost result: its own last, before it those of arguments that are not there.

        Empty if it is being made again already. Raises KeyError if the task is not remembered.
        """
        order: list[Remembered] = []
        seen: set[bytes] = set()
        stack: list[tuple[Remembered, bool]] = [(self.tasks[object_id[:16]], False)]
        while stack:
            found, ready = stack.pop()
            if ready:
                order.append(found)
                continue
            if found.runs or found.task_id in seen:
                continue
            seen.add(found.task_id)
            stack.append((found, True))
            for each in found.needs:
                if not is_there(each):
                    stack.append((self.tasks[each[:16]], False))
        return order

    def inputs_at_risk(self, lost: Iterable[bytes]) -> dict[bytes, list[tuple[bytes, Remembered]]]:
        """The inputs that reconstructing these results may need, each with its consumer, by the task that made it."""
        inputs: dict[bytes, list[tuple[bytes, Remembered]]] = {}
        seen = {found.task_id: found for object_id in lost if (found := self.of(object_id)) is not None}
        left = list(seen.values())
        while left:
            consumer = left.pop()
            for object_id in consumer.needs:
                maker = self.tasks[object_id[:16]]
                inputs.setdefault(maker.task_id, []).append((object_id, consumer))
                if maker.task_id not in seen and object_id not in maker.held:
                    seen[maker.task_id] = maker
                    left.append(maker)
        return inputs

    # --- inside ------------------------------------------------------------------------------------------------------

    def _look(self, found: Remembered, gone: list[Remembered]) -> None:
        if not found.held and not found.needed_by and not found.runs:
            self._forget(found, gone)

    def _unneeded(self, task_id: bytes, object_id: bytes, gone: list[Remembered]) -> None:
        found = self.tasks.get(object_id[:16])
        if found is not None:
            found.needed_by.discard(task_id)
            self._look(found, gone)

    def _forget(self, first: Remembered, gone: list[Remembered]) -> None:
        """Forgets a task, and all that were remembered only for it. Those that need it can't run again either."""
        left = [first]
        while left:
            found = left.pop()
            if self.tasks.pop(found.task_id, None) is None:
                continue
            self._bytes -= found.size
            gone.append(found)
            for task_id in sorted(found.needed_by):
                if task_id in self.tasks:
                    self._forgotten[task_id] = None
                    left.append(self.tasks[task_id])
            for object_id in found.needs:
                other = self.tasks.get(object_id[:16])
                if other is not None:
                    other.needed_by.discard(found.task_id)
                    if not other.held and not other.needed_by and not other.runs:
                        left.append(other)
