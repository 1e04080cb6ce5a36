"""Lets a detached durable actor count the handles of its children again after a power cycle or a restore.

Role: shell, under the runtime's lock unless noted. A child is ended by the owner of its handle object
(`api/calls/adoption.py`). The child's record outlives a power cycle, but no owner does. So a parent that finds the
owner dead takes its place.

Rule: the new owner cannot learn of handles in the states of other detached actors. So the GCS names a child's parent
only until another such actor keeps the handle. Without that key nobody takes over, and only a kill ends the child.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

from ftray.base.ids import task_id_of
from ftray.features.durable.caller.keeping import KeptReferences
from ftray.gcs.state.commands import KvDelete
from ftray.gcs.state.namespaces import SOLE_PARENTS
from ftray.owner.references.table import LOST
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_creation import ActorCreator


class ChildHandles:
    def __init__(
        self, runtime: Runtime, gcs: GcsAccess, creator: ActorCreator, kept: KeptReferences, actor_id: bytes
    ) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._creator = creator
        self._kept = kept
        self._actor_id = actor_id

    def on_kept(self, handles: Iterable[ObjectRef[Any]]) -> None:
        """Examines the handle objects that have entered the log, or were restored with it. Not under the lock."""
        with self._runtime.lock:
            for handle in handles:
                if self._runtime.entries[handle.binary()].owner is not None:
                    self._gcs.read_kv(SOLE_PARENTS, task_id_of(handle.binary()), partial(self._on_parent, handle))
            self._runtime.flush()

    def _on_parent(self, handle: ObjectRef[Any], parent_id: bytes | None) -> None:
        if parent_id == self._actor_id:
            if self._runtime.table.await_registration([handle.binary()], partial(self._take_over_soon, handle)):
                self._take_over(handle)
        elif parent_id is not None:
            self._gcs.command(KvDelete(SOLE_PARENTS, task_id_of(handle.binary())), lambda result: None)

    def _take_over_soon(self, handle: ObjectRef[Any]) -> None:
        """Lets the runtime finish with the owner's death first."""
        self._runtime.reactor.call_later(0, partial(self._take_over, handle))

    def _take_over(self, handle: ObjectRef[Any]) -> None:
        # A handle that has left the log may have gone to others, whom the dead owner could not count.
        if self._runtime.entries[handle.binary()].registration == LOST and handle in self._kept:
            self._creator.take_over(task_id_of(handle.binary()))
            self._kept.on_taken_over(handle)
            self._runtime.flush()
