"""Gives callers permits for their retries, and holds other calls back meanwhile.

Role: shell around `permit_queue.py`, in the actor's worker. Its state changes under the channels' lock. It
samples what the actor is doing while permits are wanted, so calls pay nothing for it at other times.
"""

from __future__ import annotations

from ftray.base.wire.call_queries import AskCallPermit, EndCallPermit
from ftray.base.wire.messages import PeerHello
from ftray.base.wire.reactor import Alarm
from ftray.owner.shell.rpc.peers import Peers, Reply
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.actor_host.permit_queue import CallPermits, Load, Permit, Phase
from ftray.worker.execution.receiver import Item, TaskReceiver, Termination
from ftray.worker.execution.replies import ReplySender
from ftray.worker.execution.state import WorkerState

SAMPLE_MS = 5.0


class PermitService:
    def __init__(
        self, runtime: Runtime, state: WorkerState, receiver: TaskReceiver, replies: ReplySender, peers: Peers
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._replies = replies
        self._permits = CallPermits()
        self._answers: dict[Permit, Reply] = {}
        self._seen_call = b""
        """The last call that is known to have reached the actor's mode."""
        self._alarm = Alarm(runtime.reactor, self._sample)
        peers.serve(AskCallPermit, self._on_asked)
        peers.serve(EndCallPermit, self._on_ended)

    def _on_asked(self, peer: PeerHello, query: AskCallPermit, reply: Reply) -> None:
        if self._state.actor is None:
            reply(None)
            return
        permit = Permit(peer.worker_id, query.number)
        with self._receiver.reactor.lock:
            if permit not in self._answers:
                self._permits.ask(permit)
            self._answers[permit] = reply
        self._advance(0.0)

    def _on_ended(self, peer: PeerHello, query: EndCallPermit, reply: Reply) -> None:
        reply(b"")
        with self._receiver.reactor.lock:
            self._permits.end(Permit(peer.worker_id, query.number))
            self._release_if_open()
        self._advance(0.0)

    def _sample(self) -> None:
        self._advance(SAMPLE_MS)
        self._runtime.flush()

    def _advance(self, elapsed_ms: float) -> None:
        if not self._permits.wanted or self._state.exit_reason:
            return
        with self._receiver.reactor.lock:
            granted = self._permits.advance(self._load(), elapsed_ms)
            if elapsed_ms:
                self._seen_call = self._receiver.last_taken
            self._receiver.enqueue = self._admit
            self._release_if_open()
        if granted is not None:
            self._answers.pop(granted)(b"")
        self._alarm.set(SAMPLE_MS)

    def _load(self) -> Load:
        actor = self._state.actor
        spec = self._state.creation
        receiver = self._receiver
        assert actor is not None and spec is not None
        # A call that has just left the receiver's queue may not be listed by the mode yet.
        has_calls = bool(receiver.pending) or actor.has_queued or receiver.last_taken != self._seen_call
        running = set(actor.running())
        has_replies = bool(self._replies.deferred) or any(link.out for link in receiver.reactor.links.values())
        slots = spec.max_concurrency + sum(spec.concurrency_groups.values())
        return Load(running, has_calls or has_replies, len(running) >= slots)

    def _admit(self, item: Item) -> None:
        """Queues or holds what has arrived, in any thread."""
        receiver = self._receiver
        link, call = item[1] if isinstance(item[1], Termination) else item[:2]
        assert link is not None
        if call.attempt and self._permits.on_retry_arrived(link.peer.worker_id):
            self._seen_call = call.task_id
        elif not call.rerun:  # The running calls may need the result of a rerun.
            receiver.held.append(item)
            return
        for _ in range(len(receiver.held)):  # The calls of one channel keep their order.
            earlier = receiver.held.popleft()
            (receiver.pending if earlier[0] is link else receiver.held).append(earlier)
        receiver.pending.append(item)

    def _release_if_open(self) -> None:
        receiver = self._receiver
        if self._permits.phase is Phase.OPEN and not self._state.exit_reason:
            receiver.enqueue = receiver.pending.append
            if receiver.held:
                receiver.pending.extend(receiver.held)
                receiver.held.clear()
                receiver.wake()
