"""The fast path for idle heartbeats, which skips the replica's turn.

Role: logic around an engine; a part of `RaftReplica`.

An idle leader sends a heartbeat every 30 ms, and followers acknowledge it. That is most of an idle head's work. A full
turn, with a tick of the library, would take three times as long and find nothing to do.

Rules
- Only messages that change nothing but last-contact times take this path. Another term, another leader, an entry, or
  anything to apply or write needs a turn.
- Only one in `ACK_EVERY` identical acknowledgements is sent: each wakes the leader, which needs a majority only every
  400 ms. An acknowledgement of a new round is sent at once.
- This path records what the library would, and draws an election timeout at the same point.
- The replica uses it only when nothing waits for a turn, so these messages overtake nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from ftray.gcs.raft import messages as m
from ftray.gcs.raft.elections import Elections
from ftray.gcs.raft.leading import LeaderRole
from ftray.gcs.raft.pending_requests import PendingRequests

if TYPE_CHECKING:
    from ftray.gcs.raft.library import Engine
    from ftray.gcs.raft.log import RaftLog

ACK_EVERY = 3


class IdleHeartbeats:
    """Sends and acknowledges idle heartbeats."""

    def __init__(
        self,
        engine: Engine,
        elections: Elections,
        leading: LeaderRole,
        pending: PendingRequests,
        raft_log: RaftLog,
        now_ms: Callable[[], float],
    ) -> None:
        self._engine = engine
        self._elections = elections
        self._leader_role = leading
        self._pending = pending
        self._log = raft_log
        self._now_ms = now_ms
        self._answered = m.Ack(0, 0, 0, False, False)
        """The last acknowledgement sent on this path."""
        self._unanswered = 0
        """How many repeats of it were skipped."""

    def beat(self, send: Callable[[bytes, m.Append], object]) -> bool:
        """On an idle leader: sends heartbeats if they are due. False if a turn is needed."""
        engine = self._engine
        pending = self._pending
        if not self._leader_role.ready or pending.has_waiters or self._log.dirty:
            return False
        peers = engine.beat()
        if peers is None:
            return False
        last_index = engine.last_index
        message = m.Append(engine.term, pending.round, last_index, last_index, engine.last_term, ())
        for peer in peers:
            send(peer, message)
        return True

    def answer(self, peer: m.Hello | None, event: m.PeerMessage) -> m.Ack | bool | None:
        """The reply to a member's idle message. True: no reply. None: a turn is needed."""
        if peer is None:
            return None
        if type(event) is m.Append:
            return self._answer_leader(peer.replica_id, event)
        return True if type(event) is m.Ack and self._leader_role.is_duplicate_ack(peer.replica_id, event) else None

    def _answer_leader(self, peer: bytes, event: m.Append) -> m.Ack | bool | None:
        engine = self._engine
        if (
            event.entries
            or event.commit > engine.commit_index
            or event.previous_index != engine.last_index
            or event.previous_term != engine.last_term
            or event.term != engine.term
            or self._log.dirty
            or not engine.is_idle_follower_of(peer)
        ):
            return None
        self._elections.on_leader_contact(self._now_ms(), event.term)
        engine.postpone()
        ack = m.Ack(event.term, event.round, event.previous_index + 1, False, True)
        self._unanswered += 1
        if ack == self._answered and self._unanswered < ACK_EVERY:
            return True
        self._answered = ack
        self._unanswered = 0
        return ack
