"""Reads slices of containers from other nodes for local clients, and serves those of this node.

Role: shell. Each request is a trio task on a transfer connection (`chunk_protocol.py`). A container stays where it is,
in memory or in its file, and nothing is stored on the reader's node. Clients read local containers themselves.

Rejected: fetching the container (each node would fetch all data of a shuffle, and again after each eviction).
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

import msgspec
import trio

from ftray.base.ids import NODE_ID_BYTES, OBJECT_ID_BYTES, short
from ftray.base.wire import store_messages as m
from ftray.base.wire.messages import encode
from ftray.base.wire.values import Message
from ftray.exceptions import FtrayError, ProtocolError
from ftray.raylet.base.clients import Client
from ftray.raylet.base.services import Services
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.objects import chunk_protocol as chunks
from ftray.raylet.objects.pull_manager import InternalClient
from ftray.raylet.objects.socket_stream import Stream
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.objects.transfers import Transfers
from ftray.store.containers import read_pinned

HEADER_BYTES_MAX = 4 << 20
DATA_BYTES_MAX = 1 << 30
_QUESTION = chunks.Request(bytes(OBJECT_ID_BYTES), chunks.SLICES, 0, bytes(NODE_ID_BYTES), 0, ())

Answer = tuple[m.SlicesRead, bytes]


class SliceReads:
    def __init__(self, services: Services, peers: PeerNodes, store: StoreService, transfers: Transfers) -> None:
        self._services = services
        self._peers = peers
        self._store = store
        self._transfers = transfers
        self._reader: Any = InternalClient(b"slices", store, self._on_pinned)
        self._pinning: dict[int, trio.MemorySendChannel[m.ObjectsPinned]] = {}
        self._number = 0
        self._sources: Counter[bytes] = Counter()

    def needed_nodes(self) -> list[bytes]:
        return list(self._sources)

    # --- for local clients -------------------------------------------------------------------------------------------

    def on_request(self, client: Client, message: m.ReadSlices) -> None:
        _check(message)
        self._sources[message.node_id] += 1
        self._services.start(self._read_for, client, message)

    async def _read_for(self, client: Client, message: m.ReadSlices) -> None:
        node_id = message.node_id
        with self._services.locked():
            peer = self._peers.reachable(node_id)
            is_here = all(map(self._store.has, message.wanted))
        try:
            if is_here:
                answer, data = await self._read_here(message)
            if not is_here or m.SLICE_TRIMMED in answer.lost.values():  # A rerun may have made it whole elsewhere.
                if peer is None:
                    raise OSError(self._peers.dead.get(node_id, f"node {short(node_id)} is unreachable"))
                answer, data = await self._transfers.exchange(peer.address, partial(_ask, message))
        except (OSError, FtrayError) as error:
            answer = m.SlicesRead(message.request, (), dict.fromkeys(message.wanted, str(error)), m.UNREACHABLE)
            data = b""
        with self._services.locked():
            self._sources -= Counter([node_id])
            client.link.send(answer, data)

    # --- from this node's store --------------------------------------------------------------------------------------

    async def serve(self, stream: Stream) -> int:
        """Answers another node's request, and returns the size of the slices. Raises OSError, ProtocolError."""
        await stream.send_all(chunks.ANSWER.pack(chunks.PRESENT, 0, 0))
        message: m.ReadSlices = _decode(await chunks.receive_block(stream, HEADER_BYTES_MAX), m.ReadSlices)
        _check(message)
        answer, data = await self._read_here(message)
        await chunks.send_block(stream, encode(answer))
        await chunks.send_block(stream, data)
        return len(data)

    async def _read_here(self, message: m.ReadSlices) -> Answer:
        self._number += 1
        self._pinning[self._number], replies = trio.open_memory_channel[m.ObjectsPinned](1)
        object_ids = tuple(message.wanted)
        with self._services.locked():
            self._store.pin(self._reader, m.PinObjects(self._number, object_ids, in_place=True))
        pinned = await replies.receive()
        damaged: dict[bytes, str] = {}
        try:
            return await chunks.on_disk(self._services, self._read_pinned, message, pinned, damaged)
        finally:
            with self._services.locked():
                held = tuple(x for x, (offset, _) in zip(object_ids, pinned.places) if offset != -1)
                self._store.release(self._reader, m.ReleaseObjects(held))
                for object_id, why in damaged.items():
                    self._store.damaged(object_id, why)

    def _read_pinned(self, message: m.ReadSlices, pinned: m.ObjectsPinned, damaged: dict[bytes, str]) -> Answer:
        """Reads slices of pinned containers. Runs in a thread."""
        found = read_pinned(self._store.arena.fd, message.wanted, pinned.places, pinned.files, pinned.lost)
        damaged.update(found.damaged)
        if found.lost:
            return m.SlicesRead(message.request, (), found.lost, m.NO_SLICE if found.lacks_slice else m.NO_COPY), b""
        return m.SlicesRead(message.request, tuple(map(len, found.slices))), b"".join(found.slices)

    def _on_pinned(self, message: m.ObjectsPinned) -> None:
        self._pinning.pop(message.request).send_nowait(message)


async def _ask(message: m.ReadSlices, stream: Stream) -> Answer:
    if (await chunks.send_request(stream, _QUESTION))[0] != chunks.PRESENT:
        raise ProtocolError("a node has refused a request for slices")
    await chunks.send_block(stream, encode(message))
    answer: m.SlicesRead = _decode(await chunks.receive_block(stream, HEADER_BYTES_MAX), m.SlicesRead)
    answer.request = message.request
    return answer, await chunks.receive_block(stream, DATA_BYTES_MAX)


def _decode(data: bytes, kind: type[Message]) -> Any:
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except msgspec.DecodeError as error:
        raise ProtocolError(f"a node has sent no valid {kind.__name__}: {error}") from None


def _check(message: m.ReadSlices) -> None:
    if max(len(message.wanted), sum(map(len, message.wanted.values()))) > m.SLICES_MAX:
        raise ProtocolError(f"a request is for more than {m.SLICES_MAX} slices")
