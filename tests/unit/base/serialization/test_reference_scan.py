"""The references in a value are found without running any of its code."""

from __future__ import annotations

import collections
import dataclasses
import enum
import pickle

import numpy as np

from ftray.base.serialization.codec import load_ref, serialize, serialize_args
from ftray.base.serialization.reference_scan import references_in


class Reduced:
    def __init__(self, function, *args):
        self.reduced = function, args

    def __reduce__(self):
        return self.reduced


def ref(number):
    return Reduced(load_ref, bytes([number]) * 20, b"owner", "endpoint")


def numbers_in(serialized):
    return sorted(object_id[0] for object_id, _, _ in references_in(serialized.to_bytes()))


def test_references_are_found_in_any_container():
    @dataclasses.dataclass(slots=True)
    class Local:
        field: object

    class Colour(enum.Enum):
        RED = 1

    captured = ref(0)
    values = (
        lambda: captured, Colour.RED, np.zeros(1000), Local(ref(1)), {ref(2): {ref(3)}}, collections.deque([ref(4)]),
        collections.OrderedDict(key=ref(5)), np.array([ref(6)]), KeyError(ref(7)), pickle.dumps([ref(8)]),
        collections.namedtuple("Pair", "a b")(1, ref(9)),
    )  # fmt: skip
    assert numbers_in(serialize(values)) == list(range(10))
    assert numbers_in(serialize_args(values, {"key": [ref(10)]}, slice).payload) == list(range(11))


def test_nothing_is_called(capsys):
    assert numbers_in(serialize([Reduced(print, "called"), ref(1)])) == [1]
    assert not capsys.readouterr().out


def test_damaged_data_gives_no_error():
    assert numbers_in(serialize([b"load_ref", b"\x80\x05load_ref", Reduced(load_ref, 1, 2, 3), ref(1)])) == [1]
