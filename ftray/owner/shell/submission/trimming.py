"""Asks the nodes to trim this owner's containers to the slices that are still needed.

Role: shell around `lineage/containers.py`, under the runtime's lock. A request has no answer, and may be repeated.
A node that has trimmed a container reports its new size, which transfers need.
"""

from __future__ import annotations

from math import inf

from ftray.base.ids import object_id_of
from ftray.base.serialization.pointers import is_pointer
from ftray.base.wire.store_messages import FreeObjects, ObjectsMoved
from ftray.owner.lineage.containers import Containers, Needed
from ftray.owner.references.objects import INLINE
from ftray.owner.shell.objects.copies import ObjectCopies
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime

REVIEW_MS = 100.0
REVIEW_MS_PER_CONTAINER = 0.1


class ContainerTrimming:
    def __init__(self, runtime: Runtime, raylet: RayletClient, copies: ObjectCopies, containers: Containers) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._copies = copies
        self._reconstruction = runtime.state.reconstruction
        self.containers = containers
        self._review_ms = -inf
        self._has_inherited = False

    def tick(self) -> None:
        if self._runtime.is_successor:
            self._inherit()
        if self.containers.known and (now_ms := self._runtime.reactor.now_ms()) >= self._review_ms:
            self._review_ms = now_ms + REVIEW_MS + REVIEW_MS_PER_CONTAINER * len(self.containers.known)
            self._request(self.containers.sparse())

    def on_store_stuck(self) -> None:
        self._runtime.process_releases()
        self.tick()
        if self.containers.known:
            finished = (each.task for each in self._reconstruction.lineage.tasks.values())
            self._request(self.containers.incomplete((*self._runtime.state.tasks.by_id.values(), *finished)))

    def _inherit(self) -> None:
        """Finds the containers of this process's predecessor, which may have trimmed any of them."""
        if self._has_inherited or self._runtime.features.is_rebuilding():
            return
        self._has_inherited = True
        for entry in self._runtime.entries.values():
            if entry.owner is None and entry.contains and entry.state is INLINE and is_pointer(entry.value):
                self.containers.add(entry.contains[0])
                self._reconstruction.references.trimmed.add(entry.contains[0])

    def _request(self, needed: Needed) -> None:
        if not needed or self._runtime.is_leaving or self._runtime.features.is_rebuilding():
            return
        by_node: dict[bytes, Needed] = {}
        for container_id, indexes in needed.items():
            _, others = self._copies.state_of(container_id) or (0, ())
            for node_id in (self._runtime.entries[container_id].value.node_id, *others):
                by_node.setdefault(node_id, {})[self._runtime.states.value_id(container_id)] = indexes
        self._reconstruction.references.trimmed.update(needed)
        self._raylet.send(FreeObjects((), needed_slices=by_node))

    def on_trimmed(self, message: ObjectsMoved) -> None:
        states = self._runtime.states
        for value_id, size in message.trimmed.items():
            container_id = object_id_of(value_id)
            location = states.location(container_id)
            if location and location.node_id == message.to_node and location.value_id(container_id) == value_id:
                states.relocate(container_id, states.entries[container_id], message.to_node, size)
                self._copies.verify(container_id)
                self._runtime.features.on_objects_changed((container_id,))
