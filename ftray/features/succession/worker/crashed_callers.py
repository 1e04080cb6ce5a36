"""Takes over the references in the calls of a caller that has crashed (`succession/worker/borrower_poll.py`).

Role: shell, in workers, under the runtime's lock. A caller covers the references in a call until the reply. After its
crash the actor borrows them itself for as long, whether the call is queued, deferred or running.

Rejected: waiting until the calls have loaded their arguments (a busy actor would delay every borrower poll in the
cluster, and might itself be waiting for one).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from ftray.base.serialization.reference_scan import references_in
from ftray.base.wire.messages import IN_STORE, INLINE, PushActorTask
from ftray.base.wire.reactor import Link
from ftray.owner.references.table import COVERED, REGISTERING
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.state import WorkerState

CLOSED_MAX = 1_000


class CrashedCallers:
    """Implements `Callers`."""

    def __init__(self, runtime: Runtime, state: WorkerState, receiver: TaskReceiver, objects: ObjectAccess) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._objects = objects
        self._closed: deque[bytes] = deque(maxlen=CLOSED_MAX)
        receiver.close_callbacks.append(lambda link: self._closed.append(link.peer.worker_id))

    def take_over(self, worker_id: bytes, generation: int) -> list[bytes]:
        reactor = self._receiver.reactor
        with reactor.lock:
            for link in [x for x in reactor.links.values() if _is_from(x, worker_id, generation)]:
                reactor.read_rest(link)
                reactor.drop(link, "its caller has died")
            has_called = worker_id in self._closed
        for link, message, payload, borrowed in self._receiver.unanswered.copy().values():
            if link.closed and not borrowed:
                for object_id, owner, endpoint in _references_of(message, payload):
                    self._runtime.table.add_borrowed(object_id, owner, endpoint).local += 1
                    borrowed.append(ObjectRef(object_id, self._objects))
                self._runtime.tick_soon()
                has_called = True
        entries = self._runtime.entries.items() if has_called else ()
        unsure = [x for x, entry in entries if entry.owner is not None and entry.registration in (COVERED, REGISTERING)]
        held = self._held_by_owner()
        return [x for x in unsure if x not in held]

    def _held_by_owner(self) -> set[bytes]:
        """The running task's arguments that its submitter owns. They need no other cover, and their owner would take a
        registration for a use that it cannot roll back (`lineage/uses.py`)."""
        running, link = self._state.running, self._state.link
        if running is None or link is None or link.closed:
            return set()
        covered = self._runtime.table.covered_by((running.task_id, running.attempt))
        return {x for x, entry in covered.items() if entry.owner == link.peer.worker_id}


def _is_from(link: Link, worker_id: bytes, generation: int) -> bool:
    return link.peer is not None and link.peer.worker_id == worker_id and link.peer.generation < generation


def _references_of(message: PushActorTask, payload: bytes | bytearray) -> Iterator[tuple[bytes, bytes, str]]:
    """The references inside a call's arguments, and its stored arguments, whose owners hold what these contain."""
    offset = message.args_bytes
    yield from references_in(payload[:offset])
    for dep in message.deps:
        if dep.value.kind == IN_STORE:
            yield dep.object_id, dep.owner, dep.endpoint
            continue
        if dep.value.kind == INLINE:
            yield from references_in(payload[offset : offset + dep.value.size])
        offset += dep.value.size
