"""Invariants of a node's state machines for owner recovery."""

from __future__ import annotations

from ftray.features.succession.logic.node import NodeSuccession
from ftray.features.succession.logic.owners import Owners
from ftray.features.succession.logic.phases import DELEGATED, FENCED, GONE, ORIGINAL, PENDING, REMOTE, SERVING
from ftray.features.succession.logic.replication import NONE, Replication


def check_succession(node: NodeSuccession) -> None:
    """Raises AssertionError if a state is inconsistent. No effect may be queued."""
    _check_replication(node.records)
    _check_owners(node.owners)
    for poll in node.borrower_polls.polls.values():
        assert poll.nodes or node.undecided, "nothing will end this borrower poll"
        assert poll.job_nodes <= poll.nodes.keys()


def _check_replication(records: Replication) -> None:
    assert (records.phase is NONE) == (not records.replica) and records.replica not in records._former
    assert records._only_at.keys() <= records.own.keys()
    assert records._in_flight_bytes == sum(size for _, size in records._in_flight)
    assert records._in_flight or not records._outbox, "no acknowledgement will resume the sending"
    assert records._is_open or records._is_cut_off or records._awaited_dial or not records._waiting


def _check_owners(owners: Owners) -> None:
    node_id = owners._view.node_id
    for worker_id, owner in owners.by_id.items():
        phase = owner.phase
        assert phase not in (ORIGINAL, GONE) and worker_id not in owners._gone, owner
        assert (owner.start is not None) == (phase in PENDING and phase is not FENCED), owner
        assert bool(owner.delegate) == (phase is DELEGATED), owner
        assert phase is not SERVING or (owner.endpoint and owner.node_id == node_id), owner
        assert phase is not REMOTE or (owner.node_id != node_id and worker_id not in owners._records.own)
