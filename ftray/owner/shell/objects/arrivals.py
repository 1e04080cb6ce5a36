"""Collects objects in the order in which they become ready, for one or more consumers.

Role: shell, shared by loops of `wait`, and iterators and pools in `util`. An `Arrivals` registers as a waiter on the
entries of pending objects and collects their ids, at a cost independent of the number pending. An idle consumer waits
by reading the sockets, like any thread in `get`.

Rules: `ready` runs under the runtime's lock and only queues the id. `close` may run in a finalizer, which must not wait
for that lock because its own thread may hold it. If the lock is busy, a later call removes the registrations.

Rejected: calling `wait` on all pending objects for each result (quadratic); one waiting thread per object.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from ftray.owner.references.objects import PENDING
from ftray.owner.shell.runtime.waiting import Waiter

if TYPE_CHECKING:
    from ftray.owner.shell.objects.access import ObjectAccess

_closed: deque[Arrivals] = deque()
"""Closed instances that are still registered on entries."""


class Arrivals:
    """A queue of ready objects. `arrived` holds the ids that are ready and not yet consumed."""

    def __init__(self, objects: ObjectAccess, paces_producers: bool = False) -> None:
        self._paces_producers = paces_producers
        self.objects = objects
        self.arrived: deque[bytes] = deque()
        self.pending: dict[bytes, None] = {}
        self.waiters: list[Waiter] = []

    @property
    def has_input(self) -> bool:
        """Whether backpressure may hold the tasks whose results are pending here."""
        return self._paces_producers and (bool(self.arrived) or not self.waiters)

    def ready(self, object_id: bytes, entry: Any) -> None:
        """Records that an object is ready. Call with the lock held."""
        if object_id in self.pending:
            del self.pending[object_id]
            self.arrived.append(object_id)
            if self.waiters:
                self.wake()

    def wake(self) -> None:
        """Wakes all waiting consumers. Call with the lock held."""
        for waiter in self.waiters:
            if waiter.remaining > 0:
                waiter.ready(b"", None)  # type: ignore[arg-type]

    def add(self, object_ids: Iterable[bytes]) -> None:
        """Watches objects. Those already ready arrive immediately, in this order. Add each id only once."""
        objects = self.objects
        with objects.runtime.lock:
            objects.runtime.process_releases()
            if _closed:
                _remove_waiters(objects)
            entries = objects.runtime.entries
            hang = objects.add_waiter
            for object_id in object_ids:
                self.pending[object_id] = None
                entry = entries.get(object_id)
                if entry is None or entry.state is not PENDING:
                    self.ready(object_id, entry)
                else:
                    hang(object_id, entry, self)
            objects.runtime.flush()

    def wait(self, timeout_s: float | None, unless: Callable[[], bool] | None = None, explains: bool = False) -> bool:
        """Waits for an arrival (returns True), a `wake`, or the timeout.

        Does not wait if `unless()` is true. It is called under the lock, so a `wake` after a change is not missed.
        `explains` says that the caller describes the pending objects after a timeout.
        """
        if self.arrived:
            return True
        objects = self.objects
        waiter = Waiter(1)
        with objects.runtime.lock:
            objects.runtime.process_releases()
            if self.arrived or (unless is not None and unless()):
                return bool(self.arrived)
            self.waiters.append(waiter)
            may_end = timeout_s is not None or unless is not None
            report_after_s = timeout_s if explains and timeout_s else 0.0
            objects.watch.begin(waiter, "wait", self.pending, may_end, report_after_s)
            objects.runtime.flush()
        try:
            objects.block(waiter, timeout_s, self.pending)
        finally:
            with objects.runtime.lock:
                self.waiters.remove(waiter)
                del objects.waits[waiter]
        return bool(self.arrived)

    def close(self) -> None:
        """Stops watching all objects. Safe from any thread, including finalizers."""
        if self.pending:
            _closed.append(self)
            objects = self.objects
            if not objects.runtime.inside() and objects.runtime.lock.acquire(blocking=False):
                try:
                    _remove_waiters(objects)
                finally:
                    objects.runtime.lock.release()
        self.arrived.clear()


def _remove_waiters(objects: ObjectAccess) -> None:
    """Unregisters closed instances. Call with the lock held."""
    while _closed:
        try:
            arrivals = _closed.popleft()
        except IndexError:
            break
        pending, arrivals.pending = arrivals.pending, {}
        for object_id in pending:
            entry = arrivals.objects.runtime.entries.get(object_id)
            waiters: Any = entry.waiters if entry is not None else None
            if waiters is not None and arrivals in waiters:
                waiters.remove(arrivals)
