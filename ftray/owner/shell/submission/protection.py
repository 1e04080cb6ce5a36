"""Copies the results that `lineage/protection.py` chooses to stable nodes.

Role: shell, under the runtime's lock. It exists only in an owner whose node has said that it expects losses.
"""

from __future__ import annotations

from functools import partial

from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire.reactor import Alarm
from ftray.owner.lineage.protection import Copying, Protection
from ftray.owner.lineage.reconstruction import Reconstruction
from ftray.owner.shell.objects.copies import ObjectCopies
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.held_results import Holds
from ftray.owner.tasks.records import TaskRecord


class ResultProtection:
    def __init__(self, runtime: Runtime, copies: ObjectCopies, reconstruction: Reconstruction) -> None:
        self._runtime = runtime
        self._copies = copies
        self._lineage = reconstruction.lineage
        self._references = reconstruction.references
        self._logic = Protection(runtime.table, self._lineage, self._references, self._is_safe, self._is_final)
        self._logic.bytes_max = runtime.config.protected_bytes_max
        self._alarm = Alarm(runtime.reactor, self._copy)

    def on_outlook(self, lifetime_s: float, has_losses: bool) -> None:
        self._logic.on_outlook(lifetime_s, has_losses, self._runtime.reactor.now_ms())
        self._alarm.set_at(self._logic.next_ms)

    def on_ended(self, task: TaskRecord) -> None:
        if (found := self._lineage.tasks.get(task.task_id)) is None:
            return
        for object_id in sorted(found.held) if task.rerun else ():
            if object_id in self._logic.sizes:  # The copy was one of its former value.
                self._copies.protect(object_id, lambda: None)
        self._logic.on_remembered(found, self._runtime.reactor.now_ms())
        self._alarm.set_at(self._logic.next_ms)

    def on_freed(self, object_id: bytes) -> None:
        self._logic.on_freed(object_id)

    def _is_safe(self, object_id: bytes) -> bool:
        kept = self._copies.of(object_id)
        return kept is not None and kept.is_safe

    def _is_final(self, object_id: bytes) -> bool:
        runtime = self._runtime
        return (
            runtime.is_driver
            and not self._references.is_watched
            and runtime.node_id in self._copies.kept[runtime.states.value_id(object_id)].nodes
        )

    def _copy(self) -> None:
        runtime = self._runtime
        if runtime.closed:
            return
        runtime.process_releases()
        for copying in self._logic.take_due(runtime.reactor.now_ms()):
            holds = Holds(partial(runtime.reactor.call_later, 0, partial(self._on_copied, copying)))
            for object_id in copying.object_ids:
                self._copies.protect(object_id, holds.add())
            holds.release()
        self._alarm.set_at(self._logic.next_ms)
        runtime.flush()

    def _on_copied(self, copying: Copying) -> None:
        if not self._runtime.closed:
            self._logic.on_copied(copying, self._runtime.reactor.now_ms())
            self._runtime.run_effects()
            self._alarm.set_at(self._logic.next_ms)
            self._runtime.flush()

    def on_safe(self, object_id: bytes) -> None:
        if object_id in self._logic.sizes:
            self._logic.on_safe(object_id[:TASK_ID_BYTES])
            self._runtime.run_effects()
