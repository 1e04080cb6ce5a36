"""The object table of a node's store: objects, their pins, and eviction.

Role: pure; the raylet is its shell. Clients are processes of this node, identified by worker id.

Rules:
- An object is **created** (space is allocated, its creator writes), then **sealed** (immutable, others may pin it),
  then **freed** by its owner. The creator holds a pin until it releases it.
- A *client pin* lets a process read the bytes. Pins are counted per client, and a client's death drops only its own.
  The *primary pin* is the owner's: it marks the copy that must not be lost.
- Memory is reused only when no pin is left. A freed object cannot be pinned again, but existing readers continue.
- A *holder* is a pseudo-client for processes that may use memory without being clients, such as a reader's forked
  child. It takes over pins and loans before they end.
- An object with neither pin is a cached copy. Those are evicted least recently released first, and only if that frees
  enough space for the new object.
- A primary without client pins may be **spilled**. `begin_spill` picks the least recently released one and the shell
  writes its file. After `spilled` its memory can be evicted like a cached copy's, which leaves it only on disk.
  `begin_restore` allocates space again and the shell reads the file. After `restored` the file remains, so eviction
  needs no second write. During I/O the disk holds a pin like any client.
- A file is deleted with its generation (`take_unlinks`). A damaged file makes the object *lost*: readers get the reason
  until its owner frees it or it is written again.
- If memory is full, the creator may write a file directly (`create_file`). The object then counts as spilled.
- An unpinned container may be **trimmed**: the shell rewrites it smaller while its readers wait.
- A client may get a **loan** of free space, and write objects there on its own (`ledger.py`). `adopt` enters each as
  if the client had just created and sealed it.
- An id names one value (`ids.value_id_of`). If it is created again, a sealed object stays and an unsealed one is
  superseded.
- Readers and writers of a freed or superseded object keep its bytes until they release them. So an id may have several
  *generations*, and lookups find only the newest, unless it is freed. A release names only the id: a client's pins on
  several generations are all held until its releases match them.

Rejected: refusing an id while an old generation is pinned (a reader that keeps an array would block the retry forever);
pin numbers (readers would carry them for a rare case); writing and evicting in one step (an object written in advance
can stay in memory until the space is needed).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator

from ftray.base.ids import OBJECT_ID_BYTES, LaterValues
from ftray.store.allocator import PAGE_BYTES, Allocator
from ftray.store.ledger import LEDGER_BYTES
from ftray.store.records import (
    DISK,
    IDLE,
    NOWHERE,
    ON_DISK,
    RESTORING,
    SPILLING,
    TRIMMING,
    UNSEALED,
    Created,
    CreatedFile,
    Exists,
    FileLocation,
    Full,
    Job,
    Loan,
    Lost,
    MemoryLocation,
    ObjectRow,
    OnDisk,
    StoredObject,
    StoreError,
    StoreStats,
    Unsealed,
    is_process,
)


class ObjectTable:
    """The objects of one node's store.

    Operations take constant time, except those on a whole client or owner, which are linear in their result. Raises
    AllocatorError for a capacity below one page.
    """

    __slots__ = (
        "_allocator", "_cached", "_clients", "creating_bytes", "_freed", "_evictable_bytes", "_evicted_total",
        "_file_bytes", "_files", "_loans", "_targets", "later_values",
        "_freed_count", "_jobs", "_jobs_total", "_objects", "_owned", "_released", "_restored_total", "_spillable",
        "spillable_bytes", "_spilled_bytes", "_spilled_count", "_spilled_total", "spilling_bytes", "_unlinks",
    )  # fmt: skip

    def __init__(self, capacity_bytes: int) -> None:
        self._allocator = Allocator(capacity_bytes, PAGE_BYTES)
        self._objects: dict[bytes, StoredObject] = {}
        """The current generation, by id."""
        self.later_values = LaterValues()
        self._freed: dict[bytes, list[StoredObject]] = {}
        """Freed or superseded generations that are still pinned."""
        self._freed_count = 0
        self.creating_bytes = 0
        """Bytes of unsealed objects, which may leave memory once sealed."""
        self._clients: dict[bytes, dict[StoredObject, None]] = {}
        """The objects that each client has pinned."""
        self._owned: dict[bytes, dict[bytes, None]] = {}
        """Ids of each owner's current objects."""
        self._cached: OrderedDict[bytes, StoredObject] = OrderedDict()
        """Evictable objects: sealed without any pin, or primaries with a file and no client pin. Least recently
        released first. (A plain dict is slow to pop from the front.)
        """
        self._evictable_bytes = 0
        self._evicted_total = 0
        self._released: dict[tuple[bytes, bytes], int] = {}
        """Releases counted by (client, id) where the client has pins on several generations."""
        self._spillable: OrderedDict[bytes, StoredObject] = OrderedDict()
        """Sealed primaries without a file or client pins, least recently released first."""
        self.spillable_bytes = 0
        self._jobs: dict[int, StoredObject] = {}
        """Objects being spilled or restored."""
        self._jobs_total = 0
        self.spilling_bytes = 0
        self._spilled_count = self._spilled_bytes = self._spilled_total = self._restored_total = 0
        self._files = self._file_bytes = 0
        self._unlinks: list[int] = []
        self._loans: dict[Loan, None] = {}
        self._targets: dict[int, tuple[int, int]] = {}
        """The offset and allocated size of the block that a container is being trimmed into, by job."""

    # --- writing -----------------------------------------------------------------------------------------------------

    def create(
        self, object_id: bytes, size: int, client: bytes, owner: bytes, primary: bool = True
    ) -> Created | Exists | Full:
        """Allocates space for an object of `size` bytes, which `client` will write and then seal or abort.

        `primary`: this copy must not be lost; an existing copy is promoted. The client's own unsealed object with this
        id is aborted. Raises StoreError for a size that is negative or not an integer.
        """
        if not isinstance(size, int) or isinstance(size, bool) or size < 0:
            raise StoreError(f"an object can't have a size of {size!r} bytes")
        found = self._objects.get(object_id)
        if found is not None and found.sealed and not found.lost:
            if primary:
                self.promote(object_id)
            return Exists(found.offset, found.size)
        mine = self._writing(object_id, client)
        if mine is not None:
            self._undo(mine)
        allocated_bytes = self._allocator.rounded(size)
        offset = self._take(allocated_bytes)
        if offset is None:
            return self.full_for(size)
        self.creating_bytes += allocated_bytes
        self._enter(StoredObject(object_id, offset, size, allocated_bytes, owner, client, primary))
        return Created(offset)

    def promote(self, object_id: bytes) -> bool:
        """Makes this copy the primary. False if there is no complete copy here."""
        if object_id not in self:
            return False
        entry = self._objects[object_id]
        if not entry.primary:
            self._uncache(entry)
            entry.primary = True
            self._queue_unpinned(entry)
        return True

    def demote(self, object_id: bytes) -> None:
        """Makes this copy evictable, because another node now has the primary."""
        entry = self._objects.get(object_id)
        if entry is not None and entry.sealed and entry.primary:
            self._uncache(entry)
            entry.primary = False
            self._queue_unpinned(entry)

    def create_file(
        self, object_id: bytes, size: int, client: bytes, owner: bytes, primary: bool = True
    ) -> CreatedFile:
        """Creates an object on disk, after `create` has found no space. The client will write the object to a file,
        then seal or abort."""
        self._jobs_total += 1
        entry = StoredObject(object_id, NOWHERE, size, self._allocator.rounded(size), owner, client, primary)
        self._add_only_file(entry, self._jobs_total)
        self._enter(entry)
        return CreatedFile(entry.file)

    def _enter(self, entry: StoredObject) -> None:
        """Adds a new generation, pinned by its creator."""
        found = self._objects.get(entry.object_id)
        if found is not None:
            self._mark_freed(found)
        self._objects[entry.object_id] = entry
        if len(entry.object_id) > OBJECT_ID_BYTES:
            self.later_values.add(entry.object_id)
        self._owned.setdefault(entry.owner, {})[entry.object_id] = None
        self._add_pin(entry, entry.creator)

    def seal(self, object_id: bytes, client: bytes, checksum: int = 0) -> None:
        """Marks the object as complete; the creator keeps its pin. `checksum` is that of its file, if any.

        Raises StoreError if the client is not writing this object.
        """
        entry = self._writing(object_id, client)
        if entry is None:
            raise StoreError(f"object {object_id.hex()} can't be sealed: this client is not writing it")
        entry.sealed = True
        if entry.file:
            entry.checksum = checksum
            self._spilled_total += entry.size
        else:
            self.creating_bytes -= entry.allocated_bytes

    def abort(self, object_id: bytes, client: bytes) -> None:
        """Aborts a creation, so the object may be created again. Raises StoreError if the client is not writing it."""
        entry = self._writing(object_id, client)
        if entry is None:
            raise StoreError(f"object {object_id.hex()} can't be aborted: this client is not writing it")
        self._undo(entry)

    def free(self, object_id: bytes, owner: bytes | None = None, only_primary: bool = False) -> None:
        """Frees an object: lookups no longer find it, and it is deleted with its last pin. With `only_primary`, a
        cached copy stays.

        A missing object is ignored. Raises StoreError if `owner` is given and is not the object's.
        """
        entry = self._objects.get(object_id)
        if entry is None or (only_primary and not entry.primary):
            return
        if owner is not None and owner != entry.owner:
            raise StoreError(f"object {object_id.hex()} can only be freed by its owner, {entry.owner.hex()}")
        self._mark_freed(entry)

    # --- loans -------------------------------------------------------------------------------------------------------

    def lend(self, client: bytes, size: int, count: int) -> Loan | None:
        """Lends free space for `count` objects of this size, or for fewer if that avoids untouched memory. Evicts
        nothing; None if there is no such space."""
        allocator = self._allocator
        each = allocator.rounded(size)
        if each <= 0 or count <= 0:
            return None
        warm = (allocator.biggest_warm_bytes - LEDGER_BYTES) // each
        total = LEDGER_BYTES + each * (min(count, warm) if warm > 1 else count)
        offset = allocator.allocate(total)
        if offset is None:
            return None
        allocator.split(offset, LEDGER_BYTES)
        loan = Loan(client, offset, offset + LEDGER_BYTES, offset + total)
        self._loans[loan] = None
        return loan

    def adopt(self, loan: Loan, object_id: bytes, size: int, owner: bytes) -> None:
        """Enters the next object of a loan, sealed and pinned by its creator. If a value with this id has precedence,
        the new one only lasts as long as that pin. Raises StoreError if it exceeds the loan."""
        allocated_bytes = self._allocator.rounded(size)
        if loan not in self._loans or not 0 < allocated_bytes <= loan.end - loan.next:
            raise StoreError(f"object {object_id.hex()}, of {size} bytes, is outside of this client's loan")
        self._allocator.split(loan.next, allocated_bytes)
        entry = StoredObject(object_id, loan.next, size, allocated_bytes, owner, loan.client, True)
        entry.sealed = True
        loan.next += allocated_bytes
        found = self._objects.get(object_id)
        if found is None or found.lost or not self.promote(object_id):
            self._enter(entry)
            return
        entry.freed = True
        entry.primary = False
        self._freed.setdefault(object_id, []).append(entry)
        self._freed_count += 1
        self._add_pin(entry, loan.client)

    def end_loan(self, loan: Loan) -> None:
        """Frees the ledger and the unused space. Idempotent."""
        if loan in self._loans:
            del self._loans[loan]
            self._allocator.free(loan.offset)
            if loan.next < loan.end:
                self._allocator.free(loan.next)

    # --- reading -----------------------------------------------------------------------------------------------------

    def pin(self, object_id: bytes, client: bytes) -> MemoryLocation | Unsealed | OnDisk | Lost | None:
        """Adds a pin to a sealed object in memory. Any result but `MemoryLocation` pins nothing; None means missing."""
        entry = self._objects.get(object_id)
        if entry is None:
            return None
        if not entry.sealed or entry.busy == TRIMMING:
            return UNSEALED
        if entry.lost:
            return Lost(entry.lost)
        if entry.offset == NOWHERE or entry.busy == RESTORING:
            return ON_DISK
        self._add_pin(entry, client)
        return MemoryLocation(entry.offset, entry.size)

    def owner_of_copy(self, object_id: bytes) -> bytes | None:
        """The owner of a cached copy; None for a primary or missing object."""
        entry = self._objects.get(object_id)
        return entry.owner if entry is not None and not entry.primary else None

    def owner_of_primary(self, object_id: bytes) -> bytes | None:
        """The owner, if the complete primary copy is here; else None."""
        entry = self._objects.get(object_id)
        return entry.owner if entry is not None and entry.primary and entry.sealed and not entry.lost else None

    def pin_file(self, object_id: bytes, client: bytes) -> FileLocation | None:
        """Pins an object so that the client may read its file. None if it has no file."""
        entry = self._objects.get(object_id)
        if entry is None or not entry.file or not entry.sealed or entry.busy == TRIMMING:
            return None
        self._add_pin(entry, client)
        return FileLocation(entry.file, entry.size, entry.checksum)

    def release(self, object_id: bytes, client: bytes) -> None:
        """Drops one of the client's pins. Raises StoreError if it has none, or is still writing the object."""
        if object_id in self._freed:
            self._release_of_several(object_id, client)
            return
        entry = self._objects.get(object_id)
        if entry is None or not entry.sealed or client not in entry.pins:
            raise self._not_released(object_id, client)
        if entry.pins[client] > 1:
            entry.pins[client] -= 1
        else:
            self._drop_pins(entry, client)

    # --- spilling and restoring --------------------------------------------------------------------------------------

    def next_spill_bytes(self) -> int:
        """The size of the next object to spill, or 0."""
        for entry in self._spillable.values():
            return entry.size
        return 0

    def postpone_spill(self) -> None:
        """Moves the next object to spill to the back of the queue."""
        self._spillable.move_to_end(next(iter(self._spillable)))

    def begin_spill(self) -> Job | None:
        """Starts spilling the least recently released primary without a file. End with `spilled` or `spill_failed`."""
        if not self._spillable:
            return None
        entry = next(iter(self._spillable.values()))
        self.spilling_bytes += entry.allocated_bytes
        return self._begin(entry, SPILLING)

    def spilled(self, number: int, checksum: int) -> bytes:
        """Records a completed spill, and returns the object's id. Raises StoreError for an unknown job."""
        entry = self._end(number, SPILLING)
        self.spilling_bytes -= entry.allocated_bytes
        entry.file = number
        entry.checksum = checksum
        self._files += 1
        self._file_bytes += entry.size
        self._spilled_total += entry.size
        self._drop_pins(entry, DISK)
        return entry.object_id

    def spill_failed(self, number: int) -> None:
        """Records a failed spill; other objects are tried first. Raises StoreError."""
        entry = self._end(number, SPILLING)
        self.spilling_bytes -= entry.allocated_bytes
        self._drop_pins(entry, DISK)

    def begin_restore(self, object_id: bytes) -> Job | Full | None:
        """Allocates space for an object that is only on disk, else None. End with `restored` or `restore_failed`."""
        entry = self._objects.get(object_id)
        if entry is None or not entry.is_spilled or not entry.sealed or entry.busy == TRIMMING:
            return None
        offset = self._take(entry.allocated_bytes)
        if offset is None:
            return self.full_for(entry.size)
        self._spilled_count -= 1
        self._spilled_bytes -= entry.size
        entry.offset = offset
        return self._begin(entry, RESTORING)

    def restored(self, number: int) -> None:
        """Records a completed restore. Raises StoreError for an unknown job."""
        entry = self._end(number, RESTORING)
        self._restored_total += entry.size
        self._drop_pins(entry, DISK)

    def restore_failed(self, number: int, lost: str = "") -> None:
        """Records a failed restore; `lost` is the reason if the file is damaged. Raises StoreError."""
        entry = self._end(number, RESTORING)
        self._leave_memory(entry)
        if lost:
            entry.lost = lost
            self._remove_file(entry)
        self._drop_pins(entry, DISK)

    def damaged(self, object_id: bytes, why: str) -> None:
        """Marks an object that is only on disk as lost, because a reader found its file damaged."""
        entry = self._objects.get(object_id)
        if entry is not None and entry.is_spilled and not entry.lost:
            entry.lost = why
            self._remove_file(entry)

    def take_unlinks(self) -> list[int]:
        """Returns and clears the numbers of the files to delete."""
        unlinks, self._unlinks = self._unlinks, []
        return unlinks

    # --- trimming -----------------------------------------------------------------------------------------------------

    def begin_trim(self, object_id: bytes) -> Job | None:
        """Keeps all readers from an object until `end_trim`. None if it is missing or pinned."""
        if object_id not in self or self._objects[object_id].pins:
            return None
        return self._begin(self._objects[object_id], TRIMMING)

    def place_trimmed(self, number: int, size: int) -> int:
        """The offset for what remains of an object in memory, which may overlap the object. It is further down if
        possible: remains that all stayed in place would leave no gap large enough for a whole object."""
        former = self._jobs[number].offset
        offset = self._allocator.allocate(size)
        if offset is not None and offset < former:
            self._targets[number] = (offset, self._allocator.rounded(size))
            return offset
        if offset is not None:
            self._allocator.free(offset)
        if (offset := self._allocator.allocate_before(former)) is None:
            return former
        self._targets[number] = (offset, former - offset)
        return offset

    def end_trim(self, number: int, size: int, checksum: int) -> None:
        """Records an object's new size. If that is no smaller, nothing was written. Otherwise an object in memory loses
        its file, and a spilled one now has the file with the job's number."""
        entry = self._end(number, TRIMMING)
        target, target_bytes = self._targets.pop(number, (entry.offset, 0))
        if size >= entry.size:
            if target_bytes:
                self._allocator.free(target)
        elif entry.lost:
            self._unlinks.append(number)
        else:
            if entry.file:
                self._remove_file(entry)
            allocated_bytes = self._allocator.rounded(size)
            entry.size = size
            if entry.offset == NOWHERE:
                entry.checksum = checksum
                self._add_only_file(entry, number)
            elif target_bytes == allocated_bytes:
                self._allocator.free(entry.offset)
            elif allocated_bytes < target_bytes + entry.allocated_bytes:
                if target_bytes:
                    self._allocator.join(target)
                self._allocator.split(target, allocated_bytes)
                self._allocator.free(target + allocated_bytes)
            entry.offset = target
            entry.allocated_bytes = allocated_bytes
        self._drop_pins(entry, DISK)

    # --- holders -----------------------------------------------------------------------------------------------------

    def pinned_by(self, client: bytes, object_ids: Iterable[bytes] | None = None) -> list[StoredObject]:
        """The generations that use memory and that a client has pinned; with `object_ids`, only those of these ids."""
        pinned = self._clients.get(client, {})
        entries = pinned if object_ids is None else [each for x in object_ids for each in self._generations(x)]
        return [each for each in entries if each in pinned and each.size and each.offset != NOWHERE]

    def has_pins(self, client: bytes) -> bool:
        return client in self._clients

    def hold(self, entries: Iterable[StoredObject], holder: bytes) -> None:
        """Adds a holder's pin to pinned generations. The creator of an unsealed one has to be dropped next."""
        for entry in entries:
            self._add_pin(entry, holder)

    def unhold(self, entries: Iterable[StoredObject], holder: bytes) -> None:
        for entry in entries:
            self._drop_pins(entry, holder)

    def move_loans(self, client: bytes, holder: bytes) -> None:
        """Keeps a client's loans allocated until the holder is dropped."""
        for loan in self._loans:
            if loan.client == client:
                loan.client = holder

    # --- deaths ------------------------------------------------------------------------------------------------------

    def drop_client(self, client: bytes) -> list[bytes]:
        """Releases a dead client's pins, ends its loans, and aborts its creations, whose ids it returns."""
        for loan in [loan for loan in self._loans if loan.client == client]:
            self.end_loan(loan)
        aborted = []
        for entry in list(self._clients.get(client, ())):
            self._released.pop((client, entry.object_id), None)
            if entry.sealed:
                self._drop_pins(entry, client)
            else:
                aborted.append(entry.object_id)
                self._undo(entry)
        return aborted

    def owners(self) -> Iterable[bytes]:
        return self._owned.keys()

    def owned_by(self, owner: bytes) -> list[bytes]:
        """Ids of the objects here that are this owner's, to free them when it is dead."""
        return list(self._owned.get(owner, ()))

    # --- queries -----------------------------------------------------------------------------------------------------

    def __contains__(self, object_id: object) -> bool:
        """Whether the object is here (in memory or on disk), sealed and not freed."""
        entry = self._objects.get(object_id) if isinstance(object_id, bytes) else None
        return entry is not None and entry.sealed and not entry.lost

    def is_spilled(self, object_id: bytes) -> bool:
        """Whether the object is here and has a file."""
        return object_id in self and self._objects[object_id].file != 0

    def primaries(self) -> Iterator[tuple[bytes, int, bytes]]:
        """Id, size and owner of each complete primary copy."""
        for entry in self._objects.values():
            if entry.primary and entry.sealed and not entry.lost:
                yield entry.object_id, entry.size, entry.owner

    def pinning_clients(self) -> list[bytes]:
        """Clients that have pins or loans, without the pseudo-clients."""
        clients = dict.fromkeys((*self._clients, *(loan.client for loan in self._loans)))
        return [client for client in clients if is_process(client)]

    def size_of(self, object_id: bytes) -> int:
        """The size of a current object. Raises KeyError for others."""
        return self._objects[object_id].size

    def full_for(self, size: int) -> Full:
        """The figures for an object of this size that does not fit."""
        a = self._allocator
        return Full(a.rounded(size), a.free_bytes, a.biggest_free_bytes, self._evictable_bytes, a.capacity_bytes)

    @property
    def capacity_bytes(self) -> int:
        return self._allocator.capacity_bytes

    @property
    def unevictable_bytes(self) -> int:
        """Bytes in memory that are neither evictable nor being spilled."""
        return self._allocator.used_bytes - self._evictable_bytes - self.spilling_bytes

    @property
    def file_bytes(self) -> int:
        """The total size of all files, including those being written."""
        return self._file_bytes + self.spilling_bytes

    def stats(self) -> StoreStats:
        """Totals, without a scan."""
        used = self._allocator.used_bytes
        return StoreStats(
            capacity_bytes=self._allocator.capacity_bytes,
            used_bytes=used,
            pinned_bytes=used - self._evictable_bytes,
            evictable_bytes=self._evictable_bytes,
            biggest_free_bytes=self._allocator.biggest_free_bytes,
            objects=len(self._objects),
            freed_objects=self._freed_count,
            evicted_total=self._evicted_total,
            spillable_bytes=self.spillable_bytes,
            spilled_objects=self._spilled_count,
            spilled_bytes=self._spilled_bytes,
            spill_files=self._files,
            spill_file_bytes=self._file_bytes,
            spilled_bytes_total=self._spilled_total,
            restored_bytes_total=self._restored_total,
        )

    def rows(self) -> Iterator[ObjectRow]:
        for entry in self._all():
            yield entry.row()

    # --- internals ---------------------------------------------------------------------------------------------------

    def _all(self) -> Iterator[StoredObject]:
        yield from self._objects.values()
        for generations in self._freed.values():
            yield from generations

    def _generations(self, object_id: bytes) -> list[StoredObject]:
        found = self._objects.get(object_id)
        freed = self._freed.get(object_id, [])
        return freed if found is None else [found, *freed]

    def _writing(self, object_id: bytes, client: bytes) -> StoredObject | None:
        """The generation that the client is writing; there is one at most."""
        for entry in self._generations(object_id):
            if not entry.sealed and entry.creator == client:
                return entry
        return None

    def _not_released(self, object_id: bytes, client: bytes) -> StoreError:
        if self._writing(object_id, client) is not None:
            return StoreError(f"object {object_id.hex()} is not sealed: seal or abort it, then release it")
        return StoreError(f"object {object_id.hex()}: released 1 pins, this client has 0")

    def _release_of_several(self, object_id: bytes, client: bytes) -> None:
        pinned = [entry for entry in self._generations(object_id) if entry.sealed and client in entry.pins]
        if not pinned:
            raise self._not_released(object_id, client)
        counted = self._released.pop((client, object_id), 0) + 1
        if counted == sum(entry.pins[client] for entry in pinned):
            for entry in pinned:
                self._drop_pins(entry, client)
        elif len(pinned) == 1:
            pinned[0].pins[client] -= 1
        else:
            self._released[client, object_id] = counted

    def _add_pin(self, entry: StoredObject, client: bytes) -> None:
        if not entry.pins:
            self._uncache(entry)
        count = entry.pins.get(client, 0)
        entry.pins[client] = count + 1
        if not count:
            self._clients.setdefault(client, {})[entry] = None

    def _drop_pins(self, entry: StoredObject, client: bytes) -> None:
        del entry.pins[client]
        held = self._clients[client]
        del held[entry]
        if not held:
            del self._clients[client]
        if entry.pins:
            return
        if entry.freed:
            self._dispose(entry)
        else:
            self._queue_unpinned(entry)

    def _queue_unpinned(self, entry: StoredObject) -> None:
        """Queues an object for eviction or spilling, unless it is pinned."""
        if entry.pins:
            return
        if entry.offset == NOWHERE:
            if not entry.primary and not entry.lost:
                self._mark_freed(entry)  # a cached copy on disk is kept only while it is read
        elif not entry.primary or entry.file:
            self._cached[entry.object_id] = entry
            self._evictable_bytes += entry.allocated_bytes
        elif entry.allocated_bytes:
            self._spillable[entry.object_id] = entry
            self.spillable_bytes += entry.allocated_bytes

    def _undo(self, entry: StoredObject) -> None:
        """Aborts a creation. Its memory stays allocated if a holder has pinned it."""
        if not entry.file:
            self.creating_bytes -= entry.allocated_bytes
        if not entry.freed:
            self._mark_freed(entry)
        entry.sealed = True  # Nobody can seal or abort it any more.
        self._drop_pins(entry, entry.creator)

    def _mark_freed(self, entry: StoredObject) -> None:
        """Hides a generation from lookups; it is deleted with its last pin."""
        self._uncache(entry)
        del self._objects[entry.object_id]
        if self.later_values:
            self.later_values.discard(entry.object_id)
        ids = self._owned[entry.owner]
        del ids[entry.object_id]
        if not ids:
            del self._owned[entry.owner]
        entry.freed = True
        entry.primary = False
        self._freed.setdefault(entry.object_id, []).append(entry)
        self._freed_count += 1
        if not entry.pins:
            self._dispose(entry)

    def _dispose(self, entry: StoredObject) -> None:
        generations = self._freed[entry.object_id]
        generations.remove(entry)
        if not generations:
            del self._freed[entry.object_id]
        self._freed_count -= 1
        if entry.file:
            self._remove_file(entry)
        if entry.allocated_bytes and entry.offset != NOWHERE:
            self._allocator.free(entry.offset)

    def _uncache(self, entry: StoredObject) -> None:
        """Removes an entry from the eviction and spill queues."""
        if self._cached.get(entry.object_id) is entry:
            del self._cached[entry.object_id]
            self._evictable_bytes -= entry.allocated_bytes
        elif self._spillable.get(entry.object_id) is entry:
            del self._spillable[entry.object_id]
            self.spillable_bytes -= entry.allocated_bytes

    def _take(self, allocated_bytes: int) -> int | None:
        """Allocates space, evicting if needed. Returns None, without evicting, if eviction cannot help."""
        if not allocated_bytes:
            return 0
        if allocated_bytes > self._allocator.free_bytes + self._evictable_bytes:
            return None
        offset = self._allocator.allocate(allocated_bytes)
        while offset is None and self._cached:
            self._evict()
            offset = self._allocator.allocate(allocated_bytes)
        return offset

    def _evict(self) -> None:
        """Evicts the least recently released object; a primary's file stays."""
        entry = next(iter(self._cached.values()))
        if entry.primary:
            self._uncache(entry)
            self._leave_memory(entry)
        else:
            self._mark_freed(entry)
        self._evicted_total += 1

    # --- files -------------------------------------------------------------------------------------------------------

    def _begin(self, entry: StoredObject, busy: int) -> Job:
        self._jobs_total += 1
        number = self._jobs_total
        self._jobs[number] = entry
        self._add_pin(entry, DISK)
        entry.busy = busy
        return Job(number, entry.offset, entry.size, entry.file, entry.checksum)

    def _end(self, number: int, busy: int) -> StoredObject:
        entry = self._jobs.get(number)
        if entry is None or entry.busy != busy:
            raise StoreError(f"there is no such job {number}")
        del self._jobs[number]
        entry.busy = IDLE
        return entry

    def _leave_memory(self, entry: StoredObject) -> None:
        self._allocator.free(entry.offset)
        entry.offset = NOWHERE
        self._spilled_count += 1
        self._spilled_bytes += entry.size

    def _add_only_file(self, entry: StoredObject, number: int) -> None:
        """Gives a file to an object that is not in memory."""
        entry.file = number
        self._files += 1
        self._file_bytes += entry.size
        self._spilled_count += 1
        self._spilled_bytes += entry.size

    def _remove_file(self, entry: StoredObject) -> None:
        if entry.is_spilled:
            self._spilled_count -= 1
            self._spilled_bytes -= entry.size
        self._unlinks.append(entry.file)
        entry.file = 0
        self._files -= 1
        self._file_bytes -= entry.size
