"""A durable actor that cannot start from its state is retried, then parked. It can be exported and restarted."""

from __future__ import annotations

import pickle
import random
import signal
import sys
import time

import pytest
from support.processes import wait_until
from support.simulated.backups import KillsLeader, simulated_backups  # noqa: F401
from support.simulated.committed_state import cycle_power, files_of, power_off
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.exceptions import (
    ActorDiedError,
    ActorParkedError,
    ActorUnschedulableError,
    FtrayError,
    RuntimeEnvSetupError,
    SerializationError,
)
from ftray.features.durable.replication import file_format
from ftray.operations.admin.actor_states import read_actor_state
from ftray.operations.admin.backup import back_up, read_state, restore
from ftray.operations.admin.backup_file import read_backup
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.restore_plan import plan_restore
from ftray.operations.admin.state import ClusterState
from ftray.sim.cluster.nodes import TOKEN
from ftray.util.actor_export import ActorExport
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy

LIMIT_S = 100.0


def get(refs):
    return ftray.get(refs, timeout=LIMIT_S)


class Ledger:
    """Its `__setstate__` fails in the way that the file `trouble` names, while that exists."""

    def __init__(self, trouble):
        self.trouble = trouble
        self.total = 0
        self.refs = []

    def __setstate__(self, state):
        how = state["trouble"].read_text() if state["trouble"].exists() else ""
        if how == "raises":
            raise OSError("the database is busy")
        if how == "exits":
            sys.exit(3)
        if how == "crashes":
            system.kill(system.getpid(), signal.SIGKILL)
        vars(self).update(state)

    def add(self, amount, pause_s=0.0):
        time.sleep(pause_s)
        self.total += amount
        return self.total

    def deposit(self, amount):
        self.total += amount

    def keep(self, refs):
        self.refs = [*refs, ftray.put("its own")]

    def kept(self):
        return ftray.get(self.refs)

    def spoil(self):
        self.total = -1
        self.unpicklable = (x for x in ())

    def where(self):
        return ftray.get_runtime_context().get_node_id(), system.getpid()


class NewLedger(Ledger):
    def __setstate__(self, state):
        vars(self).update(state)

    def deposit(self, amount):
        self.total += 2 * amount

    def negated(self):
        return -self.total


class BrokenLedger(Ledger):
    def __setstate__(self, state):
        raise KeyError("a field of the new code")


def new_ledger(tmp_path, **options):
    ledger = ftray.remote(durable=True, num_cpus=1)(Ledger).options(**options).remote(tmp_path / "trouble")
    assert get(ledger.add.remote(1000)) == 1000
    return ledger


def crash(cluster, ledger, tmp_path, how="raises"):
    node_id, pid = get(ledger.where.remote())
    (host,) = (each for each in cluster.world.cluster.hosts if each.running and id_of(each) == node_id)
    (tmp_path / "trouble").write_text(how)
    host.machine.processes[pid].send_signal(signal.SIGKILL)


def assert_parked(ledger, text):
    with pytest.raises(ActorParkedError, match=text) as caught:
        get(ledger.add.remote(1))
    return caught.value


def connect(cluster):
    heads = tuple(f"tcp:{each.machine.address}:{each.spec.port}" for each in cluster.world.cluster.heads)
    return ClusterConnection(ClusterAddress(heads, bytes.fromhex(TOKEN)))


def row_of(cluster, ledger):
    with connect(cluster) as connection:
        return ClusterState(connection).get("actors", ledger._actor_id.hex())["row"]


def export(cluster, ledger):
    with connect(cluster) as connection:
        return ActorExport("", "", "", "Ledger", 0.0, read_actor_state(connection, ledger._actor_id.binary()))


@pytest.mark.parametrize("how", ["raises", "crashes"])
@simulated(nodes=2)
def test_calls_wait_while_the_state_does_not_load_for_some_seconds(cluster, tmp_path, how):
    ledger = new_ledger(tmp_path, max_restarts=1)
    crash(cluster, ledger, tmp_path, how)
    total = ledger.add.remote(1)
    time.sleep(10.0)
    (tmp_path / "trouble").unlink()
    assert get(total) == 1001
    assert row_of(cluster, ledger)["restarts"] == 1


