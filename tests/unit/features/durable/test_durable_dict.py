"""Which entries of a `DurableDict` a commit carries, for values of many kinds."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import enum
import functools
import operator
import pickle
import threading
import uuid
import weakref
from types import SimpleNamespace
from typing import ClassVar

import msgspec
import numpy as np
import pandas as pd
import pytest
from support.durable_dicts import BYTES_MAX, SavedActor

from ftray.base.serialization.codec import deserialize, serialize
from ftray.exceptions import SerializationError
from ftray.util import DurableDict
from ftray.util.actor_export import ActorExport

SMALL_BYTES = 400
MISSING = object()
Color = enum.Enum("Color", "RED")
Point = collections.namedtuple("Point", "x y")


@dataclasses.dataclass(frozen=True)
class Frozen:
    part: object


@dataclasses.dataclass(eq=False)
class Box:
    part: object


class Untracked(msgspec.Struct, gc=False):
    part: object


def committed(**attributes):
    actor = SavedActor(**attributes)
    attributes.clear()
    actor.commit()
    return actor


CONSTANTS = (Color.RED, MISSING, Frozen((1, "a")), Point(1, 2), uuid.UUID(int=1), datetime.UTC, len, committed, Box)
VALUES = {
    "nested": lambda: {"a": [1, {2}], "b": (bytearray(3),)},
    "objects": lambda: Box(collections.defaultdict(list, a=collections.deque([collections.OrderedDict(b=[])]))),
    "constants": lambda: [*CONSTANTS, CONSTANTS],
    "arrays": lambda: [np.arange(6).reshape(2, 3), np.float64(1), np.array([{}, "a"], dtype=object)],
    "frame": lambda: pd.DataFrame({"a": [1, 2], "b": ["x", "y"]}),
    "mapping": lambda: DurableDict(a=DurableDict(b=[])),
}


@pytest.mark.parametrize("kind", VALUES)
def test_a_commit_has_only_the_touched_entries(kind):
    actor = committed(values=DurableDict((Frozen(key), VALUES[kind]()) for key in range(20)))
    for turn in range(2):
        actor.state.values["small"] = turn
        assert actor.commit() < SMALL_BYTES
        assert not actor.codec.shared_entries
        actor.restart()
        assert kind == "constants" or not actor.state.values._entries.touched
        assert repr(actor.state.values[Frozen(3)]) == repr(VALUES[kind]())
        actor.commit()


def test_arrays_of_one_message_are_not_shared():
    actor = committed(values=DurableDict(deserialize(serialize({key: np.zeros(9) for key in range(3)}).to_bytes())))
    assert not actor.codec.shared_entries


def test_values_that_were_only_read_are_not_sent_and_nested_mappings_are_incremental():
    actor = committed(values=DurableDict(inner=DurableDict((key, [key]) for key in range(1000))))
    actor.state.values["inner"][5].append(sum(map(len, actor.state.values["inner"].values())))
    assert actor.commit() < SMALL_BYTES
    assert actor.saved_state().values["inner"][5] == [5, 1000]


ALIASES = {
    "view": (lambda: np.zeros(3), lambda value: value[1:], lambda alias: alias.fill(7)),
    "base": (lambda: np.zeros(3)[1:], lambda value: value.base, lambda alias: alias.fill(7)),
    "memoryview": (lambda: bytearray(1), memoryview, lambda alias: alias.__setitem__(0, 7)),
    "element": (lambda: np.array([set()]), lambda value: value[0], lambda alias: alias.add(7)),
    "frozen": (lambda: Frozen([]), lambda value: value, lambda alias: alias.part.append(7)),
    "attributes": (lambda: Box(0), vars, lambda alias: alias.update(part=7)),
    "method": (lambda: [[]], lambda value: value[0].append, lambda alias: alias(7)),
    "weak": (lambda: Box(0), weakref.ref, lambda alias: setattr(alias(), "part", 7)),
    "untracked": (lambda: Untracked([]), lambda value: value.part, lambda alias: alias.append(7)),
    "iterator": (lambda: DurableDict(a=[]), lambda value: iter(value.values()), lambda alias: next(alias).append(7)),
}


@pytest.mark.parametrize("kind", ALIASES)
def test_a_write_through_an_alias_from_an_earlier_call_is_saved(kind):
    make, alias_of, write = ALIASES[kind]
    actor = committed(values=DurableDict(key=make()))
    alias = alias_of(actor.state.values["key"])
    actor.commit()
    write(alias)
    del alias
    actor.commit()
    assert "7" in repr(actor.saved_state().values["key"])
    assert actor.codec.shared_entries == (kind == "untracked")


def test_a_mutable_key_keeps_its_changes_and_a_value_its_link_to_the_actor():
    actor = committed(values=DurableDict({Box(0): 1}))
    next(iter(actor.state.values)).part = 7
    actor.state.values["child"] = Box(actor.state)
    actor.commit()
    state = actor.saved_state()
    assert next(iter(state.values)).part == 7 and state.values["child"].part is state


class Registered:
    """Like an object that starts its background task again, it is held from outside once it is loaded."""

    loaded: ClassVar = []

    def __init__(self):
        self.count = 0

    def __setstate__(self, state):
        vars(self).update(state)
        self.loaded.append(self)


@pytest.mark.parametrize("path", [["key"], ["inner", "key"]])
def test_a_write_through_an_alias_that_loading_has_made_is_saved(path):
    actor = committed(values=functools.reduce(lambda value, key: DurableDict({key: value}), path[::-1], Registered()))
    actor.restart()
    Registered.loaded.pop().count = 7
    actor.commit()
    assert functools.reduce(operator.getitem, path, actor.saved_state().values).count == 7


def test_a_local_function_keeps_its_identity_and_its_attributes():
    actor = committed(callback=lambda: 0, seen=[], values=DurableDict(other=lambda: 1))
    actor.state.values[actor.state.callback] = 1
    actor.state.values["other"].seen = actor.state.seen
    actor.commit()
    state = actor.saved_state()
    assert state.callback in state.values
    assert state.values["other"].seen is state.seen


def test_a_class_that_goes_by_value_is_saved_once_and_exported():
    @dataclasses.dataclass
    class Order:
        number: int

    actor = committed(values=DurableDict({0: Order(0)}))
    actor.state.values[1] = Order(1)
    assert actor.commit() < SMALL_BYTES
    assert ActorExport("", "", "", "State", 0, actor.records).state["values"] == {0: Order(0), 1: Order(1)}
    actor.state.values.clear()
    actor.commit()
    actor.restart()
    actor.commit()
    assert not actor.log.entries.items


def test_a_set_in_an_entry_keeps_its_order_for_a_replay():
    actor = committed(replays=True, values=DurableDict(open=set(range(40))))
    actor.state.values["open"].add(actor.state.values["open"].pop())
    actor.commit()
    assert actor.saved_state().values["open"].pop() == actor.state.values["open"].pop() == 1


def test_errors_name_the_entry_or_the_limit():
    with pytest.raises(SerializationError, match=r"self\.values\['key'\]\.lock"):
        committed(values=DurableDict(key=SimpleNamespace(lock=threading.Lock())))
    with pytest.raises(SerializationError, match="over the limit"):
        committed(values=DurableDict((key, bytes(BYTES_MAX // 2)) for key in range(5)))


def test_outside_an_actor_it_is_an_ordinary_mapping():
    values = DurableDict.fromkeys("ab", 1) | {"items": 2}
    del values["a"]
    assert pickle.loads(pickle.dumps(values)) == values == DurableDict(b=1, items=2) == {"b": 1, "items": 2}
    assert repr(values) == "DurableDict({'b': 1, 'items': 2})"
    assert {"b": 0} | values == values and list(reversed(values.keys())) == ["items", "b"]
    assert not values._entries.touched
