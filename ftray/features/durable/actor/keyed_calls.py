"""Answers the repetitions of calls with an idempotency key, and keeps the objects that their replies refer to.

Role: shell around `durable/log/keyed_replies.py`, in the actor's main thread and not under the lock unless noted.

A keyed reply outlasts its caller, so its references are kept like those of the state (`references.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.serialization.errors import error_payload
from ftray.exceptions import FtrayError, IdempotencyKeyError
from ftray.features.durable.actor.outcomes import Call
from ftray.features.durable.actor.references import LogReferences, Refs
from ftray.features.durable.log.call_table import CallTable
from ftray.features.durable.log.keyed_replies import misuse
from ftray.features.durable.log.records import Reply
from ftray.owner.shell.runtime.state import Runtime

log = logging.getLogger("ftray.durable")

SHARE_OF_STATE_BUDGET = 8
"""Large keyed replies may take this fraction of `held_state_bytes_max`."""

RefLoader = Callable[[bytes, bytes, str], Any]


class KeyedCalls:
    def __init__(self, runtime: Runtime, calls: CallTable[Call], references: LogReferences, class_name: str) -> None:
        self._runtime = runtime
        self._calls = calls
        self._replies = calls.keyed
        self._stored = calls.log.keyed.items
        self._references = references
        self._class_name = class_name
        self._refs: dict[bytes, Refs] = {}
        """The references in the replies, by stored key."""
        self._warned = False

    def repeat(self, call: Call) -> None:
        """Adds a call to the batch with the reply that is stored under its idempotency key."""
        first = self._stored[call.stored_key]
        message = call.message
        reply = first.reply
        problem = misuse(call.idempotency_key, (first.method, first.num_returns), (message.method, message.num_returns))
        if problem or reply is None:
            reply = Reply(error=error_payload(IdempotencyKeyError(problem or self._why_dropped(call))))
        elif type(reply) is Reply:
            reply = replace(reply, mro=())  # A retry for the exception would only get it again.
            call.refs = self._refs.get(call.stored_key)
        self._calls.skip(call, reply)

    def _why_dropped(self, call: Call) -> str:
        return (
            f"the call of {self._class_name}.{call.message.method} with the idempotency key {call.idempotency_key!r} "
            "has had its effect before, and was not repeated. The actor no longer has its result: it drops the oldest "
            "ones when they take an eighth of the setting held_state_bytes_max. Return smaller values, or raise that"
        )

    # --- staging -----------------------------------------------------------------------------------------------------

    def count_references(self) -> list[Call]:
        """Counts the references in the batch's keyed replies, and returns the calls that have some."""
        with_refs = [call for call in self._calls.batch_keys.values() if call.refs]
        for call in with_refs:
            self._references.add(call.refs or ())
        return with_refs

    def on_staged(self, with_refs: list[Call]) -> Refs:
        """Takes the result of `count_references`. Returns what to release after the next commit. Under the lock."""
        replies = self._replies
        replies.has_news = False
        if replies.has_expired and not self._warned:
            self._warn_of_expiry()
        unused = [ref for key in replies.released for ref in self._refs.pop(key, ())]
        replies.released.clear()
        for call in with_refs:
            stored = self._stored.get(call.stored_key)
            if stored is not None and stored.reply is call.reply:
                self._refs[call.stored_key] = call.refs or []
            else:  # A later call of its batch has displaced it.
                unused += call.refs or ()
        return self._references.remove(unused)

    def _warn_of_expiry(self) -> None:
        self._warned = True
        log.warning(
            "the durable actor %s has reached its limit of %s idempotency keys, and now forgets the oldest. A call "
            "that repeats a forgotten key takes effect again. If repetitions can come that late, raise the actor's "
            "option max_idempotency_keys",
            self._class_name,
            f"{self._replies.keys_max:,}",
        )

    # --- restoring ---------------------------------------------------------------------------------------------------

    def adopt(self, load: RefLoader) -> None:
        """Counts the references in the replies of a restored log. `load` gives them their ids in this incarnation."""
        replies = {key: x.reply for key, x in self._stored.items() if type(x.reply) is Reply and x.reply.refs}
        for key, reply in replies.items():
            stored = [ref for refs in reply.refs.values() for ref in refs]
            loaded = [load(ref.object_id, ref.owner, ref.endpoint) for ref in stored]
            is_renamed = any(new.binary() != old.object_id for new, old in zip(loaded, stored))
            if not is_renamed or self._rename(key, reply, load):
                self._refs[key] = loaded
                self._references.add(loaded)

    def _rename(self, key: bytes, reply: Reply, load: RefLoader) -> bool:
        """Pickles a reply again with the new ids of its references. Drops it and returns False if that fails."""
        try:
            values = {index: serialize(deserialize(reply.values[index], load)) for index in reply.refs}
        except FtrayError as error:
            log.warning("the durable actor %s has dropped the result of a keyed call: %s", self._class_name, error)
            with self._runtime.lock:
                self._replies.drop_reply(key)
            return False
        renamed = replace(reply, values=reply.values.copy(), refs={})
        for index, value in values.items():
            renamed.values[index] = value.to_bytes()
            renamed.refs[index] = tuple(ref.wire() for ref in value.refs)
        with self._runtime.lock:
            self._replies.replace_reply(key, renamed)
        return True
