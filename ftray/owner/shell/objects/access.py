"""Object values: `put`, `get`, `wait`.

Role: shell. A small value is stored as bytes in its reference entry. A large one is in the node's store, which
`store_client` accesses.

Rejected: small values in the store as well (a raylet request for each).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from functools import partial
from itertools import pairwise
from pickle import loads
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.ids import PUT_INDEX, TASK_ID_BYTES, return_id, short_object
from ftray.base.serialization.arrays import aligned, load_array, load_stored_array, note_array
from ftray.base.serialization.codec import CACHED_AT, PACKED, PLAIN, Serialized, deserialize, loading_refs
from ftray.base.serialization.errors import load_task_error
from ftray.base.serialization.pointers import Slice, is_pointer, owner_in, slice_in
from ftray.base.wire import values as kinds
from ftray.base.wire.messages import (
    Dependency,
    ObjectsLost,
    PeerHello,
    PushActorTask,
    PushTask,
    ResolveObjects,
    StorePressure,
    Value,
)
from ftray.base.wire.store_messages import UNREACHABLE
from ftray.base.wire.user_signals import raised_by_handler
from ftray.exceptions import (
    ForeignRefError,
    FtrayError,
    GetTimeoutError,
    ObjectFreedError,
    ObjectLostError,
    OwnerDiedError,
    TaskError,
)
from ftray.owner.references.objects import FAILED, IN_STORE, INLINE, PENDING, Location
from ftray.owner.references.table import REGISTERED, Entry, Token
from ftray.owner.shell.objects.call_sites import note_site
from ftray.owner.shell.objects.error_reports import ErrorReports
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.objects.store_client import (
    ARGUMENT_WAIT_S,
    ArgumentsPendingError,
    StoreClient,
    UnreadableError,
    raise_if_full,
)
from ftray.owner.shell.objects.value_cache import ValueCache
from ftray.owner.shell.objects.wait_watch import OBJECTS_SHOWN, WaitWatch
from ftray.owner.shell.objects.waste_hints import STEP_MIN_S, WasteHints
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import GetWaiter, Listeners, OutcomeWaiter, Waiter, block, time_left

if TYPE_CHECKING:
    from ftray.owner.shell.objects.list_watch import ListWatch
    from ftray.owner.shell.objects.slices import SliceRead

log = logging.getLogger("ftray.worker")


READ_TIMEOUT_MIN_S = 1.0
"""Time allowed for reading a ready stored object, whatever the caller's timeout: it takes a request to the node, and
perhaps a restore from disk. With less, `get(..., timeout=0)` would fail for an object that `wait` reports ready."""
PAUSE_S = Backoff(0.01, 0.5)
TRIES_MAX = 12
"""How often in a row an object may be located but unreadable. An unreachable node is retried without limit."""
WATCHED_MIN = 64
"""A loop of `wait` scans a shorter list in each call."""


class ObjectAccess(StoreClient):
    """Implements `put`, `get` and `wait` over the reference table and the store."""

    cache_type: type[ValueCache] = ValueCache

    def __init__(
        self, runtime: Runtime, raylet: RayletClient, gcs: GcsAccess, peers: Peers, callbacks: Callbacks
    ) -> None:
        super().__init__(runtime, raylet)
        self.callbacks = callbacks
        self.cache = self.cache_type(runtime, peers, callbacks)
        self.waste = WasteHints(runtime, peers)
        self.released = runtime.released
        self.error_reports = ErrorReports(runtime, raylet)
        self._await_failed_s = -1.0
        self.unread = self.error_reports.unread
        self._gcs = gcs
        self._peers = peers
        self.resolving = peers.resolving
        self.sites: dict[bytes, str] | None = None
        """Where objects were created, for `ftray memory`; None unless `record_call_sites` is set."""
        self.uses = self.reconstruction.uses
        self.kept = runtime.state.kept_results
        self.watch = WaitWatch(runtime, raylet, runtime.shell.describe)
        self.waits = self.watch.waits
        self.irreplaceable: set[bytes] = set()
        """The stored results of durable actors' calls. Like puts, they have no lineage."""
        self._rest = (0, 0, 0)
        """How `is_remainder` recognises a list: its identity, length and last reference."""
        self._list_watch: ListWatch | None = None
        """The watch of the list that `wait` last returned. A thread takes it away for the time of its call."""

    # --- values arrive -----------------------------------------------------------------------------------------------

    def take_value(self, object_id: bytes, value: Value, payload: bytes | bytearray | memoryview) -> None:
        """Records a received `Value`. If the object is unknown here, frees it in the store."""
        entry = self.runtime.entries.get(object_id)
        states = self.runtime.states
        if entry is None or entry.state is not PENDING:
            if entry is None or entry.owner is None:
                self.free_unwanted(object_id, value)
            elif entry.state is IN_STORE and value.attempt > entry.value.attempt:  # Its owner has replaced the value.
                states.mark_lost(object_id, entry)
                states.resolve(object_id, entry, Location.of(value))
            return
        if value.kind == kinds.INLINE:
            states.resolve(object_id, entry, payload)
        elif value.kind == kinds.IN_STORE:
            if entry.owner is None:
                self.runtime.state.policy.on_stored(object_id, value.size, value.node_id)
                if value.node_id != self.runtime.node_id:
                    self.runtime.state.record_lineage()
                if value.attempt:
                    self.reconstruction.moved.add(object_id)
            states.resolve(object_id, entry, Location(value.node_id, value.size, value.attempt, value.digest))
        elif value.kind == kinds.ERROR:
            states.fail(object_id, entry, bytes(payload))
        else:
            states.fail(object_id, entry, ObjectFreedError(object_id.hex(), "its owner has freed it"))

    def free_unwanted(self, object_id: bytes, value: Value) -> None:
        """Frees a value of a reply that its object does not take."""
        if value.kind == kinds.IN_STORE:
            self.free_unused(object_id, Location.of(value))

    def free_unused(self, object_id: bytes, value: Location) -> None:
        self.reconstruction.on_unused(object_id, value)
        self.runtime.run_effects()

    def recover(self, object_id: bytes, node_id: bytes, why: str) -> None:
        """Starts the recovery of an owned object that cannot be read from this node."""
        if not self.runtime.closed:  # A borrower may report it after the session's end.
            self.reconstruction.on_unreadable(object_id, node_id, why)
            self.runtime.run_effects()

    def freed(self, object_id: bytes, entry: Entry) -> None:
        """An object owned here has no references left."""
        if entry.state is IN_STORE:
            self.freed_bytes += entry.value.size
        elif self.unread.held:
            self.unread.on_freed(entry)
        if object_id in self.pins or self._later_pins:  # in any state: it may have been lost since it was read
            self.unhold(object_id)
        if self.irreplaceable:
            self.irreplaceable.discard(object_id)
        if self.sites:
            self.sites.pop(object_id, None)
        if object_id in self.cache.watched:
            self.cache.on_freed(object_id)
        if object_id in self.waste.suspects:
            self.waste.on_freed(object_id)

    def on_store_pressure(self, message: StorePressure) -> None:
        """Also drops the cached values that have views, so that their objects can be spilled."""
        super().on_store_pressure(message)
        for object_id in [x for x in self.cache.values if x in self.pins]:
            self.cache.drop(object_id)

    def forgot(self, object_id: bytes, entry: Entry) -> None:
        """A borrowed object is not held here any more."""
        self.unhold(object_id)
        if entry.owner in self.resolving:
            self.resolving[entry.owner].discard(object_id)

    def borrow_lost(self, object_id: bytes, entry: Entry) -> None:
        if entry.state is PENDING:
            error = ObjectLostError(object_id.hex(), "its owner freed it before this process could register")
            self.runtime.states.fail(object_id, entry, error)

    def owner_died(self, owner: bytes, endpoint: str, why: str) -> None:
        """The link to an owner broke: its objects are lost here, under the lock.

        Small values are here, and large ones stay for as long as they are pinned; the others go from the store with it.
        """
        stored: set[bytes] = set()
        for object_id in self.runtime.table.owner_died(owner):
            if (entry := self.runtime.entries.get(object_id)) is None:
                continue  # Its last holder was a task that has failed with an earlier object of this list.
            if entry.state is IN_STORE and entry.value.value_id(object_id) not in self.pins:
                self.runtime.states.mark_lost(object_id, entry)
                stored.add(object_id)
            if entry.state is PENDING:
                error = OwnerDiedError(object_id.hex(), f"at {endpoint}: {why}", owner=owner.hex())
                self.runtime.states.fail(object_id, entry, error)
        self.resolving.pop(owner, None)
        if stored:  # a waiter that saw them ready may still wait for others
            for waiter in list(self.waits):
                for ref in waiter.refs if type(waiter) is GetWaiter else ():
                    if ref._id in stored:
                        waiter.ready(ref._id, self.runtime.entries[ref._id])

    def fail_objects_of(self, owner: bytes, endpoint: str) -> str:
        """Fails the objects of an owner that is known to be dead, since some may have arrived after its death.
        Returns the cause of the death."""
        why = self._peers.dead.get(owner, "it is gone")
        self.owner_died(owner, endpoint, why)
        return why

    def free_leftovers(self, task_id: bytes, num_returns: int) -> None:
        """Frees what earlier attempts of a finished task stored for returns now inline or failed. Under the lock."""
        for index in range(num_returns):
            object_id = return_id(task_id, index)
            entry = self.runtime.entries.get(object_id)
            if entry is None or not (entry.state is IN_STORE or self.reconstruction.is_lost(object_id)):
                self.free_everywhere(object_id)

    def needs_digests(self, push: PushTask | PushActorTask, owner: PeerHello) -> bool:
        """Whether the owner of a task that runs here may reconstruct its stored results, or is doing so."""
        return (self.reconstruction.enabled or owner.node_id != self.runtime.node_id) and self.compares_attempts(push)

    def compares_attempts(self, push: PushTask | PushActorTask) -> bool:
        """Whether the owner of a task that runs here may compare this attempt with another."""
        may_repeat = not isinstance(push, PushActorTask) or push.retriable or push.attempt > 0
        return may_repeat and bool(self.runtime.config.compare_attempts)

    # --- lost objects ------------------------------------------------------------------------------------------------

    def may_recover(self, object_ids: Iterable[bytes]) -> bool:
        """Whether reporting these objects as unreadable may help. Not under the lock."""
        entries = self.runtime.entries
        borrowed = ((entry := entries.get(x)) is not None and entry.owner is not None for x in object_ids)
        return self.reconstruction.enabled or any(borrowed)

    def report_unreadable(self, object_id: bytes, entry: Entry, why: str) -> None:
        """Tells a stored object's owner that it cannot be read. It is pending until it is recovered. Under the lock."""
        runtime = self.runtime
        if runtime.closed:
            return  # Nothing would recover or fail it. A read raises the cause of the session's end instead.
        if entry.owner is None:
            self.recover(object_id, entry.value.node_id, why)
            return
        location = runtime.states.mark_lost(object_id, entry)
        self._peers.send(entry.owner, entry.owner_endpoint, ObjectsLost((object_id,), location.node_id, why))

    def wait_for_recovery(self, lost: Mapping[bytes, str], timeout_s: float | None, tries: int, patient: bool) -> None:
        """Waits until these objects are readable again, or have failed. Not under the lock.

        `lost` gives the reason for each, and `tries` the number of consecutive failures. Raises GetTimeoutError, or
        ArgumentsPendingError unless the caller is `patient`.
        """
        runtime = self.runtime
        if tries > 1:  # a copy was found but could not be read: the network may be down for a moment
            pause_s = PAUSE_S.pause(tries)
            self.block(Waiter(1), pause_s if timeout_s is None else min(pause_s, timeout_s))
        with runtime.lock:
            runtime.process_releases()
            pending: list[bytes] = []
            waiter = Waiter(0)
            for object_id, why in lost.items():
                entry = runtime.entries.get(object_id)
                if entry is None:
                    raise ObjectFreedError(object_id.hex())
                if entry.state is IN_STORE:
                    self.report_unreadable(object_id, entry, why)
                if entry.state is PENDING:
                    pending.append(object_id)
                    self.add_waiter(object_id, entry, waiter)
            waiter.remaining += len(pending)
            runtime.flush()
        if pending and not self.block(waiter, timeout_s if patient else ARGUMENT_WAIT_S, pending):
            self.remove_waiter(pending, waiter)
            if not patient:
                raise ArgumentsPendingError(pending) from None
            raise GetTimeoutError(self.describe_pending(pending, timeout_s)) from None

    def wait_while_pending(self, object_ids: Sequence[bytes]) -> None:
        """Waits until all of these objects are ready, or one had failed already. Not under the lock."""
        waiter = Waiter(0)
        with self.runtime.lock:
            waiter.remaining, _ = self.add_waiter_to_all(object_ids, waiter)
            self.runtime.flush()
        self.block(waiter, None)

    # --- put ---------------------------------------------------------------------------------------------------------

    def put(self, serialized: Serialized) -> bytes:
        """Stores a value owned here; returns its id, with one local reference counted.

        Raises ObjectStoreFullError if it does not fit, OutOfDiskError if that is because the disk is full.
        """
        runtime = self.runtime
        if runtime.inside():
            runtime.check_entry()
        context = runtime.context()
        return self.put_as(context.prefix + context.counter().to_bytes(4, "little") + PUT_INDEX, serialized)

    def put_as(self, object_id: bytes, serialized: Serialized) -> bytes:
        """`put` with a given id."""
        runtime = self.runtime
        inner = [ref.binary() for ref in serialized.refs] if serialized.refs else None
        if self.sites is not None:
            note_site(self.sites, object_id)
        if serialized.size <= runtime.config.inline_bytes_max:
            value: bytes | Location = serialized.to_bytes()
        else:
            self.write(object_id, serialized, runtime.worker_id, keep=True, first=True)
            value = Location(runtime.node_id, serialized.size)
        with runtime.lock:
            runtime.process_releases()
            runtime.states.resolve(object_id, runtime.table.add_owned(object_id), value)
            if inner:
                runtime.table.set_contains(object_id, inner)
            if not runtime.ticking:
                runtime.tick_soon()
        return object_id

    # --- get ---------------------------------------------------------------------------------------------------------

    def wait_for_arguments(self, deps: Sequence[tuple[Any, bytes]], timeout_s: float | None = None) -> Entry | None:
        """`wait_ready` for the dependencies of a call."""
        return self.wait_ready([SimpleNamespace(_id=object_id) for _, object_id in deps], timeout_s) if deps else None

    def wait_ready(self, refs: Sequence[Any], timeout_s: float | None, stops_at_error: bool = True) -> Entry | None:
        """Blocks until all are ready. If it `stops_at_error`, it returns a failed entry as soon as there is one.

        If several have already failed, returns the first in the list. Raises GetTimeoutError naming the missing ones.
        """
        runtime = self.runtime
        if runtime.inside():
            runtime.check_entry()
        entries = runtime.entries
        pending: list[bytes] = []
        with runtime.lock:
            runtime.process_releases()
            for ref in refs:
                entry = entries.get(ref._id)
                if entry is None:
                    raise ObjectFreedError(ref._id.hex())
                state = entry.state
                if state is INLINE:
                    continue  # nearly always
                if state is PENDING:
                    pending.append(ref._id)
                elif state is FAILED and stops_at_error:
                    return entry
            if not pending:
                return None
            waiter = (GetWaiter if stops_at_error else OutcomeWaiter)(len(pending), refs)
            borrowed: list[bytes] = []
            for object_id in pending:
                entry = entries[object_id]
                waiters: Any = entry.waiters
                if waiters is None:
                    entry.waiters = [waiter]
                else:
                    waiters.append(waiter)
                if entry.owner is not None:
                    borrowed.append(object_id)
            if borrowed:  # last: a request to an owner known to be dead fails at once
                self.request_all(borrowed)
            runtime.flush()
            self.watch.begin(waiter, "get", pending, timeout_s is not None, timeout_s)
        done = False
        try:
            warning_s = runtime.config.wait_warning_ms / 1000.0
            if timeout_s is not None and timeout_s <= warning_s:
                done = self.block(waiter, timeout_s, pending)
            else:
                done = self.block(waiter, warning_s, pending)
                if not done:
                    log.warning("still waiting: %s", self.describe_pending(pending, warning_s))
                    done = self.block(waiter, None if timeout_s is None else timeout_s - warning_s, pending)
        finally:
            self.waits.pop(waiter, None)
            if not done or waiter.failed is not None:
                self.remove_waiter(pending, waiter)
        if not done:
            raise GetTimeoutError(self.describe_pending(pending, timeout_s))
        return waiter.failed

    def block(self, waiter: Waiter, timeout_s: float | None, object_ids: Iterable[bytes] | None = None) -> bool:
        """Waits. A worker releases its CPU after a moment if the objects are still being computed.

        `object_ids` names them, or is None if they are known to be unfinished.
        """
        if self.runtime.is_driver:
            return block(self.runtime.reactor, waiter, timeout_s)
        self.runtime.features.on_waiting(True)
        return self.runtime.features.block_task(waiter, timeout_s, object_ids)

    def remove_waiter(self, object_ids: list[bytes], waiter: Waiter) -> None:
        with self.runtime.lock:
            for object_id in object_ids:
                entry = self.runtime.entries.get(object_id)
                waiters: Any = entry.waiters if entry is not None else None
                if waiters is not None and waiter in waiters:
                    waiters.remove(waiter)

    def describe_pending(self, object_ids: list[bytes], timeout_s: float | None) -> str:
        """Describes what a timed-out `get` was waiting for."""
        runtime = self.runtime
        with runtime.lock:
            left = [x for x in object_ids if (e := runtime.entries.get(x)) is not None and e.state is PENDING]
            reasons = self.watch.reasons(left[:OBJECTS_SHOWN], timeout_s)
            lines = [f"  {short_object(x)}: {reason}" for x, reason in zip(left, reasons)]
            trouble = self._gcs.trouble()
        more = f"\n  and {len(left) - OBJECTS_SHOWN} more" if len(left) > OBJECTS_SHOWN else ""
        more += f"\n{trouble}" if trouble else ""
        head = f"{len(left)} of the objects were not ready within {timeout_s} s; waiting for:\n"
        return head + "\n".join(lines) + more

    def add_waiter(self, object_id: bytes, entry: Entry, waiter: Any) -> None:
        """Calls `waiter.ready` when a pending object is ready, requesting it if borrowed. Under the lock."""
        if entry.waiters is None:
            entry.waiters = [waiter]
        else:
            entry.waiters.append(waiter)
        if entry.owner is not None:
            self.request(object_id, entry)

    def add_waiter_to_all(self, object_ids: Iterable[bytes], waiter: Any) -> tuple[int, Entry | None]:
        """Registers `waiter` on each pending object and returns their count. Under the lock.

        If one has failed, returns it instead and registers nothing: the dependent work fails with it.
        """
        entries = self.runtime.entries
        unready: list[Entry] = []
        for object_id in object_ids:
            entry = entries[object_id]
            if entry.state is PENDING and entry.owner is not None:
                self.request(object_id, entry)  # first: a request to an owner known to be dead fails at once
            if entry.state is PENDING:
                unready.append(entry)
            elif entry.state is FAILED:
                return 0, entry
        for entry in unready:
            waiters: Any = entry.waiters
            if waiters is None:
                entry.waiters = [waiter]
            else:
                waiters.append(waiter)
        return len(unready), None

    def request_all(self, object_ids: list[bytes]) -> None:
        """Like `request` for many objects, with one message per owner."""
        entries = self.runtime.entries
        peers = self._peers
        by_owner: dict[bytes, dict[bytes, None]] = {}
        for object_id in object_ids:
            owner = entries[object_id].owner
            assert owner is not None
            asked = self.resolving.setdefault(owner, set())
            if object_id not in asked:
                by_owner.setdefault(owner, {})[object_id] = None
        for owner, wanted in by_owner.items():
            ids = tuple(wanted)
            link = peers.link_to(owner, entries[ids[0]].owner_endpoint)
            if link is not None:
                self.resolving[owner].update(ids)
                link.send(ResolveObjects(ids, _running_task_id()))
                continue
            for object_id in ids:  # its owner is dead
                self.request(object_id, entries[object_id])

    def request(self, object_id: bytes, entry: Entry) -> None:
        """Asks the owner for a borrowed object's value, once, under the lock."""
        owner = entry.owner
        assert owner is not None
        asked = self.resolving.setdefault(owner, set())
        if object_id not in asked:
            asked.add(object_id)
            line = self._peers.link_to(owner, entry.owner_endpoint)
            if line is not None:
                line.send(ResolveObjects((object_id,), _running_task_id()))
                return
            why = self.fail_objects_of(owner, entry.owner_endpoint)
            if entry.state is PENDING:
                self.runtime.states.fail(object_id, entry, OwnerDiedError(object_id.hex(), why, owner=owner.hex()))

    def get_one(self, ref: Any, timeout_s: float | None) -> Any:
        """The value of one reference; raises its error."""
        runtime = self.runtime
        entry = runtime.entries.get(ref._id)
        if entry is not None and entry.state is PENDING and timeout_s is None:
            self.wait_ready((ref,), None)
        if entry is not None and not runtime.released and not runtime.inside():
            if ((tracked := self.uses.tasks) and ref._id[:TASK_ID_BYTES] in tracked) or self.uses.unheld:
                return self.get((ref,), timeout_s)[0]
            if entry.state is INLINE:
                data = entry.value
                if data[0] == PLAIN and data.find(b"ftray") < 0:  # `in` is slower: it first tries an integer.
                    return deserialize(data)
                if data[0] != PLAIN or not is_pointer(data):
                    return self.load(ref._id, data)
            if entry.state is IN_STORE:
                left = None if timeout_s is None else max(READ_TIMEOUT_MIN_S, timeout_s)
                return self.load_stored([ref._id], left)[0]
        return self.get((ref,), timeout_s)[0]

    def get(self, refs: Sequence[Any], timeout_s: float | None, returns_errors: bool = False) -> list[Any]:
        """The values, in order. Raises the first error as soon as it is known, unless it `returns_errors`."""
        deadline = None if timeout_s is None else system.monotonic() + timeout_s
        failed = self.wait_ready(refs, timeout_s, not returns_errors)
        if failed is not None:
            self.dismiss_errors(refs)  # The caller has asked for all, and can get only one.
            raise self.error_of(failed)
        uses = self.uses
        rollbacks = uses.rollbacks
        load = self._load_outcomes if returns_errors else self._load_all
        values = load(refs, deadline)
        while uses.tasks or uses.unheld or uses.rollbacks != rollbacks:
            if self.mark_seen([x._id for x in refs], rollbacks, deadline):
                break
            rollbacks = uses.rollbacks
            values.clear()
            values = load(refs, deadline)
        return values

    def mark_seen(self, object_ids: Sequence[bytes], rollbacks: int, deadline: float | None = None) -> bool:
        """Records that the program gets these values, which were read when `Uses.rollbacks` had this count. Returns
        False instead if they may have been replaced since. Raises GetTimeoutError. Not under the lock."""
        with self.runtime.lock:
            if self.uses.rollbacks != rollbacks:
                return False
            self.uses.on_seen(object_ids)
        if self.uses.unheld:
            left = time_left(deadline, READ_TIMEOUT_MIN_S)
            if not self.runtime.wait_if_held_back(partial(self.runtime.features.holds_back_use, object_ids), left):
                raise GetTimeoutError(
                    "the objects are ready, but their use was not recorded on another node in time, as a recovery of "
                    "this process needs. Nothing is lost: call get again, or check the nodes with `ftray status`"
                )
        return True

    def _load_all(self, refs: Sequence[Any], deadline: float | None) -> list[Any]:
        """The values of objects that were ready."""
        entries = self.runtime.entries
        values: list[Any] = []
        stored: list[int] = []
        pointers: dict[int, tuple[bytes, Any]] = {}
        for ref in refs:
            entry = entries.get(ref._id)
            if entry is None:
                raise ObjectFreedError(ref.hex())
            state = entry.state
            if state is INLINE:
                data: Any = entry.value
                form = data[0]
                if form == PLAIN and data.find(b"ftray") < 0:
                    values.append(deserialize(data))
                elif form == PACKED and type(data) is bytes and (array := load_array(data)) is not None:
                    values.append(array)
                elif form == PLAIN and is_pointer(data):
                    pointers[len(values)] = ref._id, data
                    values.append(None)
                else:
                    values.append(self.load(ref._id, data))
            elif state is not FAILED:  # stored, or lost since it was ready: the read then waits
                stored.append(len(values))
                values.append(None)
            else:
                raise self.error_of(entry)
        if stored:
            ids = [refs[index]._id for index in stored]
            left = time_left(deadline, READ_TIMEOUT_MIN_S)
            for index, value in zip(stored, self.load_stored(ids, left), strict=True):
                values[index] = value
        if pointers:
            left = time_left(deadline, READ_TIMEOUT_MIN_S)
            for index, value in zip(pointers, self.load_pointers(list(pointers.values()), left), strict=True):
                values[index] = value
        return values

    def _load_outcomes(self, refs: Sequence[Any], deadline: float | None) -> list[Any]:
        """The value or error of each object that was ready. Raises what concerns the caller instead of an object: its
        timeout, an exception of its signal handler, or the end of its session."""
        self.runtime.check_open()
        entries = self.runtime.entries
        errors = {x._id: self.error_of(entry) for x in refs if (entry := entries.get(x._id)) and entry.state is FAILED}
        others = [ref for ref in refs if ref._id not in errors]
        try:
            values = iter(self._load_all(others, deadline))
        except FtrayError as error:
            if type(error) is GetTimeoutError or raised_by_handler(error) or self.runtime.closed:
                raise
            if len(others) == 1:
                values = iter([copy(error)])  # Its traceback would keep all objects of the batch alive.
            else:
                values = iter([self._load_outcomes((ref,), deadline)[0] for ref in others])
        return [errors[ref._id] if ref._id in errors else next(values) for ref in refs]

    def load_pointers(
        self, pointers: list[tuple[bytes, Any]], timeout_s: float | None, patient: bool = True
    ) -> list[Any]:
        """As `load_stored`, for objects whose inline data is a pointer, each given with its id."""
        values = _load_slices(self._read_pointers(pointers, timeout_s, patient))
        return values or [self.load_ready(object_id, timeout_s, patient) for object_id, _ in pointers]

    def _read_pointers(self, pointers: list[tuple[bytes, Any]], timeout_s: float | None, patient: bool) -> list[bytes]:
        """The packed values of the slices, or none if those have been replaced."""
        rollbacks = self.uses.rollbacks
        slices = [slice_in(data) for _, data in pointers]
        containers = dict[bytes, ObjectRef[Any]]()
        for (object_id, data), (container_id, _, _) in zip(pointers, slices):
            if container_id not in containers and not self._keeps_container(object_id, container_id):
                containers[container_id] = self.ref_loader(object_id)(container_id, *owner_in(data))
        try:
            failed = self.wait_ready(list(containers.values()), timeout_s if patient else ARGUMENT_WAIT_S)
        except GetTimeoutError:
            if patient:
                raise
            raise ArgumentsPendingError(list(containers)) from None
        if failed is not None:
            raise self.error_of(failed)

        def are_replaced() -> bool:
            """After a rollback the returns may be no slices, and then nothing holds their container."""
            return self.uses.rollbacks != rollbacks and all(x in self.runtime.entries for x, _ in pointers)

        def attempt(left_s: float | None) -> list[bytes]:
            try:
                return [] if are_replaced() else read.attempt(left_s)
            except UnreadableError, ObjectLostError, KeyError:
                if are_replaced():
                    return []
                raise

        read = self._slice_read(slices, {})
        return self._until_read(attempt, timeout_s, patient)

    def _keeps_container(self, object_id: bytes, container_id: bytes) -> bool:
        """Whether a return of this owner holds the container. A further reference would prevent its trimming."""
        entry = self.runtime.entries.get(object_id)
        return entry is not None and entry.owner is None and container_id in (entry.contains or ())

    def load_slices(
        self, slices: list[Slice], containers: dict[bytes, Dependency], token: Token, patient: bool
    ) -> list[Any]:
        """Loads arguments of the running task `token`, as `load_stored` does. Slices have no references.

        The submitter holds the `containers` and has located them. A shuffle has one for each slice, so they get entries
        here only if this process knows one already, or if one has to be recovered.
        """
        read = self._slice_read(slices, containers)

        def add_entries() -> None:
            with self.runtime.lock:
                for object_id, dep in containers.items():
                    assert dep.container is not None
                    self.runtime.table.note_task_ref(token, object_id, dep.owner, dep.endpoint)
                    self.take_value(object_id, dep.container, b"")
            containers.clear()

        def attempt(left_s: float | None) -> list[bytes]:
            try:
                return read.attempt(left_s)
            except UnreadableError:
                add_entries()
                raise

        if any(map(self.runtime.entries.__contains__, containers)):
            add_entries()
        return _load_slices(self._until_read(attempt, None, patient))

    def _slice_read(self, slices: list[Slice], located: Mapping[bytes, Dependency]) -> SliceRead:
        from ftray.owner.shell.objects.slices import SliceRead  # few processes need it

        return SliceRead(self, self._raylet, slices, located)

    def _until_read[T](self, attempt: Callable[[float | None], T], timeout_s: float | None, patient: bool) -> T:
        found = None
        while found is None:
            found = self._with_recovery(attempt, timeout_s, patient)
        return found

    def read_packed(self, ref: Any) -> bytes | memoryview | Entry:
        """Like `get`, but returns the value without deserialising it, or the entry of a failed object."""
        object_id = ref._id
        while (failed := self.wait_ready((ref,), None)) is None:
            with self.runtime.lock:
                rollbacks = self.uses.rollbacks
                entry = self.runtime.entries[object_id]
                data = entry.value if entry.state is INLINE else None
            found: Sequence[bytes | memoryview] | None
            if data is None:
                found = self._with_recovery(lambda left_s: self.views_of([object_id]), None, True)
            else:
                found = self._read_pointers([(object_id, data)], None, True) if is_pointer(data) else [data]
            if found and self.mark_seen([object_id], rollbacks):
                return found[0]
        return failed

    def load(self, object_id: bytes, data: Any) -> Any:
        """Deserialises an inline value. Not under the lock."""
        if data[0] == PACKED and data[CACHED_AT]:
            if cached := self.cache.find((object_id,)):
                return cached[object_id]
            value = self._load(object_id, data)
            self.cache.add(object_id, value, len(data))
            return value
        if data[0] == PACKED and type(data) is bytes:
            value = load_array(data)
            if value is None:
                value = _load_new_layout(data, self.ref_loader(object_id) if b"ftray" in data else None)
            return value
        return self._load(object_id, data)

    def _load(self, object_id: bytes, data: Any) -> Any:
        if b"ftray" not in data:  # no reference can be inside: each names its loader
            return deserialize(data)
        if is_pointer(data):
            return self.load_pointers([(object_id, data)], None)[0]
        with loading_refs(self.ref_loader(object_id)):
            return deserialize(data)

    def load_ready(self, object_id: bytes, timeout_s: float | None, patient: bool = True) -> Any:
        """The value of an object that was ready, in its current state. Not under the lock. Raises its error."""
        entry = self.runtime.entries.get(object_id)
        if entry is None:
            raise ObjectFreedError(object_id.hex())
        if entry.state is INLINE:
            return self.load(object_id, entry.value)
        if entry.state is FAILED:
            raise self.error_of(entry)
        return self.load_stored([object_id], timeout_s, patient=patient)[0]

    def load_stored(
        self,
        object_ids: list[bytes],
        timeout_s: float | None = None,
        call: PushTask | PushActorTask | None = None,
        patient: bool = True,
    ) -> list[Any]:
        """Maps (or reads from files) and deserialises stored objects, fetching remote ones. `call` is the task whose
        arguments they are. Raises ObjectLostError, and ArgumentsPendingError unless the caller is `patient`."""
        if self.cache.values and (cached := self.cache.find(object_ids)):
            missing = [x for x in object_ids if x not in cached]
            loaded = iter(self.load_stored(missing, timeout_s, call, patient) if missing else ())
            return [cached[x] if x in cached else next(loaded) for x in object_ids]
        arguments = call is not None
        # Open all views first: each pin counts one, and an error in the first value must not leak the others.
        views = self._with_recovery(lambda left_s: self.views_of(object_ids, left_s, arguments), timeout_s, patient)
        if views is None:
            return [self.load_ready(object_id, timeout_s, patient) for object_id in object_ids]
        if self.kept.stored:
            self.kept.on_read(object_ids)
        views.reverse()
        load: Callable[..., Any] = loads
        if system.get_ident() in self.callbacks.threads:  # an event loop may be waiting for this one
            from ftray.base.serialization.chunked_load import loads_chunked

            load = loads_chunked
        values = []
        for object_id in object_ids:
            view = views.pop()
            value = load_stored_array(view) if view[0] == PACKED else None
            if value is None:
                started_s = system.perf_counter()
                with loading_refs(self.ref_loader(object_id)):
                    value = deserialize(view, load=load)
                is_cached = view[0] == PACKED and view[CACHED_AT] != 0
                if (duration_s := system.perf_counter() - started_s) >= STEP_MIN_S:
                    self.waste.on_loaded(object_id, duration_s, is_cached, call)
                if is_cached:
                    self.cache.add(object_id, value, len(view))
                elif view[0] == PACKED:
                    note_array(view, value)
            values.append(value)
        return values

    def _with_recovery[T](self, read: Callable[[float | None], T], timeout_s: float | None, patient: bool) -> T | None:
        """Calls `read(timeout_s)` until no object is unreadable. None if one is not a stored object any more."""
        deadline = None if timeout_s is None else system.monotonic() + timeout_s
        tries = failures = 0
        while True:
            try:
                return read(timeout_s)
            except UnreadableError as error:
                for object_id, code in error.codes.items():
                    raise_if_full(code, error.why[object_id])
                tries += 1
                failures += any(error.codes.get(x) != UNREACHABLE for x in error.why)
                if failures > TRIES_MAX or not self.may_recover(error.why):
                    raise error.error from None
                self.wait_for_recovery(error.why, timeout_s, tries, patient)
                if deadline is not None:
                    timeout_s = deadline - system.monotonic()
                    if timeout_s <= 0:
                        raise _fetch_timeout(error) from None
                entries = self.runtime.entries
                if any((entry := entries.get(x)) is None or entry.state is not IN_STORE for x in error.why):
                    return None

    def dismiss_errors(self, refs: Iterable[ObjectRef[Any]]) -> None:
        """Keeps the present and future errors of these results from being reported as unread. Not under the lock."""
        with self.runtime.lock:
            for ref in refs:
                entry = self.runtime.entries.get(ref._id)
                if entry is None:
                    continue
                if (
                    entry.state is PENDING
                    and (task := self.runtime.state.tasks.by_id.get(ref._id[:TASK_ID_BYTES])) is not None
                ):
                    task.is_error_handled = True
                self.unread.on_read(entry)

    def submitted_s(self, object_id: bytes) -> float:
        """When this process submitted the unfinished task that returns the object. 0 if it has no such task."""
        task = self.runtime.state.tasks.by_id.get(object_id[:TASK_ID_BYTES])
        return 0.0 if task is None else task.created_s

    def on_await_failed(self, entry: Entry) -> None:
        self._await_failed_s = system.wall_time()
        self.unread.on_read(entry)

    def on_await_cancelled(self, ref: ObjectRef[Any], submitted_s: float) -> None:
        """`gather` and task groups give up on all results when one fails, as `get` does. A timeout reads no error."""
        if self._await_failed_s >= submitted_s:
            self.dismiss_errors((ref,))

    def runtime_error_of(self, entry: Entry) -> object:
        """The error with which the owner itself has failed an object, as for a death, or else None. That does not count
        as reading it. Not under the lock."""
        return entry.value if isinstance(entry.value, BaseException) else None

    def error_of(self, entry: Entry) -> BaseException:
        """A failed object's exception; a new one each time, since raising adds a traceback."""
        self.unread.on_read(entry)
        value = entry.value
        if isinstance(value, bytes | bytearray | memoryview):
            error = load_task_error(value)
            if isinstance(error, TaskError):
                return error.as_instance_of_cause()
            return error
        assert isinstance(value, FtrayError)
        return copy(value)  # a shared traceback would keep the caller's references alive

    # --- wait --------------------------------------------------------------------------------------------------------

    def wait(self, refs: list[Any], num_returns: int, timeout_s: float | None) -> tuple[list[Any], list[Any]]:
        """Splits into (ready, not ready) once `num_returns` are ready or time is up.

        Raises ForeignRefError if it meets a reference of another session. Not every reference is checked.
        """
        runtime = self.runtime
        if runtime.inside():
            runtime.check_entry()
        is_loop = num_returns == 1 and len(refs) >= WATCHED_MIN and self.is_remainder(refs)
        refs = refs.copy()  # Other threads of the program may change the list meanwhile.
        watch, self._list_watch = self._list_watch, None
        indexes = None
        try:
            if num_returns == 1 and (entry := runtime.entries.get(refs[0]._id)) and entry.state is not PENDING:
                indexes = [0]
            elif is_loop:
                from ftray.owner.shell.objects.list_watch import ListWatch  # few processes need it

                watch = watch or ListWatch(self, refs)
                indexes = watch.wait(refs, timeout_s)
        finally:
            if is_loop and indexes is not None:
                self._list_watch = watch
            elif watch is not None:
                watch.close()
        if indexes is None:
            indexes = self._wait_once(refs, num_returns, timeout_s)
        ready = [refs[index] for index in indexes]
        rest = _without(refs, indexes)
        self._rest = (id(rest), len(rest), id(rest[-1])) if rest else (0, 0, 0)
        if runtime.features.watches_all:
            runtime.features.on_wait_ended(len(ready) < num_returns)
        return ready, rest

    def _wait_once(self, refs: list[Any], num_returns: int, timeout_s: float | None) -> list[int]:
        """Returns the indexes of the ready references."""
        runtime = self.runtime
        with runtime.lock:
            runtime.process_releases()
            ready = self._ready(refs, num_returns)
            if len(ready) < num_returns:
                entries = runtime.entries
                waiter = Waiter(num_returns - len(ready))
                pending = [object_id for ref in refs if (object_id := ref._id) in entries]
                for object_id in pending:
                    entry = entries[object_id]
                    if entry.state is PENDING:
                        self.add_waiter(object_id, entry, waiter)
                self.watch.begin(waiter, "wait", pending, timeout_s is not None)
            runtime.flush()
        if len(ready) == num_returns:
            return ready
        try:
            self.block(waiter, timeout_s, pending)
        finally:
            self.waits.pop(waiter, None)
            self.remove_waiter(pending, waiter)
        return self._ready(refs, num_returns)

    def _ready(self, refs: list[Any], most: int) -> list[int]:
        """The indexes of at most `most` ready references."""
        runtime = self.runtime
        entries = runtime.entries
        ready: list[int] = []
        for index, ref in enumerate(refs):
            entry = entries.get(ref._id)
            if entry is None or entry.state is not PENDING:
                if entry is None and ref._objects is not self:
                    raise ForeignRefError(f"{ref!r} belongs to a session that has ended or to another cluster")
                ready.append(index)
                if len(ready) == most:
                    break
        return ready

    def is_remainder(self, refs: list[Any]) -> bool:
        """Whether this is the same not-ready list that `wait` last returned.

        Programs call `wait` in a loop on the remainder. Scanning all of it each time would dominate the cost. The list
        itself is not kept, since that would keep its objects alive.
        """
        return bool(refs) and self._rest == (id(refs), len(refs), id(refs[-1]))

    def continues_loop(self, refs: list[Any]) -> bool:
        """Whether the list is the remainder. A long one stays that if the program appends new references to it."""
        list_id, count, last_id = self._rest
        if list_id != id(refs) or not WATCHED_MIN <= count < len(refs) or last_id != id(refs[count - 1]):
            return self.is_remainder(refs)
        from ftray.owner.shell.objects.list_watch import ListWatch  # few processes need it

        watch, self._list_watch = self._list_watch, None
        try:
            if all(ref._objects is self for ref in refs[count:]):
                watch = watch or ListWatch(self, refs[:count])
                if watch.extend(refs, count):
                    self._rest = list_id, len(refs), id(refs[-1])
        except AttributeError:
            pass  # The caller reports the item that is no reference.
        self._list_watch = watch
        return self.is_remainder(refs)

    def next_of_remainder(self, refs: Any) -> tuple[list[Any], list[Any]] | None:
        """Fast path of `wait` for the list it last returned, if the first item is ready; else None."""
        known = self._rest
        if known[0] != id(refs) or type(refs) is not list or known[1] != len(refs) or known[2] != id(refs[-1]):
            return None
        first = refs[0]
        entry = self.runtime.entries.get(getattr(first, "_id", b""))  # the program may have changed the list
        if entry is None or entry.state is PENDING:
            return None
        if len(refs) == 1:  # `wait` also ends the list's watch.
            return None
        rest = refs[1:]
        self._rest = id(rest), known[1] - 1, known[2]
        return [first], rest

    def when_ready(self, object_id: bytes, fn: Callable[[], None]) -> Listeners | None:
        """Calls `fn` when the object is ready, or at once if it is. `fn` runs under the lock and must only hand off."""
        runtime = self.runtime
        runtime.check_entry()
        runtime.features.on_waiting(False)
        with runtime.lock:
            runtime.process_releases()
            entry = runtime.entries.get(object_id)
            if entry is None or entry.state is not PENDING:
                fn()
                listeners = None
            else:
                listeners = Listeners.add(object_id, entry, fn, self.add_waiter)
            runtime.flush()
        return listeners

    # --- references that arrive inside values ------------------------------------------------------------------------

    def ref_loader(self, outer_id: bytes | None) -> Callable[[bytes, bytes, str], Any]:
        """What deserialisation calls for each reference inside the value of `outer_id` (None: out of band)."""
        runtime = self.runtime
        lock = runtime.lock
        entries = runtime.entries

        def load(object_id: bytes, owner: bytes, endpoint: str) -> Any:
            with lock:
                entry = entries.get(object_id)
                if entry is not None and (entry.owner is None or entry.registration >= REGISTERED):
                    entry.local += 1  # no message needed: the common case, up to ten thousand times in one value
                    return ObjectRef(object_id, self)
                if outer_id is not None:
                    entry = runtime.table.note_from_outer(outer_id, object_id, owner, endpoint)
                    entry.local += 1
                else:
                    entry = runtime.table.add_borrowed(object_id, owner, endpoint)
                    entry.local += 1
                    runtime.table.register(object_id)
                runtime.tick_soon()
                runtime.flush()
            return ObjectRef(object_id, self)

        return load

    def task_ref_loader(self, token: Any) -> Callable[[bytes, bytes, str], Any]:
        """A function that loads the references inside the arguments of a running task."""
        runtime = self.runtime

        def load(object_id: bytes, owner: bytes, endpoint: str) -> Any:
            with runtime.lock:
                entry = runtime.table.note_task_ref(token, object_id, owner, endpoint)
                entry.local += 1
                runtime.tick_soon()
            return ObjectRef(object_id, self)

        return load


