"""One node's part in owner recovery: its state machines, and the events that concern several of them.

Role: pure. After each event the shell (`succession/node/service.py`) carries out what `take_effect` returns.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from math import inf

from ftray.base.wire.messages import Message
from ftray.base.wire.node_messages import OwnerReleased, StartSuccessor, SuccessorLocation, SuccessorStarted
from ftray.base.wire.owner_messages import (
    BorrowerPoll,
    BorrowerPollAnswer,
    BorrowerPollProgress,
    CopyRecords,
    KeepRecords,
    RecordsHeld,
)
from ftray.features.succession.logic.borrower_polls import BorrowerPolls, LocalBorrowerPolls, Poll
from ftray.features.succession.logic.effects import Connect, Effect, NodeView, Reply
from ftray.features.succession.logic.owners import Owners
from ftray.features.succession.logic.records import RecordReplica, Records, incarnation_key
from ftray.features.succession.logic.replication import Replication
from ftray.features.succession.logic.takeover import Claim, Takeovers

REQUESTS = (CopyRecords, KeepRecords, OwnerReleased, BorrowerPoll, StartSuccessor, SuccessorLocation)
REPLIES = (RecordsHeld, BorrowerPollAnswer, BorrowerPollProgress, SuccessorStarted)


class NodeSuccession:
    def __init__(self, view: NodeView, replica_bytes_max: float = inf) -> None:
        self._view = view
        self._effects: deque[Effect] = deque()
        emit = self._emit = self._effects.append
        self.records = Replication(view, emit, lambda worker_id: self.owners.moves_of(worker_id))
        self.replica = RecordReplica(emit, replica_bytes_max)
        self.owners = Owners(view, emit, self.records)
        self.takeovers = Takeovers(view, emit, self._claim_of, self._on_decided)
        self.undecided = self.takeovers.undecided
        self._requests_of_dead: dict[bytes, dict[bytes, int]] = {}
        """By `incarnation_key` of an undecided death: as `Owners.requested`."""
        self.local_polls = LocalBorrowerPolls(view, emit, self.owners, self.undecided, self._answer)
        ask_own = partial(self.local_polls.on_question, view.node_id)
        self.borrower_polls = BorrowerPolls(view, emit, self.owners, self.undecided, ask_own)

    def take_effect(self) -> Effect | None:
        if not self._effects and self.local_polls.questions:
            self.local_polls.review()
        return self._effects.popleft() if self._effects else None

    def lives(self, worker_id: bytes) -> bool:
        """Whether a process that has run here is alive or has a successor. One in the replica may just be claimed."""
        return self._view.is_connected(worker_id) or worker_id in self.owners.by_id or self.replica.has(worker_id)

    def needed_nodes(self) -> list[bytes]:
        return [*self.owners.needed_nodes(), *filter(None, [self.records.replica]), *self.borrower_polls.awaited()]

    # --- this node's processes ---------------------------------------------------------------------------------------

    def on_process_gone(self, worker_id: bytes, killed: bool) -> bool:
        """Returns whether it gets a successor."""
        for part in (self.records, self.borrower_polls, self.local_polls):
            part.on_process_gone(worker_id)
        return self.owners.on_process_gone(worker_id, killed)

    def on_successor_ready(self, worker_id: bytes, endpoint: str) -> None:
        start = self.owners.on_ready(worker_id, endpoint)
        if start is not None:
            self.local_polls.on_successor_ready(worker_id, start.job_id)
            if start.requester:
                self.borrower_polls.on_moved(self._view.node_id)
            if start.crashed:
                self.borrower_polls.begin(worker_id, Poll(start.job_id, endpoint, start.generation))

    # --- other nodes -------------------------------------------------------------------------------------------------

    def on_message(self, node_id: bytes, message: Message, payload: bytes) -> None:
        """One of `REQUESTS` or `REPLIES`."""
        view = self._view
        match message:
            case CopyRecords():
                self.replica.on_copy(node_id, message)
            case RecordsHeld():
                self.records.on_held(node_id, message)
                if message.reaches_gcs:
                    self.owners.probes.on_reached(node_id)
            case KeepRecords():
                self.replica.on_keep(node_id, message)
            case StartSuccessor():
                key = incarnation_key(node_id, view.incarnation_of(node_id) if node_id in view.peers() else 0)
                self.owners.on_request(node_id, message, payload, self.replica.copy_of(key, message.worker_id))
            case SuccessorStarted():
                self.owners.on_hosted(node_id, message)
            case OwnerReleased():
                self.owners.on_released(message)
            case SuccessorLocation() if self.owners.on_announcement(node_id, message):
                self.borrower_polls.on_moved(node_id)
            case BorrowerPoll():
                self.local_polls.on_question(node_id, message)
            case BorrowerPollAnswer() | BorrowerPollProgress():
                self.borrower_polls.on_answer(node_id, message)

    def _answer(self, requester: bytes, message: BorrowerPollAnswer | BorrowerPollProgress) -> None:
        if requester == self._view.node_id:
            self.borrower_polls.on_answer(requester, message)
        else:
            self._emit(Reply(requester, message))

    def on_node_joined(self, node_id: bytes) -> None:
        if self.owners.has_moved_here():
            self._emit(Connect(node_id))  # the greeting tells it of the successors here

    def on_connected(self, node_id: bytes) -> None:
        """This node's link to a peer has opened."""
        self.records.on_link_changed(node_id)
        self.owners.on_connected(node_id)
        self.borrower_polls.ask(node_id)

    def on_hello(self, node_id: bytes) -> None:
        """A peer has opened a link to this node."""
        self.replica.on_link_replaced(node_id)
        self.records.review()
        self.borrower_polls.ask(node_id)

    # --- deaths of nodes ---------------------------------------------------------------------------------------------

    def on_node_death(self, node_id: bytes, incarnation: int, has_records: bool = True) -> None:
        """Without `has_records`, the cluster's owners share the fate of their processes."""
        key = incarnation_key(node_id, incarnation)
        requested = self.owners.requested.pop(node_id, {})
        if has_records:
            self._requests_of_dead.setdefault(key, requested)
            self.takeovers.begin(node_id, incarnation)
        self.replica.on_link_replaced(node_id)
        self.records.on_node_death(node_id)
        self.owners.on_node_death(node_id)
        if not self.undecided:
            self.owners.on_all_decided()
        self.local_polls.on_node_death(node_id)
        self.borrower_polls.on_node_death(node_id)

    def on_earlier_death(self, node_id: bytes, incarnation: int) -> None:
        """A node has died that never was a peer. It may have announced a successor all the same."""
        if node_id in self.borrower_polls.awaited() or node_id in self.owners.nodes():
            self.on_node_death(node_id, incarnation)
        else:
            self.takeovers.on_earlier_death(node_id, incarnation)

    def on_fenced(self, incarnation: int) -> None:
        """This node's own owners are now those of a dead node."""
        self.replica.clear()
        self._requests_of_dead.clear()
        self.owners.on_fenced()
        self.takeovers.begin(self._view.node_id, incarnation)

    def _orphans_of(self, key: bytes) -> dict[bytes, Records]:
        """The owners that were last on a dead node, as far as this node knows, and need successors."""
        requested = self._requests_of_dead.get(key, {})
        return {
            x: records
            for x, records in self.replica.by_node.get(key, {}).items()
            if records.needs_successor
            and (x not in requested or records.moves > requested[x])
            and self.owners.is_latest(x, records.moves)
        }

    def _claim_of(self, key: bytes) -> Claim:
        """This node's claim for a dead node. It also lists the owners that came in that node's drain, since some nodes
        may not know of them yet."""
        moves = {x: number for x, number in self._requests_of_dead.get(key, {}).items() if x in self.owners.by_id}
        moves |= {x: records.takeover_number for x, records in self._orphans_of(key).items()}
        endpoints = {x: self._view.endpoint_for(x) for x in moves}
        return Claim(self._view.node_id, endpoints, self.records.incarnation, moves)

    def _is_writer_alive(self, claim: Claim) -> bool:
        """A node that was fenced and has joined again has lost what it had claimed."""
        if claim.node_id == self._view.node_id:
            return claim.incarnation in (0, self.records.incarnation)
        peers = self._view.peers()
        return claim.node_id in peers and not 0 < claim.incarnation < self._view.incarnation_of(claim.node_id)

    def _on_decided(self, key: bytes, claim: Claim) -> None:
        held = self._orphans_of(key)
        self.replica.by_node.pop(key, None)
        self._requests_of_dead.pop(key, None)
        is_alive = self._is_writer_alive(claim)
        for worker_id, endpoint in claim.successors.items():
            location = SuccessorLocation(worker_id, endpoint, claim.moves.get(worker_id, 0))
            if not is_alive:
                self.takeovers.ask_about(claim.node_id)
                self.owners.on_claimed(b"", location)
            elif claim.node_id != self._view.node_id:
                self.owners.on_claimed(claim.node_id, location)
            elif worker_id in held:
                self.owners.take_over(worker_id, held[worker_id])
        self.borrower_polls.on_decided(claim.node_id if claim.successors else b"", is_alive)
        if not self.undecided:
            self.owners.on_all_decided()
