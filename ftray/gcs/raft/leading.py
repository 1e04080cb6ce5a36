"""The leader's work: accepting commands, confirming reads, changing the membership, transferring leadership.

Role: logic around an engine; a part of `RaftReplica`, created when the replica becomes active.

Rules
- Commands are accepted once the term's first entry is applied: the state then has every acknowledged write.
- One membership change runs at a time. Its remaining steps (promote a learner that has caught up, remove the head it
  replaces) follow from the table, so the next leader continues it.
- A leader does not remove itself: it transfers leadership, and its successor removes it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from ftray.gcs.raft import membership
from ftray.gcs.raft import messages as m
from ftray.gcs.raft.leadership_transfer import RETRY_MS, LeadershipTransfer
from ftray.gcs.raft.messages import MEMBERSHIP, REGULAR
from ftray.gcs.raft.pending_requests import UNKNOWN, PendingRequests
from ftray.gcs.raft.snapshots import Sender
from ftray.gcs.raft.timeouts import Timeouts
from ftray.gcs.state.commands import AnyCommand, decode_command
from ftray.gcs.state.requests import Request, check_request, decode_request, encode_request
from ftray.gcs.state.sessions import checksum_of
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import Code, Result

if TYPE_CHECKING:
    from ftray.gcs.raft.library import Engine
    from ftray.gcs.raft.log import RaftLog

log = logging.getLogger("ftray.gcs")

_REGULAR = bytes([REGULAR])
_MEMBERSHIP = bytes([MEMBERSHIP])


def decode_entry(command: bytes) -> tuple[Request, AnyCommand, int]:
    """A regular log entry, its command and the command's checksum. Raises CommandError, msgspec.DecodeError."""
    entry = decode_request(memoryview(command)[1:])
    return entry, decode_command(entry.command), checksum_of(entry.command)


