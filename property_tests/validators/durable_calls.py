"""Checks that each call of a durable actor is where its state says, and that none is about to take effect twice.

The simulator and the property tests call it between two steps of the actor. It takes linear time.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ftray.features.durable.log.call_states import (
    AWAITING_RESEND,
    BLOCKED,
    COMMITTING,
    RAN,
    RECOVERED,
    ROLLED_BACK,
    RUNNING,
    SKIPPED,
    STAGED,
    CallState,
)
from ftray.features.durable.log.call_table import CallTable, IncomingCall
from ftray.features.durable.log.keyed_replies import is_retry
from ftray.features.durable.log.records import size_of


def check_calls(table: CallTable[Any]) -> None:
    """Raises AssertionError."""
    placed: set[IncomingCall] = set()
    for call, states, place in _places(table):
        _require(call.state in states, call, f"is among the {place}")
        _require(call not in placed, call, "is in two places")
        placed.add(call)
    _check_batch(table)
    _check_keys(table)
    _check_idempotency_keys(table)
    if not table.is_committing and (waiting := table.committing or table.staged):
        _require(False, waiting[0], "waits for a commit, but none is in flight")


def _places(table: CallTable[Any]) -> Iterator[tuple[IncomingCall, tuple[CallState, ...], str]]:
    """Each call that a container has, the states that this allows, and the container."""
    running = [call for call in table.batch[-1:] if call.state is RUNNING]
    yield from ((call, (RECOVERED,), "recovered calls") for call in table.recovered)
    yield from ((call, (RAN, SKIPPED), "finished calls of the batch") for call in table.batch if call not in running)
    yield from ((call, (RUNNING,), "running calls") for call in running)
    yield from ((call, (BLOCKED,), "blocked calls") for call in table.blocked.all() if call not in running)
    yield from ((call, (ROLLED_BACK,), "rolled back calls") for call in table.rolled_back)
    for calls in table.awaiting_resend.values():
        yield from ((call, (AWAITING_RESEND,), "calls that await a resend") for call in calls)
    yield from ((call, (STAGED,), "staged calls") for call in table.staged)
    yield from ((call, (COMMITTING,), "calls of the commit in flight") for call in table.committing)


def _check_batch(table: CallTable[Any]) -> None:
    keys = set()
    for call in (*table.recovered, *table.batch, *table.rolled_back):
        if call.caller and call.state is not SKIPPED:
            stored = table.log.replies.get(call.key)
            _require(
                stored is None or stored[0] != call.caller, call, "has a stored reply, and would take effect twice"
            )
            _require(call.key not in keys, call, "has the key of another call that is not staged")
            keys.add(call.key)
    replies_bytes = sum(size_of(call.reply) for call in table.batch if call.state is RAN and type(call.reply) is bytes)
    if table.batch_bytes < replies_bytes or (table.batch_bytes and not table.batch):
        raise AssertionError(f"the replies of a batch of {len(table.batch)} calls count as {table.batch_bytes} bytes")


def _check_keys(table: CallTable[Any]) -> None:
    log = table.log
    for call in table.recovered:
        _require(call.key in log.begun.items, call, "is not in the log as begun")
    for key, calls in table.awaiting_resend.items():
        if not calls:
            raise AssertionError(f"no call awaits the resend of {key.hex()}, but the table lists it")
        for call in calls:
            _require(call.key == key, call, "is listed under another key")
            _require(key not in log.replies, call, "waits for a reply that is stored")
    for key in table.reply_refs.keys() - log.replies.keys():
        raise AssertionError(f"the reply to {key.hex()} is no longer stored, but its references are kept")


def _check_idempotency_keys(table: CallTable[Any]) -> None:
    for call in table.batch:
        if call.stored_key and call.was_invoked and call.state is RAN:
            first = table.log.keyed.items.get(call.stored_key)
            _require(first is None or is_retry(first, call.message), call, "has run with a known idempotency key")
            _require(table.batch_keys.get(call.stored_key) is call, call, "shares its idempotency key in its batch")


def _require(condition: bool, call: IncomingCall, problem: str) -> None:
    if not condition:
        message = call.message
        raise AssertionError(f"the {call.state.name} durable call {message.task_id.hex()} ({message.method}) {problem}")
