"""Migrates an actor off a draining node: it exits here and restarts elsewhere.

Role: shell, in the actor's worker. The actor finishes the calls that have started and returns the rest
(`CallsReturned`). Callers resend them to the new node without spending a retry. When time runs out, it returns all
calls and lists those that had started: only these may have had effects.

Rules: every open or opening channel is notified, and the process exits when the callers have disconnected. So no caller
mistakes the exit for a crash, whatever it sent meanwhile.

Rejected: refusing new connections (a caller could not tell that from a crash).
"""

from __future__ import annotations

from ftray.base import system
from ftray.base.wire.handshake import ROLE_TASK
from ftray.base.wire.messages import CallsReturned
from ftray.base.wire.reactor import Link
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.state import WorkerState

DISCONNECT_WAIT_S = 1.0
"""How long callers may take to disconnect: an interpreter may be busy."""


class Migration:
    def __init__(self, runtime: Runtime, state: WorkerState, receiver: TaskReceiver) -> None:
        self._state = state
        self._runtime = runtime
        self._receiver = receiver

    def return_calls(self, started: set[bytes]) -> None:
        """Notifies all present and future callers, under the runtime's lock."""
        receiver = self._receiver
        with receiver.reactor.lock:
            notice = receiver.notice = CallsReturned(started=tuple(sorted(started)))
            self._state.calls_returned = True
            for link in self._channels():
                link.send(notice)
            receiver.reactor.flush_dirty()
        for link in list(self._runtime.reactor.links.values()):
            if link.incoming and link.role == ROLE_TASK and link.handshake is None:
                link.send(notice)
        self._runtime.reactor.flush_dirty()

    def finish(self) -> None:
        """Returns the remaining calls once all started ones are answered. In the main thread."""
        if self._receiver.notice is None:
            with self._runtime.lock:
                self.return_calls(set())
        deadline = system.monotonic() + DISCONNECT_WAIT_S
        while self._channels() and system.monotonic() < deadline:
            self._receiver.reactor.poll(0.05)

    def _channels(self) -> list[Link]:
        return [link for link in tuple(self._receiver.reactor.links.values()) if link.incoming]
