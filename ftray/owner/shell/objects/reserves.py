"""What a process keeps of its node's store for a moment, to save requests to the raylet: pins and space.

Role: bookkeeping for `store_client.py`, under the runtime's lock. That module sends the messages, and gives everything
back when it is not used soon, or when the store needs space.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from ftray.store.allocator import PAGE_BYTES
from ftray.store.ledger import LEDGER_BYTES, RECORDS_MAX, Ledger

KEEP_MS: Final = 20.0
"""Idle pins are released at this interval."""
LOAN_TICKS: Final = 3
"""A loan ends after so many intervals without an object."""
IDLE_BYTES_MAX: Final = 16 << 20
"""Unused pins beyond this size are released at once."""
FREED_BYTES_MAX: Final = 3 << 20
"""Pins of objects that have lost their last reference are released at once beyond this size."""
STORE_SHARES: Final = 32
"""Neither is more than one in so many bytes of the store."""
LOAN_BYTES: Final = 4 << 20
"""Loans grow to this size. Larger ones save few requests, and their memory leaves the processor's cache."""
LOAN_OBJECT_BYTES_MAX: Final = 4 << 20
"""The largest object that is stored in borrowed space. For a larger one, a request costs little beside the copy."""
LOAN_OBJECTS_MIN: Final = 2


class Pin(Struct, gc=False, eq=False):
    """An object of the arena that this process may read."""

    offset: int
    size: int
    views: int = 0
    held: bool = True
    """The entry holds the pin, even without views."""


class IdlePins:
    """Pins that nothing here uses. They are released in batches, and until then a task's argument may claim one: the
    result of the task before it, an argument that both have, or one that was pinned in advance."""

    __slots__ = ("_ahead", "_bytes", "_others", "_released")

    def __init__(self) -> None:
        self._released: dict[bytes, Pin] = {}
        self._ahead: dict[bytes, Pin] = {}
        self._others: list[bytes] = []
        """Further pins of objects in the two tables."""
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._released) + len(self._ahead) + len(self._others)

    def __contains__(self, object_id: bytes) -> bool:
        return object_id in self._ahead or object_id in self._released

    def add(self, object_id: bytes, pin: Pin) -> int:
        """Takes a pin whose use has ended, and returns the size of all such pins."""
        if (older := self._released.pop(object_id, None)) is not None:
            self._others.append(object_id)
            self._bytes -= older.size
        self._released[object_id] = pin
        self._bytes += pin.size
        return self._bytes

    def add_ahead(self, object_id: bytes, pin: Pin) -> None:
        """Takes a pin for the argument of a queued task."""
        if object_id in self._ahead:
            self._others.append(object_id)
        self._ahead[object_id] = pin

    def claim(self, object_id: bytes, size: int) -> Pin | None:
        """The pin of a value, if it has the size that its owner states."""
        table = self._ahead if object_id in self._ahead else self._released
        pin = table.get(object_id)
        if pin is None or pin.size != size:
            return None
        del table[object_id]
        if table is self._released:
            self._bytes -= size
        return pin

    def take(self, ahead_too: bool) -> tuple[bytes, ...]:
        """Removes the pins that are to be released now."""
        taken = (*self._released, *self._others, *(self._ahead if ahead_too else ()))
        self._released.clear()
        self._others.clear()
        self._bytes = 0
        if ahead_too:
            self._ahead.clear()
        return taken


class LentSpace:
    """The client's side of a loan (`store/ledger.py`). One thread at a time writes into it."""

    __slots__ = ("end", "fresh_from", "ledger", "number", "offset")

    def __init__(self, ledger: Ledger, number: int, offset: int, size: int, fresh_from: int) -> None:
        self.ledger = ledger
        self.number = number
        self.fresh_from = fresh_from
        self.offset = offset + LEDGER_BYTES
        """Where the next object begins."""
        self.end = offset + size

    def fits(self, size: int) -> bool:
        return self.offset + size <= self.end and self.ledger.has_room()

    def record(self, size: int, object_id: bytes, owner: bytes, owner_node: bytes) -> None:
        """Publishes the object that has been written at `offset`."""
        self.ledger.append(size, object_id, owner, owner_node)
        self.offset += -(-size // PAGE_BYTES) * PAGE_BYTES


def objects_to_borrow(size: int, streak: int) -> int:
    """The number of further objects like this one to borrow space for, after `streak` were stored in quick
    succession."""
    if streak < 1 or not 0 < size <= LOAN_OBJECT_BYTES_MAX:
        return 0
    return max(LOAN_OBJECTS_MIN, min(2 * streak, RECORDS_MAX, LOAN_BYTES // size))
