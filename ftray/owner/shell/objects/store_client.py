"""The client of this node's object store.

Role: shell. An object is created and sealed through the raylet, written straight into shared memory, and read through a
read-only map. A process that stores or reads many objects in a row saves most requests with `reserves.py`.

Pins: this process holds one pin at the raylet for each object that it created or mapped. The pin is released when both
the entry and the last zero-copy view are gone (`arena.read_view` reports that), or when the raylet needs space and
there is no view (`on_store_pressure`). The raylet holds the owner's primary pin, which `FreeObjects` drops. An object
that does not fit in memory is written to a file, and read from there into private memory.

Views outlive their pins: in a forked child, and after the session, locks protect them (`store/arena_locks.py`).

Readers name objects. Each read takes an object's location once, and from there on uses the id of that value.

Rejected: a pin per view (two messages per `get`); copying on `get` (20 ms for an 80 MB array); no pin without a view (a
message per `put`, and a request per `get` of an object put here).
"""

from __future__ import annotations

import mmap
from functools import partial
from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.ids import OBJECT_ID_BYTES, LaterValues, object_id_of, value_id_of
from ftray.base.serialization.codec import Serialized
from ftray.base.wire import messages as m
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.base.wire.store_messages import (
    DISK_FULL,
    EVERYWHERE,
    EXISTS,
    IN_FILE,
    REFUSED,
    UNREACHABLE,
    LoanTerms,
    RemoteLocation,
    ResultsAbandoned,
)
from ftray.exceptions import GetTimeoutError, ObjectLostError, ObjectStoreFullError, OutOfDiskError, OwnerDiedError
from ftray.owner.references.objects import Location
from ftray.owner.shell.objects.copies import ObjectCopies
from ftray.owner.shell.objects.reserves import (
    FREED_BYTES_MAX,
    IDLE_BYTES_MAX,
    KEEP_MS,
    LOAN_TICKS,
    STORE_SHARES,
    IdlePins,
    LentSpace,
    Pin,
    objects_to_borrow,
)
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.store.ledger import LEDGER_BYTES, Ledger
from ftray.store.spill_io import FULL_ERRORS, SpillDamagedError, read_file, write_file

if TYPE_CHECKING:
    from ftray.owner.references.table import Entry
    from ftray.store.arena import Arena


ARGUMENT_WAIT_S = 0.25
"""How long a task or a constructor keeps its resources while it waits for lost arguments."""
PARALLEL_BYTES = 32 << 20
"""Larger values are copied by several threads."""


class UnreadableError(Exception):
    """Stored objects can't be read. `error` is raised if they can't be recovered."""

    def __init__(self, error: ObjectLostError) -> None:
        super().__init__(str(error))
        self.error = error
        self.damaged = False
        """The file is unusable for every reader."""
        self.why: dict[bytes, str] = {}
        """Unreadable object -> the reason, as far as known."""
        self.codes: dict[bytes, int] = {}
        """Why their pulls failed; see `wire.store_messages.NO_COPY`."""


class ArgumentsPendingError(Exception):
    """Lost arguments were not recovered within the caller's patience. It should give up its resources while it waits,
    because their reconstruction may need them."""

    def __init__(self, object_ids: list[bytes]) -> None:
        super().__init__("arguments are being reconstructed")
        self.object_ids = tuple(object_ids)


