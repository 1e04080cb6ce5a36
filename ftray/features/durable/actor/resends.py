"""Decides how long the successor of a crashed durable caller waits for the caller's next incarnation to resend a call.

Role: shell, under the runtime's lock. The successor owns the former references to the call's results. It may read the
stored reply, but must not make the call run. `AwaitedResends` is the callee's side, and `serve_forecasts` the caller's.

Every `CHECK_MS`, the callee reads the caller's record, and asks a live caller which calls it will send again:

| the caller | the successor's call |
| --- | --- |
| restarts, does not answer, or will send the call | waits without a limit |
| is dead or parked, or will never send the call | is refused |
| may send the call | is refused after `RESEND_WAIT_MS`, and told so |

A caller *may* send a call that left early, while it repeats the method that made the call. No evidence can tell whether
the method will make the call again, and the method may itself be waiting for the successor's result.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec import Struct

from ftray.base.ids import CallKey
from ftray.base.serialization.errors import error_payload
from ftray.base.wire.messages import ActorCreation
from ftray.base.wire.peer_messages import PeerHello, PeerQuery
from ftray.exceptions import ActorUnavailableError
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.actor.outbox import Outbox
from ftray.features.durable.actor.outcomes import Call
from ftray.features.durable.log.call_table import CallTable
from ftray.features.durable.log.outgoing_calls import Forecast
from ftray.features.durable.log.records import Reply
from ftray.gcs.state.tables import ActorRecord, ActorState
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.actor_host.host import READ_AHEAD_MAX
from ftray.worker.execution.receiver import TaskReceiver

CHECK_MS = 5_000.0
RESEND_WAIT_MS = 60_000.0
"""How long a call waits for a resend that its caller can neither promise nor rule out."""
LOST_WITH_CALLER = "the reply to a call was lost with its caller, and repeating the call could apply it twice"


class WillResend(PeerQuery):
    """Asks a durable actor whether it will send these calls again. The answer has one `Forecast` byte for each key."""

    what = "will_resend"
    keys: list[bytes]


def serve_forecasts(peers: Peers, outbox: Outbox, commits: Committer) -> None:
    """Answers `WillResend` for the durable actor in this process."""

    def on_query(peer: PeerHello, query: WillResend, reply: Callable[[bytes], None]) -> None:
        if outbox.confirmed:
            reply(bytes(outbox.forecast(query.keys)))
        else:  # The next incarnation could still find a later commit than this one has found.
            commits.commit_then(partial(on_query, peer, query, reply))

    peers.serve(WillResend, on_query)


def unavailable(spec: ActorCreation, why: str) -> Reply:
    """The reply that fails a call with `ActorUnavailableError`."""
    return Reply(error=error_payload(ActorUnavailableError(why, spec.task_id, spec.class_name)))


class _Incarnation(Struct):
    """What the callee knows about one incarnation of a caller."""

    worker_id: bytes = b""
    is_asked: bool = False
    """Whether a query is on its way."""
    uncertain_since_ms: dict[CallKey, float] = {}


class AwaitedResends:
    def __init__(
        self,
        runtime: Runtime,
        spec: ActorCreation,
        receiver: TaskReceiver,
        gcs: GcsAccess,
        peers: Peers,
        calls: CallTable[Call],
        commits: Committer,
        outbox: Outbox,
    ) -> None:
        self._runtime = runtime
        self._reactor = runtime.reactor
        self._spec = spec
        self._receiver = receiver
        self._gcs = gcs
        self._peers = peers
        self._calls = calls
        self._commits = commits
        self._outbox = outbox
        self._callers: dict[bytes, _Incarnation] = {}
        """By actor id: the latest known incarnation of each caller that has a timer."""

    def add(self, call: Call) -> None:
        self._calls.await_resend(call)
        actor_id = call.message.durable_caller
        if actor_id not in self._callers:
            self._callers[actor_id] = _Incarnation()
            self._reactor.call_later(CHECK_MS, partial(self._check, actor_id))

    def _check(self, actor_id: bytes) -> None:
        """Lists the keys before it reads the record, so that the record is not older than any of them."""
        awaiting = self._calls.awaiting_resend.items()
        keys = [key for key, calls in awaiting if calls[0].message.durable_caller == actor_id]
        if keys:
            self._gcs.actor(actor_id, partial(self._on_record, actor_id, keys))
        else:
            del self._callers[actor_id]

    def _on_record(self, actor_id: bytes, keys: list[CallKey], record: ActorRecord | None) -> None:
        if self._reactor.closed:
            return
        if record is None or record.state == ActorState.DEAD or record.parked:
            self._refuse(keys, LOST_WITH_CALLER)
        elif record.state == ActorState.ALIVE:
            if self._callers[actor_id].worker_id != record.worker_id:
                self._callers[actor_id] = _Incarnation(record.worker_id)
            self._ask(self._callers[actor_id], record.endpoint, keys)
        self._reactor.call_later(CHECK_MS, partial(self._check, actor_id))

    def _ask(self, caller: _Incarnation, endpoint: str, keys: list[CallKey]) -> None:
        if caller.worker_id == self._runtime.worker_id:  # The actor has called itself.
            if self._outbox.confirmed:
                self._on_answer(caller, keys, bytes(self._outbox.forecast(keys)))
        elif not caller.is_asked and (channel := self._peers.link_to(caller.worker_id, endpoint)) is not None:
            caller.is_asked = True
            self._peers.ask(channel, WillResend(list(keys)), partial(self._on_answer, caller, keys))
            self._runtime.flush()

    def _on_answer(self, caller: _Incarnation, keys: list[CallKey], answer: bytes | None) -> None:
        """`answer` is None if the link has closed."""
        caller.is_asked = False
        if answer is None or caller.worker_id in self._peers.dead or self._peers.has_crashed(caller.worker_id):
            return  # The next check asks again, perhaps another incarnation.
        now_ms = self._reactor.now_ms()
        forecasts = dict(zip(keys, answer))
        uncertain = [key for key in keys if forecasts.get(key) not in (Forecast.NEVER, Forecast.CERTAIN)]
        caller.uncertain_since_ms = {key: caller.uncertain_since_ms.get(key, now_ms) for key in uncertain}
        self._refuse([key for key in keys if forecasts.get(key) == Forecast.NEVER], LOST_WITH_CALLER)
        self._refuse(
            [key for key in uncertain if now_ms >= caller.uncertain_since_ms[key] + RESEND_WAIT_MS],
            f"the durable actor that made this call has restarted, and has not made the call again within the limit of "
            f"{RESEND_WAIT_MS / 1000:.0f} s. The call may still take effect. Ask that actor for a new reference",
        )

    def _refuse(self, keys: list[CallKey], why: str) -> None:
        """Fails the calls that await these keys, unless the resent call is already here."""
        if not keys:
            return
        arrived = self._arrived_keys()
        error = unavailable(self._spec, why)
        for key in keys:
            if key not in arrived:
                self._commits.refuse_awaiting(key, error)
        self._receiver.flush_channels()

    def _arrived_keys(self) -> set[bytes]:
        """The keys of the calls that have arrived and may yet store a reply."""
        receiver = self._receiver
        receiver.handle_events(READ_AHEAD_MAX)
        receiver.wake()  # This read has consumed the main thread's readiness event.
        waiting = {id(call.message) for calls in self._calls.awaiting_resend.values() for call in calls}
        return {message.key for _, message, _, _ in receiver.unanswered.copy().values() if id(message) not in waiting}
