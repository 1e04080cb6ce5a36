"""What a worker still has from a caller that has crashed, for roll calls (`worker/submission/roll_call.py`).

Role: shell, in workers, under the runtime's lock.
"""

from __future__ import annotations

from collections import deque

from ftray.wire.reactor import Link
from ftray.worker.execution.deferred_calls import DeferredCalls
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.state import WorkerState

CLOSED_MAX = 1_000


class CrashedCallers:
    """Implements `Callers`."""

    def __init__(self, state: WorkerState, receiver: TaskReceiver, deferred: DeferredCalls) -> None:
        self._state, self._receiver, self._deferred = state, receiver, deferred
        self._closed: deque[bytes] = deque(maxlen=CLOSED_MAX)
        receiver.close_callbacks.append(lambda link: self._closed.append(link.peer.worker_id))

    def close_from(self, worker_id: bytes, generation: int) -> bool:
        reactor = self._receiver.reactor
        with reactor.lock:
            for link in [x for x in reactor.links.values() if _is_from(x, worker_id, generation)]:
                reactor.read_rest(link)
                reactor.drop(link, "its caller has died")
            return worker_id in self._closed

    def has_queued_from(self, worker_id: bytes, generation: int) -> bool:
        with self._receiver.reactor.lock:
            links = [link for link, _, _ in self._receiver.pending.copy() if link is not None]
        links += [call.link for backlog in self._deferred.backlogs.values() for call in backlog]
        return any(_is_from(link, worker_id, generation) for link in links)

    def is_busy(self) -> bool:
        actor = self._state.actor
        return actor is not None and any(True for _ in actor.running())


def _is_from(link: Link, worker_id: bytes, generation: int) -> bool:
    return link.peer is not None and link.peer.worker_id == worker_id and link.peer.generation < generation
