"""Loans of a store's space, among ordinary creations: objects never overlap, and all space comes back."""

from __future__ import annotations

import contextlib

from hypothesis import given
from hypothesis import strategies as st

from ftray.store.ledger import LEDGER_BYTES, RECORDS_MAX, SLOT_BYTES, Ledger, Record
from ftray.store.records import Created, Loan, MemoryLocation, StoreError
from ftray.store.table import ObjectTable
from property_tests.validators.object_store import check_table

P = 4096
ids = st.sampled_from([b"x", b"y", b"z"])
clients = st.sampled_from([b"a", b"b"])
sizes = st.integers(1, 2 * P)
events = st.one_of(
    st.tuples(st.just("lend"), clients, sizes, st.integers(1, 4)),
    st.tuples(st.just("adopt"), clients, ids, sizes),
    st.tuples(st.just("create"), clients, ids, sizes, st.booleans()),
    st.tuples(st.sampled_from(["release", "free"]), clients, ids),
    st.tuples(st.sampled_from(["end", "drop"]), clients),
)


def current(table: ObjectTable, object_id: bytes) -> object:
    found = table.pin(object_id, b"reader")
    if isinstance(found, MemoryLocation):
        table.release(object_id, b"reader")
    return found


@given(st.lists(events, max_size=40))
def test_loans_keep_the_table_consistent(steps: list[tuple]) -> None:
    table = ObjectTable(24 * P)
    loans: dict[bytes, Loan] = {}
    for kind, client, *rest in steps:
        if kind == "lend" and client not in loans:
            if (loan := table.lend(client, *rest)) is not None:
                assert loan.end - loan.next >= rest[0]
                assert client in table.pinning_clients()
                loans[client] = loan
        elif kind == "adopt" and client in loans:
            (object_id, size), loan = rest, loans[client]
            offset = loan.next
            before = current(table, object_id)
            try:
                table.adopt(loan, object_id, size, b"owner")
            except StoreError:
                assert offset + size > loan.end
                continue
            if isinstance(before, MemoryLocation):
                assert current(table, object_id) == before, "a sealed value was replaced"
            elif before is None:
                assert current(table, object_id) == MemoryLocation(offset, size)
            assert any(row.offset == offset and client in row.pins for row in table.rows())
        elif kind == "create":
            object_id, size, seals = rest
            if isinstance(table.create(object_id, size, client, b"owner"), Created) and seals:
                table.seal(object_id, client)
        elif kind == "release":
            with contextlib.suppress(StoreError):
                table.release(rest[0], client)
        elif kind == "free":
            table.free(rest[0])
        elif kind == "end" and client in loans:
            table.end_loan(loans.pop(client))
        elif kind == "drop":
            table.drop_client(client)
            loans.pop(client, None)
        check_table(table)
    for client in (b"a", b"b"):
        table.drop_client(client)
    for object_id in table.owned_by(b"owner"):
        table.free(object_id)
    assert table.stats().used_bytes == 0


names = st.binary(max_size=32)
records = st.builds(Record, st.integers(1, 1 << 40), names, names, names)


@given(st.lists(records, min_size=1, max_size=RECORDS_MAX), st.integers(0, SLOT_BYTES), st.booleans())
def test_a_ledger_gives_only_complete_records(written: list[Record], cut: int, from_the_end: bool) -> None:
    page = memoryview(bytearray(b"\x01" * LEDGER_BYTES))
    client = Ledger(page, 7)
    raylet = Ledger(page, 7)
    raylet.open()
    for record in written:
        assert client.has_room()
        client.append(*record)
    assert client.has_room() == (len(written) < RECORDS_MAX)
    whole = page.tobytes()
    last = len(written) * SLOT_BYTES
    unwritten = slice(last, last + cut) if from_the_end else slice(last + cut, last + SLOT_BYTES)
    page[unwritten] = bytes(unwritten.stop - unwritten.start)
    taken = list(iter(raylet.take, None))
    assert taken == (written if page == whole else written[:-1])
    page[:] = whole
    assert taken + list(iter(raylet.take, None)) == written
    raylet.close()
    assert not client.has_room()
