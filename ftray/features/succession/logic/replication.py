"""Keeps the records of this node's owners, and copies them to one other node, its *record replica*.

Role: pure. The GCS names the replica, so that every node can find it after this one has died (`takeover.py`). The
records themselves never reach the GCS.

    owner ──RecordObjects──► its node ──CopyRecords──► the replica ──RecordsHeld──► its node ──RecordsHeld──► owner

Rules
- A replica that dies, drains or falls silent is replaced, and so is one that is not stable when a stable one is wanted.
  The new one gets all records, then it is named, and only then does the old one drop its copy. Owners wait meanwhile,
  and for `DIAL_MS` while the wanted stable node is dialled: a mass loss would take any other replica with this node.
- A replica that is full is replaced too, if another node is usable. It is tried again when half the records are gone.
- So is one that the leader suspects, although this node hears it: it could write no claim.
- A naming counts only if the GCS still lists this node afterwards. Else the old replica may be taking over already.
- A node writes an empty name before its first one, so a node that was declared dead cannot begin to have a replica.
- Programs never stop for lack of a replica: with no usable node, or no GCS leader for `NAMING_MS`, owners are answered
  at once, and the copy follows when it can. But they wait on while the replica reaches the GCS: then it is this node
  that is cut off. It is about to be declared dead, and only the named replica would take over. So they also wait when
  the others then stop answering, until the GCS replies.
- The records of an owner whose successor was requested from the replica go to no other node, which could start a
  second one. So a replica that drains is kept until that successor is confirmed: only its claim would list the owner.

Rejected: a replica for each owner (a GCS write for each process, instead of one for each node).
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from msgspec.structs import replace

from ftray.base.wire.owner_messages import CopyRecords, KeepRecords, RecordObjects, RecordsHeld
from ftray.features.succession.logic.effects import (
    After,
    Commit,
    Connect,
    Deliver,
    Emit,
    NodeView,
    ReadIncarnation,
    Send,
    ToProcess,
)
from ftray.features.succession.logic.phases import step
from ftray.features.succession.logic.records import Records, incarnation_key
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import RECORD_REPLICAS

NAMING_MS = 2_000.0
DIAL_MS = 1_000.0
PART_BYTES = 1 << 20
WINDOW_BYTES = 4 << 20
"""How much may be unacknowledged, since the link also carries heartbeats."""


class ReplicaPhase(enum.Enum):
    NONE = enum.auto()
    COPYING = enum.auto()
    NAMING = enum.auto()
    LATE = enum.auto()
    """Naming goes on, but owners no longer wait for it."""
    NAMED = enum.auto()


NONE, COPYING, NAMING, LATE, NAMED = ReplicaPhase
_REPLACED = {COPYING: "replaced", NONE: "no node is left"}
TRANSITIONS: Final[dict[ReplicaPhase, dict[ReplicaPhase, str]]] = {
    NONE: {COPYING: "a node is chosen"},
    COPYING: {NAMING: "it has all records", **_REPLACED},
    NAMING: {NAMED: "the GCS names it", LATE: "no leader", **_REPLACED},
    LATE: {NAMED: "the GCS names it", **_REPLACED},
    NAMED: _REPLACED,
}


class Replication:
    """`moves_of(worker_id)` returns the number of an owner's moves (`owners.py`)."""

    def __init__(self, view: NodeView, emit: Emit, moves_of: Callable[[bytes], int]) -> None:
        self._view = view
        self._emit = emit
        self._moves_of = moves_of
        self.own: dict[bytes, Records] = {}
        self.replica = b""
        self.phase = NONE
        self.incarnation = 0
        """0 until the GCS lists this node."""
        self._has_entry = False
        """The GCS got this node's empty name while it listed the node."""
        self._choices = 0
        """Counts the changes of the replica, to recognize late events of an earlier one."""
        self._former: list[bytes] = []
        self.full: dict[bytes, int] = {}
        """The nodes that have said that they are full, each with the number of this node's records at that time."""
        self._late: set[bytes] = set()
        """The nodes that have failed a probe (`host_probes.py`)."""
        self._leaders_suspects: frozenset[bytes] = frozenset()
        self._dialled = b""
        """The stable node that is wanted as the replica, while it has no link."""
        self._awaited_dial: object | None = None
        """Stands for that dial, while owners wait for it."""
        self._only_at: dict[bytes, bytes] = {}
        """By owner: the only node that may have its records. Empty once that has died."""
        self._is_open = False
        """The replica's present link has been given everything."""
        self._complete_at = 0
        """The message whose acknowledgement shows that the replica has everything."""
        self._is_cut_off = False
        """A replica has reached the GCS, and this node has not since."""
        self._tested_at = 0
        """The message that has last asked the replica to reach the GCS; 0 if it may be lost."""
        self._has_reached = False
        """The replica has done so since."""
        self._outbox: deque[tuple[CopyRecords | KeepRecords, int]] = deque()
        self._in_flight: deque[tuple[int, int]] = deque()
        self._in_flight_bytes = self._sent = self._acknowledged = 0
        self._waiting: deque[tuple[int, bytes, int]] = deque()
        """The message that must be acknowledged, the owner that waits, and the number of its batch."""

    @property
    def is_protected(self) -> bool:
        """Whether a named replica has all records."""
        return self._is_open and self.phase is NAMED and self._acknowledged == self._sent

    @property
    def is_exposed(self) -> bool:
        """Whether there are records that no stable node has."""
        return bool(self.own) and self._view.is_exposed(self.replica)

    def named_host(self) -> bytes:
        """The replica, if the GCS names it and it can start a successor now."""
        return self.replica if self.phase is NAMED and self._is_usable(self.replica) else b""

    # --- this node's owners ------------------------------------------------------------------------------------------

    def on_record(self, worker_id: bytes, job_id: bytes, generation: int, message: RecordObjects) -> None:
        records = self.own.get(worker_id) or self.own.setdefault(worker_id, Records(job_id, generation))
        records.apply(message)
        if self._is_open:
            self._copy(worker_id, records, message)
        elif self._view.peers():
            self.review()
        if self.full:
            self._retry_full_nodes()
        if message.number:
            self._waiting.append((self._sent, worker_id, message.number))
            self._answer()

    def on_process_gone(self, worker_id: bytes) -> None:
        """Drops the acknowledgements that a process waits for, since its successor must not get them."""
        self._waiting = deque(each for each in self._waiting if each[1] != worker_id)

    def put(self, worker_id: bytes, records: Records) -> None:
        """Adds the records of an owner whose successor is pending here."""
        self.own[worker_id] = records
        self._only_at.pop(worker_id, None)
        if self._is_open:
            self._copy_all(worker_id, records)
        self.review()

    def confine(self, worker_id: bytes) -> None:
        """Copies an owner's records to no later replica, until they are `put` again."""
        self._only_at[worker_id] = self.replica

    def forget(self, worker_id: bytes) -> None:
        self._only_at.pop(worker_id, None)
        if self.own.pop(worker_id, None) is not None and self._is_open:
            self._queue(CopyRecords(0, self.incarnation, worker_id, b"", 0, False, None))
        if self.full:
            self._retry_full_nodes()

    def on_fenced(self) -> list[bytes]:
        """Forgets everything, without telling the replica. Returns the owners that it may take over."""
        owners = [worker_id for worker_id, records in self.own.items() if records.needs_successor]
        for table in (self.own, self._only_at, self._former, self._waiting, self.full, self._late):
            table.clear()
        self.replica = b""
        self.incarnation = 0
        self._has_entry = False
        self._is_cut_off = False
        self._await_dial(b"")
        if self.phase is not NONE:
            self._change_to(b"")
        return owners

    def _answer(self) -> None:
        if self._awaited_dial:
            return
        unprotected = not self._is_open or self._view.is_suspect(self.replica)
        if (unprotected and not self._is_cut_off) or (not unprotected and self.phase in (NAMED, LATE)):
            while self._waiting and (unprotected or self._waiting[0][0] <= self._acknowledged):
                _, worker_id, number = self._waiting.popleft()
                self._emit(ToProcess(worker_id, RecordsHeld(number)))

    # --- choosing and naming the replica -----------------------------------------------------------------------------

    def on_link_changed(self, node_id: bytes) -> None:
        """This node's link to a peer has opened or closed."""
        if node_id == self.replica:
            self._close()
        self.review()

    def on_node_death(self, node_id: bytes) -> None:
        self._only_at = {x: b"" if host == node_id else host for x, host in self._only_at.items()}
        self.full.pop(node_id, None)
        self._late.discard(node_id)
        self.on_link_changed(node_id)

    def avoid(self, node_id: bytes) -> None:
        """Prefers any other node as the replica."""
        self._late.add(node_id)
        self.review()

    def on_leaders_suspects(self, node_ids: Iterable[bytes]) -> None:
        self._leaders_suspects = frozenset(node_ids)
        self.review()

    def _is_avoided(self, node_id: bytes) -> bool:
        return node_id in self.full or node_id in self._late or node_id in self._leaders_suspects

    def _is_preferred(self, node_id: bytes) -> bool:
        return self._view.knows_us(node_id) and not self._is_avoided(node_id)

    def _count_records(self) -> int:
        return sum(len(each.items) for each in self.own.values())

    def _retry_full_nodes(self) -> None:
        if 2 * self._count_records() <= min(self.full.values()):
            self.full.clear()
            self.review()

    def review(self) -> None:
        """Chooses the replica, and sends it everything if its link is new. Any change among the peers may call this."""
        replica = self._choose() if self.own or self.replica else b""
        stable = self._view.stable_peer(self._is_avoided) if self.own and self._view.is_exposed(replica) else b""
        if stable:
            self._emit(Connect(stable))
        self._await_dial(b"" if stable and self._view.is_linked(stable) and self._view.knows_us(stable) else stable)
        if replica != self.replica:
            self._change_to(replica)
        if replica and not self._is_open and self._view.is_linked(replica):
            self._is_open = True
            owners = tuple(x for x in self.own if self._only_at.get(x, replica) == replica)
            for worker_id in owners:
                self._copy_all(worker_id, self.own[worker_id])
            self._queue(KeepRecords(0, self.incarnation, owners))
            self._complete_at = self._sent
            self._waiting = deque((self._sent, worker_id, number) for _, worker_id, number in self._waiting)
        self._answer()

    def _await_dial(self, node_id: bytes) -> None:
        if node_id != self._dialled:
            self._dialled, self._awaited_dial = node_id, object() if node_id else None
            if node_id:
                self._emit(After(DIAL_MS, partial(self._on_dial_late, self._awaited_dial)))

    def _on_dial_late(self, dial: object) -> None:
        if dial is self._awaited_dial:
            self._awaited_dial = None
            self._answer()

    def _is_usable(self, node_id: bytes) -> bool:
        view = self._view
        return view.is_linked(node_id) and not view.is_suspect(node_id) and view.stays(node_id)

    def _choose(self) -> bytes:
        view = self._view
        replica = self.replica
        if not self.incarnation:
            return b""
        is_reachable = view.is_linked(replica) and not view.is_suspect(replica)
        is_kept = is_reachable and view.stays(replica)
        is_avoided = self._is_avoided(replica)
        if is_reachable and replica in self._only_at.values():
            return replica
        if is_kept and not is_avoided and not view.is_exposed(replica):
            return replica
        if self.own and (best := view.best_host(self._is_preferred) or view.best_host(view.knows_us)):
            is_better = not self._is_avoided(best) and (is_avoided or not view.is_exposed(best))
            return replica if is_kept and not is_better else best
        return replica if replica in view.peers() and view.stays(replica) else b""

    def _change_to(self, replica: bytes) -> None:
        self.phase = step(TRANSITIONS, self.phase, COPYING if replica else NONE)
        self._former = [x for x in (*self._former, self.replica) if x and x != replica]
        self.replica = replica
        self._choices = self._choices + 1
        self._close()
        if not replica:
            self._release_former()

    def _close(self) -> None:
        self._is_open = False
        self._in_flight_bytes = 0
        self._tested_at = 0
        self._outbox.clear()
        self._in_flight.clear()

    def _name(self, choice: int) -> None:
        if choice == self._choices:
            name = self.replica if self._has_entry else b""
            command = KvPut(RECORD_REPLICAS, incarnation_key(self._view.node_id, self.incarnation), name)
            self._emit(Commit(command, partial(self._on_written, choice)))

    def _on_written(self, choice: int, accepted: bool) -> None:
        again = partial(self._emit, After(NAMING_MS, partial(self._name, choice)))
        if accepted:
            self._emit(ReadIncarnation(partial(self._on_named, choice), again))
        else:
            again()

    def _on_named(self, choice: int, incarnation: int) -> None:
        if choice != self._choices or incarnation != self.incarnation:
            return
        if not self._has_entry:
            self._has_entry = True
            self._name(choice)
        else:
            self.phase = step(TRANSITIONS, self.phase, NAMED)
            self._release_former()
            self._answer()

    def ask_replica_to_reach_gcs(self) -> None:
        if self._is_open:
            self._queue(KeepRecords(0, self.incarnation, tuple(self.own), tests_gcs=True))
            self._tested_at = self._sent

    def _test_gcs(self, choice: int, wait_ms: float) -> None:
        if choice == self._choices and self.phase is NAMING:
            self._has_reached = False
            self.ask_replica_to_reach_gcs()
            self._emit(After(wait_ms, partial(self._on_late, choice)))

    def _on_late(self, choice: int) -> None:
        if self._has_reached or (self._is_cut_off and not 0 < self._tested_at <= self._acknowledged):
            self._test_gcs(choice, NAMING_MS)
        elif choice == self._choices and self.phase is NAMING:
            self.phase = step(TRANSITIONS, self.phase, LATE)
            self._is_cut_off = False
            self._answer()

    def _on_replica_reaches_gcs(self) -> None:
        self._has_reached = True
        if self.phase is NAMING and not self._is_cut_off:
            self._is_cut_off = True
            self._emit(ReadIncarnation(self._on_gcs_reply, lambda: self._on_gcs_reply(self.incarnation)))

    def _on_gcs_reply(self, incarnation: int) -> None:
        if incarnation == self.incarnation:
            self._is_cut_off = False
            self._answer()

    def _release_former(self) -> None:
        while self._former:
            self._emit(Deliver(self._former.pop(), KeepRecords(0, self.incarnation, ())))

    # --- copying -----------------------------------------------------------------------------------------------------

    def _copy_all(self, worker_id: bytes, records: Records) -> None:
        self._copy(worker_id, records, RecordObjects(0, records.items.copy(), records.objects, records.kept, True))

    def _copy(self, worker_id: bytes, records: Records, update: RecordObjects) -> None:
        header = self.incarnation, worker_id, records.job_id, records.generation, records.killed
        size = sum(map(len, update.changes.values()))
        if size > PART_BYTES:
            for part, part_size in _split(update.changes):
                self._queue(CopyRecords(0, *header, replace(update, changes=part), more=True), part_size)
            update = replace(update, changes={})
            size = 0
        self._queue(CopyRecords(0, *header, update, moves=self._moves_of(worker_id)), size)

    def _queue(self, message: CopyRecords | KeepRecords, size: int = 0) -> None:
        message.number = self._sent = self._sent + 1
        self._outbox.append((message, size))
        self._pump()

    def _pump(self) -> None:
        while self._outbox and self._in_flight_bytes < WINDOW_BYTES:
            message, size = self._outbox.popleft()
            self._in_flight.append((message.number, size))
            self._in_flight_bytes += size
            self._emit(Send(self.replica, message))

    def on_held(self, node_id: bytes, message: RecordsHeld) -> None:
        if node_id != self.replica or not self._is_open:
            return
        if message.reaches_gcs:
            self._on_replica_reaches_gcs()
            return
        self._acknowledged = message.number
        while self._in_flight and self._in_flight[0][0] <= message.number:
            self._in_flight_bytes -= self._in_flight.popleft()[1]
        if self.phase is COPYING and message.number >= self._complete_at:
            self.phase = step(TRANSITIONS, self.phase, NAMING)
            self._name(self._choices)
            self._emit(After(NAMING_MS / 2, partial(self._test_gcs, self._choices, NAMING_MS / 2)))
        self._pump()
        self._answer()
        if message.is_full:
            self.full[node_id] = self._count_records()
            self.review()


def _split(changes: dict[bytes, bytes]) -> Iterator[tuple[dict[bytes, bytes], int]]:
    part: dict[bytes, bytes] = {}
    size = 0
    for key, record in changes.items():
        part[key] = record
        size += len(record)
        if size >= PART_BYTES:
            yield part, size
            part = {}
            size = 0
    yield part, size
