"""A map of byte strings that uses bounded memory.

Role: shell. The newest entries are in a dict, and the others in a temporary SQLite database, which is created when it
is first needed and has no name on disk. If that fails, as on a full disk, the entries stay in memory. Not thread-safe.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from zlib import crc32

if TYPE_CHECKING:
    import sqlite3

MEMORY_BYTES_MAX = 4 << 20
ENTRY_BYTES = 150
"""What a dict and two bytes objects add to an entry."""
CACHE_KIB = 6 << 10
"""Enough for about 100,000 small entries."""
FILTER_BITS = 1 << 24
ROWS = 400
"""Older versions of SQLite allow 999 parameters in a statement."""


class SpillingMap:
    __slots__ = ("_bytes_max", "_database", "_filter", "_recent", "_size_bytes")

    def __init__(self, bytes_max: float = MEMORY_BYTES_MAX) -> None:
        self._recent: dict[bytes, bytes] = {}
        self._size_bytes = 0
        self._bytes_max = bytes_max
        self._database: sqlite3.Connection | None = None
        self._filter = bytearray()
        """A Bloom filter of the database's keys, with one hash. It saves the query for most absent keys."""

    def get(self, key: bytes) -> bytes | None:
        """Raises OSError if the database cannot be read."""
        value = self._recent.get(key)
        if value is None and self._database is not None:
            bit = crc32(key) % FILTER_BITS
            if not self._filter[bit >> 3] >> (bit & 7) & 1:
                return None
            try:
                row = self._database.execute("SELECT value FROM map WHERE key = ?", (key,)).fetchone()
            except self._database.Error as error:
                raise OSError(f"a temporary file cannot be read: {error}") from None
            return None if row is None else row[0]
        return value

    def set(self, key: bytes, value: bytes) -> None:
        self._recent[key] = value
        self._size_bytes += ENTRY_BYTES + len(value)
        if self._size_bytes > self._bytes_max:
            self._spill()

    def _spill(self) -> None:
        try:
            import sqlite3
        except ImportError:  # Python can be built without it.
            self._bytes_max = float("inf")
            return
        try:
            if self._database is None:
                database = sqlite3.connect("", check_same_thread=False)
                database.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
                database.execute("CREATE TABLE map (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")
                self._database = database
                self._filter = bytearray(FILTER_BITS // 8)
            # Many rows in each statement: every step releases the GIL, and may wait long to get it back.
            keys = sorted(self._recent)
            with self._database:
                for start in range(0, len(keys), ROWS):
                    fields = [x for key in keys[start : start + ROWS] for x in (key, self._recent[key])]
                    rows = ",".join(["(?,?)"] * (len(fields) // 2))
                    self._database.execute(f"INSERT OR REPLACE INTO map VALUES {rows}", fields)
        except sqlite3.Error:
            self._bytes_max = 2 * self._size_bytes
        else:
            for key in self._recent:
                bit = crc32(key) % FILTER_BITS
                self._filter[bit >> 3] |= 1 << (bit & 7)
            self._recent = {}
            self._size_bytes = 0

    def close(self) -> None:
        if self._database is not None:
            self._database.close()
        self._database = None
        self._recent = {}

    def __del__(self) -> None:
        self.close()
