"""Detects peers whose disk was rolled back or copied.

Role: logic; passive, and its records are lost when the process ends.

A head's directory may be restored from a backup or with a machine, or be copied and started twice. The identity is then
valid, but later promises are forgotten: the head could vote twice in a term, and it lacks writes that it acknowledged.
A head cannot detect this itself; peers that received its messages can.

Rules
- A head's term never decreases. Within a term, the entries that it acknowledged, or sent as leader, stay in its log.
  Both are durable before they are sent (`replica.py`), so a crash breaks neither. A head that returns with less is
  refused, and stops.
- Each process draws a `boot` number at startup. If two numbers keep replacing each other, two processes share one
  identity. Once or twice is no proof: a dead process's `Hello` may have been delayed.

A copy goes undetected if all peers that knew the head have restarted, or if it meets only peers that did not know it.
So a directory must not be copied, as `docs/heads.md` says.

Rejected: keeping this in the journal (an extra sync for each message with news); a start counter in the directory (a
supervisor that keeps restarting an old copy overtakes it).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from ftray.gcs.raft.messages import Ack, Append, Hello, TermMessage

if TYPE_CHECKING:
    from ftray.gcs.raft.log import RaftLog

BOOTS_KEPT = 16
RETURNS_MAX = 3
"""How often each of two processes may replace the other."""


class _Known(msgspec.Struct, eq=False):
    boot: int
    term: int = 0
    index: int = 0
    """The last entry that it must have while it stays in that term."""
    boots: dict[int, int] = {}
    """Earlier boot numbers, latest last, and how often each has returned."""
    returns: int = 0
    """How often the current one has returned."""


class RollbackDetector:
    """The highest term, index and boot numbers seen from each head, by id."""

    def __init__(self, raft_log: RaftLog) -> None:
        self._log = raft_log
        self._known: dict[bytes, _Known] = {}

    def on_message(self, peer: bytes, message: TermMessage) -> None:
        """Records a member's message."""
        known = self._known.get(peer)
        if known is None or message.term < known.term:
            return
        if message.term > known.term:
            known.term = message.term
            known.index = 0
        if type(message) is Append:
            known.index = max(known.index, message.previous_index + len(message.entries))
        elif type(message) is Ack and message.success and message.term == self._log.term:
            known.index = max(known.index, message.next_index - 1)

    def rejection_reason(self, hello: Hello) -> str:
        """Why this `Hello` contradicts the head's earlier messages; '' if it does not."""
        known = self._known.get(hello.replica_id)
        if known is None or hello.boot == known.boot:
            return ""  # same process: a Hello on a second link may be older than messages on the first
        who = f"replica {hello.replica_id.hex()} at {hello.endpoint}"
        if known.returns >= RETURNS_MAX and known.boots.get(hello.boot, 0) >= RETURNS_MAX:
            return (
                f"{who} runs twice: two processes have the same identity, because a directory was copied. Stop one of "
                "them, and let it join with an empty directory of its own (ftray heads add)"
            )
        if hello.boot in known.boots:
            return ""  # an earlier process's messages may also arrive out of order
        if hello.term < known.term or (hello.term == known.term and hello.last_index < known.index):
            return (
                f"{who} has term {hello.term} and {hello.last_index} entries, but earlier reported term {known.term} "
                f"with {known.index} entries: its directory is an older copy, or its disk has lost writes, including "
                "votes and acknowledged entries. Start it with its latest directory; if that is lost, start it with an "
                "empty one as a new head (ftray start --head --address), and replace the old one (ftray heads replace)"
            )
        return ""

    def on_hello(self, hello: Hello) -> None:
        """Records an accepted `Hello`."""
        known = self._known.get(hello.replica_id)
        if known is None:
            known = self._known[hello.replica_id] = _Known(hello.boot)
        elif known.boot != hello.boot:
            returns = known.boots.pop(hello.boot, -1) + 1
            known.boots[known.boot] = known.returns
            known.boot = hello.boot
            known.returns = returns
            if len(known.boots) > BOOTS_KEPT:
                del known.boots[next(iter(known.boots))]
        if hello.term > known.term:  # it may never have acknowledged its entries
            known.term = hello.term
            known.index = 0
