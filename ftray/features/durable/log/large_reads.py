"""Keeps large results of reads out of the journal until their attempt adds another entry, and reduces them to digests.

Role: pure. A read is repeated only if its attempt has changed something afterwards, so a task that merely fetches a
large value need not have it replicated. A restart of the actor loses the waiting reads, which then run again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace
from xxhash import xxh3_64

from ftray.features.durable.log.journal_holders import Holder
from ftray.features.durable.log.records import JournalEntry, Reply, size_of

LARGE_BYTES = 32 << 10
Read = tuple[Holder, bytes, JournalEntry]


class LargeReads:
    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._size_bytes = 0
        self.waiting: dict[tuple[bytes, bytes], list[Read]] = {}
        """By the id and the run of their caller's level, oldest first."""

    def add(self, holder: Holder, key: bytes, entry: JournalEntry) -> list[Read]:
        """Returns the oldest reads, reduced to digests, if there is no room for them any longer."""
        displaced = []
        level = holder.matched[-1]
        self.waiting.setdefault((level.id, level.run), []).append((holder, key, entry))
        self._size_bytes += _size_of(entry)
        while self._size_bytes > self.bytes_max:
            attempt, reads = next(iter(self.waiting.items()))
            reader, its_key, read = reads.pop(0)
            self._size_bytes -= _size_of(read)
            displaced.append((reader, its_key, reduced(read)))
            if not reads:
                del self.waiting[attempt]
        return displaced

    def take_before(self, holder: Holder) -> list[Read]:
        """The reads of a caller and of its ancestors, which must precede its next entry."""
        reads = [read for attempt in holder.runs.items() for read in self.waiting.pop(attempt, ())]
        self._size_bytes -= sum(_size_of(entry) for _, _, entry in reads)
        return reads


def outcome_of(reply: bytes | Reply, chunks_at: Callable[[int], Iterable[bytes | memoryview]] = lambda at: ()) -> bytes:
    """The digest of a reply's values and of the class of its error. `chunks_at` gives a value that it leaves out."""
    whole = reply if isinstance(reply, Reply) else Reply([reply])
    digest = xxh3_64(repr(whole.mro).encode())
    for at, value in enumerate(whole.values):
        for chunk in value, *chunks_at(at):
            digest.update(chunk)
    return digest.digest()


def reduced(read: JournalEntry) -> JournalEntry:
    return replace(read, reply=None, outcome=outcome_of(read.reply or b""))


def _size_of(entry: JournalEntry) -> int:
    return size_of(entry.reply or b"")
