"""Checkpoints change tickets and the ids of classes in pickles."""

from __future__ import annotations

import dataclasses
import pickle
import typing

import cloudpickle
import pytest

from ftray.base.serialization.codec import LARGE_BYTES, deserialize, serialize, serialize_args
from ftray.features.checkpoints import class_ids
from ftray.features.checkpoints.keys import ticket_of, ticket_offset, with_ticket
from ftray.owner.shell.objects.refs import ObjectRef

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


def loaded_in_a_later_run(value, used, used_before=()):
    serialized = serialize(value)
    names = class_ids.known_names(class_ids.ids_in(serialized.inband), used_before)
    payload = bytearray(serialized.to_bytes())
    class_ids.replace_ids(payload, class_ids.current_ids(names, used))
    return deserialize(payload)


def test_a_stored_instance_gets_the_new_class_also_in_a_nested_pickle():
    stored_class = new_class()
    current_class = new_class()
    point, nested = loaded_in_a_later_run([stored_class(1), cloudpickle.dumps(stored_class(2))], [current_class])
    assert [point, pickle.loads(nested)] == [current_class(1), current_class(2)]


def new_unit(scale):
    class Unit:
        def scale(self):
            return scale

    return Unit


def test_equal_classes_of_one_factory_are_told_apart_by_their_place_in_the_call():
    stored = [new_class(), new_class()]
    current = [new_class(), new_class()]
    assert loaded_in_a_later_run([stored[1](1), stored[0](2)], current, stored) == [current[1](1), current[0](2)]


def test_classes_of_one_factory_are_told_apart_by_what_it_gave_them():
    stored = [new_unit(1), new_unit(1000)]
    current = [new_unit(1000), new_unit(1)]
    assert loaded_in_a_later_run(stored, current) == current[::-1]
    assert loaded_in_a_later_run(new_unit(5)(), current[:1]).scale() == 5


def new_generic_class():
    T = typing.TypeVar("T")

    class Box(typing.Generic[T]):
        def pick(self, value: T) -> T:
            return value

    return Box


def test_a_stored_instance_of_a_generic_class_gets_the_new_class():
    stored_class = new_generic_class()
    assert type(loaded_in_a_later_run(stored_class(), [])) is stored_class
    current_class = new_generic_class()
    assert type(loaded_in_a_later_run(stored_class(), [current_class])) is current_class
