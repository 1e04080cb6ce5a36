"""Puts the large results of a durable actor's calls into the object store of their caller's node.

Role: shell, in the actor's main thread and not under the lock.

A call never runs again, so its result must not be lost once the call is committed. It is therefore on the caller's
node before the commit, which has only its location. There it lasts as long as the caller, like a value in its memory.

Any other result is part of the stored reply: that of a durable caller, which needs it again on any node; that of a
repeated call, because an earlier incarnation may still store another value under its id; that of a call with an
idempotency key, which other callers may need; and one that finds no room.
"""

from __future__ import annotations

from functools import partial

from ftray.base.ids import return_id
from ftray.base.serialization.codec import Serialized
from ftray.base.wire.messages import PeerHello
from ftray.base.wire.store_messages import MoveResult
from ftray.exceptions import ObjectStoreFullError, OutOfDiskError
from ftray.features.durable.actor.callers import Callers
from ftray.features.durable.actor.outcomes import Call
from ftray.features.durable.log.records import Reply
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime


class LargeResults:
    def __init__(self, runtime: Runtime, objects: ObjectAccess, raylet: RayletClient, callers: Callers) -> None:
        self._runtime = runtime
        self._objects = objects
        self._raylet = raylet
        self._callers = callers

    def store(self, call: Call) -> int:
        """Completes the call's reply with the values in `call.large`. Returns the bytes that it has stored."""
        large = call.large or {}
        call.large = None
        reply = call.reply
        message = call.message
        assert isinstance(reply, Reply)
        needs_log = message.attempt or message.key or message.rerun or call.stored_key
        may_store = not needs_log and self._callers.is_served(call.link)
        for index, value in large.items():
            if may_store and self._store(return_id(message.task_id, index), value, call.link.peer):
                reply.stored[index] = call.link.peer.node_id, value.size
            else:
                reply.values[index] = value.to_bytes()
                may_store = False
        return sum(size for _, size in reply.stored.values())

    def _store(self, object_id: bytes, value: Serialized, caller: PeerHello) -> bool:
        runtime = self._runtime
        try:
            self._objects.write(object_id, value, caller.worker_id, False, caller.node_id)
        except ObjectStoreFullError, OutOfDiskError:
            return False
        if caller.node_id == runtime.node_id:
            return True
        move = partial(MoveResult, object_id=object_id, size=value.size, owner=caller.worker_id, node_id=caller.node_id)
        return bool(self._raylet.ask(move).moved)
