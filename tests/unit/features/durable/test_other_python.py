"""A state outlives the version of Python that has stored it, although its bytecode does not.

The file is what 0.3.0 has exported on Python 3.11, for a script with the classes below, after `add(5)` and `add(7)`.
"""

from __future__ import annotations

import asyncio.base_events
import collections
import dataclasses
import enum
import pickle
from pathlib import Path

import pytest

from ftray.base.serialization import by_value
from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.serialization.foreign_code import runnable
from ftray.base.serialization.instructions import codes_of
from ftray.features.durable.log.records import DurableLog
from ftray.features.durable.pickling.actor_state import StateCodec
from ftray.util import DurableDict

pytestmark = pytest.mark.python_build


class Side(enum.Enum):
    DEBIT = 1

    def sign(self):
        return -1


@dataclasses.dataclass(frozen=True)
class Entry:
    amount: int
    side: Side

    def value(self):
        return self.amount * self.side.sign()


class Ledger:
    def __init__(self):
        self.entries = set()
        self.by_amount = DurableDict()
        self.counts = collections.defaultdict(lambda: 0)

    def add(self, amount):
        self.by_amount[amount] = Entry(amount, Side.DEBIT)
        self.entries.add(Entry(amount, Side.DEBIT))
        self.counts["added"] += 1
        return self.counts["added"], sum(each.value() for each in self.entries)


@pytest.fixture
def export():
    return pickle.loads(Path(__file__).with_name("ledger_of_python_3_11.pickle").read_bytes())


def test_an_export_has_all_the_data(export):
    state = export.state
    assert sorted((type(each).__name__, each.amount) for each in state["entries"]) == [("Entry", 5), ("Entry", 7)]
    assert {amount: each.amount for amount, each in state["by_amount"].items()} == {5: 5, 7: 7}
    assert state["counts"] == {"added": 2}


def test_new_code_continues_the_state_with_its_own_classes(export):
    log = DurableLog.restore(export.entries)
    codec = StateCodec(Ledger, 1 << 20)
    ledger = codec.load(log.state, rows=log.entries.items)
    assert ledger.by_amount[5] == Entry(5, Side.DEBIT)
    assert ledger.add(7) == (3, -12)
    ledger = codec.load(codec.dump(ledger)[0])
    assert ledger.add(1) == (4, -13)
    with pytest.raises(RuntimeError, match="stored by another minor version of Python"):
        ledger.counts["missing"]


def test_a_stored_class_does_not_replace_methods_that_work(monkeypatch):
    class Point:
        def norm(self):
            return 5

    current = serialize(Point()).to_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(by_value, "PYTHON_MINOR", 99)
        stored = serialize(Point()).to_bytes()
    monkeypatch.setattr(by_value.cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_ID", {})  # as in another process
    point = deserialize(stored)
    with pytest.raises(RuntimeError, match="cannot run"):
        point.norm()
    assert deserialize(current).norm() == deserialize(stored).norm() == point.norm() == 5


@pytest.mark.parametrize("module", [asyncio.base_events, dataclasses, enum])
def test_functions_of_this_version_run_although_their_pickle_states_none(module):
    _, *functions = codes_of(compile(Path(module.__file__).read_bytes(), "module", "exec"))
    assert all(runnable(code, None) is code for code in functions)
