"""Agrees, after a node's death, on which of its owners get successors and where.

Role: pure. Every node reads the name of the dead node's record replica (`replication.py`). The replica writes a *claim*
with the owners that it takes over. If it is dead too, any node writes an empty claim. The GCS accepts only the first
claim, so all nodes agree, and no owner gets two successors.

Rules
- Until a node has read the claim, it neither frees the objects of the dead node's owners nor reports them dead. Tasks
  and actors do not wait for this.
- That applies while *any* death is undecided, since an owner may have moved from one dead node to another.
- A missing name is final: a node that has none when it dies never gets one. Its death needs no claim.
- A replica is waited for as long as it lives. It knew the dead node, so it learns of the death and writes its claim.
- A node that joins later asks when one of its processes first names the dead node.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from ftray.features.succession.logic.effects import After, Commit, Emit, NodeView, Read
from ftray.features.succession.logic.phases import step
from ftray.features.succession.logic.records import incarnation_key
from ftray.gcs.state.commands import KvDelete, KvPut
from ftray.gcs.state.namespaces import CLAIMS, RECORD_REPLICAS, Namespace

POLL_MS = 25.0
POLL_MAX_MS = 1_000.0
KEEP_MS = 600_000.0
"""After this time both keys of a dead node are deleted. The successors' own node announces them by then."""
UNASKED_MAX = 10_000


class TakeoverPhase(enum.Enum):
    FINDING_REPLICA = enum.auto()
    CLAIMING = enum.auto()
    READING_CLAIM = enum.auto()
    PAUSED = enum.auto()
    DECIDED = enum.auto()


FINDING_REPLICA, CLAIMING, READING_CLAIM, PAUSED, DECIDED = TakeoverPhase
TRANSITIONS: Final[dict[TakeoverPhase, dict[TakeoverPhase, str]]] = {
    FINDING_REPLICA: {
        DECIDED: "none was named",
        CLAIMING: "it is this node, dead or missing",
        READING_CLAIM: "it lives",
        PAUSED: "the read failed",
    },
    CLAIMING: {READING_CLAIM: "written or refused"},
    READING_CLAIM: {DECIDED: "there is a claim", PAUSED: "none yet"},
    PAUSED: {FINDING_REPLICA: "after a pause"},
    DECIDED: {},
}


class Claim(msgspec.Struct, array_like=True):
    node_id: bytes
    successors: dict[bytes, str]
    """The endpoints of the successors, by owner."""
    incarnation: int = 0
    """The incarnation of the claiming node. 0 means unknown."""
    moves: dict[bytes, int] = {}
    """The move counts of the successors, as in `SuccessorLocation`."""


class Takeovers:
    """`claim_of(key)` returns what this node, as a dead node's replica, would take over.
    `on_decided(key, claim)` is called once for each death."""

    def __init__(
        self,
        view: NodeView,
        emit: Emit,
        claim_of: Callable[[bytes], Claim],
        on_decided: Callable[[bytes, Claim], None],
    ) -> None:
        self._view = view
        self._emit = emit
        self._claim_of = claim_of
        self._on_decided = on_decided
        self.undecided: dict[bytes, TakeoverPhase] = {}
        """By `incarnation_key`."""
        self._waited_ms: dict[bytes, float] = {}
        self._unasked: OrderedDict[bytes, int] = OrderedDict()
        """Nodes that died before this one knew them, and their incarnations."""

    def on_earlier_death(self, node_id: bytes, incarnation: int) -> None:
        self._unasked[node_id] = incarnation
        if len(self._unasked) > UNASKED_MAX:
            self._unasked.popitem(last=False)

    def ask_about(self, node_id: bytes) -> None:
        """Finds out about a node's owners if it has died before this one knew it."""
        if node_id in self._unasked:
            self.begin(node_id, self._unasked[node_id])

    def begin(self, node_id: bytes, incarnation: int) -> None:
        self._unasked.pop(node_id, None)
        if (key := incarnation_key(node_id, incarnation)) not in self.undecided:
            self.undecided[key] = FINDING_REPLICA
            self._read(RECORD_REPLICAS, key, self._on_replica)

    def _move(self, key: bytes, phase: TakeoverPhase) -> None:
        self.undecided[key] = step(TRANSITIONS, self.undecided[key], phase)

    def _read(self, namespace: Namespace, key: bytes, then: Callable[[bytes, bytes | None], None]) -> None:
        self._emit(Read(namespace, key, partial(then, key), partial(self._pause, key)))

    def _pause(self, key: bytes, delay_ms: float = POLL_MS) -> None:
        self._move(key, PAUSED)
        self._emit(After(delay_ms, partial(self._resume, key)))

    def _resume(self, key: bytes) -> None:
        self._move(key, FINDING_REPLICA)
        self._read(RECORD_REPLICAS, key, self._on_replica)

    def _on_replica(self, key: bytes, replica: bytes | None) -> None:
        view = self._view
        if replica is None:
            self._decide(key, Claim(b"", {}))
        elif replica in view.peers():
            self._read_claim(key)
        else:
            self._move(key, CLAIMING)
            claim = msgspec.msgpack.encode(self._claim_of(key) if replica == view.node_id else Claim(view.node_id, {}))
            self._emit(Commit(KvPut(CLAIMS, key, claim, False), lambda accepted: self._read_claim(key)))

    def _read_claim(self, key: bytes) -> None:
        self._move(key, READING_CLAIM)
        self._read(CLAIMS, key, self._on_claim)

    def _on_claim(self, key: bytes, value: bytes | None) -> None:
        if value is None:
            waited_ms = self._waited_ms.get(key, 0)
            delay_ms = min(max(POLL_MS, waited_ms / 40), POLL_MAX_MS)
            self._waited_ms[key] = waited_ms + delay_ms
            self._pause(key, delay_ms)
            return
        try:
            claim = msgspec.msgpack.decode(value, type=Claim)
        except msgspec.MsgspecError:  # a user has written to the namespace
            claim = Claim(b"", {})
        self._emit(After(KEEP_MS, partial(self._expire, key, claim.node_id)))
        self._decide(key, claim)

    def _decide(self, key: bytes, claim: Claim) -> None:
        step(TRANSITIONS, self.undecided.pop(key), DECIDED)
        self._waited_ms.pop(key, None)
        self._on_decided(key, claim)

    def _expire(self, key: bytes, writer: bytes) -> None:
        own = self._view.node_id
        peers = self._view.peers()
        if own == (writer if writer in peers or writer == own else min((own, *peers))):
            for namespace in (RECORD_REPLICAS, CLAIMS):  # in this order: a replica without a claim is waited for
                self._emit(Commit(KvDelete(namespace, key), lambda accepted: None))
