"""Invariants of the object store's table and allocator."""

from __future__ import annotations

from collections.abc import Iterator

from ftray.store.allocator import Allocator
from ftray.store.ledger import LEDGER_BYTES
from ftray.store.records import DISK, IDLE, NOWHERE, RESTORING, SPILLING, TRIMMING, StoredObject
from ftray.store.table import ObjectTable


def check_allocator(allocator: Allocator) -> None:
    """Raises AssertionError if an invariant is broken. It takes linear time."""
    page = 0
    free_before = False
    for start, pages, free in sorted(
        [(start, pages, False) for start, pages in allocator._used.items()]
        + [(start, pages, True) for start, pages in allocator._free.items()]
    ):
        assert start == page, f"pages {page} to {start} belong to no block or to two"
        assert pages > 0, f"an empty block at page {start}"
        assert not (free and free_before), f"free neighbours at page {start} are not one block"
        page = start + pages
        free_before = free
    assert page == allocator._mark <= allocator._pages, f"blocks end at page {page}, the mark is {allocator._mark}"
    assert allocator._used_pages == sum(allocator._used.values())
    assert allocator._ends == {start + pages: start for start, pages in allocator._free.items()}
    by_size: dict[int, set[int]] = {}
    for start, pages in allocator._free.items():
        by_size.setdefault(pages, set()).add(start)
    assert {pages: set(starts) for pages, starts in allocator._sizes.items()} == by_size
    words: dict[int, int] = {}
    for pages in by_size:
        word = pages >> allocator._shift
        words[word] = words.get(word, 0) | 1 << (pages & (1 << allocator._shift) - 1)
    assert words == allocator._words
    assert allocator._top == sum(1 << word for word in words)


def blocks(allocator: Allocator) -> Iterator[tuple[int, int]]:
    """Offset and size in bytes of each allocated block, unordered."""
    for start, pages in allocator._used.items():
        yield start * allocator.alignment, pages * allocator.alignment


def check_table(table: ObjectTable) -> None:
    """Raises AssertionError if an invariant is broken. It takes linear time."""
    check_allocator(table._allocator)
    entries = list(table._all())
    _check_blocks(table, entries)
    for entry in entries:
        _check_entry(table, entry)
    _check_indexes(table, entries)
    _check_memory_totals(table, entries)
    _check_files(table, entries)


def _check_blocks(table: ObjectTable, entries: list[StoredObject]) -> None:
    here = [entry for entry in entries if entry.allocated_bytes and entry.offset != NOWHERE]
    places = {entry.offset: entry.allocated_bytes for entry in here}
    assert len(places) == len(here), "two objects at one offset"
    lent = [(loan.offset, LEDGER_BYTES) for loan in table._loans]
    lent += [(loan.next, loan.end - loan.next) for loan in table._loans if loan.next < loan.end]
    assert sorted(blocks(table._allocator)) == sorted([*places.items(), *lent, *table._targets.values()])


def _check_entry(table: ObjectTable, entry: StoredObject) -> None:
    assert entry.allocated_bytes >= entry.size >= 0
    assert all(count > 0 for count in entry.pins.values())
    assert entry.pins or not entry.freed, "a freed object without pins"
    assert entry.sealed or entry.pins == {entry.creator: 1}, "only its creator may pin an unsealed object"
    idle = entry.sealed and not entry.pins and entry.offset != NOWHERE
    assert (table._cached.get(entry.object_id) is entry) == (idle and (not entry.primary or entry.file > 0))
    spillable = idle and entry.primary and not entry.file and entry.allocated_bytes > 0
    assert (table._spillable.get(entry.object_id) is entry) == spillable
    assert (entry.offset == NOWHERE) == (entry.is_spilled or bool(entry.lost)), "neither in memory nor on disk"
    assert (entry.busy != IDLE) == (DISK in entry.pins) == (entry in table._jobs.values())
    assert entry.busy in (IDLE, TRIMMING) or (entry.busy == RESTORING) == (entry.file > 0)


def _check_indexes(table: ObjectTable, entries: list[StoredObject]) -> None:
    pinned: dict[bytes, set[StoredObject]] = {}
    for entry in entries:
        for client in entry.pins:
            pinned.setdefault(client, set()).add(entry)
    assert {client: set(held) for client, held in table._clients.items()} == pinned
    owned: dict[bytes, set[bytes]] = {}
    for entry in table._objects.values():
        owned.setdefault(entry.owner, set()).add(entry.object_id)
    assert {owner: set(ids) for owner, ids in table._owned.items()} == owned
    for client, object_id in table._released:
        assert sum(client in entry.pins for entry in table._freed.get(object_id, ())) >= 1


def _check_memory_totals(table: ObjectTable, entries: list[StoredObject]) -> None:
    assert table.creating_bytes == sum(
        entry.allocated_bytes for entry in entries if not entry.sealed and not entry.file
    )
    assert table._evictable_bytes == sum(entry.allocated_bytes for entry in table._cached.values())
    assert table._freed_count == sum(entry.freed for entry in entries)
    assert table.spillable_bytes == sum(entry.allocated_bytes for entry in table._spillable.values())
    assert table.spilling_bytes == sum(entry.allocated_bytes for entry in entries if entry.busy == SPILLING)


def _check_files(table: ObjectTable, entries: list[StoredObject]) -> None:
    files = {entry.file: entry.size for entry in entries if entry.file}
    assert table._files == len(files) == sum(entry.file > 0 for entry in entries), "two objects in one file"
    assert table._file_bytes == sum(files.values())
    assert not files.keys() & set(table._unlinks), "a file in use is queued for deletion"
    spilled = [entry.size for entry in entries if entry.is_spilled]
    assert (table._spilled_count, table._spilled_bytes) == (len(spilled), sum(spilled))
