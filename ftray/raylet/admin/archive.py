"""On a head: collects the archive (`wire/archive.py`) from all other nodes, and answers its readers.

Role: shell, under the reactor's lock. It has no timer of its own: the node's periodic cleanup calls `tick`.

Rule: of a driver's private node, which has no workers, only the tasks are kept.
"""

from __future__ import annotations

import math
from fnmatch import fnmatchcase
from functools import partial
from itertools import islice

import msgspec

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.wire.archive import TOTAL_BYTES_MAX
from ftray.base.wire.handshake import ROLE_TOOL
from ftray.base.wire.internal_errors import FailsAlone
from ftray.base.wire.messages import Message, ToolReply
from ftray.base.wire.node_queries import FollowArchive, ListArchivedLogs, ReadArchivedLog, ReadArchivedSamples
from ftray.base.wire.placement import is_driver_node
from ftray.base.wire.queries import tool_query
from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.task_records import Kind
from ftray.exceptions import ProtocolError
from ftray.gcs.state.tables import NodeRecord
from ftray.raylet.admin.archive_store import ArchiveStore
from ftray.raylet.admin.task_copies import TaskCopies
from ftray.raylet.admin.task_store import TaskStore
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.query_server import Query
from ftray.raylet.cluster.peers import Peer
from ftray.raylet.scheduling.budgets import archive_memory_bytes

DIALS_PER_TICK = 200
REDIAL = Backoff(1_000.0, 30_000.0)
SILENCE_MS = 30_000.0
"""A node sends a sample far more often. The head sends nothing, so it would never notice a broken link otherwise."""
LINGER_MS = 2_000.0
"""The news that a node has left may overtake its last tasks."""
FILES_LISTED_MAX = 20_000


class _Source(msgspec.Struct, eq=False):
    node_id: str
    endpoint: str
    only_tasks: bool
    link: Link | None = None
    due_ms: float = 0.0
    """When to dial, also if there is a link."""
    dials: int = 0
    """The number of dials since the last update."""


class Archive(FailsAlone):
    def __init__(self, reactor: Reactor, info: NodeInfo, own_tasks: TaskStore, copies: TaskCopies | None) -> None:
        self._reactor = reactor
        self._own_tasks = own_tasks
        self._own_sent: dict[Kind, int] = {}
        self._copies = copies
        self._info = info
        self._store = ArchiveStore(min(TOTAL_BYTES_MAX, archive_memory_bytes(info.memory_bytes)))
        self._sources: dict[str, _Source] = {}
        self._dials_left = DIALS_PER_TICK

    def on_joined(self, record: NodeRecord) -> None:
        if self._info.head:
            node_id = record.node_id.hex()
            source = self._sources[node_id] = _Source(node_id, record.endpoint, is_driver_node(record.labels))
            if self._dials_left:
                self._dial(source, self._reactor.now_ms())

    def on_node_death(self, peer: Peer) -> None:
        self._drop(peer.node_id.hex(), "the node is dead")
        self._store.on_death(peer.node_id.hex())

    def _drop(self, node_id: str, why: str) -> None:
        if (source := self._sources.pop(node_id, None)) is not None and source.link is not None:
            source.only_tasks = True
            self._reactor.call_later(LINGER_MS, partial(source.link.close, why))

    def flush(self) -> None:
        """Copies the tasks of this head's own node."""
        if self._copies is not None:
            self._copies.add(self._info.node_id.hex(), list(self._own_tasks.following(self._own_sent, math.inf)))

    def is_flushed(self) -> bool:
        return self._copies is None or not self._copies.unwritten_bytes

    def tick(self) -> None:
        self.flush()
        if not self._info.head:
            for node_id in list(self._sources):
                self._drop(node_id, "this node is no longer a head")
        now_ms = self._reactor.now_ms()
        self._dials_left = DIALS_PER_TICK
        for source in islice([each for each in self._sources.values() if each.due_ms <= now_ms], DIALS_PER_TICK):
            self._dial(source, now_ms)

    def _dial(self, source: _Source, now_ms: float) -> None:
        self._dials_left -= 1
        if source.link is not None:
            source.link.close("the node has sent no samples")
        source.link = None
        source.due_ms = now_ms + SILENCE_MS
        source.dials = source.dials + 1
        try:
            source.link = link = self._reactor.connect(source.endpoint, ROLE_TOOL, self)
        except OSError, ValueError:
            return
        link.tag = source
        query = FollowArchive(with_logs=False) if source.only_tasks else self._store.known(source.node_id)
        query.node_id = source.node_id
        link.send(tool_query(1, query))

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        source: _Source = link.tag
        if not isinstance(message, ToolReply):
            raise ProtocolError(f"{type(message).__name__} is not an answer to a query")
        if message.error:
            raise ProtocolError(f"the node gives no copies of its logs and samples: {message.error:.200}")
        try:
            update = FollowArchive.decode_answer(bytes(payload))
            if not source.only_tasks:
                self._store.add(source.node_id, update, system.wall_time())
        except ValueError as error:
            raise ProtocolError(f"an invalid copy of logs and samples: {error}") from None
        if self._copies is not None:
            self._copies.add(source.node_id, update.tasks)
        source.due_ms = self._reactor.now_ms() + SILENCE_MS
        source.dials = 0

    def on_closed(self, link: Link, reason: str) -> None:
        source: _Source = link.tag
        if source.link is link:
            source.link, source.due_ms = None, self._reactor.now_ms() + REDIAL.pause(source.dials)

    # --- readers ------------------------------------------------------------------------------------------------------

    def on_files(self, query: Query[ListArchivedLogs]) -> None:
        store = self._store
        glob = query.arguments.glob
        nodes = sorted(query.arguments.node_ids, key=store.heard_s, reverse=True)
        found = (store.log(x, name, False) for x in nodes for name in store.names(x) if fnmatchcase(name, glob))
        query.reply(list(islice(filter(None, found), FILES_LISTED_MAX)))

    def on_read(self, query: Query[ReadArchivedLog]) -> None:
        node_id = query.arguments.node_id
        found = self._store.log(node_id, query.arguments.file, True)
        query.reply((self._store.heard_s(node_id), found))

    def on_samples(self, query: Query[ReadArchivedSamples]) -> None:
        asked = query.arguments
        stride = max(1, asked.stride)
        now_s = system.wall_time()
        found = (self._store.samples(x, asked.window_s, stride, now_s) for x in dict.fromkeys(asked.node_ids))
        query.reply(list(filter(None, found)))
