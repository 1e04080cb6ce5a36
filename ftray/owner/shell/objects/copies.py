"""The owner's side of objects that have pinned copies on several nodes.

Role: shell, under the runtime's lock unless noted. The owner declares how many copies an object needs, and its node
places and restores them (`store/replication.py`). Readers still get one location, which follows the node's reports.

Rules
- Copies belong to one value of an object, and a free of that value reaches all of them.
- Only a report on the latest declaration of a value counts.
- A draining node hears that its copy has moved only when the number of copies is restored, or cannot be.
- Small values have no copies here. They are in their owner's memory, and outlive it as its other references do.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from ftray.base.ids import LaterValues, object_id_of
from ftray.base.wire.store_messages import CopiesKept, CountNodes, KeepCopies, ObjectsMoved
from ftray.exceptions import CopiesUnavailableError
from ftray.owner.references.objects import Location
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.owner.tasks.held_results import Holds

log = logging.getLogger("ftray.worker")

WAIT_MS = 10_000.0
"""How long a `put`, a result or a drain waits for nodes that are unreachable or refuse. Transfers take their time."""
SECOND_COPY_WAIT_MS = 2_000.0
"""How long a reference that leaves its owner waits for such nodes to take a second copy of its value."""

Done = Callable[[], None]


class Kept:
    """What the owner knows of one value's copies."""

    __slots__ = ("count", "is_safe", "missing", "nodes", "request", "size", "timed_out", "waiters")

    def __init__(self) -> None:
        self.count = self.size = self.request = 0
        self.nodes: tuple[bytes, ...] = ()
        self.is_safe = False
        """One of them is stable."""
        self.missing = ""
        """Why there were too few copies when the last wait for them ended, if there were."""
        self.timed_out = False
        """That wait has ended by its deadline."""
        self.waiters: list[Done] = []


