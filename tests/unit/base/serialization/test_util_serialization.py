"""`ftray.util.register_serializer` and `inspect_serializability`."""

from __future__ import annotations

import importlib
import io
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.serialization.pickler import registered
from ftray.exceptions import SerializationError
from ftray.util import deregister_serializer, inspect_serializability, register_serializer
from ftray.util.serialization import program_serializers

LOCK = threading.Lock()


class Connection:
    def __init__(self, address: str) -> None:
        self.address = address
        self.lock = threading.Lock()


class Secure(Connection):
    pass


class Refused(Exception):
    def __init__(self, by: Connection) -> None:
        super().__init__(by)


@pytest.fixture(autouse=True)
def _tidy() -> Iterator[None]:
    yield
    registered.clear()
    program_serializers.clear()  # Later tests would send them to their workers.


def through(value: Any) -> Any:
    return deserialize(serialize(value).to_bytes())


def test_a_registered_type_goes_as_its_user_says() -> None:
    register_serializer(Connection, serializer=lambda each: each.address, deserializer=Connection)
    assert through(Connection("a")).address == "a"
    assert through({"x": [Connection("b")]})["x"][0].address == "b"
    assert through(Refused(Connection("c"))).args[0].address == "c"
    with pytest.raises(SerializationError, match="value.lock: cannot pickle"):
        serialize(Secure("a"))  # another type
    register_serializer(Connection, serializer=vars, deserializer=len)
    with pytest.raises(SerializationError, match=r"constructor argument 1\['lock'\]"):
        serialize(Connection("a"))
    deregister_serializer(Connection)
    deregister_serializer(Connection)
    with pytest.raises(SerializationError, match="value.lock: cannot pickle"):
        serialize(Connection("a"))


def test_types_that_have_a_way_of_their_own_can_be_registered_too() -> None:
    assert through(np.ones(2)).tolist() == [1.0, 1.0]
    for value in (np.ones(2), np.float32(2), KeyError("a"), memoryview(b"a")):
        register_serializer(type(value), serializer=lambda each: type(each).__name__, deserializer=str.upper)
        assert through(value) == type(value).__name__.upper()
        assert through([value]) == [type(value).__name__.upper()]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [((3, str, str), TypeError), ((Connection, None, str), TypeError), ((Connection, str, 3), TypeError),
     ((dict, str, str), ValueError)],
)  # fmt: skip
def test_wrong_registrations_are_refused(arguments: Any, error: type[Exception]) -> None:
    cls, serializer, deserializer = arguments
    with pytest.raises(error):
        register_serializer(cls, serializer=serializer, deserializer=deserializer)
    assert not registered


def test_all_culprits_are_found_and_told() -> None:
    other = threading.RLock()

    def step() -> Any:
        return LOCK, [other]

    out = io.StringIO()
    good, failures = inspect_serializability(step, print_file=out)
    assert not good
    assert {(each.name, each.obj, each.parent) for each in failures} == {("LOCK", LOCK, step), ("other", other, step)}
    assert "step: global 'LOCK': cannot pickle '_thread.lock' object" in out.getvalue()
    assert "FailureTuple(step -> " in repr(failures)


def test_depth_and_name(capsys: pytest.CaptureFixture[str]) -> None:
    def at(depth: int) -> Any:
        _, (failure,) = inspect_serializability({"a": {"b": [LOCK]}}, name="config", depth=depth)
        return failure.obj, failure.path

    assert at(0) == ({"a": {"b": [LOCK]}}, ("config",))
    assert at(1) == ({"b": [LOCK]}, ("config", "['a']"))
    assert at(3) == at(9) == (LOCK, ("config", "['a']", "['b']", "[0]"))
    capsys.readouterr()
    assert inspect_serializability([1, "a"]) == (True, set())
    assert capsys.readouterr().out == "[1, 'a'] can be serialised.\n"
    for wrong in (-1, 1.5):
        with pytest.raises((ValueError, TypeError)):
            inspect_serializability(1, depth=wrong)  # type: ignore[arg-type]


def test_the_callable_placement_group_module_can_be_serialized():
    module = importlib.import_module("ftray.util.placement_group")
    assert deserialize(serialize(lambda: module).to_bytes())() is module
