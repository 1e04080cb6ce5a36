"""Sends the replies to tasks and actor calls.

Role: shell, in workers. A reply is held (`tasks/held_results.py`) until the references that its task keeps are
registered, and those that it returns are recorded.

Rule: when the exit decides what a successor takes over, the references of exactly those replies are handed off that
have been sent. It would keep those of an unsent reply for ever, and not know those of a later one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from ftray.base import system
from ftray.base.wire.messages import Message, PeerHello, Ref, TaskDone, TaskFailed, TaskReturns, TasksReturned
from ftray.base.wire.reactor import Link
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Waiter, block
from ftray.owner.tasks.held_results import Holds
from ftray.worker.execution.owned_state import OwnedState
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.state import Push, WorkerState
from ftray.worker.execution.task_events import TaskEvents

HANDOFF_WAIT_MS = 1_000.0
"""How long an exit waits for the acknowledgement of returned references. Without it a successor takes them over."""
SETTLE_POLL_MS = 100.0
MAX_CALLS = "its function has run max_calls times"


class ReplySender:
    """Queues replies on the task channels."""

    def __init__(
        self, runtime: Runtime, state: WorkerState, receiver: TaskReceiver, owned: OwnedState, events: TaskEvents
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._channels = receiver.reactor
        self._unanswered = receiver.unanswered
        self._owned = owned
        self._record_event = events.append if events.capacity else None
        self.deferred: dict[Any, tuple[Link, Message, Any]] = {}
        """By task and attempt; under the runtime's lock."""
        self._holds: dict[Any, Holds] = {}
        self._unsent: dict[Any, tuple[int, ...]] = {}
        """By task and attempt: the returns whose references are handed off, until the reply is sent."""
        self.awaited: dict[Any, Callable[[], None]] = {}
        """What to call when the references that a task has kept are registered."""

    def hand_off(self, message: Push, refs: Mapping[int, Sequence[Ref]], receiver: PeerHello) -> None:
        """Holds the references of these returns for the receiver, and makes the next reply wait until their objects
        would survive this worker. Under the runtime's lock."""
        if self._state.muted:
            return
        features = self._runtime.features
        token = (message.task_id, message.attempt)
        for index, inner in refs.items():
            self._runtime.table.hand_off((*token, index), [ref.object_id for ref in inner], receiver.worker_id)
        self._unsent[token] = tuple(refs)
        if rest := features.carry([x for inner in refs.values() for x in inner], receiver):
            release = self._holds_of(token).add()
            if not features.holds_back_references(rest, partial(self._release_late, release)):
                release()

    def _holds_of(self, token: Any) -> Holds:
        return self._holds.get(token) or self._holds.setdefault(token, Holds(partial(self._send_deferred, token)))

    def send(self, link: Link, message: Push, reply: Message, payload: bytes, held: bool) -> None:
        """Queues or defers a reply. `held`: the task was begun in the reference table, and is ended here."""
        state = self._state
        owned = self._owned
        if self._record_event is not None and type(reply) is not TasksReturned:
            push = replace(message, deps=()) if message.deps else message  # There may be ten thousand.
            failed = type(reply) is TaskFailed
            self._record_event((push, reply.work_us, failed, system.perf_counter(), system.get_ident()))  # type: ignore[attr-defined]
        if state.footprints and (footprint := state.footprints.pop(message.task_id, None)) is not None:
            if isinstance(reply, TaskDone):
                reply = TaskReturns(reply.task_id, reply.work_us, (), (len(payload),))
            if isinstance(reply, TaskReturns):
                reply.footprint = footprint
        if self._unanswered:
            self._unanswered.pop(id(message), None)
        if state.cancelled:
            state.cancelled.discard(message.task_id)
        if self.deferred and state.actor is None and getattr(reply, "exits", False):
            self.wait_for_deferred(0.0)  # after this reply the owner treats all unanswered tasks as unstarted
        if held:
            runtime = self._runtime
            token = (message.task_id, message.attempt)
            with runtime.lock:
                runtime.process_releases()
                if not owned.reported and owned.is_borrowed():
                    owned.report()
                self.deferred[token] = (link, reply, payload)
                holds = self._holds_of(token)
                if not runtime.table.end_task(token):
                    self.awaited[token] = partial(self._release_late, holds.add())
                runtime.flush()
                holds.release()
            return
        if owned.borrowed and not owned.reported:
            with self._runtime.lock:
                owned.report()
        with self._channels.lock:
            if not state.muted:  # `_queue`, inlined
                claims = self._receiver.claims
                if claims is not None and link is claims.link and self._receiver.pending:
                    claims.send(reply, payload)
                else:
                    link.send(reply, payload)

    def _queue(self, link: Link, reply: Message, payload: bytes) -> None:
        """Queues a reply, under the channels' lock. With no further task queued, the reply is written at once and needs
        no copy."""
        claims = self._receiver.claims
        if claims is not None and link is claims.link and self._receiver.pending:
            claims.send(reply, payload)
        else:
            link.send(reply, payload)

    def when_settled(self, then: Callable[[], None]) -> None:
        """Calls back when no task runs and all replies are written. Under the runtime's lock."""
        if self._state.running is not None or self.deferred or self._receiver.flush_nowait():
            self._runtime.reactor.call_later(SETTLE_POLL_MS, partial(self.when_settled, then))
        else:
            then()

    def mute(self) -> None:
        """Writes the replies so far, and gives up all others. Under the runtime's lock."""
        with self._channels.lock:
            self._state.muted = True
            self._channels.flush_dirty()
        for token in list(self._unsent):
            self._take_back(token)
        self._runtime.run_effects()

    def _take_back(self, token: Any) -> None:
        for index in self._unsent.pop(token, ()):
            self._runtime.table.handed_off((*token, index))

    def is_read(self, link: Link) -> bool:
        """Whether the caller would still read a reply on this channel."""
        return not (link.closed or self._state.calls_returned or self._state.muted)

    def _release_late(self, release: Callable[[], None]) -> None:
        """The main thread may be busy or asleep by now, so this sends the reply too."""
        release()
        self._receiver.flush_channels()

    def _send_deferred(self, token: Any) -> None:
        """Queues a reply, and releases the references in it if nobody will read it. Under the runtime's lock."""
        del self._holds[token]
        link, reply, payload = self.deferred.pop(token)
        with self._channels.lock:
            if not self._state.muted:
                self._queue(link, reply, payload)
            unread = not self.is_read(link)
        if unread and token in self._unsent:
            self._take_back(token)
            self._runtime.tick_soon()
        self._unsent.pop(token, None)

    def send_cancelled(self, link: Link, message: Push) -> None:
        """Replies to a task or call that was cancelled before it started."""
        self.send(link, message, TaskFailed(message.task_id, 0, cancelled=True), b"", False)

    def send_leaving(self, link: Link) -> None:
        """Tells the owner that this worker exits, and that no unanswered task has started."""
        self.wait_for_deferred(0.0)
        with self._channels.lock:
            link.send(TaskFailed(b"", 0, exits=True))
            self._channels.flush_dirty()

    def on_registered(self, token: Any) -> None:
        """The references that a task has kept are registered. Under the runtime's lock."""
        if (then := self.awaited.pop(token, None)) is not None:
            then()

    def wait_for_deferred(self, handoff_wait_ms: float = HANDOFF_WAIT_MS) -> None:
        """Before an exit, waits for the deferred replies, and briefly for the acknowledgement of returned references.

        A deferred reply waits for other processes, which either answer or are found dead.
        """
        reactor = self._runtime.reactor
        started_ms = reactor.now_ms()
        while self.deferred or self._runtime.table.handoffs:
            if not self.deferred and reactor.now_ms() - started_ms >= handoff_wait_ms:
                break
            block(reactor, Waiter(1), 0.005)