class ObjectCopies:
    """`done` callbacks run exactly once, under the lock: when the copies exist or cannot be made now, or the object is
    freed. They may run at once. `send_frees` sends the frees that are batched."""

    def __init__(self, runtime: Runtime, raylet: RayletClient, send_frees: Callable[[], None]) -> None:
        self._send_frees = send_frees
        self._runtime = runtime
        self._raylet = raylet
        self.kept: dict[bytes, Kept] = {}
        """The declared copies, by value id."""
        self.later_values = LaterValues()
        self.nodes = 0
        """At least so many nodes can take copies, as far as this process knows."""
        self._warned_of_second_copy = False
        self._requests = itertools.count(1)

    @property
    def is_supported(self) -> bool:
        """False in local mode."""
        return self._raylet.link is not None and self._raylet.registered.message is not None

    def of(self, object_id: bytes) -> Kept | None:
        """The copies of an object's current value, if any are declared."""
        return self.kept.get(self._runtime.states.value_id(object_id))

    def count_nodes(self) -> int:
        """Asks the raylet for `nodes`. Not under the lock."""
        self.nodes = int(self._raylet.ask(CountNodes).count)
        return self.nodes

    # --- declaring ---------------------------------------------------------------------------------------------------

    def keep_put(self, object_id: bytes, count: int) -> None:
        """Waits for the copies of a value that was just put. Not under the lock. Raises CopiesUnavailableError."""
        runtime = self._runtime
        answer = Answer()
        with runtime.lock:
            location = runtime.states.location(object_id)
            if location is None or not self.is_supported:
                return
            kept = self._declare(object_id, count, location.size, (location.node_id,), lambda: answer.give(None))
            runtime.flush()
        block(runtime.reactor, answer.waiter, None)
        runtime.check_open()
        if kept.missing:
            raise CopiesUnavailableError(
                f"cannot keep {count} copies of the value, so it was not stored: {kept.missing}. Try again, add a "
                "node, or ask for fewer copies"
            )

    def keep_result(self, object_id: bytes, count: int, location: Location, done: Done | None) -> None:
        """Declares the copies of a value that an attempt has just stored."""
        kept = self._declare(location.value_id(object_id), count, location.size, (location.node_id,), done, is_new=True)
        kept.nodes = (location.node_id,)
        kept.is_safe = False

    def protect(self, object_id: bytes, done: Done) -> None:
        """Gives a task's result a copy on a stable node."""
        location = self._runtime.states.location(object_id)
        kept = self.of(object_id)
        if location is not None and (kept is None or (kept.count == 1 and location.node_id not in kept.nodes)):
            self.keep_result(object_id, 1, location, done)
        elif kept is not None and kept.waiters:
            kept.waiters.append(done)
        else:
            done()

    def on_delivered(self, object_id: bytes, count: int, value: Location) -> None:
        """The owner has handled a task's value. It may have taken one that it was not expected to."""
        if self._runtime.states.location(object_id) == value:
            if (kept := self.of(object_id)) is None:
                self.keep_result(object_id, count, value, None)
            else:
                self._follow(object_id, kept)

    def add_second_copies(self, object_ids: Iterable[bytes], done: Done) -> None:
        """Gives those of these owned objects that are stored a second copy, if that is possible."""
        holds = Holds(done)
        for object_id in object_ids if self.is_supported else ():
            location = self._runtime.states.location(object_id)
            kept = self.of(object_id)
            if location is None or self._runtime.entries[object_id].owner is not None:
                continue
            if kept is None or kept.count < 2:
                settled = partial(self._on_second_copy_settled, object_id, holds.add())
                value_id = location.value_id(object_id)
                self._declare(value_id, 2, location.size, (location.node_id,), settled, SECOND_COPY_WAIT_MS)
            elif kept.waiters:
                kept.waiters.append(holds.add())
        holds.release()

    def _on_second_copy_settled(self, object_id: bytes, done: Done) -> None:
        """Warns once if the wait has timed out. In a cluster without another node, the wait ends at once."""
        kept = self.of(object_id)
        if kept is not None and kept.timed_out and not self._warned_of_second_copy:
            self._warned_of_second_copy = True
            log.warning(
                "the object %s cannot be computed again, and has no second copy after %g s: %s. The program goes on, "
                "and ftray keeps trying. Until then, this object and others like it are lost if their node dies. Use "
                "ftray.put(value, copies=2) where the program must not go on without a second copy",
                object_id.hex(),
                SECOND_COPY_WAIT_MS / 1000,
                kept.missing,
            )
        done()

    def state_of(self, object_id: bytes) -> tuple[int, tuple[bytes, ...]] | None:
        """The number of copies that an object needs, and their last known nodes: the arguments of `adopt`."""
        kept = self.of(object_id)
        return None if kept is None else (kept.count, kept.nodes)

    def adopt(self, object_id: bytes, count: int, nodes: Sequence[bytes]) -> None:
        """A successor takes over a stored object. Its location and `nodes` may be out of date."""
        location = self._runtime.states.location(object_id)
        if location is not None and self.is_supported:
            value_id = location.value_id(object_id)
            self._declare(value_id, count, location.size, (location.node_id, *nodes), None, verify=True)

    def verify(self, object_id: bytes) -> None:
        """A copy may be gone although its node lives, or recovery has found another."""
        if (kept := self.of(object_id)) is not None:
            self.adopt(object_id, kept.count, ())

    def _declare(
        self,
        value_id: bytes,
        count: int,
        size: int,
        nodes: tuple[bytes, ...],
        done: Done | None,
        wait_ms: float = WAIT_MS,
        is_new: bool = False,
        verify: bool = False,
        drained_from: bytes = b"",
    ) -> Kept:
        kept = self.kept.get(value_id) or self.kept.setdefault(value_id, Kept())
        self.later_values.add(value_id)
        kept.count, kept.size, kept.request = max(count, kept.count), size, next(self._requests)
        if done is not None:
            kept.waiters.append(done)
        self._send_frees()  # first: one may be for all earlier values of this object
        self._raylet.send(
            KeepCopies(kept.request, value_id, size, kept.count, nodes, wait_ms, is_new, verify, drained_from)
        )
        return kept

    # --- events ------------------------------------------------------------------------------------------------------

    def on_report(self, message: CopiesKept, on_safe: Callable[[bytes], None]) -> None:
        """Applies the node's report. `on_safe` is called with an object that has a copy on a stable node."""
        kept = self.kept.get(message.object_id)
        if kept is None or kept.request != message.request:
            return
        kept.nodes = message.nodes
        kept.is_safe = message.is_safe
        object_id = object_id_of(message.object_id)
        if self.of(object_id) is kept:
            self._follow(object_id, kept)
        if message.settled and kept.waiters:
            kept.missing = message.missing
            kept.timed_out = message.timed_out
            _wake(kept)
        if kept.is_safe:
            on_safe(object_id)
        self._runtime.flush()

    def _follow(self, object_id: bytes, kept: Kept) -> None:
        """Sends readers to another copy if the one that they know is gone."""
        location = self._runtime.states.location(object_id)
        recovery = self._runtime.state.reconstruction
        if location is not None and kept.nodes and location.node_id not in kept.nodes:
            node_id = min(kept.nodes, key=recovery.suspects.__contains__)
            self._runtime.states.relocate(object_id, self._runtime.entries[object_id], node_id)
            recovery.stranded.pop(object_id, None)
            recovery.moved.add(object_id)

    def on_moved(self, message: ObjectsMoved, accept: Callable[[ObjectsMoved], None]) -> None:
        """Passes on a drain's message: for each value with several copies, once their number is restored."""
        others = []
        for value_id in message.object_ids:
            if message.from_node and (kept := self.kept.get(value_id)) is not None:
                done = partial(accept, ObjectsMoved(message.from_node, message.to_node, (value_id,)))
                self._declare(value_id, 0, kept.size, (message.to_node,), done, drained_from=message.from_node)
            else:
                others.append(value_id)
        if others:
            accept(ObjectsMoved(message.from_node, message.to_node, tuple(others)))

    def forget(self, value_id: bytes) -> None:
        """A value in `kept` is being freed."""
        kept = self.kept.pop(value_id)
        self.later_values.discard(value_id)
        if kept.waiters:
            self._runtime.reactor.call_later(0, partial(self._wake_and_flush, kept))

    def _wake_and_flush(self, kept: Kept) -> None:
        _wake(kept)
        self._runtime.flush()

    def close(self) -> None:
        """The session has ended."""
        for kept in list(self.kept.values()):
            _wake(kept)


def _wake(kept: Kept) -> None:
    waiters, kept.waiters = kept.waiters, []
    for done in waiters:
        done()
