"""Keeps a crash from spending the retries of the calls around its culprit.

Role: shell, under the runtime's lock. When a channel closes, the actor's raylet is asked which calls had started
(`store/start_marks.py`), and the others get their retries back. The rest ask the next incarnation for permits
(`actor_host/permits.py`). A caller asks for its next permit as soon as it has used one, so the actor alone decides how
long a call runs alone.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial

from ftray.base.wire.call_queries import AskCallPermit, EndCallPermit
from ftray.base.wire.messages import DeathCauseReply, GetDeathCause
from ftray.base.wire.reactor import Link
from ftray.owner.shell.rpc.peers import PeerChannel, Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.actor_calls import ActorCalls, Charges, PermitState
from ftray.store.start_marks import may_have_started

MARKS_WAIT_MS = 1_000.0


class CutOffCalls:
    def __init__(
        self, runtime: Runtime, raylet: RayletClient, peers: Peers, pump: Callable[[ActorCalls], None]
    ) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._peers = peers
        self._pump = pump
        self._numbers = itertools.count(1)

    def ask_what_started(self, calls: ActorCalls) -> None:
        """Follows `ActorCalls.lost`."""
        if (charges := calls.charges) is not None and not charges.is_asked:
            charges.is_asked = True
            node_id = b"" if charges.node_id == self._runtime.node_id else charges.node_id
            ask = partial(GetDeathCause, worker_id=charges.worker_id, node_id=node_id)
            self._raylet.request(ask, lambda reply, payload: self._on_marks(calls, charges, reply))
            # A silent node must not delay an actor that has failed over.
            self._runtime.reactor.call_later(MARKS_WAIT_MS, partial(self._on_marks, calls, charges, None))

    def _on_marks(self, calls: ActorCalls, charges: Charges, reply: DeathCauseReply | None) -> None:
        if self._runtime.closed:
            return
        marks = None if reply is None else reply.start_marks
        calls.refund(charges, lambda task_id: marks is None or may_have_started(marks, task_id))
        self._pump(calls)
        self._runtime.flush()

    def review(self, calls: ActorCalls) -> None:
        """Ends the permit whose call is no longer in flight, and asks for one if a call waits for it."""
        number = calls.take_ended_permit()
        if not calls.live or not (number or calls.permit is PermitState.WANTED):
            return
        channel = self._peers.link_to(calls.worker_id, calls.endpoint)
        if channel is None:
            return
        if number:
            self._peers.ask(channel, EndCallPermit(number), lambda answer: None)
        if calls.permit is PermitState.WANTED:
            calls.on_permit_asked()
            number = next(self._numbers)
            self._peers.ask(
                channel, AskCallPermit(number), partial(self._on_answer, calls, calls.link, channel, number)
            )
        if channel.link is not None:
            channel.link.flush()

    def _on_answer(
        self, calls: ActorCalls, link: Link, channel: PeerChannel, number: int, answer: bytes | None
    ) -> None:
        if self._runtime.closed or channel.worker_id in self._peers.dead:
            return
        if calls.link is link:
            calls.on_permit_answered(None if answer is None else number)
            self._pump(calls)
        elif answer is not None:
            self._peers.ask(channel, EndCallPermit(number), lambda answer: None)
        self._runtime.flush()
