"""The calls that a durable actor serves, from their arrival until their replies are acknowledged.

Role: pure. `CallTable` is the only code that changes a call's state (`call_states.py`), or stores and drops replies. A
change that `TRANSITIONS` does not list is a bug in ftray.

A record stands for one delivery of a call. Deliveries of the same call have the same *key*. Three methods make a call
take effect once: `admit` looks its key up, `stage` stores its reply under the key in the same change of the log as its
effect, and `forget` drops that reply when no delivery can follow.

Different calls may have the same *idempotency key*, which the user gives. `stage` also stores the reply of the first
under that (`keyed_replies.py`), and `admit` skips the others, unless they retry its error.

Threads: the actor's main thread moves calls until they are staged, and needs no lock for that unless a method says so.
From then on, any thread moves them under the runtime's lock. Other threads may read `batch` under that lock.

Rejected: a record for each answered call (the log has to store its reply anyway, and that entry would be a second
authority); an index by task id (only a cancellation searches, and every call would pay for the index).
"""

from __future__ import annotations

import enum
import sys
from collections import deque
from collections.abc import Container, Iterable
from typing import Any

from msgspec import Struct

from ftray.base.ids import NO_CALLER, CallerId, CallKey
from ftray.base.wire.durable_calls import KEY_MARK, with_key
from ftray.base.wire.messages import PushActorTask
from ftray.features.durable.log.blocked import BlockedCalls
from ftray.features.durable.log.call_states import (
    ANSWERED,
    ARRIVED,
    AWAITING_RESEND,
    BLOCKED,
    COMMITTING,
    ENDED,
    RAN,
    RECOVERED,
    ROLLED_BACK,
    RUNNING,
    SKIPPED,
    STAGED,
    TRANSITIONS,
    CallState,
)
from ftray.features.durable.log.keyed_replies import KeyedReplies, is_retry, stored_key
from ftray.features.durable.log.records import DurableLog, Reply, size_of

ALONE_FROM_ATTEMPT = 2
"""A call that crashes have cut off this many times runs alone, so that a further crash can be blamed on it."""
EVICTED_BYTES_MIN = 1024


class IncomingCall(Struct, eq=False):
    """One delivery of a call. The shell's subclass adds the channel that carried it."""

    message: PushActorTask
    payload: Any
    caller: CallerId
    """Whom the reply is stored for. `NO_CALLER` if it is not stored."""
    key: CallKey = CallKey(b"")
    """What the reply is stored under. `CallTable.admit` sets it."""
    state: CallState = ARRIVED
    from_log: bool = False
    """The call was recovered from the log, and has no channel."""
    reply: bytes | Reply = b""
    refs: list[Any] | None = None
    """The references in the reply."""
    idempotency_key: str = ""
    stored_key: bytes = b""
    """The form of `idempotency_key` in the log."""
    was_invoked: bool = False
    """Whether the method was called. A call that fails before that, for its arguments, does not use up its key."""


class Admission(enum.Enum):
    """What the shell must do with a call that has arrived."""

    RUN = enum.auto()
    RUN_ALONE = enum.auto()
    REPEAT_REPLY = enum.auto()
    """The call is a duplicate, and `admit` has given it the stored reply."""
    REPEAT_KEYED_REPLY = enum.auto()
    """The log has the call's idempotency key."""
    STAGE_FIRST = enum.auto()
    """A call of the batch has the same idempotency key, and may yet be rolled back. Stage it, and ask again."""
    AWAIT_RESEND = enum.auto()
    REFUSE = enum.auto()
    """The call may have had its effect, and the reply was dropped with its caller."""


RUN: Admission = Admission.RUN


class IllegalMoveError(AssertionError):
    def __init__(self, call: IncomingCall, state: CallState) -> None:
        super().__init__(
            f"the durable call {call.message.task_id.hex()} ({call.message.method}) cannot go from {call.state.name} "
            f"to {state.name}. This is a bug in ftray; please report it"
        )


def _move(call: IncomingCall, state: CallState) -> None:
    if state not in TRANSITIONS[call.state]:
        raise IllegalMoveError(call, state)
    call.state = state


def _move_all(calls: Iterable[IncomingCall], state: CallState) -> None:
    """Does what `_move` does, without a Python call for each item of a batch."""
    for call in calls:
        if state not in TRANSITIONS[call.state]:
            raise IllegalMoveError(call, state)
        call.state = state


def _take_idempotency_key(call: IncomingCall) -> None:
    message = call.message
    method, _, key = message.method.partition(KEY_MARK)  # `split_key`, inlined
    message.method = sys.intern(method)
    call.idempotency_key = key
    call.stored_key = stored_key(key)


