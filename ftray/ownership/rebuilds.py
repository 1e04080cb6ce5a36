"""The references that reconstruction holds, and how a reconstruction is undone.

Role: pure, between `Lineage` and the reference table. A remembered task holds the arguments that cannot be rebuilt.
While it runs again it holds the others too. A rebuilt input is also held for its other lost consumers, which may be
asked for one at a time: otherwise one lost node would cost that input a run, and a retry, for each of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence

from msgspec.structs import replace

from ftray.ownership.lineage import Lineage, Remembered
from ftray.ownership.references import Entry, ReferenceTable
from ftray.ownership.tasks import TaskRecord


class Loss:
    """The reconstruction of the objects of one suspect or dead node."""

    __slots__ = ("failed", "inputs", "provisional", "retained")

    def __init__(self) -> None:
        self.inputs: dict[bytes, list[tuple[bytes, Remembered]]] = {}
        """See `Lineage.inputs_at_risk`."""
        self.retained: dict[Remembered, list[bytes]] = {}
        """The rebuilt inputs that each consumer holds."""
        self.provisional: set[bytes] = set()
        """Tasks that run again while the node is only suspect."""
        self.failed: set[bytes] = set()
        """Those that failed, and are not tried again until it is dead."""


class Rebuilds:
    """Keeps the reference table in step with the tasks that run again."""

    __slots__ = ("_is_pending", "_lineage", "_table", "losses")

    def __init__(self, lineage: Lineage, table: ReferenceTable, is_pending: Callable[[bytes], bool]) -> None:
        self._lineage = lineage
        self._table = table
        self._is_pending = is_pending
        self.losses: dict[bytes, Loss] = {}

    def begin(self, found: Remembered) -> None:
        """Prepares a remembered task to run again."""
        found.runs = True
        self._hold(found, found.needs)
        found.task.spend_node_retry()
        found.task.pushed, found.task.deps_left = False, 0

    def retain_results(self, makers: Iterable[Remembered]) -> None:
        """Holds the results of tasks that run again for the lost consumers that nobody has asked for yet."""
        running = [maker.task_id for maker in makers if maker.runs]
        for loss in self.losses.values():
            wanted: dict[Remembered, list[bytes]] = {}
            for task_id in running:
                for object_id, consumer in loss.inputs.pop(task_id, ()):
                    if self._is_current(consumer) and not consumer.runs:
                        wanted.setdefault(consumer, []).append(object_id)
            for consumer, inputs in wanted.items():
                self._hold(consumer, inputs)
                loss.retained.setdefault(consumer, []).extend(inputs)

    def on_reachable(self, node_id: bytes) -> list[Remembered]:
        """A suspect node is back. Returns the tasks that were started to replace its objects."""
        loss = self.losses.pop(node_id, None) or Loss()
        makers = set(loss.provisional)
        for consumer, inputs in loss.retained.items():
            if self._is_current(consumer):
                self._release(consumer, inputs)
                makers.update(object_id[:16] for object_id in inputs)
        return [self._lineage.tasks[task_id] for task_id in sorted(makers) if task_id in self._lineage.tasks]

    def is_needed(self, found: Remembered, restored: Collection[bytes] = ()) -> bool:
        """Whether a result of the task is pending, other than the `restored` ones."""
        return any(x not in restored and self._is_pending(x) for x in (*found.held, *(found.awaited or ())))

    def undo_unneeded(self, tasks: Iterable[Remembered], restored: Collection[bytes] = ()) -> list[TaskRecord]:
        """Undoes the reconstructions among these, and of their inputs, for which nothing waits. Returns the records
        that have to be stopped."""
        left, stopped = list(tasks), []
        while left:
            found = left.pop()
            if found.runs and found.task.actor is None and not self.is_needed(found, restored):
                stopped.append(found.task)
                left += [maker for x in found.needs if (maker := self._lineage.of(x)) is not None]
                self.detach(found)
                if not found.task.pushed:
                    found.task.refund_node_retry()
                self.forget(self._lineage.ran(found.task_id))
        return stopped

    def detach(self, found: Remembered) -> None:
        """Gives the lineage a record of its own, which holds only what it held before the task ran again."""
        task, found.task = found.task, replace(found.task, cancelled=False)
        task.holds = ()
        self._release(found, found.needs)

    def forget(self, gone: Iterable[Remembered]) -> None:
        """Releases the arguments of tasks that are no longer remembered."""
        for each in gone:
            holds, each.task.holds = each.task.holds, ()
            self._table.remove_submitted(holds)

    def _is_current(self, found: Remembered) -> bool:
        return self._lineage.tasks.get(found.task_id) is found

    def _hold(self, consumer: Remembered, inputs: Sequence[bytes]) -> None:
        """Inputs that were freed are pending until their tasks have run again."""
        for object_id in inputs:
            if object_id not in self._table.entries:
                self._table.entries[object_id] = Entry(None, "")
                if (maker := self._lineage.of(object_id)) is not None:
                    maker.awaited = maker.awaited or set()
                    maker.awaited.add(object_id)
        self._table.add_submitted(inputs)
        consumer.task.holds = (*consumer.task.holds, *inputs)

    def _release(self, consumer: Remembered, inputs: Iterable[bytes]) -> None:
        held = Counter(consumer.task.holds)
        released = held & Counter(inputs)
        consumer.task.holds = tuple((held - released).elements())
        self._table.remove_submitted(list(released.elements()))
