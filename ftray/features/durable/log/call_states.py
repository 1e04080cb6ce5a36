"""The states of a call in the durable actor that serves it, and the legal changes between them.

Role: pure. `CallTable` is the only code that changes a state, and a validator of the tests checks that each call is
where its state says. docs/internals/durability.md says what a crash does to a call in each state.

Use the module's constants, and compare with `is`: reading a member from the enum class is slower.
"""

from __future__ import annotations

import enum
from typing import Final


class CallState(enum.IntEnum):
    ARRIVED = enum.auto()
    """Transient: the main thread has taken the call from the worker's queue, and decides what to do with it."""
    RECOVERED = enum.auto()
    """The log names the call as begun by an earlier incarnation. It runs again before any call that arrives."""
    RUNNING = enum.auto()
    """The call's method is running, or has just returned."""
    BLOCKED = enum.auto()
    """The method has changed nothing, and runs again when other calls may have changed the state (`blocked.py`)."""
    RAN = enum.auto()
    """The call has its reply. Its effect is in the instance, but not yet in the log."""
    ROLLED_BACK = enum.auto()
    """The state after the call's batch could not be saved, so the instance was rebuilt without its effect."""
    SKIPPED = enum.auto()
    """The call has no effect, and is staged with the current batch. Its reply is an error, a timeout, or that of the
    first call with its idempotency key."""
    AWAITING_RESEND = enum.auto()
    """The successor of a crashed durable caller asks for a reply that does not exist yet. The call must not run."""
    STAGED = enum.auto()
    """The call's effect and reply are in the log, and wait for the next commit."""
    COMMITTING = enum.auto()
    """The commit that covers the call is on its way to the state replicas."""
    ANSWERED = enum.auto()
    """The reply is committed and sent. Only its entry in `DurableLog.replies` remains, which survives a crash."""
    ENDED = enum.auto()
    """The actor keeps nothing of the call."""


ARRIVED: CallState = CallState.ARRIVED
RECOVERED: CallState = CallState.RECOVERED
RUNNING: CallState = CallState.RUNNING
BLOCKED: CallState = CallState.BLOCKED
RAN: CallState = CallState.RAN
ROLLED_BACK: CallState = CallState.ROLLED_BACK
SKIPPED: CallState = CallState.SKIPPED
AWAITING_RESEND: CallState = CallState.AWAITING_RESEND
STAGED: CallState = CallState.STAGED
COMMITTING: CallState = CallState.COMMITTING
ANSWERED: CallState = CallState.ANSWERED
ENDED: CallState = CallState.ENDED

TRANSITIONS: Final[dict[CallState, dict[CallState, str]]] = {
    ARRIVED: {
        RUNNING: "no stored reply",
        STAGED: "duplicate of a call with a stored reply",
        AWAITING_RESEND: "from a durable caller's successor",
        SKIPPED: "known idempotency key, from another successor, or crashed too often",
    },
    RECOVERED: {RUNNING: "its turn", SKIPPED: "crashed too often"},
    RUNNING: {
        RAN: "returned or raised",
        BLOCKED: "cannot proceed",
        STAGED: "read-only, without a lease",
        ENDED: "read-only under a lease, or an argument is lost",
    },
    BLOCKED: {RUNNING: "another call has run", SKIPPED: "timed out", ENDED: "cancelled, or its channel is gone"},
    RAN: {STAGED: "state saved", ROLLED_BACK: "state cannot be saved"},
    ROLLED_BACK: {RUNNING: "other calls were in its batch", SKIPPED: "it was the only one"},
    SKIPPED: {STAGED: "with its batch"},
    AWAITING_RESEND: {STAGED: "the resent call is staged", ENDED: "no resend will come"},
    STAGED: {COMMITTING: "a commit begins"},
    COMMITTING: {ANSWERED: "all state replicas have it"},
    ANSWERED: {ENDED: "acknowledged, caller dead, or reply not stored"},
    ENDED: {},
}
"""From each state: the next ones, and what leads there."""
