"""The history links each fault to its losses and their outcomes, outlives the leader, and stays bounded."""

from __future__ import annotations

import signal
import time

import pytest
from support.processes import wait_until
from support.simulated.history import connect, outcomes, settled
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError, ObjectLostError, WorkerCrashedError
from ftray.operations.admin.history import job_outcomes
from ftray.operations.admin.state import ClusterState
from ftray.util.placement_group import placement_group, remove_placement_group
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy

THERE = {"resources": {"place": 1}, "num_cpus": 0}
PLACES = {"place": 8}
LARGE = 300_000


@ftray.remote(**THERE)
def large():
    return bytes(LARGE)


@ftray.remote(**THERE)
def wait_for(folder, name):
    (folder / name).touch()
    wait_until(lambda: (folder / "go").exists(), 300)
    return name


@ftray.remote(**THERE, max_restarts=1, max_task_retries=1)
class Counter:
    def node(self):
        return ftray.get_runtime_context().get_node_id()

    def crash_once(self, marker):
        if not marker.exists():
            marker.touch()
            system.exit_now(3)


@ftray.remote
def fail(number):
    raise ValueError(f"number {number}")


def start_tasks(folder, count, **options):
    refs = [wait_for.options(**options).remote(folder, str(number)) for number in range(count)]
    wait_until(lambda: all((folder / str(number)).exists() for number in range(count)))
    return refs


def lose_a_busy_node(cluster, folder, kill):
    doomed = cluster.add_node(0, PLACES)
    stored = [large.remote() for _ in range(3)]
    actor = Counter.remote()
    ftray.wait(stored, num_returns=3, fetch_local=False)
    ftray.get(actor.node.remote())
    running = start_tasks(folder, 2)
    spare = cluster.add_node(0, PLACES)
    kill(doomed)
    (folder / "go").touch()
    assert ftray.get(running) == ["0", "1"]
    assert ftray.get(actor.node.remote()) == id_of(spare)
    assert [len(each) for each in ftray.get(stored[:2])] == [LARGE, LARGE]

    (waiting,) = (each for each in settled(cluster) if each["node_id"] == id_of(doomed))
    assert (waiting["state"], waiting["end_s"]) == ("recovering", None)
    del stored
    (incident,) = (each for each in settled(cluster) if each["node_id"] == id_of(doomed))
    assert (incident["kind"], incident["state"]) == ("node_dead", "recovered")
    assert outcomes(incident) == {
        "tasks_retried": 2, "objects_reconstructed": 2, "objects_released": 1, "actors_restarted": 1,
    }  # fmt: skip
    (restart,) = incident["losses"][-1]["examples"]
    assert (restart["name"], restart["node_id"]) == ("Counter", id_of(spare))
    assert 0 < restart["after_s"] <= incident["recovery_s"] < 5


@simulated()
def test_a_dead_node_is_one_incident_with_its_tasks_objects_and_actor(cluster, tmp_path):
    lose_a_busy_node(cluster, tmp_path, cluster.kill_node)
    assert len(settled(cluster)) == 1


@simulated()
def test_an_object_that_its_owner_reads_from_a_local_copy_is_recovered(cluster):
    doomed = cluster.add_node(0, PLACES)
    ref = large.remote()
    ftray.get(ref)
    cluster.kill_node(doomed)
    assert [each["state"] for each in settled(cluster)] == ["recovering"]
    assert len(ftray.get(ref)) == LARGE
    (incident,) = settled(cluster)
    assert (incident["state"], outcomes(incident)) == ("recovered", {"objects_found": 1})
    (row,) = cluster.world.cluster.home.node.raylet.store.table.rows()
    assert row.primary, "the copy could be evicted"


@simulated(driver_on_head=False)
def test_an_only_head_that_dies_right_after_a_node_records_that_death_when_it_is_back(cluster):
    head = cluster.world.cluster.heads[0]
    doomed = cluster.add_node()
    first = cluster.add_node()
    cluster.kill_node(first)
    settled(cluster)
    cluster.kill_node(doomed)
    nodes = head.node.hosting.replica.state.store.nodes
    while nodes[doomed.node.info.node_id].state.name != "DEAD":
        time.sleep(0.001)
    kill_leader(cluster)
    time.sleep(5)
    deaths = [x["node_id"] for each in settled(cluster) for x in each["events"] if x["kind"] == "node_dead"]
    assert (deaths.count(id_of(first)), deaths.count(id_of(doomed))) == (1, 1)