def _without[T](items: list[T], indexes: list[int]) -> list[T]:
    """The other items. It may change the list, which saves a copy."""
    if len(indexes) == 1:
        del items[indexes[0]]
        return items
    rest: list[T] = []
    for before, after in pairwise((-1, *indexes, len(items))):
        rest += items[before + 1 : after]
    return rest


def _fetch_timeout(error: UnreadableError) -> GetTimeoutError:
    return GetTimeoutError(
        f"{len(error.why)} of the objects could not be fetched in time: {next(iter(error.why.values()))}. They are not "
        "known to be lost: call get again, or check the node with `ftray status`"
    )


def _load_slices(slices: list[bytes]) -> list[Any]:
    """Empties the list. Loading copies a slice, so each is dropped at once, and the next copy reuses its memory."""
    slices.reverse()
    return [_load_slice(slices.pop()) for _ in range(len(slices))]


def _load_slice(data: bytes) -> Any:
    """A slice has no references."""
    if data[0] != PACKED:
        return deserialize(data)
    array = load_array(data)
    return _load_new_layout(data, None) if array is None else array


def _load_new_layout(data: bytes, on_ref: Callable[..., Any] | None) -> Any:
    """Loads a packed value that `load_array` does not know, and teaches it the layout if the value is an array."""
    view = aligned(data)
    value = deserialize(view, on_ref)
    note_array(view, value)
    return value


def _running_task_id() -> bytes:
    context = current_task.get()
    return b"" if context is None else context.task_id
