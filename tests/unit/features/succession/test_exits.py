"""Ownership transfer: when a successor is needed, and the state that it receives."""

from __future__ import annotations

from ftray.features.succession.logic.owners import Need, is_needed
from ftray.features.succession.logic.record_format import (
    Exit,
    encode_record,
    final_record,
    final_records,
    read_records,
    release_own_references,
    restore_objects,
)
from ftray.owner.lineage.table import Lineage
from ftray.owner.lineage.uses import Uses
from ftray.owner.references.objects import ObjectTable
from ftray.owner.references.table import ReferenceTable
from ftray.owner.references.types import REGISTERING, AckReturns
from property_tests.validators.references import check_references

FATES = {b"lives": Need.SURE, b"ends": Need.OPEN, b"gone": Need.NONE}
BOX, KEPT, DROPPED = (name.ljust(20) for name in (b"box", b"kept", b"dropped"))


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


def successor_of(table: ReferenceTable) -> ReferenceTable:
    release_own_references(table, {})
    objects = {x: final_record(entry) for x, entry in table.entries.items()}
    lineage = Lineage(0)
    records = final_records(objects, lineage, Uses(table.entries, lineage), {}, {}, Exit(table.handoffs))
    successor = ReferenceTable(table.worker_id)
    restore_objects(successor, ObjectTable(successor.entries), read_records(encode_record(records)))
    check_references(successor)
    return successor


def test_arguments_of_a_call_that_still_runs_are_registered_or_forgotten() -> None:
    table = ReferenceTable(b"actor")
    table.begin_task(b"call")
    for object_id in (KEPT, DROPPED):
        table.note_task_ref(b"call", object_id, b"caller", "endpoint")
        table.add_local(object_id)
    table.add_owned(BOX)
    table.set_contains(BOX, [KEPT])
    table.borrower_added(BOX, b"holder")

    successor = successor_of(table)

    assert set(successor.entries) == {BOX, KEPT}
    assert successor.entries[KEPT].registration == REGISTERING


def test_a_successor_completes_the_replies_that_were_unacknowledged_at_the_exit() -> None:
    received, sent = (b"executor", "endpoint", b"task", 0, 1), (b"call", 2, 0)
    table = ReferenceTable(b"actor")
    table.add_owned(BOX)
    table.receive_contained(BOX, [(KEPT, b"lender", "endpoint")], received)
    table.hand_off(sent, [BOX], b"caller")

    successor = successor_of(table)

    successor.registered(b"lender", [KEPT])
    assert successor.take_effects() == [AckReturns(received)]
    successor.handed_off(sent)
    assert not successor.entries