@simulated()
def test_the_losses_of_an_owner_that_the_program_kills_are_no_longer_needed(cluster):
    @ftray.remote(num_cpus=1)
    class Owner:
        def make(self):
            self.ref = large.remote()
            ftray.wait([self.ref], fetch_local=False)

    owner = Owner.remote()
    doomed = cluster.add_node(0, PLACES)
    ftray.get(owner.make.remote())
    cluster.kill_node(doomed)
    assert [each["state"] for each in settled(cluster)] == ["recovering"]
    ftray.kill(owner)
    (incident,) = settled(cluster)
    assert (incident["state"], outcomes(incident)) == ("recovered", {"objects_released": 1})


def kill_leader(cluster):
    leader = cluster.world.cluster.leader()
    cluster.world.inject(Fault("kill_head", duration_ms=3_000.0))
    return leader


@pytest.mark.parametrize("moment", ["with the node", "before the death is stored"])
@simulated(heads=3, driver_on_head=False)
def test_the_incident_is_the_same_if_the_leader_dies(cluster, tmp_path, moment):
    leader_id = id_of(cluster.world.cluster.leader())

    def kill(node):
        node.expects_exit = True
        node.process.send_signal(signal.SIGKILL)
        state = cluster.world.cluster.leader().node.hosting.replica.state
        while moment != "with the node" and state.store.node_alive(node.node.info.node_id):
            time.sleep(0.001)
        kill_leader(cluster)
        cluster.wait_for_exit(node)

    lose_a_busy_node(cluster, tmp_path, kill)
    (of_head,) = (each for each in settled(cluster) if each["node_id"] == leader_id)
    assert (of_head["kind"], of_head["state"]) == ("head_lost", "recovered")
    assert [each["kind"] for each in of_head["events"]].count("head_lost") == 1
    assert "leader_changed" in [each["kind"] for each in of_head["events"]]
    assert len(settled(cluster)) == 2


@simulated()
def test_what_cannot_be_recovered_is_lost(cluster, tmp_path):
    doomed = cluster.add_node(0, PLACES)
    stored = large.options(max_retries=0).remote()
    actor = Counter.options(max_restarts=0).remote()
    ftray.wait([stored, actor.node.remote()], num_returns=2, fetch_local=False)
    (running,) = start_tasks(tmp_path, 1, max_retries=0)
    cluster.kill_node(doomed)
    for ref, error in ((running, WorkerCrashedError), (stored, ObjectLostError)):
        with pytest.raises(error):
            ftray.get(ref)
    (incident,) = settled(cluster)
    assert (incident["state"], incident["recovery_s"]) == ("lost", None)
    assert outcomes(incident) == {"tasks_failed": 1, "objects_failed": 1, "actors_failed": 1}


@simulated()
def test_a_copy_and_a_placement_group_are_recovered(cluster):
    doomed = cluster.add_node(0, PLACES)
    group = placement_group([{"place": 1}])
    stored = large.remote()
    ftray.get([group.ready(), stored])
    cluster.add_node(0, PLACES)
    cluster.kill_node(doomed)
    time.sleep(1)
    assert ftray.get(ftray.remote(lambda data: len(data)).remote(stored)) == LARGE
    (incident,) = settled(cluster)
    assert outcomes(incident) == {"objects_found": 1, "groups_rescheduled": 1}
    remove_placement_group(group)


@simulated()
def test_each_silence_and_each_incarnation_of_a_node_is_its_own_incident(cluster, tmp_path):
    node = cluster.add_node(0, PLACES)
    cluster.world.inject(Fault("outage", target=1, duration_ms=4_000.0))
    time.sleep(10)
    running = start_tasks(tmp_path, 1)
    cluster.world.inject(Fault("outage", target=1, duration_ms=60_000.0))
    (tmp_path / "0").unlink()
    wait_until((tmp_path / "0").exists, 120)
    settled(cluster)
    cluster.add_node(0, PLACES)
    cluster.kill_node(node)
    (tmp_path / "go").touch()
    ftray.get(running)
    silence, fenced, killed = settled(cluster)
    assert [each["kind"] for each in silence["events"]] == ["node_suspect", "node_responsive"]
    assert {"node_suspect", "node_dead", "node_fenced", "node_rejoined"} <= {each["kind"] for each in fenced["events"]}
    assert [each["fault"] for each in (fenced, killed)] == [f"node:{id_of(node)}:1", f"node:{id_of(node)}:2"]
    assert outcomes(fenced) == outcomes(killed) == {"tasks_retried": 1}
    assert {each["state"] for each in (silence, fenced, killed)} == {"recovered"}


