"""Checkpoints change tickets and the ids of classes in pickles, and never the user's data."""

from __future__ import annotations

import dataclasses
import pickle
import pickletools

import cloudpickle
import pytest

from ftray.checkpoints import class_ids
from ftray.checkpoints.keys import ticket_of, ticket_offset, with_ticket
from ftray.checkpoints.opcodes import opcodes_among
from ftray.serialization.codec import LARGE_BYTES, deserialize, serialize, serialize_args
from ftray.worker.objects.refs import ObjectRef

PLACEHOLDER = ticket_of(b"p" * 16, stores=False)
TICKET = ticket_of(b"n" * 16, stores=True)


def packed(args, kwargs):
    return serialize_args((*args, PLACEHOLDER), kwargs, ObjectRef).payload.to_bytes()


@pytest.mark.parametrize("argument", [1, {2}, bytes(LARGE_BYTES)], ids=["scalar", "pickled apart", "buffer"])
def test_only_the_ticket_changes(argument):
    payload = packed([argument], {"named": argument})
    changed = with_ticket(payload, ticket_offset(payload, PLACEHOLDER), TICKET)
    assert deserialize(changed) == [[argument, TICKET], {"named": argument}]


@pytest.mark.parametrize("lookalike", [PLACEHOLDER, pickle.dumps(PLACEHOLDER)], ids=["number", "bytes"])
def test_arguments_that_look_like_the_ticket_are_not_taken_for_it(lookalike):
    assert ticket_offset(packed([lookalike], {}), PLACEHOLDER) is None
    assert ticket_offset(packed([], {"named": lookalike}), PLACEHOLDER) is None


def new_class():
    @dataclasses.dataclass
    class Point:
        x: int

    return Point


@pytest.mark.parametrize("padding", [0, 3 * LARGE_BYTES], ids=["in a frame", "outside of frames"])
@pytest.mark.parametrize("is_buffer", [False, True], ids=["in band", "out of band"])
def test_a_stored_instance_gets_the_new_class_and_a_pickle_among_its_data_stays_as_it_is(padding, is_buffer):
    stored_class = new_class()
    current_class = new_class()
    blob = cloudpickle.dumps(stored_class(1)) + bytes(padding)
    data = pickle.PickleBuffer(blob) if is_buffer else blob
    serialized = serialize([data, list(map(str, range(20_000))), stored_class(2), bytearray(blob)])
    names = class_ids.known_names(class_ids.ids_in(serialized.inband))
    payload = bytearray(serialized.to_bytes())
    class_ids.replace_ids(payload, class_ids.current_ids(names, [current_class]))
    before, _, point, after = deserialize(payload)
    assert point == current_class(2)
    assert bytes(before) == bytes(after) == blob


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_opcodes_are_found_where_pickletools_finds_them(protocol):
    value = [1 << 200, 1.5, "a\n", ValueError("b"), bytes(range(256)) * 300, ["." * 200 + str(n) for n in range(500)]]
    pickled = pickle.dumps(value, protocol)
    expected = [3 + offset for _, _, offset in pickletools.genops(pickled)]
    payload = bytearray(b"abc" + pickled + pickled)
    assert opcodes_among(payload, 3, range(len(payload))) == expected
    for offset in (expected[-2], expected[-1] + 1, len(payload) - 2):  # These skip frames.
        assert opcodes_among(payload, 3, [offset]) == ([offset] if offset in expected else [])
