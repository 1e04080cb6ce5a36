"""Follows an owner's lost objects to their outcomes, for the history.

Role: shell, under the runtime's lock. It only reads the recovery logic, after `Recovery` has given that an event. An
object counts as lost when its node is dead, or when it is needed while its node is suspect.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftray.base import system
from ftray.base.ids import TASK_ID_BYTES
from ftray.owner.lineage.reconstruction import Reconstruction
from ftray.owner.references.objects import FAILED, PENDING, ObjectTable, location_of
from ftray.owner.shell.submission.history import OwnerHistory


class LostObjects:
    def __init__(self, states: ObjectTable, logic: Reconstruction, history: OwnerHistory) -> None:
        self._states = states
        self._logic = logic
        self._history = history
        self.by_task: dict[bytes, dict[bytes, tuple[bytes, bool]]] = {}
        """The objects without an outcome, each with its old node and whether that is dead."""

    def on_node_dead(self, node_id: bytes) -> None:
        for object_id in self._logic.missing_on(node_id):
            self._lose(object_id, node_id, True)

    def on_search(self, object_ids: Iterable[bytes]) -> None:
        for object_id in object_ids if self._logic.suspects else ():
            if (node_id := self._logic.lost_from(object_id)) in self._logic.suspects:
                self._lose(object_id, node_id, False)

    def _lose(self, object_id: bytes, node_id: bytes, is_dead: bool) -> None:
        producer = self._logic.lineage.of(object_id)
        name = f"result of {producer.task.function.name}" if producer is not None else ""
        self._history.objects.lose(object_id, name, self._history.fault_of(node_id), system.wall_time(), node_id)
        self.by_task.setdefault(object_id[:TASK_ID_BYTES], {})[object_id] = node_id, is_dead

    def on_task_ended(self, task_id: bytes, returned: bool) -> None:
        self.review(list(self.by_task.get(task_id, ())), "objects_reconstructed", rerun=returned)

    def on_suspects(self) -> None:
        self.review([object_id for objects in self.by_task.values() for object_id in objects], "objects_found")

    def review(self, object_ids: Iterable[bytes], kind: str, rerun: bool = False) -> None:
        """Reports the lost objects that now have an outcome, which is `kind` if they are readable. A `rerun` may use a
        node that rejoined."""
        for object_id in object_ids:
            objects = self.by_task.get(object_id[:TASK_ID_BYTES])
            if objects is None or object_id not in objects:
                continue
            (old_node, is_dead), entry = objects[object_id], self._states.entries.get(object_id)
            location = location_of(entry)
            node_id = location.node_id if location is not None else b""
            unreadable = node_id in self._logic.suspects or (node_id == old_node and is_dead and not rerun)
            if entry is not None and (entry.state is PENDING or unreadable or object_id in self._logic.stranded):
                continue
            if entry is None or entry.state is FAILED:
                outcome = "objects_released" if entry is None else "objects_failed"
            else:
                outcome = "objects_found" if node_id == old_node and not is_dead else kind
            self._history.objects.settle(object_id, outcome, system.wall_time(), node_id)
            del objects[object_id]
            if not objects:
                del self.by_task[object_id[:TASK_ID_BYTES]]
