"""Any plain value, with arrays and references anywhere inside, comes back as it was; bad bytes are typed errors."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.models.texts import ENCODABLE

from ftray.base.serialization.codec import (
    deserialize,
    deserialize_args,
    load_ref,
    note_ref,
    serialize,
    serialize_args,
)
from ftray.exceptions import SerializationError

pytestmark = pytest.mark.python_build


class Ref:
    """Stands for ObjectRef."""

    def __init__(self, key: int) -> None:
        self.key = key

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Ref) and other.key == self.key

    def __hash__(self) -> int:
        return hash(self.key)

    def __repr__(self) -> str:
        return f"Ref({self.key})"

    def __reduce__(self) -> Any:
        note_ref(self)
        return load_ref, (self.key,)


class Box:
    def __init__(self, inside: Any) -> None:
        self.inside = inside


scalars = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.text(ENCODABLE)
    | st.binary(max_size=100)
)
refs = st.integers(0, 5).map(Ref)
arrays = st.lists(st.integers(-100, 100), max_size=40).map(lambda items: np.array(items, dtype="i4"))
large = st.integers(65_530, 65_540).map(bytes)
leaves = scalars | refs | arrays | st.binary(max_size=50).map(bytearray) | large


def containers(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return (
        st.lists(inner, max_size=20)
        | st.lists(inner, max_size=5).map(tuple)
        | st.dictionaries(st.text(ENCODABLE, max_size=3) | st.integers(), inner, max_size=5)
        | inner.map(Box)
    )


trees = st.recursive(leaves, containers, max_leaves=15)


def same(left: Any, right: Any) -> bool:
    if type(left) is not type(right):
        return False
    if isinstance(left, np.ndarray):
        return left.dtype == right.dtype and left.shape == right.shape and bool((left == right).all())
    if isinstance(left, Box):
        return same(left.inside, right.inside)
    if isinstance(left, list | tuple):
        return len(left) == len(right) and all(map(same, left, right))
    if isinstance(left, dict):
        return list(left) == list(right) and all(same(left[key], right[key]) for key in left)
    return bool(left == right)


def refs_in(value: Any) -> list[Ref]:
    """A naive model of the capture: every reference in the order of pickling."""
    if isinstance(value, Ref):
        return [value]
    if isinstance(value, Box):
        return refs_in(value.inside)
    if isinstance(value, list | tuple):
        return [ref for item in value for ref in refs_in(item)]
    if isinstance(value, dict):
        return [ref for item in value.values() for ref in refs_in(item)]
    return []


@given(trees)
def test_values_come_back_with_their_references(value: Any) -> None:
    serialized = serialize(value)
    assert list(serialized.refs) == list(dict.fromkeys(refs_in(value)))
    data = serialized.to_bytes()
    assert len(data) == serialized.size
    target = memoryview(bytearray(serialized.size))
    serialized.write_into(target)
    assert target == data
    assert same(deserialize(target, Ref), value)


@given(st.lists(trees, max_size=6), st.dictionaries(st.text(ENCODABLE, max_size=5), trees, max_size=4))
def test_arguments_come_back_with_their_dependencies(args: list[Any], kwargs: dict[str, Any]) -> None:
    packed = serialize_args(tuple(args), kwargs, Ref)
    nested = [value for value in [*args, *kwargs.values()] if not isinstance(value, Ref)]
    assert list(packed.payload.refs) == list(dict.fromkeys(refs_in(nested)))
    positional, named = deserialize_args(packed.payload.to_bytes(), Ref)
    for where, ref in packed.deps:
        if isinstance(where, int):
            assert positional[where] is None
            positional[where] = ref
        else:
            assert named[where] is None
            named[where] = ref
    assert same(positional, args)
    assert same(named, kwargs)


INLINE_BYTES_MAX = 600


class Part:
    """Something that several arguments may share."""

    def __init__(self, size: int, key: int) -> None:
        self.inside = [np.zeros(size, "u1"), Ref(key)]


class Argument:
    """Counts how often it is pickled."""

    def __init__(self, inside: Any) -> None:
        self.inside = inside
        self.pickled = 0

    def __reduce__(self) -> Any:
        self.pickled += 1
        return Box, (self.inside,)


parts = st.lists(st.builds(Part, st.sampled_from((0, 300, 5000, 70_000)), st.integers(0, 9)), min_size=1, max_size=5)
sized = st.sampled_from(("x" * 2000, [1, "y" * 2000], np.zeros(500), b"z" * 400, [1, "z" * 400]))
plain = scalars | refs | arrays | sized


@given(parts, st.data())
def test_large_arguments_are_apart_and_each_is_pickled_once(shared: list[Part], data: st.DataObject) -> None:
    arguments = st.lists(st.sampled_from(shared), max_size=3).map(Argument)
    args = data.draw(st.lists(arguments | plain, max_size=6))
    kwargs = data.draw(st.dictionaries(st.text(ENCODABLE, max_size=3), arguments | plain, max_size=3))
    given = {**dict(enumerate(args)), **kwargs}
    packed = serialize_args(tuple(args), kwargs, Ref, INLINE_BYTES_MAX)
    assert {value.pickled for value in given.values() if isinstance(value, Argument)} <= {1}

    positional, named = deserialize_args(packed.payload.to_bytes(), Ref)
    here: dict[Any, Any] = {**dict(enumerate(positional)), **named}
    assert packed.payload.size <= (len(here) + 1) * INLINE_BYTES_MAX + 200
    inline = {place: value for place, value in here.items() if isinstance(value, Box)}
    # An object shared by small arguments stays one object: their parts correspond one to one.
    pairs = [pair for place in inline for pair in zip(given[place].inside, inline[place].inside, strict=True)]
    assert len({id(mine) for mine, _ in pairs}) == len({(id(mine), id(its)) for mine, its in pairs})
    assert set(packed.payload.refs) == {part.inside[1] for part, _ in pairs}

    for place, ref in packed.deps:
        assert here[place] is None
        here[place] = ref
    for place, serialized in packed.large:
        assert here[place] is None
        here[place] = deserialize(serialized.to_bytes(), Ref)
        wanted = given[place]
        if isinstance(wanted, Argument):
            assert {part.inside[1] for part in wanted.inside} <= set(serialized.refs)
        assert serialize(wanted).size > INLINE_BYTES_MAX
    assert list(here) == list(given)
    for place, value in here.items():
        wanted = given[place]
        if isinstance(wanted, Argument):
            assert same([part.inside for part in value.inside], [part.inside for part in wanted.inside])
        else:
            assert same(value, wanted)


@given(trees, st.data())
def test_damaged_bytes_are_a_value_or_a_typed_error(value: Any, data: st.DataObject) -> None:
    payload = serialize(value).to_bytes()
    end = data.draw(st.integers(0, max(0, len(payload) - 1)))
    try:
        deserialize(payload[:end], Ref)
    except SerializationError:
        pass
