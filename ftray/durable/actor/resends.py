"""Keeps the calls of a crashed durable caller's successor until the caller's next incarnation has sent them again.

Role: shell, under the runtime's lock. The successor owns the former references to these calls' results. It may read a
stored reply, but must not make the call run.

Rule: a call waits for as long as its caller restarts, or its repetition is queued or running here. It is refused once
the caller is dead or parked. A call that was never committed is not sent again, and no incarnation knows of it. So a
call is also refused when one incarnation has been alive for `RESEND_WAIT_MS` without sending it.
"""

from __future__ import annotations

from functools import partial

from msgspec import Struct

from ftray.durable.actor.commits import Committer
from ftray.durable.actor.outcomes import Call
from ftray.durable.log.call_table import CallTable
from ftray.durable.log.records import Reply
from ftray.gcs.state.tables import ActorRecord, ActorState
from ftray.ids import CallKey
from ftray.worker.actor_host.host import READ_AHEAD_MAX
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.rpc.gcs_access import GcsAccess
from ftray.worker.runtime.state import Runtime

CHECK_MS = 5_000.0
RESEND_WAIT_MS = 60_000.0


class _Caller(Struct):
    since_ms: float
    """When it was last seen restarting, or its successor's latest call arrived."""
    incarnation: int = -1


class AwaitedResends:
    """`lost` is the reply to a call that will not be sent again."""

    def __init__(
        self,
        runtime: Runtime,
        receiver: TaskReceiver,
        gcs: GcsAccess,
        calls: CallTable[Call],
        commits: Committer,
        lost: Reply,
    ) -> None:
        self._reactor = runtime.reactor
        self._receiver = receiver
        self._gcs = gcs
        self._calls = calls
        self._commits = commits
        self._lost = lost
        self._callers: dict[bytes, _Caller] = {}

    def add(self, call: Call) -> None:
        self._calls.await_resend(call)
        actor_id = call.message.durable_caller
        if actor_id not in self._callers:
            self._reactor.call_later(CHECK_MS, partial(self._check, actor_id))
        self._callers[actor_id] = _Caller(self._reactor.now_ms())

    def _keys_of(self, actor_id: bytes) -> list[CallKey]:
        return [
            key for key, calls in self._calls.awaiting_resend.items() if calls[0].message.durable_caller == actor_id
        ]

    def _check(self, actor_id: bytes) -> None:
        if not self._keys_of(actor_id):
            del self._callers[actor_id]
        elif actor_id:
            self._gcs.actor(actor_id, partial(self._on_record, actor_id))
        else:  # 0.2.0 does not name the caller.
            self._decide(actor_id, has_ended=False)

    def _on_record(self, actor_id: bytes, record: ActorRecord | None) -> None:
        if self._reactor.closed:
            return
        caller = self._callers[actor_id]
        if record is not None and (record.state != ActorState.ALIVE or record.incarnation != caller.incarnation):
            caller.since_ms = self._reactor.now_ms()
            caller.incarnation = record.incarnation
        self._decide(actor_id, has_ended=record is None or record.state == ActorState.DEAD or bool(record.parked))

    def _decide(self, actor_id: bytes, has_ended: bool) -> None:
        if has_ended or self._reactor.now_ms() >= self._callers[actor_id].since_ms + RESEND_WAIT_MS:
            arrived = self._arrived_keys()
            for key in self._keys_of(actor_id):
                if key not in arrived:
                    self._commits.refuse_awaiting(key, self._lost)
            self._receiver.flush_channels()
        self._reactor.call_later(CHECK_MS, partial(self._check, actor_id))

    def _arrived_keys(self) -> set[bytes]:
        """The keys of the calls that have arrived and may yet store a reply."""
        receiver = self._receiver
        receiver.handle_events(READ_AHEAD_MAX)
        receiver.wake()  # This read has consumed the main thread's readiness event.
        waiting = {id(call.message) for calls in self._calls.awaiting_resend.values() for call in calls}
        return {message.key for _, message, _, _ in receiver.unanswered.copy().values() if id(message) not in waiting}
