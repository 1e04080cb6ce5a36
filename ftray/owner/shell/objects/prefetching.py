"""The requesting side of prefetching objects to nodes.

Role: shell. Waits until each object exists, asks the nodes to fetch it (`raylet/objects/prefetches.py`), and completes
a future when all have it.

Rules:
- The references are held until the end, so that no object is freed in transit.
- An object that a node cannot fetch is located or reconstructed, as for a local read.
- A node that dies is skipped; the others are still awaited. The end of the session fails the future.

Rejected: a task per node that takes them as arguments (it needs a worker each, which would also unpickle them).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.base.backoff import Backoff
from ftray.base.ids import object_id_of
from ftray.base.wire.store_messages import ObjectsPrefetched, PrefetchObjects, RemoteLocation
from ftray.exceptions import LocalRayletDiedError, ObjectFetchTimedOutError
from ftray.owner.references.objects import FAILED, IN_STORE, PENDING
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.raylet_client import RayletClient

if TYPE_CHECKING:
    from ftray.owner.shell.objects.refs import ObjectRef

TRIES_MAX = 8
"""How often an object may be located and still fail to reach a node."""
PAUSE_MS = Backoff(10.0, 1_000.0)


class Prefetch:
    """One prefetch request. Methods run under the runtime's lock unless noted."""

    def __init__(
        self, objects: ObjectAccess, raylet: RayletClient, refs: Sequence[ObjectRef[Any]], node_ids: Iterable[bytes]
    ) -> None:
        self.future: Future[None] = Future()
        self.future.set_running_or_notify_cancel()
        self._runtime = objects.runtime
        self._objects = objects
        self._raylet = raylet
        self._refs = {ref._id: ref for ref in refs}
        self._missing = {object_id: set(node_ids) for object_id in self._refs}
        """Object -> nodes that still lack it. Finished objects are removed."""
        self._ready: list[bytes] = []
        """Objects to request at the end of this loop iteration."""
        self._tries: dict[bytes, int] = {}

    def begin(self) -> None:
        """Starts to prefetch each object as soon as it is ready. Call it without the lock."""
        self._objects.callbacks.prepare()
        object_ids = list(self._refs)  # Another thread clears them if one has failed.
        if not object_ids:
            self._finish(None)
            return
        with self._runtime.lock:
            self._runtime.check_open()
            self._raylet.dependents[self._end] = None
        for object_id in object_ids:
            self._objects.when_ready(object_id, partial(self._advance, object_id))

    def _advance(self, object_id: bytes) -> None:
        """Advances an object that is ready or has failed."""
        entry = self._runtime.entries.get(object_id)
        if object_id not in self._missing:
            return
        if entry is not None and entry.state is PENDING:
            self._objects.add_waiter(object_id, entry, self)
        elif entry is not None and entry.state is IN_STORE and self._missing[object_id]:
            if not self._ready:
                self._runtime.reactor.call_later(0, self._send_requests)
            self._ready.append(object_id)
        elif entry is not None and entry.state is FAILED:
            self._end(self._refs[object_id])
        else:  # no transfer is needed: the value is inline, or there is no node to send it to
            self._mark_fetched(object_id, set(self._missing[object_id]))

    def ready(self, object_id: bytes, entry: Any) -> None:
        """Implements the waiter interface."""
        self._advance(object_id)

    def _send_requests(self) -> None:
        runtime = self._runtime
        ids, self._ready = self._ready, []
        by_node: dict[bytes, dict[bytes, RemoteLocation]] = {}
        for object_id in ids:
            entry = runtime.entries.get(object_id)
            if entry is None or entry.state is not IN_STORE:
                self._advance(object_id)
                continue
            place = self._objects.locate(entry)
            for node_id in sorted(self._missing.get(object_id, ())):
                by_node.setdefault(node_id, {})[entry.value.value_id(object_id)] = place
        for node_id, objects in by_node.items():
            make = partial(PrefetchObjects, objects=objects, node_id=node_id)
            self._raylet.request(make, partial(self._on_reply, node_id, objects))
        runtime.flush()

    def _on_reply(self, node_id: bytes, asked: dict[bytes, RemoteLocation], message: Any, payload: Any) -> None:
        if not isinstance(message, ObjectsPrefetched):
            self._end(LocalRayletDiedError(self._runtime.close_reason))
            return
        for value_id in asked:
            if value_id not in message.lost:
                self._mark_fetched(object_id_of(value_id), {node_id})
        for value_id, why in message.lost.items():
            if (object_id := object_id_of(value_id)) in self._missing:
                self._on_fetch_failed(object_id, node_id, asked[value_id], why, value_id in message.unreachable)

    def _on_fetch_failed(
        self, object_id: bytes, node_id: bytes, place: RemoteLocation, why: str, unreachable: bool
    ) -> None:
        """A node could not fetch the object from its location."""
        runtime = self._runtime
        tries = self._tries[object_id] = min(self._tries.get(object_id, 0), TRIES_MAX) + 1
        if tries > TRIES_MAX and not unreachable:
            self._end(ObjectFetchTimedOutError(object_id.hex(), why, node_id=node_id.hex()))
            return
        entry = runtime.entries.get(object_id)
        if entry is not None and entry.state is IN_STORE and self._objects.locate(entry).node_id == place.node_id:
            self._objects.report_unreadable(object_id, entry, why)
        runtime.reactor.call_later(PAUSE_MS.pause(tries), partial(self._retry, object_id))

    def _retry(self, object_id: bytes) -> None:
        self._advance(object_id)
        self._runtime.flush()

    def _mark_fetched(self, object_id: bytes, node_ids: set[bytes]) -> None:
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
        self._raylet.dependents.pop(self._end, None)
        self._objects.callbacks.submit(partial(self._finish, outcome))

    def _finish(self, outcome: BaseException | ObjectRef[Any] | None) -> None:
        """Completes the future, which runs its callbacks. Not under the lock."""
        if self.future.done():
            return
        error = outcome if isinstance(outcome, BaseException) else None
        try:
            if outcome is not None and error is None:
                self._objects.get((outcome,), None)
        except BaseException as failure:
            error = failure
        self._refs.clear()
        if error is None:
            self.future.set_result(None)
        else:
            self.future.set_exception(error)
