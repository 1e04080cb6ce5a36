"""Decides, after a node's death, which of its owners get successors and where.

Role: shell, under the reactor's lock. Every node reads the name of the dead node's holder (`owner_records.py`). The
holder writes a *claim* with the owners that it takes over. If the holder is dead too, any node writes an empty claim.
The GCS accepts only the first claim, so all nodes agree, and no owner gets two successors.

Rules
- Until a node has read the claim, it neither frees the objects of the dead node's owners nor reports them dead
  (`when_decided`). Tasks and actors do not wait for this.
- That applies while *any* death is undecided, since an owner may have moved from one dead node to another.
- A node that joins later asks when one of its processes first names the dead node.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from functools import partial

import msgspec

from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import KvDelete, KvPut
from ftray.gcs.state.tables import KvRecord, NodeRecord, NodeState, Record, Table, kv_key
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.cluster.peers import DEAD_NODES_MAX, Peer, PeerNodes
from ftray.raylet.drain.owner_records import HOLDERS, OwnerRecords, life_key
from ftray.raylet.drain.successors import Successors
from ftray.wire.process_endpoints import ProcessEndpoint, format_process_endpoint, worker_socket
from ftray.wire.reactor import Reactor

CLAIMS = "ftray.claims.1"
"""The key-value namespace of the claims, by `life_key` of the dead node."""
POLL_MS = 25.0
POLLS_MAX = 600
"""After so many reads without a claim, a live holder is not waited for. It writes none if the dead node's naming of it
reached the GCS only after it had looked."""
KEEP_MS = 600_000.0
"""After this time both keys of a dead node are deleted. The successors' own node announces them by then."""


class Claim(msgspec.Struct, array_like=True):
    node_id: bytes
    successors: dict[bytes, str]
    """Their endpoints."""


class Takeovers:
    def __init__(
        self, reactor: Reactor, info: NodeInfo, gcs: GcsClient, peers: PeerNodes, records: OwnerRecords,
        successors: Successors,
    ) -> None:  # fmt: skip
        self._reactor, self._info, self._gcs, self._peers = reactor, info, gcs, peers
        self._records, self._successors = records, successors
        self.undecided: set[bytes] = set()
        self._polls: Counter[bytes] = Counter()
        self._unasked: OrderedDict[bytes, int] = OrderedDict()
        """Nodes that died before this one joined, and their incarnations."""
        self._waiting: list[Callable[[], object]] = []

    def when_decided(self, then: Callable[[], object], node_id: bytes = b"") -> None:
        """Calls `then`, perhaps at once, when the successors of all dead nodes' owners are known, also of this one."""
        self._ask_if_new(node_id)
        if self.undecided:
            self._waiting.append(then)
        else:
            then()

    def on_node_record(self, record: NodeRecord) -> None:
        node_id, peers = record.node_id, self._peers
        if record.state is NodeState.DEAD and node_id not in peers.alive and node_id not in peers.dead:
            self._unasked[node_id] = record.incarnation
            if len(self._unasked) > DEAD_NODES_MAX:
                self._unasked.popitem(last=False)

    def on_node_death(self, peer: Peer) -> None:
        self._begin(life_key(peer.node_id, peer.incarnation))

    def on_fenced(self, incarnation: int) -> None:
        """This node's own owners are now those of a dead node."""
        self._unasked.pop(self._info.node_id, None)
        self._successors.on_fenced(self._records.on_fenced())
        self._begin(life_key(self._info.node_id, incarnation))
        self.when_decided(self._successors.on_fate_known)

    def _ask_if_new(self, node_id: bytes) -> None:
        if (incarnation := self._unasked.pop(node_id, None)) is not None:
            self._begin(life_key(node_id, incarnation))

    def _begin(self, key: bytes) -> None:
        if not self._reactor.config.owner_fate_sharing and key not in self.undecided:
            self.undecided.add(key)
            self._read(HOLDERS, key, self._on_holder)

    def _read(self, namespace: str, key: bytes, then: Callable[[bytes, bytes | None], None]) -> None:
        def on_read(record: Record | None) -> None:
            then(key, record.value if isinstance(record, KvRecord) else None)

        self._gcs.read(Table.KV, kv_key(namespace, key), on_read, on_error=lambda code, text: self._retry(key))

    def _retry(self, key: bytes) -> None:
        self._reactor.call_later(POLL_MS, partial(self._read, HOLDERS, key, self._on_holder))

    def _on_holder(self, key: bytes, holder: bytes | None) -> None:
        own = self._info.node_id
        if holder is None:
            self._decide(key)
        elif holder in self._peers.alive and self._polls[key] < POLLS_MAX:
            self._read(CLAIMS, key, self._on_claim)
        else:
            owners = self._records.held.get(key, {}) if holder == own else {}
            taken = [x for x, each in owners.items() if each.needs_successor and self._successors.may_claim(x)]
            claim = msgspec.msgpack.encode(Claim(own, {x: self._endpoint(x) for x in taken}))
            self._gcs.command(KvPut(CLAIMS, key, claim, False), lambda _: self._read(CLAIMS, key, self._on_claim))

    def _endpoint(self, worker_id: bytes) -> str:
        info = self._info
        socket = worker_socket(info.session_dir, worker_id, successor=True)
        return format_process_endpoint(ProcessEndpoint(socket, info.address, info.node_id))

    def _on_claim(self, key: bytes, value: bytes | None) -> None:
        if value is None:
            self._polls[key] += 1
            self._retry(key)
            return
        claim, held = msgspec.msgpack.decode(value, type=Claim), self._records.held.get(key, {})
        for worker_id, endpoint in claim.successors.items():
            if claim.node_id == self._info.node_id and worker_id in held:
                self._successors.take_over(worker_id, endpoint, held[worker_id])
            elif claim.node_id in self._peers.alive:
                self._successors.expect(worker_id, endpoint)
            else:
                self._ask_if_new(claim.node_id)
        self._reactor.call_later(KEEP_MS, partial(self._expire, key, claim.node_id))
        self._decide(key)

    def _decide(self, key: bytes) -> None:
        self._records.held.pop(key, None)
        self.undecided.discard(key)
        self._polls.pop(key, None)
        while self._waiting and not self.undecided:
            waiting, self._waiting = self._waiting, []
            for then in waiting:
                self.when_decided(then)

    def _expire(self, key: bytes, writer: bytes) -> None:
        own, alive = self._info.node_id, self._peers.alive
        if own == (writer if writer in alive or writer == own else min(own, min(alive, default=own))):
            for namespace in (HOLDERS, CLAIMS):  # in this order: a holder without a claim is waited for
                self._gcs.command(KvDelete(namespace, key), lambda result: None)
