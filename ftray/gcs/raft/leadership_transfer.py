"""Leadership transfer from this head to another.

Role: logic around an engine; a part of `LeaderRole`.

Rules
- During a transfer the leader accepts no commands, so that a follower soon has the whole log. Only then does it send
  the library's `timeout_now`, which makes that follower campaign.
- If no successor was named, another one is tried after a while. After TIMEOUT_MS the leader accepts commands again,
  unless it is stopping: otherwise a frozen follower would halt the cluster.
- The limits below hold on a fast network and disk. Each grows with the measured time to replicate an entry.
- The caller gets its result when another head leads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray.gcs.raft.elections import NEVER_MS
from ftray.gcs.raft.membership import find, show
from ftray.gcs.raft.pending_requests import PendingRequests
from ftray.gcs.raft.timeouts import Timeouts
from ftray.gcs.state.tables import Code

if TYPE_CHECKING:
    from ftray.gcs.raft.library import Engine
    from ftray.gcs.raft.log import RaftLog
    from ftray.gcs.replica import ReplyCallback

RETRY_MS = 10.0
NEXT_MS = 100.0
"""Time given to one successor before trying another."""
TIMEOUT_MS = 1_000.0
SILENT_MS = 300.0
"""A head silent for this long is not chosen; an idle leader sends heartbeats every 30 ms."""
BEHIND_MAX = 1_000
"""Entries that a successor may lack; it catches up on these quickly."""


class LeadershipTransfer:
    def __init__(
        self, engine: Engine, raft_log: RaftLog, me: bytes, pending: PendingRequests, timeouts: Timeouts
    ) -> None:
        self.on = False
        """A transfer is in progress."""
        self._engine = engine
        self._log = raft_log
        self._me = me
        self._pending = pending
        self._to = b""
        """The successor; empty: any."""
        self._timeouts = timeouts
        self._began_ms = NEVER_MS
        self._asked = b""
        self._next_ms = -NEVER_MS
        """When to try another successor."""
        self._asked_ms = -NEVER_MS

    def rejection_reason(self, to: bytes, now_ms: float) -> str:
        """At the leader: why that head can't lead, or none can if `to` is empty; empty if it can."""
        members = self._log.members
        engine = self._engine
        if self.on:
            return "another leadership transfer is in progress: try again"
        if not to:
            if not any(each.voter and engine.is_linked(each.replica_id) for each in members):
                return "there is no other head that could lead"
            return ""
        member = find(members, to)
        if member is None:
            return f"there is no replica {to.hex()}: the heads are {show(members)}"
        if to == self._me:
            return f"{member.endpoint} is already the leader"
        if not member.voter:
            return f"{member.endpoint} does not vote yet, so it can't lead: it is still receiving the state"
        if not engine.is_linked(to):
            return f"{member.endpoint} is not connected to the leader: start it first"
        silent_ms = now_ms - engine.last_contact_ms(to)
        if silent_ms > max(SILENT_MS, 2 * self._timeouts.ack_gaps.value_ms(now_ms)):
            return f"{member.endpoint} has not answered for {silent_ms:.0f} ms, so it can't lead"
        behind = engine.last_index - engine.match_index(to)
        if behind > BEHIND_MAX:
            return f"{member.endpoint} is {behind} entries behind: try again when it has caught up"
        return ""

    def begin(self, now_ms: float, to: bytes = b"", reply: ReplyCallback | None = None) -> None:
        """On the leader: starts a transfer to that head, or any. `reply` is called when another head leads."""
        if not self.on:
            self.on = True
            self._to = to
            self._began_ms = now_ms
            if reply is not None:
                self._pending.wait_for_leader(reply)

    def next_wake_ms(self, now_ms: float) -> float:
        return self._until_ms(now_ms) if self._pending.transferring else NEVER_MS

    def _until_ms(self, now_ms: float) -> float:
        """The successor has to catch up, win an election and announce itself."""
        return self._began_ms + max(TIMEOUT_MS, 6 * self._timeouts.replication_ms(now_ms))

    def advance(self, now_ms: float, stopping: bool) -> None:
        """On the leader: advances the transfer after each tick."""
        engine = self._engine
        if self.on and now_ms >= self._until_ms(now_ms):
            member = find(self._log.members, self._to or self._asked)
            who = "no other head" if member is None else member.endpoint
            waited_s = (now_ms - self._began_ms) / 1000.0
            self._end(Code.UNAVAILABLE, f"{who} did not take over within {waited_s:.0f} s: this head still leads")
            if not stopping:
                return
        if now_ms >= self._asked_ms + RETRY_MS:
            self._asked_ms = now_ms
            peer = self._to or self._choose(now_ms)
            if peer:
                engine.transfer_leadership(peer)

    def _choose(self, now_ms: float) -> bytes:
        others = self._engine.successors()
        if self._asked not in others or now_ms >= self._next_ms:
            if self._asked in others and len(others) > 1:
                others.remove(self._asked)
            self._asked = others[0] if others else b""
            self._next_ms = now_ms + NEXT_MS + self._timeouts.replication_ms(now_ms)
        return self._asked

    def follow(self, now_ms: float) -> None:
        """While not leading: replies to the caller of a transfer, if any."""
        self.on = False
        leader = self._engine.leader
        if not self._pending.transferring:
            return
        if leader is not None and leader != self._me:
            member = find(self._log.members, leader)
            if not self._to or leader == self._to:
                self._end(Code.OK, "")
            else:
                where = leader.hex() if member is None else member.endpoint
                self._end(Code.UNAVAILABLE, f"{where} is now the leader: it won an earlier election")
        elif now_ms >= self._until_ms(now_ms):
            self._end(Code.UNAVAILABLE, "this head stepped down, and no leader is elected yet")

    def _end(self, code: Code, message: str) -> None:
        self.on = False
        self._began_ms = NEVER_MS
        self._pending.on_transfer_ended(code, message)
