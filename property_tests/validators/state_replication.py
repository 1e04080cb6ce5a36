"""Invariants of the clients that read and write the replicas of a durable actor's state."""

from __future__ import annotations

from ftray.features.durable.replication.reader import Phase as ReadPhase
from ftray.features.durable.replication.reader import StateReader
from ftray.features.durable.replication.writer import Phase as WritePhase
from ftray.features.durable.replication.writer import StateWriter


def check_reader(reader: StateReader) -> None:
    """Raises AssertionError if an invariant is broken."""
    phase = reader.phase
    source = reader._source
    if phase in (ReadPhase.PAUSED, ReadPhase.FETCHING):
        assert source is not None and not source.closed and source in reader._current()
    elif phase is not ReadPhase.ENDED:
        assert source is None and not reader.parts
        assert (phase is ReadPhase.ASKING) == any(not link.closed for link in reader._links)
    assert phase is not ReadPhase.CHECKING_NODES or not reader._current()
    assert phase is ReadPhase.ASKING or phase is ReadPhase.ENDED or not reader._awaits_others


def check_writer(writer: StateWriter) -> None:
    """Raises AssertionError if an invariant is broken."""
    if writer.phase is WritePhase.ENDED:
        return
    recorded = {*writer._members, *writer._proposed}
    assert bool(writer._proposed) == (writer.phase in (WritePhase.RECORDING, WritePhase.CONFIRMING))
    assert not any(link.closed for link in writer._links.values())
    assert {*writer._writing} == {link for link in writer._links.values() if link.serial}
    assert all(link.copy_id for link in recorded)
    assert all(writer._done <= link.acked <= writer._number for link in recorded)
    assert not writer._may_finish or (writer._members and recorded <= {*writer._writing})
    assert writer.phase is not WritePhase.STEADY or writer._may_finish
