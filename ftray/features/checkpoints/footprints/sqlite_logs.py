"""Reads an SQLite database together with its write-ahead log.

Role: shell; it reads descriptors that its caller has opened. Any reader may copy the log into the database, so only the
pages that would result say whether the data has changed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from struct import Struct
from typing import NamedTuple

_HEADER = Struct(">8xI4x8s8x")
"""The log begins with its page size and its salts."""
_FRAME = Struct(">II8s8x")
"""Before each page in the log: its number, the database's size in pages if it ends a transaction, and the salts."""


class Commits(NamedTuple):
    """What the complete transactions in a log have written."""

    page_bytes: int
    page_count: int
    """The size of the database after them."""
    offsets: dict[int, int]
    """Where the log has the newest content of each page."""


def log_of(database: bytes) -> bytes:
    return os.path.realpath(database) + b"-wal"


def read_commits(log: int) -> Commits | None:
    """Returns None if the log has no complete transaction."""
    page_bytes, salts = _HEADER.unpack(os.pread(log, _HEADER.size, 0).ljust(_HEADER.size, b"\0"))
    frame_bytes = _FRAME.size + page_bytes
    committed: dict[int, int] = {}
    uncommitted: dict[int, int] = {}
    page_count = 0
    for offset in range(_HEADER.size, os.fstat(log).st_size - frame_bytes + 1, frame_bytes):
        page, pages_after, frame_salts = _FRAME.unpack(os.pread(log, _FRAME.size, offset).ljust(_FRAME.size, b"\0"))
        if not page or frame_salts != salts:  # The rest is from before the log was restarted.
            break
        uncommitted[page] = offset + _FRAME.size
        if pages_after:
            committed |= uncommitted
            uncommitted.clear()
            page_count = pages_after
    return Commits(page_bytes, page_count, committed) if committed and page_bytes else None


def merged_pages(database: int, log: int, commits: Commits) -> Iterator[bytes]:
    """The pages that the database will have once the log has been copied into it."""
    page_bytes, page_count, offsets = commits
    available = os.fstat(database).st_size // page_bytes + len(offsets)
    for page in range(1, min(page_count, available) + 1):
        if page in offsets:
            yield os.pread(log, page_bytes, offsets[page])
        else:
            yield os.pread(database, page_bytes, (page - 1) * page_bytes)
