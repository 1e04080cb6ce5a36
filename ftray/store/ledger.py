"""The ledger of a loan: how a client stores objects without asking its raylet for each.

Role: pure; it reads and writes a page of the arena that the caller provides.

A client that stores many objects in a row gets a *loan*: a range of the arena, whose first page is the ledger. It
writes objects one behind the other, and appends a record for each. The record is complete before any other process
hears of the object, and the raylet reads all new records before it looks at its table. So the object exists for
everybody from then on, even if its creator dies at once.

Rules:
- The first slot has the loan's number while the loan lasts. A client that the raylet has dropped finds it gone.
- The raylet may read a record while it is written. Its checksum is wrong then, and it is read again later.

Rejected: a message for each object (a reader's request, on another socket, may overtake it; and it wakes the raylet);
creating objects before their size is known (the reply wakes the creator's other thread).
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

from ftray.store.allocator import PAGE_BYTES

LEDGER_BYTES: Final = PAGE_BYTES
SLOT_BYTES: Final = 128
RECORDS_MAX: Final = LEDGER_BYTES // SLOT_BYTES - 1
_FIELDS = Struct("<BQ33p33p33p")
_CHECKSUM_AT: Final = _FIELDS.size
_WRITTEN: Final = 1


class Record(NamedTuple):
    """A complete object. It begins at the first page behind the one before it."""

    size: int
    object_id: bytes
    owner: bytes
    owner_node: bytes


class Ledger:
    """One process's access to the ledger of loan `number`: the client appends, and the raylet takes."""

    __slots__ = ("_mark", "_page", "_position")

    def __init__(self, page: memoryview, number: int) -> None:
        self._page = page
        self._mark = b"ftray loan" + number.to_bytes(8, "little")
        self._position = SLOT_BYTES

    def open(self) -> None:
        """Clears the page, before the client hears of the loan."""
        self._page[:] = self._mark.ljust(LEDGER_BYTES, b"\0")

    def close(self) -> None:
        """Tells the client that the space is not its own any more."""
        self._page[0] = 0

    def has_room(self) -> bool:
        """Whether the loan lasts, and another record fits."""
        return self._position < LEDGER_BYTES and self._page[: len(self._mark)] == self._mark

    def append(self, size: int, object_id: bytes, owner: bytes, owner_node: bytes) -> None:
        """Records an object that has been written. The ids have at most 32 bytes."""
        fields = _FIELDS.pack(_WRITTEN, size, object_id, owner, owner_node)
        at = self._position
        self._page[at : at + _CHECKSUM_AT + 4] = fields + crc32(fields).to_bytes(4, "little")
        self._position = at + SLOT_BYTES

    def take(self) -> Record | None:
        """The next record, if it is complete."""
        at = self._position
        if at >= LEDGER_BYTES or not self._page[at]:
            return None
        slot = self._page[at : at + _CHECKSUM_AT + 4].tobytes()
        if crc32(slot[:_CHECKSUM_AT]).to_bytes(4, "little") != slot[_CHECKSUM_AT:]:
            return None
        self._position = at + SLOT_BYTES
        return Record(*_FIELDS.unpack_from(slot)[1:])
