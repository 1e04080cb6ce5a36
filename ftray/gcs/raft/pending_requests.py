"""A replica's pending requests and their replies.

Role: logic. Requests are collected between turns. Replies are collected during a turn, and `release` delivers them once
everything they depend on is durable.

Rules
- Every request gets one reply. An exception in a callback is logged and affects no other.
- A turn's changes are published before its results, so a caller with a result finds its effect in every watch.
- A fresh read is answered when a majority has acknowledged a message sent after the read arrived (its *round*). That
  proves that no other leader had been elected by then.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ftray.gcs.raft.membership import Table
from ftray.gcs.state.tables import Change, Code, Result

if TYPE_CHECKING:
    from ftray.gcs.replica import ChangeCallback, Confirmed, ReplyCallback
    from ftray.gcs.state.requests import Request

log = logging.getLogger("ftray.gcs")


TableChange = Callable[[Table], Table | str]

UNKNOWN = "leadership changed: the outcome is unknown"


class PendingRequests:
    """Request queues and callbacks."""

    def __init__(self, revision: Callable[[], int]) -> None:
        self.busy = False
        """A callback is running."""
        self.requests: list[tuple[Request, ReplyCallback]] = []
        self.table_requests: list[tuple[TableChange, ReplyCallback]] = []
        self.transfer_requests: list[tuple[bytes, ReplyCallback]] = []
        """Leadership transfers: the successor (empty: any) and the callback."""
        self.reads: list[Confirmed] = []
        """Fresh reads that have no round yet."""
        self.on_change: list[ChangeCallback] = []
        self.on_reset: list[Callable[[], None]] = []
        self.round = 0
        """The round on this leader's messages; fresh reads start a new one."""
        self._revision = revision
        self._waiting: dict[int, tuple[int, ReplyCallback]] = {}
        """By entry index: its term and callback."""
        self._reading: list[tuple[int, Confirmed]] = []
        self._answers: list[tuple[ReplyCallback, Result]] = []
        """Delivered by the next `release`; likewise `_confirmed`."""
        self._transferring: ReplyCallback | None = None
        """The callback of the transfer in progress."""
        self._confirmed: list[tuple[Confirmed, bool]] = []

    @property
    def pending(self) -> bool:
        """Whether a request has arrived since the last turn."""
        return bool(self.requests or self.table_requests or self.reads or self.transfer_requests)

    @property
    def has_waiters(self) -> bool:
        """Whether any request awaits a reply."""
        return self.pending or bool(self._waiting or self._reading)

    def take_requests(self) -> list[tuple[Request, ReplyCallback]]:
        taken, self.requests = self.requests, []
        return taken

    def take_table_requests(self) -> list[tuple[TableChange, ReplyCallback]]:
        taken, self.table_requests = self.table_requests, []
        return taken

    def take_transfer_requests(self) -> list[tuple[bytes, ReplyCallback]]:
        taken, self.transfer_requests = self.transfer_requests, []
        return taken

    # --- within a turn ------------------------------------------------------------------------------------------------

    def wait(self, index: int, term: int, reply: ReplyCallback) -> None:
        """Replies when this index is applied, with this entry or another."""
        self._waiting[index] = (term, reply)

    def applied(self, index: int, term: int, result: Result) -> None:
        """Records an entry's result."""
        known = self._waiting.pop(index, None)
        if known is not None:
            if known[0] == term:
                self.queue_result(known[1], result)
            else:
                self.answer(known[1], Code.NOT_LEADER, UNKNOWN)

    def queue_result(self, reply: ReplyCallback, result: Result) -> None:
        self._answers.append((reply, result))

    def answer(self, reply: ReplyCallback, code: Code, message: str) -> None:
        self.queue_result(reply, Result(code, message, self._revision()))

    @property
    def transferring(self) -> bool:
        """Whether a caller waits for a leadership transfer."""
        return self._transferring is not None

    def wait_for_leader(self, reply: ReplyCallback) -> None:
        self._transferring = reply

    def on_transfer_ended(self, code: Code, message: str) -> None:
        """Records the result of the transfer."""
        reply, self._transferring = self._transferring, None
        if reply is not None:
            self.answer(reply, code, message)

    def begin_reads(self) -> bool:
        """On the leader: assigns a round to fresh reads. Returns whether any need the peers' confirmation."""
        if not self.reads:
            return False
        self.round += 1
        self._reading += [(self.round, each) for each in self.reads]
        self.reads = []
        return True

    def end_reads(self, reached: int) -> None:
        """A majority has acknowledged that round."""
        self._confirmed += [(confirmed, True) for round, confirmed in self._reading if round <= reached]
        self._reading = [each for each in self._reading if each[0] > reached]

    def refuse_reads(self) -> None:
        """Fails all reads: this replica does not lead."""
        reads = [*self.reads, *(each for _, each in self._reading)]
        self.reads = []
        self._reading = []
        for confirmed in reads:
            self._call(partial(confirmed, False))

    def fail_waiting(self, message: str) -> None:
        """Fails requests that wait for an entry; their outcome is unknown."""
        waiting, self._waiting = self._waiting, {}
        for _, reply in waiting.values():
            self._refuse(reply, Code.NOT_LEADER, message)

    def refuse(self, code: Code, message: str) -> None:
        """Rejects the requests received since the last turn."""
        for _, reply in [*self.take_requests(), *self.take_table_requests(), *self.take_transfer_requests()]:
            self._refuse(reply, code, message)
        self.refuse_reads()

    def _refuse(self, reply: ReplyCallback, code: Code, message: str) -> None:
        """Replies at once: a rejection needs nothing durable."""
        self._call(partial(reply, Result(code, message, self._revision())))

    # --- after it -----------------------------------------------------------------------------------------------------

    def release(self, changes: Sequence[Change] = ()) -> None:
        """Delivers changes, results and confirmations."""
        if changes:
            for callback in tuple(self.on_change):
                self._call(partial(callback, changes))
        answers, self._answers = self._answers, []
        for reply, result in answers:
            self._call(partial(reply, result))
        confirmed, self._confirmed = self._confirmed, []
        for read, fresh in confirmed:
            self._call(partial(read, fresh))

    def reset(self) -> None:
        """Announces that the state was replaced."""
        for callback in tuple(self.on_reset):
            self._call(callback)

    def close(self, message: str) -> None:
        """Fails every request. Unreleased results fail too, since they may not be durable."""
        self._answers = [(reply, Result(Code.NOT_LEADER, message, self._revision())) for reply, _ in self._answers]
        self._confirmed = [(confirmed, False) for confirmed, _ in self._confirmed]
        self.on_transfer_ended(Code.NOT_LEADER, message)
        self.fail_waiting(message)
        self.refuse(Code.NOT_LEADER, message)
        self.release()

    def _call(self, callback: Callable[[], object]) -> None:
        self.busy = True
        try:
            callback()
        except Exception:
            log.exception("a callback of the GCS replica failed")
        finally:
            self.busy = False
