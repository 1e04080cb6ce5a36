"""Migrates an actor off a draining node: it exits here and restarts elsewhere.

Role: shell, in the actor's worker. The actor finishes the calls that have started and returns the rest
(`CallsReturned`). Callers resend them to the new node without spending a retry. When time runs out, it returns all
calls and lists those that had started: only these may have had effects.

Rules: every open or opening channel is notified, and the process exits when the callers have disconnected. So no caller
mistakes the exit for a crash, whatever it sent meanwhile.

Rejected: refusing new connections (a caller could not tell that from a crash).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray import system
from ftray.wire.handshake import ROLE_TASK
from ftray.wire.messages import CallsReturned, ExitWorker
from ftray.wire.reactor import Link

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor

HANG_UP_S = 1.0
"""How long callers may take to disconnect: an interpreter may be busy."""


class Moving:
    """Returns an actor's calls to their callers during a drain."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self.answer: CallsReturned | None = None
        """The message that every caller gets from now on."""

    def asked(self, message: ExitWorker) -> None:
        """Handles the node's request to exit. From the loop, under the core's lock."""
        executor = self.executor
        if not message.now:
            with executor.reactor.lock:
                executor.pending.appendleft((None, message, b""))
            executor.wake()
            return
        owning = executor.replies.owning
        if not owning.said and owning.owns():
            owning.say()  # others hold its objects: the node must allow time for the transfer
        executor.exiting, executor.moves = executor.exiting or message.reason, message.moves
        begun: set[bytes] = set()
        with executor.reactor.lock:
            executor.pending.clear()
            if executor.actor is not None:
                executor.actor.drop_queued()
                begun.update(executor.actor.running())
            begun.add(executor.taken)
        if message.moves:
            self._tell(CallsReturned(begun=tuple(sorted(begun))))
        executor.ending.leave_now()

    def finish(self) -> None:
        """Returns the remaining calls once all started ones are answered. In the main thread."""
        executor = self.executor
        if self.answer is None:
            with executor.core.runtime.lock:
                self._tell(CallsReturned())
        deadline = system.monotonic() + HANG_UP_S
        while self._channels() and system.monotonic() < deadline:
            executor.reactor.poll(0.05)

    def greet(self, link: Link) -> None:
        """Notifies a newly connected caller if the actor is moving."""
        if self.answer is not None:
            link.send(self.answer)

    def _tell(self, answer: CallsReturned) -> None:
        executor = self.executor
        self.answer = answer
        for link in list(executor.core.runtime.reactor.links.values()):
            if link.incoming and link.role == ROLE_TASK and link.handshake is None:
                link.send(answer)
        executor.core.runtime.reactor.flush_dirty()
        with executor.reactor.lock:
            for link in self._channels():
                link.send(answer)
            executor.reactor.flush_dirty()

    def _channels(self) -> list[Link]:
        return [link for link in tuple(self.executor.reactor.links.values()) if link.incoming]
