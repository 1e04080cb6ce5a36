"""Checkpoint logs under damage, fingerprints against a naive comparison, and the map that spills."""

from __future__ import annotations

import copy
import pickle

from hypothesis import given
from hypothesis import strategies as st

from ftray.features.checkpoints import formats
from ftray.features.checkpoints.fingerprint import Fingerprinter
from ftray.features.checkpoints.formats import FormatError, LogReader
from ftray.features.checkpoints.keys import name_in, ticket_of, ticket_offset, with_ticket
from ftray.features.checkpoints.spilling_map import SpillingMap
from property_tests.fuzz import stored

keys = st.binary(min_size=16, max_size=16)
logs = st.lists(st.tuples(keys, st.binary(max_size=40)), min_size=1, max_size=6)


def build(records):
    """The log, and the start and end of each frame."""
    log = formats.header(formats.LOG_MAGIC)
    spans = []
    for key, content in records:
        spans.append((len(log), len(log := log + formats.frame(key, content))))
    return log, spans


def read(log, read_bytes):
    reader = LogReader(lambda offset, count: log[offset : offset + count], len(log), read_bytes)
    return [(key, formats.content_of(data, key)) for _, key, data in reader], reader.damaged_bytes


@given(logs, st.data(), st.integers(1, 300))
def test_a_torn_log_has_exactly_its_complete_records(records, data, read_bytes):
    log, spans = build(records)
    size = data.draw(st.integers(formats.HEADER_BYTES, len(log)))
    assert read(log[:size], read_bytes) == ([each for each, (_, end) in zip(records, spans) if end <= size], 0)


@given(logs, st.data(), st.integers(1, 255), st.integers(1, 300))
def test_a_changed_byte_costs_only_its_record(records, data, flip, read_bytes):
    log, spans = build(records)
    at = data.draw(st.integers(formats.HEADER_BYTES, len(log) - 1))
    found, damaged = read(log[:at] + bytes([log[at] ^ flip]) + log[at + 1 :], read_bytes)
    assert found == [each for each, (start, end) in zip(records, spans) if not start <= at < end]
    assert damaged


@given(st.sampled_from(stored.checkpoints_seeds()), st.integers(0, 200), st.binary(max_size=8), st.integers(0, 8))
def test_the_parsers_accept_or_refuse_anything(seed, at, inserted, removed):
    stored.checkpoints(seed[:at] + inserted + seed[at + removed :])


@given(st.binary(max_size=100))
def test_other_files_are_refused(data):
    try:
        read(data, 10)
    except FormatError:
        return
    assert data.startswith(formats.LOG_MAGIC)


scalars = st.sampled_from([None, 0, 1, True, False, 0.0, -0.0, 1.0, "", "1", b"", b"1", "x" * 99, 1 << 70, 1j])
values = st.recursive(
    scalars | st.frozensets(scalars, max_size=2) | st.sets(scalars, max_size=2),
    lambda inner: st.lists(inner, max_size=2) | st.tuples(inner) | st.dictionaries(scalars, inner, max_size=2),
    max_leaves=3,
)


def described(value):
    """Everything that a task can observe, but for the order of sets."""
    if isinstance(value, dict):
        return "dict", [described(item) for item in value.items()]
    if isinstance(value, list | tuple):
        return type(value), [described(item) for item in value]
    if isinstance(value, set | frozenset):
        return type(value), sorted(ascii(described(item)) for item in value)
    return type(value), repr(value)


@given(st.lists(values, min_size=2, max_size=8))
def test_fingerprints_are_equal_exactly_for_indistinguishable_values(found):
    found.append(copy.deepcopy(found[0]))
    pairs = {(ascii(described(value)), Fingerprinter().digest(value)) for value in found}
    assert len(pairs) == len(dict(pairs)) == len({digest for _, digest in pairs})


@given(keys, keys)
def test_a_ticket_is_replaced_in_pickled_arguments(placeholder, name):
    old = ticket_of(placeholder, stores=False)
    new = ticket_of(name, stores=True)
    payload = pickle.dumps(("a", 7, old), 5)
    assert pickle.loads(with_ticket(payload, ticket_offset(payload, old), new)) == ("a", 7, new)
    assert (name_in(old), name_in(new)) == (placeholder, name)


@given(st.lists(st.tuples(st.binary(max_size=1), st.binary(max_size=3)), max_size=20), st.integers(0, 1_000))
def test_a_spilling_map_is_a_dict(pairs, bytes_max):
    spilling = SpillingMap(bytes_max)
    plain = {}
    for key, value in pairs:
        assert spilling.get(key) == plain.get(key)
        spilling.set(key, value)
        plain[key] = value
    assert {key: spilling.get(key) for key in plain} == plain
    spilling.close()
