"""Pauses an actor or a generator whose owner has no use for more results yet (`tasks/source_pauses.py`).

Role: shell, in workers. A pause ends by itself unless the owner renews it. An actor pauses between two calls, and only
while all that it has to do comes from that owner. So calls keep their order, and no other caller waits.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ftray.base.wire.reactor import Link
from ftray.base.wire.task_messages import PauseOutput
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.state import WorkerState

PAUSE_MS_MAX = 10_000


class OutputPauses:
    def __init__(self, runtime: Runtime, state: WorkerState, receiver: TaskReceiver) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self.current: dict[bytes, PauseOutput] = {}
        """By the generator's task, or by the owner of an actor's calls."""
        self.on_ended: Callable[[], None] = lambda: None

    def on_request(self, message: PauseOutput) -> None:
        """From the loop, under the runtime's lock."""
        self.current[message.task_id or message.owner] = message
        if not message.duration_ms:
            self._end(message)
            return
        self._runtime.reactor.call_later(min(message.duration_ms, PAUSE_MS_MAX), partial(self._end, message))
        actor = self._state.actor
        if not message.task_id and actor is not None and actor.serial:
            self._receiver.put_back((None, message, b""))
            self._receiver.wake()

    def _end(self, message: PauseOutput) -> None:
        key = message.task_id or message.owner
        if self.current.get(key) is message:
            del self.current[key]
            self._receiver.wake()
            self.on_ended()

    def wait_between_calls(self, owner: bytes) -> None:
        """Blocks an actor's main thread while this owner has paused it and no other caller has a call queued."""
        while owner in self.current and not self._state.exit_reason and self._works_only_for(owner):
            self._receiver.flush()
            self._receiver.poll(-1)

    def _works_only_for(self, owner: bytes) -> bool:
        with self._receiver.reactor.lock:
            links: set[Link | None] = {item[0] for item in self._receiver.pending}
        return all(link is not None and not link.closed and link.peer.worker_id == owner for link in links)
