"""The large reads that wait for their attempt's next entry."""

from __future__ import annotations

from types import SimpleNamespace

from msgspec.structs import replace

from ftray.features.durable.log.large_reads import LargeReads, outcome_of
from ftray.features.durable.log.records import JournalEntry

READ = JournalEntry(b"", b"", "read", bytes(1_000), is_read=True)


def caller(**runs):
    return SimpleNamespace(runs=runs, matched=[SimpleNamespace(id=name, run=run) for name, run in runs.items()])


def keys(reads):
    return [key for _, key, _ in reads]


def test_an_entry_takes_the_reads_of_its_own_attempt_and_the_oldest_are_reduced_to_digests():
    reads = LargeReads(bytes_max=3_500)
    parent, retry, other = caller(parent=0), caller(parent=1), caller(other=0)
    displaced = [reads.add(holder, key, READ) for key, holder in enumerate((parent, parent, other, parent))]
    assert displaced == [[], [], [], [(parent, 0, replace(READ, reply=None, outcome=outcome_of(bytes(1_000))))]]
    assert reads.take_before(retry) == []
    assert keys(reads.take_before(caller(parent=0, child=0))) == [1, 3]
    for key in (4, 5):
        reads.add(other, key, READ)
    assert keys(reads.take_before(other)) == [2, 4, 5] and not reads.waiting