@pytest.mark.parametrize(("how", "text"), [("raises", "is busy"), ("exits", "SystemExit: 3"), ("crashes", "SIGKILL")])
@simulated(nodes=2)
def test_an_actor_is_parked_with_its_name_state_and_references(cluster, tmp_path, how, text):
    ledger = new_ledger(tmp_path, name="ledger", lifetime="detached", max_restarts=1)
    get(ledger.keep.remote([ftray.put("the driver's")]))
    crash(cluster, ledger, tmp_path, how)
    error = assert_parked(ledger, text)
    assert isinstance(error, ActorDiedError) and "ftray restart-actor" in str(error)
    assert str(pickle.loads(pickle.dumps(error))) == str(error)
    (tmp_path / "trouble").unlink()
    time.sleep(35.0)

    again = ftray.remote(durable=True)(Ledger).options(name="ledger", get_if_exists=True).remote(tmp_path)
    assert again == ledger
    with pytest.raises(ActorParkedError):
        ftray.get(again.add.remote(1), timeout=0.1)
    row = row_of(cluster, ledger)
    assert row["state"] == "PARKED" and row["reason"] and row["load_error"]
    with connect(cluster) as connection:
        kinds = [each["kind"] for each in ClusterState(connection).list("cluster_events", [], 100)["rows"]]
    assert kinds.count("actor_parked") == 1 and kinds.count("actor_died") == 2

    ftray.restart_actor(ledger)
    assert get([again.add.remote(1), ledger.kept.remote()]) == [1001, ["the driver's", "its own"]]
    ftray.kill(ledger)


@simulated(nodes=1)
def test_a_kill_restarts_a_parked_actor_or_deletes_its_state(cluster, tmp_path):
    ledger, (head,) = new_ledger(tmp_path, name="ledger", lifetime="detached"), cluster.world.cluster.heads
    crash(cluster, ledger, tmp_path)
    assert_parked(ledger, "is busy")
    (tmp_path / "trouble").unlink()
    ftray.kill(ledger, no_restart=False)
    crash(cluster, ledger, tmp_path)
    assert_parked(ledger, "is busy")
    assert files_of(head)
    ftray.kill(ledger)
    wait_until(lambda: not files_of(head), LIMIT_S, "its file is deleted")
    with pytest.raises(ActorDiedError, match=r"killed by ftray\.kill"):
        get(ledger.add.remote(1))
    with pytest.raises(FtrayError, match="has ended"):
        ftray.restart_actor(ledger)


@simulated(nodes=1)
def test_a_failed_rollback_spends_no_restart(cluster, tmp_path):
    ledger = new_ledger(tmp_path, max_restarts=0, max_task_retries=0)
    (tmp_path / "trouble").write_text("raises")
    with pytest.raises(FtrayError, match="could not be rolled back"):
        get(ledger.spoil.remote())
    assert_parked(ledger, "is busy")
    (tmp_path / "trouble").unlink()
    ftray.restart_actor(ledger)
    with pytest.raises(SerializationError):
        get(ledger.spoil.remote())
    assert get(ledger.add.remote(1)) == 1001


@pytest.mark.slow
@simulated(nodes=2, heads=3, driver_on_head=False)
def test_an_actor_stays_parked_through_a_failover_and_a_power_cycle(cluster, tmp_path):
    ledger = new_ledger(tmp_path, name="ledger", lifetime="detached")
    world = cluster.world.cluster
    crash(cluster, ledger, tmp_path)
    time.sleep(2.0)
    leader = world.leader()
    leader.machine.power_off()
    time.sleep(2.0)
    leader.start()
    assert_parked(ledger, "is busy")
    (tmp_path / "trouble").unlink()
    cycle_power(cluster, world.heads)
    wait_until(lambda: all(each.running for each in world.hosts), LIMIT_S, "the cluster is back")
    assert_parked(ftray.get_actor("ledger"), "is busy")
    assert export(cluster, ledger).state["total"] == 1000
    assert get(ftray.restart_actor(ledger).add.remote(1)) == 1001
    ftray.kill(ledger)


@simulated(nodes=3)
def test_the_copies_of_a_parked_actor_are_repaired(cluster, tmp_path):
    ledger = new_ledger(tmp_path)
    crash(cluster, ledger, tmp_path)
    assert_parked(ledger, "is busy")
    for host in list(cluster.nodes):
        cluster.add_node()
        cluster.kill_node(host)
        time.sleep(2.0)
    assert get(ftray.restart_actor(ledger, NewLedger).add.remote(1)) == 1001


def flip_a_bit(data):
    data[-3] ^= 1


def raise_the_version(data):
    data[:16] = file_format._sealed(file_format._PREAMBLE.pack(file_format.MAGIC, 99))


