"""The result types and per-object records of the object table.

Role: pure data. `table.py` has the rules.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

import msgspec

DISK: Final = b""
"""The pseudo-client that pins objects during disk I/O, so that they are not moved."""
HOLDER_PREFIX: Final = b"locked: "
"""The start of the ids of holders: pseudo-clients that pin objects for processes that are not clients."""
NOWHERE: Final = -1
"""The offset of an object that is not in memory."""
IDLE, SPILLING, RESTORING, TRIMMING = range(4)


def is_process(client: bytes) -> bool:
    """False for the pseudo-clients."""
    return client != DISK and not client.startswith(HOLDER_PREFIX)


class StoreError(Exception):
    """A client's request is invalid; nothing was changed. The text is for the reply."""


class Created(msgspec.Struct, frozen=True):
    """Space allocated at `offset`."""

    offset: int


class CreatedFile(msgspec.Struct, frozen=True):
    """Memory is full, but the client may write the file with this number."""

    number: int


class Exists(msgspec.Struct, frozen=True):
    """The object is here and sealed already (at NOWHERE, if it is on disk).

    It was not pinned for the client.
    """

    offset: int
    size: int


class Full(msgspec.Struct, frozen=True):
    """Out of space. In bytes: needed, total free, largest free block and evictable.

    With `needed` above `capacity`, it will never fit.
    """

    needed: int
    free: int
    biggest: int
    evictable: int
    capacity: int


class MemoryLocation(msgspec.Struct, frozen=True):
    """The location of a pinned object in the arena."""

    offset: int
    size: int


class FileLocation(msgspec.Struct, frozen=True):
    """The file, size and checksum of a pinned object."""

    number: int
    size: int
    checksum: int


class Lost(msgspec.Struct, frozen=True):
    """The object was here, and its only copy is damaged."""

    why: str


class Job(msgspec.Struct, frozen=True):
    """A transfer between memory and a file. A write creates the file with the job's number."""

    number: int
    offset: int
    size: int
    file: int = 0
    """The file to read; 0 for a write."""
    checksum: int = 0


class Unsealed(Enum):
    """The object is being written: wait for it."""

    UNSEALED = "unsealed"


UNSEALED: Final = Unsealed.UNSEALED


class OnDisk(Enum):
    """The object is not in memory (yet): restore it, or read its file."""

    ON_DISK = "on disk"


ON_DISK: Final = OnDisk.ON_DISK


class StoreStats(NamedTuple):
    """Bytes in memory, in whole pages: `used` is `pinned` (by clients or as primaries) and `evictable`."""

    capacity_bytes: int
    used_bytes: int
    pinned_bytes: int
    evictable_bytes: int
    biggest_free_bytes: int
    objects: int
    freed_objects: int
    """Freed, but still pinned."""
    evicted_total: int
    """Copies evicted for space since startup."""
    spillable_bytes: int = 0
    """Primary copies without client pins and without a file: a part of `pinned`."""
    spilled_objects: int = 0
    """Count and size of the objects that are only on disk."""
    spilled_bytes: int = 0
    spill_files: int = 0
    """Count and size of all files, including those of objects also in memory."""
    spill_file_bytes: int = 0
    spilled_bytes_total: int = 0
    """The bytes written to disk, and those restored to memory, since startup."""
    restored_bytes_total: int = 0


class ObjectRow(NamedTuple):
    """A row of `ftray memory`: one generation of an object, and everything that keeps it."""

    object_id: bytes
    offset: int
    """The object's offset in the arena; NOWHERE if it is not in memory."""
    size: int
    state: str
    """'creating', 'sealed', 'spilling', 'spilled', 'restoring', 'lost', or 'freed' (or superseded) but still pinned."""
    owner: bytes
    creator: bytes
    primary: bool
    pins: dict[bytes, int]
    """Pins by client."""
    on_disk: bool = False
    """Whether the object has a file."""
    locked: bool = False
    """Whether a holder has pinned it."""


class Loan(msgspec.Struct, eq=False):
    """Space in which a client stores objects without asking (`ledger.py`). Compared by identity."""

    client: bytes
    offset: int
    """The offset of the loan's ledger."""
    next: int
    """Where the next object begins. The space from here to `end` is one allocated block."""
    end: int


class StoredObject(msgspec.Struct, eq=False):
    """One generation of an object. Compared by identity."""

    object_id: bytes
    offset: int
    """The object's offset in the arena; NOWHERE if it is not in memory."""
    size: int
    allocated_bytes: int
    """Bytes allocated in memory, in whole pages; 0 for an empty object."""
    owner: bytes
    creator: bytes
    primary: bool
    sealed: bool = False
    freed: bool = False
    """Freed or superseded: deleted when its last pin is released."""
    pins: dict[bytes, int] = {}
    busy: int = IDLE
    file: int = 0
    """The number and checksum of its file; 0 without one. An unsealed object has a file only if memory was full."""
    checksum: int = 0
    lost: str = ""
    """Why the copy was lost."""

    @property
    def is_spilled(self) -> bool:
        """Whether the object is only on disk."""
        return self.file != 0 and self.offset == NOWHERE

    def row(self) -> ObjectRow:
        if self.freed:
            state = "freed"
        elif self.lost:
            state = "lost"
        elif not self.sealed:
            state = "creating"
        elif self.busy in (SPILLING, RESTORING):
            state = "spilling" if self.busy == SPILLING else "restoring"
        else:
            state = "spilled" if self.offset == NOWHERE else "sealed"
        pins = {client: count for client, count in self.pins.items() if is_process(client)}
        locked = any(client.startswith(HOLDER_PREFIX) for client in self.pins)
        identity = self.object_id, self.offset, self.size
        return ObjectRow(*identity, state, self.owner, self.creator, self.primary, pins, self.file != 0, locked)