class LeaderRole:
    def __init__(
        self,
        endpoint: str,
        me: bytes,
        engine: Engine,
        raft_log: RaftLog,
        pending: PendingRequests,
        sender: Sender,
        state: Callable[[], GcsState],
        follow_table: Callable[[], None],
        value_bytes_max: int,
        timeouts: Timeouts,
    ) -> None:
        self.stopping = False
        """The replica is about to stop."""
        self._endpoint = endpoint
        self._me = me
        self._engine = engine
        self._log = raft_log
        self._pending = pending
        self._sender = sender
        self._state = state
        self._follow_table = follow_table
        self._value_bytes_max = value_bytes_max
        self._rounds: dict[bytes, int] = {}
        """The latest round that each peer has acknowledged in this term."""
        self._led_term = -1
        self._transfer = LeadershipTransfer(engine, raft_log, me, pending, timeouts)
        self._timeouts = timeouts
        self._timed: tuple[int, float] | None = None
        """The entry whose commit is being timed, and when it was appended."""

    @property
    def resigning(self) -> bool:
        """Whether leadership is being transferred, so commands are rejected."""
        return self.stopping or self._transfer.on

    @property
    def ready(self) -> bool:
        """Whether commands are accepted."""
        return self._engine.leads and self._engine.own_term_applied and not self.resigning

    def others(self) -> list[bytes]:
        """The other voters."""
        return [each.replica_id for each in self._log.members if each.voter and each.replica_id != self._me]

    def next_wake_ms(self, now_ms: float) -> float:
        """When to retry the transfer."""
        if self.resigning and self._engine.leads:
            return now_ms + RETRY_MS
        return self._transfer.next_wake_ms(now_ms)

    # --- before the tick ----------------------------------------------------------------------------------------------

    def take_requests(self, ready: bool, now_ms: float) -> None:
        """Appends pending requests to the log, or rejects them."""
        pending = self._pending
        engine = self._engine
        if engine.leads and pending.begin_reads():
            engine.replicate_soon()
        if not ready:
            taken = [*pending.take_requests(), *pending.take_table_requests(), *pending.take_transfer_requests()]
            for _, reply in taken:
                pending.answer(reply, Code.NOT_LEADER, "this head does not lead the cluster")
            return
        for request, reply in pending.take_requests():
            checked = check_request(request, self._state(), self._value_bytes_max)
            if isinstance(checked, Result):
                pending.queue_result(reply, checked)
            else:
                pending.wait(*engine.append(_REGULAR + encode_request(request)), reply)
        for change, reply in pending.take_table_requests():
            if self._log.members_index > engine.commit_index:
                pending.answer(reply, Code.UNAVAILABLE, "another membership change is under way: try again")
                continue
            changed = change(self._log.members)
            if isinstance(changed, str):
                pending.answer(reply, Code.INVALID, changed)
            elif membership.find(changed, self._me) is None:
                self._transfer.begin(now_ms)
                pending.answer(reply, Code.NOT_LEADER, "this head steps down first; the next leader removes it")
            else:
                pending.wait(*self._append_table(changed), reply)
        for to, reply in pending.take_transfer_requests():
            why_not = self._transfer.rejection_reason(to, now_ms)
            if why_not:
                pending.answer(reply, Code.INVALID, why_not)
            else:
                self._transfer.begin(now_ms, to, reply)

    def _append_table(self, members: membership.Table) -> tuple[int, int]:
        placed = self._engine.append(_MEMBERSHIP + membership.encode_table(members))
        self._follow_table()
        return placed

    def on_ack(self, peer: bytes, ack: m.Ack | m.SnapshotAck, now_ms: float) -> None:
        """Handles a member's acknowledgement. One from another term does not count."""
        engine = self._engine
        if ack.term > engine.term:
            engine.observe(ack.term)
        if ack.term != engine.term or not engine.leads or membership.find(self._log.members, peer) is None:
            return
        self._rounds[peer] = max(ack.round, self._rounds.get(peer, 0))
        engine.record_contact(peer)
        if isinstance(ack, m.SnapshotAck):
            self._sender.on_ack(peer, ack, now_ms)
            return
        if ack.success:
            self._sender.drop(peer)
        if ack.success or ack.reset:
            engine.on_ack(peer, ack)

    def is_duplicate_ack(self, peer: bytes, ack: m.Ack) -> bool:
        """Whether an acknowledgement repeats the previous one. If so, records the contact."""
        engine = self._engine
        if (
            not ack.success
            or ack.reset
            or not engine.leads
            or ack.term != engine.term
            or ack.round > self._rounds.get(peer, 0)
            or ack.next_index != engine.match_index(peer) + 1
            or self._sender.sends_to(peer)
        ):
            return False
        engine.record_contact(peer)
        return True

    # --- after the tick -----------------------------------------------------------------------------------------------

    def after_tick(self, now_ms: float) -> None:
        engine = self._engine
        if not engine.leads:
            if self._led_term >= 0:
                self._led_term = -1
                self._rounds.clear()
                self._sender.drop_all()
                self._pending.fail_waiting(UNKNOWN)
            self._pending.refuse_reads()
            self._transfer.follow(now_ms)
            return
        if self._led_term != engine.term:
            self._led_term = engine.term
            self._rounds.clear()
            self._timed = None
            log.info("head %s leads in term %d", self._endpoint, engine.term)
        self._time_commits(now_ms)
        if engine.own_term_applied:
            self._end_reads()
        if self.resigning:
            self._transfer.advance(now_ms, self.stopping)
        elif engine.own_term_applied and self._log.members_index <= engine.commit_index:
            self._advance_membership(now_ms)

    def _time_commits(self, now_ms: float) -> None:
        engine = self._engine
        if self._timed is not None and engine.commit_index >= self._timed[0]:
            self._timeouts.on_commit(now_ms - self._timed[1])
            self._timeouts.on_leader_works()
            self._timed = None
        if self._timed is None and engine.last_index > engine.commit_index:
            self._timed = (engine.last_index, now_ms)

    def _end_reads(self) -> None:
        others = self.others()
        rounds = sorted((self._rounds.get(peer, 0) for peer in others), reverse=True)
        needed = (len(others) + 1) // 2  # with this one, a majority
        self._pending.end_reads(rounds[needed - 1] if needed else self._pending.round)

    def _advance_membership(self, now_ms: float) -> None:
        members = self._log.members
        engine = self._engine
        caught_up = [
            member.replica_id
            for member in members
            if not member.voter and engine.match_index(member.replica_id) >= engine.commit_index
        ]
        step = membership.next_step(members, caught_up)
        if step is not None and membership.find(step, self._me) is not None:
            self._append_table(step)
        elif step is not None:
            self._transfer.begin(now_ms)
