"""The requesting side of prefetching objects to nodes.

Role: shell. Waits until each object exists, asks the nodes to fetch it (`raylet/objects/prefetches.py`), and completes
a future when all have it.

Rules:
- The references are held until the end, so that no object is freed in transit.
- An object that a node cannot fetch is located or reconstructed, as for a local read.
- A node that dies is skipped; the others are still awaited.

Rejected: a task per node that takes them as arguments (it needs a worker each, which would also unpickle them).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.exceptions import LocalRayletDiedError, ObjectFetchTimedOutError
from ftray.ownership.objects import FAILED, IN_STORE, PENDING
from ftray.wire.store_messages import ObjectsPrefetched, PrefetchObjects, Whereabouts

if TYPE_CHECKING:
    from ftray.worker.core import Core
    from ftray.worker.objects.refs import ObjectRef

TRIES_MAX = 8
"""How often an object may be located and still fail to reach a node."""
PAUSE_MS, PAUSE_MAX_MS = 10.0, 1_000.0


class Prefetch:
    """One prefetch request. Methods run under the core's lock unless noted."""

    def __init__(self, core: Core, refs: Sequence[ObjectRef[Any]], node_ids: Iterable[bytes]) -> None:
        self.future: Future[None] = Future()
        self.future.set_running_or_notify_cancel()
        self._core = core
        self._refs = {ref._id: ref for ref in refs}
        self._missing = {object_id: set(node_ids) for object_id in self._refs}
        """Object -> nodes that still lack it. Finished objects are removed."""
        self._ready: list[bytes] = []
        """Objects to request at the end of this loop iteration."""
        self._tries: dict[bytes, int] = {}

    def begin(self) -> None:
        """Not under the lock."""
        core = self._core
        core.callbacks.prepare()
        object_ids = list(self._refs)  # Another thread clears them if one has failed.
        if not object_ids:
            self._finish(None)
        for object_id in object_ids:
            core.objects.when_ready(object_id, partial(self._look, object_id))

    def _look(self, object_id: bytes) -> None:
        """Advances an object that is ready or has failed."""
        entry = self._core.runtime.entries.get(object_id)
        if object_id not in self._missing:
            return
        if entry is not None and entry.state is PENDING:
            self._core.objects.hang(object_id, entry, self)
        elif entry is not None and entry.state is IN_STORE:
            if not self._ready:
                self._core.runtime.reactor.call_later(0, self._ask)
            self._ready.append(object_id)
        elif entry is not None and entry.state is FAILED:
            self._end(self._refs[object_id])
        else:  # an inline value needs no transfer
            self._there(object_id, set(self._missing[object_id]))

    def ready(self, object_id: bytes, entry: Any) -> None:
        """Implements the waiter interface."""
        self._look(object_id)

    def _ask(self) -> None:
        core = self._core
        ids, self._ready = self._ready, []
        by_node: dict[bytes, dict[bytes, Whereabouts]] = {}
        for object_id in ids:
            entry = core.runtime.entries.get(object_id)
            if entry is None or entry.state is not IN_STORE:
                self._look(object_id)
                continue
            place = core.objects.whereabouts(entry)
            for node_id in sorted(self._missing.get(object_id, ())):
                by_node.setdefault(node_id, {})[object_id] = place
        for node_id, objects in by_node.items():
            core.raylet.request(partial(_question, objects, node_id), partial(self._answered, node_id, objects))
        core.runtime.flush()

    def _answered(self, node_id: bytes, asked: dict[bytes, Whereabouts], message: Any, payload: Any) -> None:
        if not isinstance(message, ObjectsPrefetched):
            self._end(LocalRayletDiedError(self._core.runtime.close_reason))
            return
        for object_id in asked:
            if object_id not in message.lost:
                self._there(object_id, {node_id})
        for object_id, why in message.lost.items():
            if object_id in self._missing:
                self._lost(object_id, node_id, asked[object_id], why, object_id in message.unreachable)

    def _lost(self, object_id: bytes, node_id: bytes, place: Whereabouts, why: str, unreachable: bool) -> None:
        """A node could not fetch the object from its location."""
        core = self._core
        tries = self._tries[object_id] = min(self._tries.get(object_id, 0), TRIES_MAX) + 1
        if tries > TRIES_MAX and not unreachable:
            self._end(ObjectFetchTimedOutError(object_id.hex(), why, node_id=node_id.hex()))
            return
        entry = core.runtime.entries.get(object_id)
        if entry is not None and entry.state is IN_STORE and core.objects.whereabouts(entry).node_id == place.node_id:
            core.objects.report_unreadable(object_id, entry, why)
        core.runtime.reactor.call_later(min(PAUSE_MS * 2.0**tries, PAUSE_MAX_MS), partial(self._again, object_id))

    def _again(self, object_id: bytes) -> None:
        self._look(object_id)
        self._core.runtime.flush()

    def _there(self, object_id: bytes, node_ids: set[bytes]) -> None:
        missing = self._missing.get(object_id)
        if missing is not None:
            missing -= node_ids
            if not missing:
                del self._missing[object_id]
                if not self._missing:
                    self._end(None)

    def _end(self, outcome: BaseException | ObjectRef[Any] | None) -> None:
        """Finishes with success (None), this error, or the error of this reference."""
        self._missing.clear()
        self._core.callbacks.submit(partial(self._finish, outcome))

    def _finish(self, outcome: BaseException | ObjectRef[Any] | None) -> None:
        """Completes the future, which runs its callbacks. Not under the lock."""
        if self.future.done():
            return
        error = outcome if isinstance(outcome, BaseException) else None
        try:
            if outcome is not None and error is None:
                self._core.objects.get((outcome,), None)
        except BaseException as failure:
            error = failure
        self._refs.clear()
        if error is None:
            self.future.set_result(None)
        else:
            self.future.set_exception(error)


def _question(objects: dict[bytes, Whereabouts], node_id: bytes, request: int) -> PrefetchObjects:
    return PrefetchObjects(request, objects, node_id)