class StoreClient:
    """Writes, pins, reads and frees objects in the node's store."""

    copies_type = ObjectCopies

    def __init__(self, runtime: Runtime, raylet: RayletClient) -> None:
        self.runtime = runtime
        self._raylet = raylet
        self.reconstruction = runtime.state.reconstruction
        self.copies = self.copies_type(runtime, raylet, self.send_frees)
        self.arena: Arena | None = None
        self._idle_bytes_max = self._freed_bytes_max = 0
        self.pins: dict[bytes, Pin] = {}
        """The pins by value id."""
        self._later_pins = LaterValues()
        self.freeing: list[bytes] = []
        self._freeing_at: dict[int, bytes] = {}
        """Position in `freeing` -> the object's node, if remote."""
        self._frees_due = False
        self.freed_bytes = 0
        """The size of the stored objects that have lost their last reference since `send_frees`."""
        self.asked: dict[int, tuple[bytes, ...]] = {}
        """Unanswered pin requests, for the CLI: some of these objects may already be pinned."""
        self.idle_pins = IdlePins()
        self._loan: LentSpace | None = None
        self._loan_in_use = False
        self._used_share = 0.0
        self._streak = 0
        """How many objects were stored since the last pause."""
        self._loan_ticks = 0
        """After so many more calls of `_expire`, that counts as a pause."""
        self._expiring = False
        raylet.router.register(m.StorePressure, self.on_store_pressure)

    def attach(self, arena: Arena) -> None:
        self.arena = arena
        arena.enter(self.runtime.worker_id)
        share = arena.size_bytes // STORE_SHARES
        self._idle_bytes_max = min(IDLE_BYTES_MAX, share)
        self._freed_bytes_max = min(FREED_BYTES_MAX, share)

    def free_everywhere(self, object_id: bytes) -> None:
        """Frees all values of an object owned here, which may be on any node, or on none."""
        for value_id in self.copies.later_values.all_of(object_id):
            self.free_in_store(value_id, EVERYWHERE)

    def free_in_store(self, value_id: bytes, node_id: bytes, final: bool = False) -> None:
        """Frees one value of an object owned here, with its copies. `final`: the id will not be used again, so a small
        value on this node may wait for a batch."""
        if value_id in self.copies.kept:
            self.copies.forget(value_id)
        if final and node_id == self.runtime.node_id and self.freed_bytes <= self._freed_bytes_max:
            self._expire_soon()
        elif not self._frees_due:
            self._frees_due = True
            self.runtime.reactor.call_later(0, self.send_frees)
        if node_id != self.runtime.node_id:
            self._freeing_at[len(self.freeing)] = node_id
        self.freeing.append(value_id)

    def send_frees(self) -> None:
        self._frees_due = False
        self.freed_bytes = 0
        if self.freeing:
            self._send_releases()
            self._raylet.send(m.FreeObjects(tuple(self.freeing), self._freeing_at))
            self.freeing.clear()
            self._freeing_at = {}

    # --- pins --------------------------------------------------------------------------------------------------------

    def unhold(self, object_id: bytes) -> None:
        """The object's entry no longer holds the pins of its values."""
        for value_id in (object_id, *self._later_pins.pop(object_id, ())) if self._later_pins else (object_id,):
            pin = self.pins.get(value_id)
            if pin is not None:
                pin.held = False
                if pin.views == 0:
                    self._release(value_id)

    def _release(self, object_id: bytes) -> None:
        self._release_soon(object_id, self.pins.pop(object_id))

    def _release_soon(self, object_id: bytes, pin: Pin) -> None:
        if self.idle_pins.add(object_id, pin) > self._idle_bytes_max:
            self._send_releases()
        elif not self._expiring:
            self._expire_soon()

    def _send_releases(self, ahead_too: bool = False, end_loan: bool = False, pressure: int = 0) -> None:
        number = 0
        if end_loan and self._loan is not None and not self._loan_in_use:
            number = self._loan.number
            self._loan = None
        object_ids = self.idle_pins.take(ahead_too)
        if object_ids or number or pressure:
            self._raylet.send(m.ReleaseObjects(object_ids, pressure, number))

    def _expire_soon(self) -> None:
        if not self._expiring:
            self._expiring = True
            self.runtime.reactor.call_later(KEEP_MS, self._expire)

    def _expire(self) -> None:
        """Gives back the idle pins and freed objects, and the loan unless it is still being filled."""
        self._expiring = False
        self._loan_ticks = max(0, self._loan_ticks - 1)
        goes_on = self._loan_ticks > 0 or self._loan_in_use
        self._send_releases(ahead_too=True, end_loan=not goes_on)
        self.send_frees()
        if goes_on:
            self._expire_soon()
        else:
            self._streak = 0

    def give_back(self) -> None:
        """Sends the releases and frees that wait for a batch, and ends the loan. Under the lock."""
        self._send_releases(ahead_too=True, end_loan=True)
        self.send_frees()

    def claim_pin(self, object_id: bytes, value: m.Value) -> None:
        """Reuses an idle pin for a stored argument that has an entry. Under the lock."""
        value_id = value_id_of(object_id, value.attempt) if value.attempt else object_id
        if value_id not in self.pins and (pin := self.idle_pins.claim(value_id, value.size)) is not None:
            pin.held = True
            self.pins[value_id] = pin
            if value.attempt:
                self._later_pins.add(value_id)

    def drop_views(self) -> None:
        """Processes the dead views that finalisers have queued, under the lock."""
        unviewed = self.runtime.unviewed
        while unviewed:
            object_id = unviewed.popleft()
            pin = self.pins.get(object_id)
            if pin is not None:
                pin.views -= 1
                if pin.views == 0 and not pin.held:
                    self._release(object_id)

    def on_store_pressure(self, message: m.StorePressure) -> None:
        """Releases all pins without views when the store needs space, under the lock. A later `get` pins again."""
        self.runtime.process_releases()
        self.send_frees()
        for object_id in [object_id for object_id, pin in self.pins.items() if not pin.views]:
            self.idle_pins.add(object_id, self.pins.pop(object_id))
        self._send_releases(ahead_too=True, end_loan=True, pressure=message.request)

    def open_view(self, object_id: bytes, pin: Pin) -> memoryview:
        """A read-only view that keeps an object pinned while any part of it lives. Not under the lock."""
        arena = self.arena
        assert arena is not None
        unviewed = self.runtime.unviewed
        try:
            return arena.read_view(pin.offset, pin.size, lambda: unviewed.append(object_id))
        except ValueError:
            self.runtime.check_open()
            raise

    # --- writing -----------------------------------------------------------------------------------------------------

    def write_result(self, object_id: bytes, serialized: Serialized, owner: m.PeerHello, attempt: int) -> m.Value:
        """Stores what an attempt has returned or yielded. Raises as `write` does."""
        value_id = value_id_of(object_id, attempt) if attempt else object_id
        self.write(value_id, serialized, owner.worker_id, False, owner.node_id, first=not attempt)
        return m.Value(m.IN_STORE, serialized.size, self.runtime.node_id, (), attempt)

    def write(
        self,
        object_id: bytes,
        serialized: Serialized,
        owner: bytes,
        keep: bool,
        owner_node: bytes = b"",
        first: bool = False,
    ) -> None:
        """Creates, writes and seals an object in this node's store.

        `keep`: this process keeps its pin. `owner_node`: the owner's node, if remote. `first`: no value with this id
        was made before. Raises ObjectStoreFullError or OutOfDiskError if there is no space.
        """
        runtime = self.runtime
        size = serialized.size
        loan = None
        more = 0
        with runtime.lock:
            runtime.process_releases()
            if first and not self._loan_in_use and not runtime.closed:
                loan = self._loan
                if loan is None or not loan.fits(size):
                    loan = None
                    more = objects_to_borrow(size, self._streak)
                    self._send_releases(end_loan=True)
                self._loan_in_use = loan is not None
                self._streak += 1
                self._loan_ticks = LOAN_TICKS
                self._expire_soon()
            if loan is None:
                self._send_releases()
                self.send_frees()  # first: just-freed space is warm, and may be all there is
        if loan is not None:
            self._write_lent(loan, object_id, serialized, owner, keep, owner_node)
            return
        created = self._request_space(object_id, size, owner, owner_node, more=more)
        self._used_share = created.used_share
        if created.offset == IN_FILE:
            asked_s = system.monotonic()
            while created.offset == IN_FILE:
                if self._write_file(object_id, serialized, created.path):
                    return
                waited_ms = (system.monotonic() - asked_s) * 1000.0
                created = self._request_space(object_id, size, owner, owner_node, waited_ms)
        if created.offset == EXISTS:
            return  # The value is there already, and its owner's pin keeps it.
        try:
            if created.loan is not None:
                self._accept_loan(created.loan)
            self._copy(serialized, created.offset, created.fresh)
        except BaseException:
            runtime.check_open()
            self._abort(m.AbortObject(object_id))
            raise
        with runtime.lock:
            self._raylet.send(m.SealObject(object_id))
            self._on_written(object_id, Pin(created.offset, size), keep)
            runtime.reactor.flush_dirty()

    def store_report(self) -> tuple[int, float]:
        """The capacity of this node's store, and how full it was when this process last asked for space."""
        return 0 if self.arena is None else self.arena.size_bytes, self._used_share

    def _write_lent(
        self, loan: LentSpace, object_id: bytes, serialized: Serialized, owner: bytes, keep: bool, owner_node: bytes
    ) -> None:
        runtime = self.runtime
        offset = loan.offset
        size = serialized.size
        try:
            self._copy(serialized, offset, offset + size // 2 >= loan.fresh_from)
            with runtime.lock:
                runtime.check_open()  # The ledger's page may have another use by now.
                loan.record(size, object_id, owner, owner_node)
                self._on_written(object_id, Pin(offset, size), keep)
        except OSError, ValueError:
            runtime.check_open()
            raise
        finally:
            self._loan_in_use = False

    def _copy(self, serialized: Serialized, offset: int, fresh: bool) -> None:
        arena = self.arena
        assert arena is not None
        _presence = arena.presence  # Keeps this memory from reuse, if another thread ends the session meanwhile.
        self.runtime.check_open()
        target = arena.write_view(offset, serialized.size, fresh)
        if fresh:  # A page that is written whole by the kernel need not be cleared first, and costs no page fault.
            serialized.write_into(target, lambda position, data: arena.write_at(offset + position, data))
        elif serialized.size >= PARALLEL_BYTES:
            from ftray.owner.shell.objects.parallel_copy import copy_in_parallel  # few programs need it

            serialized.write_into(target, partial(copy_in_parallel, target))
        else:
            serialized.write_into(target)

    def _on_written(self, object_id: bytes, pin: Pin, keep: bool) -> None:
        if self.runtime.features.watches_all:
            self.runtime.features.on_object_stored(object_id_of(object_id))
        if keep:
            self.pins[object_id] = pin
        else:
            self._release_soon(object_id, pin)

    def _accept_loan(self, terms: LoanTerms) -> None:
        assert self.arena is not None
        with self.runtime.lock:
            if self._loan is not None:  # another thread's request was answered first
                self._raylet.send(m.ReleaseObjects((), loan=terms.number))
                return
            ledger = Ledger(self.arena.write_view(terms.offset, LEDGER_BYTES), terms.number)
            self._loan = LentSpace(ledger, terms.number, terms.offset, terms.size, terms.fresh_from)
            self._loan_ticks = LOAN_TICKS
            self._expire_soon()

    def _request_space(
        self, object_id: bytes, size: int, owner: bytes, owner_node: bytes, waited_ms: float = 0.0, more: int = 0
    ) -> m.ObjectCreated:
        created: m.ObjectCreated = self._raylet.ask(
            lambda request: m.CreateObject(request, object_id, size, owner, waited_ms, owner_node, more)
        )
        if created.offset < 0:
            raise_if_full(created.offset, created.error)
        return created

    def _write_file(self, object_id: bytes, serialized: Serialized, path: str) -> bool:
        """Writes an object that does not fit in memory to a file. False if the write fails."""
        runtime = self.runtime
        try:
            checksum = write_file(path, serialized.chunks(), lambda: runtime.closed)
        except OSError as error:
            self._abort(m.AbortObject(object_id, error.strerror or str(error), error.errno in FULL_ERRORS))
            return False
        except BaseException:
            runtime.check_open()
            self._abort(m.AbortObject(object_id))
            raise
        with runtime.lock:
            if runtime.features.watches_all:
                runtime.features.on_object_stored(object_id_of(object_id))
            self._raylet.send(m.SealObject(object_id, checksum))
            self._raylet.send(m.ReleaseObjects((object_id,)))
            runtime.reactor.flush_dirty()
        return True

    def abandon(self, object_ids: tuple[bytes, ...]) -> None:
        """Has the node report these written results to their owner, because their task has failed after all."""
        self._abort(ResultsAbandoned(object_ids))

    def _abort(self, message: m.AbortObject | ResultsAbandoned) -> None:
        with self.runtime.lock:
            self._raylet.send(message)
            self.runtime.flush()

    # --- reading -----------------------------------------------------------------------------------------------------

    def views_of(
        self, object_ids: list[bytes], timeout_s: float | None = None, arguments: bool = False
    ) -> list[memoryview]:
        """Read-only views of stored objects. Not under the lock. Raises UnreadableError."""
        value_ids, elsewhere = self._values_of(object_ids)
        pins, files = self._pin_now(value_ids, elsewhere, timeout_s, arguments)
        copies: dict[bytes, memoryview] = {}
        if files:
            runtime = self.runtime
            try:
                for value_id, (path, checksum, size) in files.items():
                    copies[value_id] = _read_copy(object_id_of(value_id), path, checksum, size, runtime.node_id)
            except BaseException as error:
                with runtime.lock:
                    self._unview(value_ids, pins)
                    if isinstance(error, UnreadableError) and error.damaged:
                        self._raylet.send(m.FileDamaged(value_id, error.why[object_id_of(value_id)]))
                    runtime.reactor.flush_dirty()
                raise
            finally:
                with runtime.lock:
                    self._raylet.send(m.ReleaseObjects(tuple(files)))
                    runtime.reactor.flush_dirty()
        if self.reconstruction.watches_reads:
            self._report_read(object_ids)
        return [
            self.open_view(value_id, pin) if pin is not None else copies[value_id]
            for value_id, pin in zip(value_ids, pins, strict=True)
        ]

    def _report_read(self, object_ids: list[bytes]) -> None:
        with self.runtime.lock:
            if not self.runtime.closed and self.reconstruction.on_read(object_ids):
                self.runtime.flush()

    def _values_of(self, object_ids: list[bytes]) -> tuple[list[bytes], dict[bytes, tuple[Entry, Location]]]:
        """The ids of the objects' current values, and where the remote ones are. Raises UnreadableError."""
        runtime = self.runtime
        value_ids = []
        elsewhere = {}
        for object_id in object_ids:
            entry = runtime.entries.get(object_id)
            if entry is None or type(location := entry.value) is not Location:
                raise _unlocated(object_id)
            value_ids.append(location.value_id(object_id) if location.attempt else object_id)
            if location.node_id != runtime.node_id:
                elsewhere[value_ids[-1]] = entry, location
        return value_ids, elsewhere

    def view_if_pinned(self, object_id: bytes) -> memoryview | None:
        """A read-only view of a put that needs no request. Not under the lock."""
        with self.runtime.lock:
            pin = self._view(object_id)
        return None if pin is None else self.open_view(object_id, pin)

    def _pin_now(
        self,
        value_ids: list[bytes],
        remote: dict[bytes, tuple[Entry, Location]],
        timeout_s: float | None,
        arguments: bool,
    ) -> tuple[list[Pin | None], dict[bytes, tuple[str, int, int]]]:
        """Pins objects for reading; each pin has one view counted that the caller must open.

        An object without a pin is in a file: path, checksum and size. These are pinned as well, until the caller
        releases them. Raises UnreadableError.
        """
        runtime = self.runtime
        files: dict[bytes, tuple[str, int, int]] = {}
        with runtime.lock:
            found = [self._view(value_id) for value_id in value_ids]
            if None not in found:
                return found, files
            self._send_releases()
            upcoming = runtime.features.upcoming_arguments() if arguments else ()
            ahead = tuple(x for x in upcoming if x not in self.pins and x not in self.idle_pins)
        wanted = tuple(dict.fromkeys(x for x, pin in zip(value_ids, found, strict=True) if pin is None))
        elsewhere = {index: self.locate(*remote[x]) for index, x in enumerate(wanted) if x in remote} if remote else {}
        self.asked[id(wanted)] = wanted
        try:
            answer: m.ObjectsPinned = self._raylet.ask(
                lambda request: m.PinObjects(request, wanted, elsewhere, arguments, ahead), timeout_s
            )
        except BaseException as error:
            with runtime.lock:
                self._unview(value_ids, found)
            if isinstance(error, GetTimeoutError):
                raise GetTimeoutError(
                    f"{len(wanted)} of the objects are ready, but could not be read within {timeout_s:.3g} s: they "
                    "are being restored from disk or fetched from another node, or this node is overloaded. "
                    "`ftray memory` shows the state of its store"
                ) from None
            raise
        finally:
            del self.asked[id(wanted)]
        with runtime.lock:
            lost: UnreadableError | None = None
            for value_id, (offset, size) in answer.ahead.items():
                self.idle_pins.add_ahead(value_id, Pin(offset, size))
                self._expire_soon()
            for index, (value_id, (offset, size)) in enumerate(zip(wanted, answer.places, strict=True)):
                if offset >= 0 and value_id not in self.pins:
                    self.pins[value_id] = Pin(offset, size)
                elif offset >= 0:
                    self._raylet.send(m.ReleaseObjects((value_id,)))  # another thread was faster
                elif offset == -2:
                    files[value_id] = *answer.files[index], size
                else:
                    object_id = object_id_of(value_id)
                    why = answer.lost.get(index, "")
                    lost = lost or UnreadableError(self._lost(object_id, why))
                    lost.why[object_id] = why or "it is not there any more"
                    if index in answer.codes:
                        lost.codes[object_id] = answer.codes[index]
            for index, pin in enumerate(found):
                found[index] = pin or self._view(value_ids[index])
            if lost is not None:
                self._unview(value_ids, found)
                if files:
                    self._raylet.send(m.ReleaseObjects(tuple(files)))
            runtime.reactor.flush_dirty()
        if lost is not None:
            try:
                raise lost
            finally:
                del lost  # a cycle would keep this frame, and the retrying caller's views, until a GC
        return found, files

    def locate(self, entry: Entry, location: Location | None = None) -> RemoteLocation:
        """A stored object's location and owner. A caller without the lock passes the `location` it has read."""
        runtime = self.runtime
        node_id, size, _, _ = location or entry.value
        if entry.owner is None:
            return RemoteLocation(node_id, size, runtime.worker_id, runtime.node_id)
        return RemoteLocation(node_id, size, entry.owner, parse_process_endpoint(entry.owner_endpoint).node_id)

    def _lost(self, object_id: bytes, why: str) -> ObjectLostError:
        """Why an object that is ready is not in the store, under the lock."""
        entry = self.runtime.entries.get(object_id)
        if not why and entry is not None and entry.owner is not None:  # held here, so only its owner's death frees it
            owner = entry.owner.hex()
            return OwnerDiedError(object_id.hex(), f"at {entry.owner_endpoint}: it is gone", owner=owner)
        why = why or "it is not in this node's store any more"
        return ObjectLostError(object_id.hex(), why, node_id=self.runtime.node_id.hex())

    def _view(self, value_id: bytes) -> Pin | None:
        """Counts a view of an already pinned value, under the lock."""
        pin = self.pins.get(value_id)
        if pin is not None:
            pin.views += 1
            pin.held = value_id[:OBJECT_ID_BYTES] in self.runtime.entries
            if pin.held and len(value_id) > OBJECT_ID_BYTES:
                self._later_pins.add(value_id)
        return pin

    def _unview(self, object_ids: list[bytes], pins: list[Pin | None]) -> None:
        """Uncounts views that will not be opened, under the lock."""
        for object_id, pin in zip(object_ids, pins, strict=True):
            if pin is not None:
                pin.views -= 1
                if pin.views == 0 and not pin.held:
                    self._release(object_id)


def raise_if_full(code: int, text: str) -> None:
    if code == DISK_FULL:
        raise OutOfDiskError(text) from None
    if code == REFUSED:
        raise ObjectStoreFullError(text) from None


def _unlocated(object_id: bytes) -> UnreadableError:
    """The error for an object that has lost its location since its reader found it ready."""
    why = "it is being recovered"
    error = UnreadableError(ObjectLostError(object_id.hex(), why))
    error.why[object_id] = why
    error.codes[object_id] = UNREACHABLE
    return error


def _read_copy(object_id: bytes, path: str, checksum: int, size: int, node_id: bytes) -> memoryview:
    """The bytes of a spilled object, in this process's own memory. Raises UnreadableError."""
    # A bytearray would be zeroed first, blocking all other threads meanwhile.
    data = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    damaged = True
    try:
        read_file(path, checksum, memoryview(data))
    except SpillDamagedError as error:
        why = f"its spilled copy was damaged: {error}"
    except OSError as error:
        damaged = isinstance(error, FileNotFoundError)
        why = f"its spilled copy could not be read: {error}"
    else:
        return memoryview(data).toreadonly()
    lost = UnreadableError(ObjectLostError(object_id.hex(), why, node_id=node_id.hex()))
    lost.why[object_id] = why
    lost.damaged = damaged
    try:
        raise lost
    finally:
        del lost  # see `_pin_now`
