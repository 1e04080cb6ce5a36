"""An actor whose node is drained: it ends here, and begins again elsewhere.

Role: shell, in the actor's worker. It finishes the calls that have begun. The others it hands back (`CallsReturned`),
so that their callers make them again when it lives on another node, at the price of no retry. When there is no time
left it hands back all, and says which had begun: only these may have done something.

Rules: each channel that is open gets the word, those that are just being opened too; the process ends when the callers
have hung up. So no caller takes the end for a crash, whatever it sent meanwhile.

Rejected: refusing new connections (a caller could not tell that from a crash).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray import system
from ftray.wire.handshake import ROLE_TASK
from ftray.wire.messages import CallsReturned, ExitWorker
from ftray.wire.reactor import Link

if TYPE_CHECKING:
    from ftray.worker.execution import Executor

HANG_UP_S = 1.0
"""How long callers may take to hang up: an interpreter may be busy."""


class Moving:
    """See the module."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self.answer: CallsReturned | None = None
        """What every caller is told from now on."""

    def asked(self, message: ExitWorker) -> None:
        """The node wants this actor or worker to go. From the loop, under the core's lock."""
        executor = self.executor
        if not message.now:
            with executor.reactor.lock:
                executor.pending.appendleft((None, message, b""))
            executor.wake()
            return
        owning = executor.replies.owning
        if not owning.said and owning.owns():
            owning.say()  # what runs has lent something: the node must allow time for the transfer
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
        """In the main thread, when all that had begun is answered: the callers have the other calls back."""
        executor = self.executor
        if self.answer is None:
            with executor.core.lock:
                self._tell(CallsReturned())
        deadline = system.monotonic() + HANG_UP_S
        while self._channels() and system.monotonic() < deadline:
            executor.reactor.poll(0.05)

    def greet(self, link: Link) -> None:
        """A caller has just connected, or is about to say who it is."""
        if self.answer is not None:
            link.send(self.answer)

    def _tell(self, answer: CallsReturned) -> None:
        executor = self.executor
        self.answer = answer
        for link in list(executor.core.reactor.links.values()):
            if link.incoming and link.role == ROLE_TASK and link.handshake is None:
                link.send(answer)
        executor.core.reactor.flush_dirty()
        with executor.reactor.lock:
            for link in self._channels():
                link.send(answer)
            executor.reactor.flush_dirty()

    def _channels(self) -> list[Link]:
        return [link for link in tuple(self.executor.reactor.links.values()) if link.incoming]