class CallTable[C: IncomingCall]:
    """`read_only` has the names of the actor's read-only methods. The shells read the attributes, and change none."""

    def __init__(self, log: DurableLog, read_only: Container[str], keyed: KeyedReplies | None = None) -> None:
        self.log = log
        self.keyed = keyed or KeyedReplies(log)
        self.read_only = read_only
        self.recovered: deque[C] = deque()
        self.batch: list[C] = []
        """The calls that the next staging takes, RAN or SKIPPED, in order. A RUNNING call is the last."""
        self.batch_keys: dict[bytes, C] = {}
        """The calls of the batch whose replies the next staging stores under their idempotency keys."""
        self.batch_bytes = 0
        """An upper bound on the size of the batch's replies."""
        self.blocked: BlockedCalls[C] = BlockedCalls()
        """A blocked call keeps its place and its deadline while it is RUNNING again."""
        self.rolled_back: deque[C] = deque()
        self.awaiting_resend: dict[CallKey, list[C]] = {}
        self.staged: list[C] = []
        self.committing: list[C] = []
        self.is_committing = False
        """Whether a commit is in flight. It need not cover any call."""
        self.reply_refs: dict[CallKey, list[Any]] = {}
        """The references in the stored replies."""

    # --- arriving ----------------------------------------------------------------------------------------------------

    def recover(self, call: C, key: CallKey) -> None:
        """Adds a call that the log names as begun."""
        call.key = key
        call.state = RECOVERED
        call.from_log = True
        if KEY_MARK in call.message.method:
            _take_idempotency_key(call)
        self.recovered.append(call)

    def adopt_reply_refs(self, reply_refs: dict[CallKey, list[Any]]) -> None:
        """Takes the references in the replies of a restored log."""
        self.reply_refs = reply_refs

    def admit(self, call: C, sender: CallerId) -> Admission:
        """Decides what becomes of a call that the process `sender` has delivered. The call stays ARRIVED."""
        message = call.message
        call.key = CallKey(message.key or message.task_id)
        if KEY_MARK in message.method:
            _take_idempotency_key(call)
        # A durable caller's key is the same from each of its incarnations, and from their successors.
        stored = self.log.reply(None if message.key else sender, call.key)
        if stored is not None:
            call.caller = sender
            call.reply = stored
            return Admission.REPEAT_REPLY
        # A successor repeats the calls of a crashed caller, on a channel that names no caller.
        is_from_successor = message.rerun or (message.attempt and not call.caller)
        if call.stored_key:
            if call.stored_key in self.batch_keys:
                return Admission.STAGE_FIRST
            first = self.log.keyed.items.get(call.stored_key)
            if first is not None and ((is_from_successor and not message.key) or not is_retry(first, message)):
                return Admission.REPEAT_KEYED_REPLY
        if is_from_successor and message.method not in self.read_only:
            return Admission.AWAIT_RESEND if message.key else Admission.REFUSE
        return RUN if message.attempt < ALONE_FROM_ATTEMPT else Admission.RUN_ALONE

    def stage_duplicate(self, call: C) -> None:
        """Stages a call that has its stored reply. Under the lock."""
        _move(call, STAGED)
        call.refs = self.reply_refs.get(call.key)
        self.staged.append(call)

    def await_resend(self, call: C) -> None:
        """Keeps a call until a reply is stored under its key. Under the lock."""
        _move(call, AWAITING_RESEND)
        self.awaiting_resend.setdefault(call.key, []).append(call)

    def end_awaiting(self, key: CallKey) -> list[C]:
        """Ends and returns the calls that wait for a resend that will not come. Under the lock."""
        calls = self.awaiting_resend.pop(key, [])
        _move_all(calls, ENDED)
        return calls

    # --- running -----------------------------------------------------------------------------------------------------

    def start(self, call: C) -> None:
        before = call.state
        _move(call, RUNNING)
        self.batch.append(call)  # First, so that `started_ids` finds a call that was rolled back at any moment.
        if before is not ARRIVED:
            self._leave_queue(call, before)

    def on_returned(self, call: C, large_bytes: int) -> None:
        """Records that the running call has its reply. `large_bytes` is the size of the values that it leaves out."""
        _move(call, RAN)
        self.batch_bytes += size_of(call.reply) + large_bytes
        if call.stored_key and call.was_invoked:
            self.batch_keys[call.stored_key] = call
        if self.blocked.methods:
            self._unblock(call)

    def block(self, call: C, deadline_s: float | None) -> C | None:
        """Blocks the running call. Returns an earlier delivery of it that was blocked, which has ended instead."""
        _move(call, BLOCKED)
        self.batch.pop()
        task_id = call.message.task_id
        superseded = self.blocked.get(task_id)
        if superseded is call:
            return None
        if superseded is not None:
            self.drop(superseded)
        self.blocked.add(task_id, call.message.method, call, deadline_s)
        return superseded

    def drop(self, call: C) -> None:
        """Ends a running or blocked call that has changed nothing. No reply is stored."""
        if call.state is RUNNING:
            self.batch.pop()
        elif call.state is not BLOCKED:
            raise IllegalMoveError(call, ENDED)
        call.state = ENDED
        if call.stored_key:  # The same message may be admitted again.
            call.message.method = with_key(call.message.method, call.idempotency_key)
        if self.blocked.methods:
            self._unblock(call)

    def skip(self, call: C, reply: bytes | Reply) -> None:
        """Adds a call to the batch with this reply, and without an effect."""
        before = call.state
        _move(call, SKIPPED)
        call.reply = reply
        is_other_running = bool(self.batch) and self.batch[-1].state is RUNNING
        self.batch.insert(len(self.batch) - is_other_running, call)
        self.batch_bytes += size_of(reply)
        self._leave_queue(call, before)
        self._unblock(call)

    def roll_back(self) -> list[C]:
        """Takes the calls that have run out of the batch, and returns them. Under the lock."""
        undone = [call for call in self.batch if call.state is not SKIPPED]
        _move_all(undone, ROLLED_BACK)
        self.rolled_back.extendleft(reversed(undone))
        self.batch = [call for call in self.batch if call.state is SKIPPED]
        self.batch_bytes = sum(size_of(call.reply) for call in self.batch)
        self.batch_keys.clear()
        return undone

    def _leave_queue(self, call: C, state: CallState) -> None:
        if state is RECOVERED:
            self.recovered.remove(call)
        elif state is ROLLED_BACK:
            self.rolled_back.remove(call)

    def _unblock(self, call: C) -> None:
        if self.blocked.get(call.message.task_id) is call:
            self.blocked.remove(call.message.task_id)

    # --- committing, under the lock ----------------------------------------------------------------------------------

    def stage(self) -> None:
        """Stores the replies of the batch. The shell puts its effect into the same change of the log."""
        for call in self.batch:
            if STAGED not in TRANSITIONS[call.state]:
                raise IllegalMoveError(call, STAGED)
            call.state = STAGED
            call.payload = None
            if call.caller:
                self.log.add_reply(call.caller, call.key, call.reply)
                if call.refs:
                    self.reply_refs[call.key] = call.refs
                if self.awaiting_resend:
                    self._stage_awaiting(call)
        if self.batch_keys:
            self.keyed.add(self.batch_keys)
            self.batch_keys.clear()
        self.staged += self.batch
        self.batch = []
        self.batch_bytes = 0

    def _stage_awaiting(self, resent: C) -> None:
        for call in self.awaiting_resend.pop(resent.key, ()):
            _move(call, STAGED)
            call.caller = resent.caller
            call.reply = resent.reply
            call.refs = resent.refs
            self.staged.append(call)

    def stage_read(self, call: C) -> None:
        """Stages the running call, which has changed nothing, without storing its reply."""
        _move(call, STAGED)
        self.batch.pop()
        call.payload = None
        call.caller = NO_CALLER
        self.staged.append(call)
        if self.blocked.methods:
            self._unblock(call)

    def begin_commit(self) -> None:
        """Records that a commit with all that is staged has left. No other commit may be in flight."""
        assert not self.is_committing, "a durable actor has one commit in flight at a time"
        _move_all(self.staged, COMMITTING)
        self.committing = self.staged
        self.staged = []
        self.is_committing = True

    def end_commit(self) -> list[C]:
        """Records that all state replicas have the commit. Returns its calls, which the shell answers in order."""
        calls = self.committing
        _move_all(calls, ANSWERED)
        self.committing = []
        self.is_committing = False
        return calls

    # --- stored replies, under the lock ------------------------------------------------------------------------------

    def forget(self, keys: list[CallKey]) -> list[Any]:
        """Drops the replies of calls that no caller will deliver again. Returns the references that were in them."""
        self.log.forget(keys)
        if not self.reply_refs:
            return []
        return [ref for key in keys for ref in self.reply_refs.pop(key, ())]

    def evict_replies(self, error: Reply) -> None:
        """Replaces the older half of the large replies to durable callers by an error, which still keeps their calls
        from running twice."""
        log = self.log
        durable = {caller for caller, address in log.callers.items() if address.channel}
        keys = [key for key, (to, reply) in log.replies.items() if to in durable and size_of(reply) > EVICTED_BYTES_MIN]
        for key in keys[: (len(keys) + 1) // 2]:
            log.replace_reply(key, error)

    def started_ids(self) -> list[bytes]:
        """The task ids of the unanswered calls that may have had an effect, or whose replies are on their way."""
        calls = (*self.committing, *self.staged, *self.rolled_back, *self.batch)
        return [call.message.task_id for call in calls]