@pytest.mark.parametrize(("spoil", "text"), [(flip_a_bit, "is damaged"), (raise_the_version, "format version 99")])
@simulated(nodes=1, driver_on_head=False)
def test_a_file_that_cannot_be_read_is_kept_and_can_be_repaired(cluster, tmp_path, spoil, text):
    ledger, (head,) = new_ledger(tmp_path, name="ledger", lifetime="detached"), cluster.world.cluster.heads
    (file,) = files_of(head)
    file.sync(len(file.undo))
    intact = bytes(file.data)
    spoil(file.data)
    cycle_power(cluster, [head])
    assert_parked(ledger, rf"/gcs/actors/\w+\.state .*{text}")
    time.sleep(35.0)  # longer than the pause between reviews of a copy
    with pytest.raises(FtrayError, match=text):
        export(cluster, ledger)
    (file,) = files_of(head)
    file.data[:] = intact
    assert get(ftray.restart_actor(ledger).add.remote(1)) == 1001
    ftray.kill(ledger)


@simulated(nodes=2)
def test_an_actor_that_no_node_can_run_keeps_its_state(cluster, tmp_path):
    host = cluster.nodes[0]
    ledger = new_ledger(tmp_path, scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(host), False))
    power_off(cluster, host)
    assert isinstance(assert_parked(ledger, "node"), ActorUnschedulableError)
    assert export(cluster, ledger).state["total"] == 1000


@simulated(nodes=1)
def test_an_actor_without_a_state_dies_of_its_constructor(cluster):
    class Stillborn:
        def __init__(self):
            raise ValueError("no good")

    with pytest.raises(ActorDiedError, match="no good") as caught:
        ftray.get(ftray.remote(durable=True)(Stillborn).remote().__ftray_ready__.remote(), timeout=1.0)
    assert type(caught.value) is ActorDiedError


@simulated(nodes=2)
def test_new_code_takes_over_between_two_calls_and_replays_nothing(cluster, tmp_path):
    ledger = new_ledger(tmp_path, name="ledger", checkpoint_every=100, max_restarts=0, max_task_retries=0)
    get(ledger.deposit.remote(5))
    totals = [ledger.add.remote(1, 1.0) for _ in range(4)]
    time.sleep(1.5)
    new = ftray.restart_actor(ledger, NewLedger)
    assert get(totals) == [1006, 1007, 1008, 1009]
    get(ledger.deposit.remote(5))
    assert new == ledger and get([new.negated.remote(), ftray.get_actor("ledger").negated.remote()]) == [-1019] * 2


@simulated(nodes=1)
def test_a_restart_ends_a_call_that_hangs(cluster, tmp_path):
    ledger = new_ledger(tmp_path, max_task_retries=0)
    hung = ledger.add.remote(1, 1e6)
    time.sleep(0.1)
    assert get(ftray.restart_actor(ledger, NewLedger).negated.remote()) == -1000
    with pytest.raises(FtrayError):
        get(hung)


@simulated(nodes=1)
def test_new_code_that_fails_loses_nothing(cluster, tmp_path):
    ledger = new_ledger(tmp_path)
    ftray.restart_actor(ledger, BrokenLedger)
    assert_parked(ledger, "a field of the new code")
    hook = {"worker_process_setup_hook": "no_such_module.hook"}
    ftray.restart_actor(ledger, ftray.remote(runtime_env=hook)(NewLedger))
    assert isinstance(assert_parked(ledger, "no_such_module"), RuntimeEnvSetupError)
    ftray.restart_actor(ledger, ftray.remote(runtime_env={})(NewLedger))
    assert get(ledger.add.remote(1)) == 1001
    with pytest.raises(ValueError, match="not durable"):
        ftray.restart_actor(ftray.remote(Ledger).remote(tmp_path))


@simulated(nodes=2)
def test_an_export_has_every_answered_call_and_disturbs_none(cluster, tmp_path):
    ledger = new_ledger(tmp_path)
    get(ledger.keep.remote([ftray.put(0)]))
    process = get(ledger.where.remote())
    totals = [ledger.add.remote(1, 0.001) for _ in range(50)]
    for answered in (0, 20, 49):
        assert get(totals[answered]) <= export(cluster, ledger).state["total"] <= 1050
    assert get(ledger.where.remote()) == process


def survive_random_faults(cluster, tmp_path):
    """A call that fails because the actor is parked has had no effect, since none is in flight when it crashes."""
    rng = random.Random(system.urandom(8))
    total = 1000
    ledger = new_ledger(tmp_path, name="ledger", lifetime="detached", checkpoint_every=rng.choice((None, 5)))
    for _ in range(3):
        crash(cluster, ledger, tmp_path, rng.choice(("raises", "exits", "crashes")))
        for kind in (rng.choice(("kill_node", "power_loss", "kill_head", "drain")), rng.choice(("outage", "latency"))):
            time.sleep(rng.choice((0.0, 0.01, 1.0, 9.0)))
            cluster.world.inject(Fault(kind, target=rng.randrange(3), duration_ms=rng.choice((10, 1_500, 3_000))))
        (tmp_path / "trouble").unlink()
        ftray.restart_actor(ledger, rng.choice((None, Ledger)))
        totals = [ledger.add.remote(1) for _ in range(5)]
        ftray.restart_actor(ledger, rng.choice((None, Ledger)))
        assert get(totals) == list(range(total + 1, total + 6))
        total += 5
        wait_until(lambda: not cluster.world.injector.active, LIMIT_S, "the faults end")
    ftray.kill(ledger)