@simulated()
def test_a_drain_is_an_incident_without_severity(cluster):
    node = cluster.add_node(0, PLACES)
    actor = Counter.remote()
    ftray.get(actor.node.remote())
    cluster.add_node(0, PLACES)
    cluster.drain(node)
    (incident,) = settled(cluster)
    assert (incident["kind"], incident["severity"], incident["state"]) == ("node_drained", "info", "recovered")
    assert outcomes(incident) == {"actors_restarted": 1}


@simulated()
def test_crashes_are_incidents_and_routine_ends_are_not(cluster, tmp_path):
    @ftray.remote
    def crash_once(marker):
        if not marker.exists():
            marker.touch()
            system.kill(system.getpid(), signal.SIGKILL)

    cluster.add_node(0, PLACES)
    ftray.get(crash_once.remote(tmp_path / "task"))
    actor = Counter.remote()
    ftray.get(actor.crash_once.remote(tmp_path / "actor"))
    ftray.kill(actor)
    with pytest.raises(ActorDiedError):
        ftray.get(actor.node.remote())
    ftray.get(Counter.remote().node.remote())
    ftray.get(large.options(max_calls=1).remote())
    ftray.cancel(*start_tasks(tmp_path, 1), force=True)
    task, call = settled(cluster)
    assert (task["kind"], outcomes(task)) == ("worker_crashed", {"tasks_retried": 1})
    assert "SIGKILL" in task["title"]
    assert (call["kind"], outcomes(call)) == ("actor_died", {"tasks_retried": 1, "actors_restarted": 1})


@simulated()
def test_an_actor_that_cannot_start_is_lost(cluster):
    @ftray.remote
    class Broken:
        def __init__(self):
            raise KeyError("model")

    with pytest.raises(ActorDiedError):
        ftray.get(Broken.remote().__ray_ready__.remote())
    (incident,) = settled(cluster)
    assert (incident["state"], incident["title"]) == ("lost", "actor Broken could not start: KeyError: 'model'")
    assert "in __init__" in incident["events"][0]["error"]["traceback"]


@simulated()
def test_failing_tasks_write_nothing_to_the_journal(cluster):
    cluster.kill_node(cluster.add_node(0))
    state = cluster.world.cluster.leader().node.hosting.replica.state
    ftray.wait([fail.remote(0)])
    time.sleep(1)
    before = state.revision
    count = 600
    ftray.wait([fail.remote(number) for number in range(count)], num_returns=count)
    time.sleep(5)
    assert state.revision == before
    with connect(cluster) as connection:
        (job,) = job_outcomes(connection).values()
    assert (job["start_s"] < time.time(), job["end_s"], job["failed"]) == (True, None, False)
    assert [each["kind"] for each in settled(cluster)] == ["node_dead"]


@simulated(heads=3, driver_on_head=False)
def test_the_history_and_what_happened_meanwhile_survive_a_restart_of_all_heads(cluster):
    doomed = cluster.add_node(0)
    cluster.kill_node(doomed)
    ftray.wait([fail.remote(0)])
    (before,) = settled(cluster)
    for head in cluster.world.cluster.heads:
        head.expects_exit = True
        head.process.send_signal(signal.SIGKILL)
    ftray.wait([fail.remote(1)])
    time.sleep(2)
    for head in cluster.world.cluster.heads:
        head.start()
    time.sleep(10)
    assert [each for each in settled(cluster) if each["node_id"] == id_of(doomed)] == [before]
    with connect(cluster) as connection:
        assert ClusterState(connection).list("tasks", [("state", "=", "FAILED")])["total"] == 2


@ftray.remote(max_retries=3)
def always_crash():
    system.kill(system.getpid(), signal.SIGKILL)


@ftray.remote(max_restarts=-1, max_task_retries=3)
class AlwaysCrashes:
    def crash(self):
        system.kill(system.getpid(), signal.SIGKILL)


@pytest.mark.parametrize("is_call", [False, True])
@simulated()
def test_a_task_that_crashes_four_times_is_one_failure(cluster, is_call):
    with pytest.raises(ftray.exceptions.FtrayError):
        ftray.get(AlwaysCrashes.remote().crash.remote() if is_call else always_crash.remote())
    found = settled(cluster)
    tasks = [loss["outcomes"] for each in found for loss in each["losses"] if loss["subject"] == "tasks"]
    assert tasks == [{"tasks_hit_again": 1}] * 3 + [{"tasks_failed": 1}]
    assert [each["state"] for each in found].count("lost") == 1
