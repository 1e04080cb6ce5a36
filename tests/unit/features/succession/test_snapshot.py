"""Ownership transfer: when a successor is needed, and the state that it receives."""

from __future__ import annotations

from ftray.features.succession.logic.owners import Need, is_needed
from ftray.features.succession.logic.snapshot import (
    export_references,
    import_references,
    release_own_references,
)
from ftray.owner.references.table import ReferenceTable
from ftray.owner.references.types import REGISTERING

FATES = {b"lives": Need.SURE, b"ends": Need.OPEN, b"gone": Need.NONE}


def need(**holders: tuple[bytes, ...]) -> Need:
    """Of `a`, one of several that have ended."""
    return is_needed(b"a", {name.encode(): held for name, held in holders.items()}, FATES.__getitem__)


def test_a_successor_is_needed_while_a_holder_lives() -> None:
    assert need(a=()) is need(a=(b"gone",)) is Need.NONE
    assert need(a=(b"gone", b"ends")) is Need.OPEN
    assert need(a=(b"ends", b"lives")) is Need.SURE


def test_an_exited_holder_counts_as_its_own_holders() -> None:
    assert need(a=(b"b",), b=(b"gone",)) is Need.NONE
    assert need(a=(b"b",), b=(b"ends",)) is Need.OPEN
    assert need(a=(b"b",), b=(b"c", b"ends"), c=(b"lives",)) is Need.SURE


def test_owners_that_hold_only_each_others_objects_need_no_successor() -> None:
    assert need(a=(b"b",), b=(b"a", b"c"), c=(b"a", b"gone")) is Need.NONE


def test_arguments_of_a_call_that_still_runs_are_registered_or_forgotten() -> None:
    table = ReferenceTable(b"actor")
    table.begin_task(b"call")
    for object_id in (b"kept", b"dropped"):
        table.note_task_ref(b"call", object_id, b"caller", "endpoint")
        table.add_local(object_id)
    table.add_owned(b"box")
    table.set_contains(b"box", [b"kept"])
    table.borrower_added(b"box", b"holder")

    release_own_references(table)
    successor = ReferenceTable(b"actor")
    import_references(successor, export_references(table))

    successor.check()
    assert set(successor.entries) == {b"box", b"kept"}
    assert successor.entries[b"kept"].registration == REGISTERING