@pytest.mark.slow
@simulated(nodes=3, heads=3, driver_on_head=False)
def test_failed_loads_and_restarts_overlap_with_random_faults(cluster, tmp_path):
    survive_random_faults(cluster, tmp_path)


@simulated(nodes=2)
def test_a_restore_brings_back_the_state_of_an_ended_actor_and_spares_that_of_a_live_one(cluster, tmp_path):
    file = str(tmp_path / "backup")
    ended, live = (new_ledger(tmp_path, name=name, lifetime="detached", checkpoint_every=9) for name in "ab")
    with connect(cluster) as connection:
        assert back_up(connection, file, "test")["actor_states"] == 2
        get([ended.add.remote(1), live.add.remote(1)])
        ftray.kill(ended)
        (warning,) = restore(connection, file)["warnings"]
    assert "'b' keeps its own state" in warning
    assert get([ftray.get_actor("a").add.remote(5), live.add.remote(5)]) == [1005, 1006]
    assert get(ended.add.remote(5)) == 1010
    ftray.kill(ended), ftray.kill(live)


@simulated(nodes=2)
def test_an_actor_stays_parked_until_an_interrupted_restore_is_finished(cluster, tmp_path):
    file, (head,) = str(tmp_path / "backup"), cluster.world.cluster.heads
    ledger = new_ledger(tmp_path, name="ledger", lifetime="detached")
    with connect(cluster) as connection:
        back_up(connection, file, "test")
        ftray.kill(ledger)
        wait_until(lambda: not files_of(head), LIMIT_S, "its file is deleted")
        backup, wanted = read_backup(file)
        for command in plan_restore(wanted, read_state(connection), backup.states).commands:
            assert connection.command(command).ok
        ftray.kill(ledger, no_restart=False)
        with pytest.raises(FtrayError, match="restore` again"):
            ftray.restart_actor(ledger)
        assert_parked(ledger, "restore` again")
        with pytest.raises(FtrayError, match="is not replaced"):
            back_up(connection, file, "test")
        assert "no saved state" in back_up(connection, file + "2", "test")["warnings"][0]
        assert [row["name"] for row in restore(connection, file)["started"]] == ["ledger"]
    assert files_of(head) and get(ledger.add.remote(1)) == 1001
    ftray.kill(ledger)


@pytest.mark.slow
@simulated(heads=3, driver_on_head=False)
def test_the_leader_dies_at_each_step_of_restoring_a_state(cluster, tmp_path):
    file = str(tmp_path / "backup")
    ledger = new_ledger(tmp_path, name="ledger", lifetime="detached")
    with KillsLeader(cluster.world.cluster, 3) as connection:
        assert back_up(connection, file, "test")["actor_states"] == 1
    for at in (8, 11):
        ftray.kill(ledger)
        with KillsLeader(cluster.world.cluster, at) as connection:
            restore(connection, file)
            assert connection.victim is not None
        assert get(ftray.get_actor("ledger").add.remote(1)) == 1001
    ftray.kill(ledger)


@ftray.remote(num_cpus=0)
def add_in_turn(ledgers, rounds):
    for _ in range(rounds):
        for ledger in ledgers:
            ftray.get(ledger.add.remote(1))


@simulated(nodes=2, seeds=range(2))
def test_the_states_in_a_backup_are_of_one_moment(cluster, tmp_path):
    file = str(tmp_path / "backup")
    ledgers = [new_ledger(tmp_path, lifetime="detached") for _ in range(4)]
    adding = add_in_turn.remote(ledgers, 15)
    seen = set()
    with connect(cluster) as connection:
        while not ftray.wait([adding], timeout=0.003)[0]:
            assert not back_up(connection, file, "test")["warnings"]
            states = [read_backup(file)[0].states[each._actor_id.binary()] for each in ledgers]
            totals = [ActorExport("", "", "", "Ledger", 0.0, each).state["total"] for each in states]
            assert totals == sorted(totals, reverse=True) and totals[0] - totals[-1] <= 1
            seen.add(sum(totals))
    assert len(seen) > 3
    for ledger in ledgers:
        ftray.kill(ledger)
