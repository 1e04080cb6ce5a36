"""Keeps a crash or a lost node from spending the retries of calls that are not at fault.

Role: shell, under the runtime's lock. When a channel closes, the actor's raylet is asked which calls had started
(`store/start_marks.py`), and the others get their retries back. The rest ask the next incarnation for permits
(`actor_host/permits.py`). A caller asks for its next permit as soon as it has used one, so the actor alone decides how
long a call runs alone.

A lost node is paid from a budget of its own, as for tasks. It counts as a crash only for a call that has used up that
budget, or that appears to kill its nodes (`fatal_work.py`).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial

from ftray.base import system
from ftray.base.fatal_work import Loss, Losses
from ftray.base.wire.call_queries import AskCallPermit, EndCallPermit
from ftray.base.wire.messages import DeathCauseReply, GetDeathCause
from ftray.base.wire.reactor import Link
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.owner.shell.rpc.peers import PeerChannel, Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.actor_calls import ActorCalls, Charges, PermitState
from ftray.owner.tasks.records import TaskRecord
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
        if (charges := calls.charges) is not None and charges.loss is None:
            ran_ms = (system.wall_time() - calls.busy_since_s) * 1000.0
            charges.loss = Loss(charges.node_id, self._runtime.reactor.now_ms(), ran_ms)
            node_id = b"" if charges.node_id == self._runtime.node_id else charges.node_id
            ask = partial(GetDeathCause, worker_id=charges.worker_id, node_id=node_id)
            self._raylet.request(ask, lambda reply, payload: self._on_marks(calls, charges, reply))
            # A silent node must not delay an actor that has failed over.
            self._runtime.reactor.call_later(MARKS_WAIT_MS, partial(self._on_marks, calls, charges, None))

    def _on_marks(self, calls: ActorCalls, charges: Charges, reply: DeathCauseReply | None) -> None:
        if self._runtime.closed:
            return
        marks = None if reply is None else reply.start_marks
        if not charges.is_answered:
            for task in calls.refund(charges, lambda task: marks is None or may_have_started(marks, task.task_id)):
                task.unstarted += 1
        self._pump(calls)
        self._runtime.flush()

    def on_restarted(self, calls: ActorCalls, cause: DeathCauseRecord | None) -> None:
        """The next incarnation is alive, and has got no call yet. `cause` is why the last one ended."""
        charges = calls.charges
        if charges is None or charges.loss is None:
            return
        # The record may come before the news of the node, and may name a later node on which no start succeeded.
        is_cause = cause is not None and (cause.what, cause.node_id) == ("node", charges.node_id.hex())
        if is_cause or self._runtime.state.node_deaths.time_of_death(charges.loss) is not None:
            calls.refund(charges, partial(self._pays_for, charges.loss))
            calls.charges = None

    def _pays_for(self, loss: Loss, task: TaskRecord) -> bool:
        """Counts the loss of a call's node. Returns whether it counts as a crash."""
        config = self._runtime.config
        deaths = self._runtime.state.node_deaths
        task.losses = task.losses or Losses()
        deaths.on_loss(task.losses, loss)
        is_fatal = deaths.evidence(task.losses, config.fatal_node_losses, 0) is not None
        return is_fatal or 0 <= config.task_node_retries < len(task.losses.attempts)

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
