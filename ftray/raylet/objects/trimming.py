"""Trims containers to the slices that their owners still need (`store/containers.py`).

Role: shell. One trio task trims one container at a time, in a thread, while its readers wait.

Rules:
- A container in memory needs no free space for that. A spilled one is copied to a new file, which `spill_bytes_max`
  does not count until it replaces the old one. So a failure loses nothing.
- A container that is pinned, or whose file cannot be written, is tried again later.
- Cached copies are evicted instead. A draining node trims nothing, since it has announced the sizes of its objects.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

import trio

from ftray.base.backoff import Backoff
from ftray.base.ids import short_object
from ftray.base.wire.node_messages import DropCopies
from ftray.base.wire.store_messages import NeededSlices, ObjectsMoved
from ftray.base.wire.threads import NoThreadError
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.base.services import Services
from ftray.raylet.cluster.peers import PeerNodes, ProxyLink
from ftray.raylet.objects.store_service import StoreService
from ftray.store.containers import Trim, trim_file
from ftray.store.records import Job
from ftray.store.spill_io import SpillDamagedError, SpillStoppedError

log = logging.getLogger("ftray.raylet")

RETRY_S = Backoff(0.02, 1.0)


class Trimmer:
    def __init__(
        self,
        services: Services,
        node_id: bytes,
        status: NodeStatus,
        clients: Clients,
        peers: PeerNodes,
        store: StoreService,
    ) -> None:
        self._services = services
        self._node_id = node_id
        self._status = status
        self._clients = clients
        self._peers = peers
        self._store = store
        self._queue: NeededSlices = {}
        self._is_running = False

    def on_request(self, by_node: Mapping[bytes, NeededSlices]) -> None:
        """Passes a local owner's request to the nodes that it names."""
        for node_id, needed in by_node.items():
            if node_id == self._node_id:
                self.add(needed)
            else:
                self._peers.send(node_id, DropCopies((), needed_slices=needed))

    def add(self, needed: NeededSlices) -> None:
        self._queue.update(needed)
        if not self._is_running:
            self._is_running = True
            self._services.start(self._run)

    async def _run(self) -> None:
        pause_s = 0.0
        while self._queue:
            await trio.sleep(pause_s)
            is_done = True
            for container_id in list(self._queue):
                indexes = self._queue.pop(container_id)
                if not await self._trim(container_id, frozenset(indexes)):
                    self._queue.setdefault(container_id, indexes)
                    is_done = False
            pause_s = 0.0 if is_done else RETRY_S.after(pause_s)
        self._is_running = False

    async def _trim(self, container_id: bytes, needed: frozenset[int]) -> bool:
        """Returns False if the container is to be tried again."""
        store = self._store
        with self._services.locked():
            owner = store.table.owner_of_primary(container_id) if store.has(container_id) else None
            if owner is None or self._status.draining:
                return True
            job = store.table.begin_trim(container_id)
        if job is None:
            return False
        size = job.size
        checksum = 0
        is_done = True
        try:
            if job.offset >= 0:
                size = await self._trim_memory(job, needed)
            else:
                paths = store.path_of(job.file), store.path_of(job.number)
                size, checksum = await self._services.in_thread(
                    trim_file, *paths, job.size, needed, lambda: self._services.stopping
                )
        except (SpillDamagedError, SpillStoppedError) as error:  # A reader will report the damage.
            log.info("cannot trim %s: %r", short_object(container_id), error)
        except OSError, MemoryError, NoThreadError:
            is_done = False
        with self._services.locked():
            store.end_trim(container_id, job.number, size, checksum)
            if size < job.size:
                client = self._clients.by_id.get(owner)
                link = client.link if client is not None else ProxyLink(self._peers, store.home_of(owner), owner)
                link.send(ObjectsMoved(b"", self._node_id, (), {container_id: size}))
        return is_done

    async def _trim_memory(self, job: Job, needed: frozenset[int]) -> int:
        arena = self._store.arena
        trim = Trim(arena.fd, job.offset, job.size, needed)
        if trim.size < job.size:
            with self._services.locked():
                offset = self._store.table.place_trimmed(job.number, trim.size)
            views = arena.write_view(job.offset, job.size, fresh=True), arena.write_view(offset, trim.size, fresh=True)
            await self._services.in_thread(trim.move, *views)
        return trim.size
