"""Parking and restarting in the GCS state machine, and the reading of an exported state."""

from __future__ import annotations

import pickle
import sys
import types

import pytest
from support.gcs.gcs_states import CAUSE, DRIVER, JOB, N1, A, B, Gcs

from ftray.exceptions import FtrayError
from ftray.features.durable.log.records import DurableLog
from ftray.features.durable.pickling.actor_state import StateCodec
from ftray.gcs.state import commands as c
from ftray.gcs.state.lifecycle import LOADS_MAX
from ftray.gcs.state.namespaces import HANDLES
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import Code
from ftray.util.actor_export import ActorExport, StandIn

NEW_JOB = b"job9"


def registered(owner=None):
    gcs = Gcs()
    assert gcs.do(c.JobKvPut(JOB, "functions", b"old", b"class")).ok
    assert gcs.do(c.RegisterActor(A, JOB, owner, N1, "Old", "name", "ns", 0, owner is None, {}, b"old")).ok
    return gcs


def place(gcs):
    return gcs.do(c.ActorPlacing(A, gcs.state.actor(A).incarnation, N1))


def fail_loads(gcs, count):
    for _ in range(count):
        assert place(gcs).ok and gcs.do(c.ActorLoadFailed(A, gcs.state.actor(A).incarnation, CAUSE)).ok
    return gcs.state.actor(A)


def test_only_failed_loads_in_a_row_park_an_actor_and_none_spends_a_restart():
    gcs = registered()
    assert not fail_loads(gcs, LOADS_MAX - 1).parked and place(gcs).ok
    incarnation = gcs.state.actor(A).incarnation
    assert gcs.do(c.ActorAlive(A, incarnation, B, "unix:/w", N1, 1)).ok
    assert gcs.do(c.ActorLoadFailed(A, incarnation, CAUSE)).ok
    assert gcs.do(c.ActorLoadFailed(A, incarnation, CAUSE)).code is Code.STALE_INCARNATION
    assert not fail_loads(gcs, LOADS_MAX - 2).parked
    actor = fail_loads(gcs, 1)
    assert (actor.condition, actor.restarts, actor.cause) == ("PARKED", 0, CAUSE)
    assert place(gcs).code is Code.ILLEGAL and not gcs.do(c.ActorUnschedulable(A, actor.incarnation, "")).ok
    assert GcsState.restore(gcs.state.snapshot(), None).named_actor("ns", "name") == actor
    assert gcs.do(c.RestartActor(A)).ok and not fail_loads(gcs, LOADS_MAX - 1).parked


def test_new_code_moves_a_detached_actor_and_the_keys_it_needs_to_the_new_job():
    gcs = registered()
    for command in (
        c.FinishJob(JOB), c.AddJob(NEW_JOB, b"d" * 16, 1, N1, "", "ns"), c.JobKvPut(NEW_JOB, "functions", b"new", b"x"),
        c.RestartActor(A, c.NewCode(NEW_JOB, "New", b"new", b"facts")), c.FinishJob(NEW_JOB),
    ):  # fmt: skip
        assert gcs.do(command).ok
    actor = gcs.state.actor(A)
    assert (actor.job_id, actor.class_name, actor.creation) == (NEW_JOB, "New", b"new")
    keys = [("functions", b"old"), ("functions", b"new"), (HANDLES, A)]
    assert [gcs.state.kv_get(*key) for key in keys] == [b"class", b"x", b"facts"]
    assert gcs.do(c.RestartActor(A, c.NewCode(JOB, "Old", b"old", b""))).code is Code.ENDED
    assert gcs.do(c.KillActor(A, True, "")).ok and not gcs.state.store.kv


def test_an_owned_actor_takes_no_code_from_another_job():
    gcs = registered(DRIVER)
    assert gcs.do(c.AddJob(NEW_JOB, b"d" * 16, 1, N1, "", "ns")).ok
    assert gcs.do(c.RestartActor(A, c.NewCode(NEW_JOB, "New", b"new", b""))).code is Code.ILLEGAL


@pytest.mark.parametrize("no_restart", [False, True])
def test_a_kill_cuts_a_graceful_restart_short(no_restart):
    gcs = registered()
    assert place(gcs).ok and gcs.do(c.ActorAlive(A, 0, B, "unix:/w", N1, 1)).ok and gcs.do(c.RestartActor(A)).ok
    assert gcs.state.actor(A).leftover.graceful and place(gcs).code is Code.ILLEGAL
    assert gcs.do(c.KillActor(A, no_restart, "")).ok and not gcs.state.actor(A).leftover.graceful


def test_new_code_sees_a_state_of_plain_numbers_in_its_setstate():
    class Old:
        euros = 0

    class New:
        def __setstate__(self, state):
            self.cents = 100 * state["euros"]

    old = Old()
    old.euros = 10
    assert vars(StateCodec(New, 1 << 20).load(StateCodec(Old, 1 << 20).dump(old)[0])) == {"cents": 1000}


MODULE = """
import collections, dataclasses, enum
class Unit(enum.Enum):
    EURO = "EURO"
Point = collections.namedtuple("Point", "x y")
@dataclasses.dataclass(slots=True)
class Entry:
    amount: int
class Entries(list): pass
class Database:
    def __getstate__(self): return "a path"
    def __setstate__(self, path): raise OSError("it is busy")
class Ledger:
    def __setstate__(self, state): raise OSError("it is busy")
"""


def exported(instance, tmp_path):
    log = DurableLog()
    path = str(tmp_path / "export")
    log.set_state(StateCodec(type(instance), 1 << 20).dump(instance)[0])
    ActorExport("01", "name", "ns", "Ledger", 0.0, [log.take_record(1 << 20)[0]]).write(path)
    with open(path, "rb") as file:
        return pickle.load(file)


@pytest.fixture
def bank(monkeypatch):
    module = types.ModuleType("bank")
    monkeypatch.setitem(sys.modules, "bank", module)
    exec(MODULE, vars(module))
    return module


def test_an_export_is_read_without_the_programs_modules(bank, tmp_path):
    ledger = bank.Ledger()
    ledger.total, ledger.entries = 5, bank.Entries([bank.Entry(5), bank.Unit.EURO, bank.Point(1, 2)])
    export = exported(ledger, tmp_path)
    del sys.modules["bank"]
    assert export.state["total"] == 5
    shown = "Entries(_items=[Entry(amount=5), Unit(_args=('EURO',)), Point(_args=(1, 2))])"
    assert repr(export.state["entries"]) == shown


def test_an_export_has_real_objects_except_those_that_fail_to_load(bank, tmp_path):
    ledger = bank.Ledger()
    ledger.entry, ledger.database = bank.Entry(5), bank.Database()
    state = exported(ledger, tmp_path).state
    assert state["entry"] == bank.Entry(5)
    assert isinstance(state["database"], StandIn) and state["database"]._state == "a path"
    with pytest.raises(FtrayError, match="cannot create"):
        exported(ledger, tmp_path)
