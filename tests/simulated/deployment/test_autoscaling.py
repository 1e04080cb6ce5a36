"""The autoscaler in simulated clusters: what programs see, seeded scenarios, and planted defects."""

from __future__ import annotations

import signal
import time
from functools import partial

import pytest
from msgspec import to_builtins
from msgspec.structs import replace
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.api.cluster.admin_access import session_connection
from ftray.api.entry import running_core
from ftray.autoscaler.launches import Launches, Store
from ftray.autoscaler.node_links import NodeLinks
from ftray.autoscaler.records import TYPE_LABEL
from ftray.autoscaler.sdk import request_resources
from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.exceptions import ActorUnschedulableError, FtrayError, TaskUnschedulableError
from ftray.operations.admin import autoscaling
from ftray.operations.admin.history import incidents, read_history
from ftray.util.executor import FtrayExecutor
from ftray.util.placement_group import placement_group, remove_placement_group
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from property_tests.searches.cluster.autoscaling import Blow, Scenario, draw_scenario, run_scenario
from property_tests.searches.cluster.cloud import CloudFaults, SimCloud

CPU = NodeType(name="cpu", resources={"CPU": 2}, max_nodes=3)
BIG = NodeType(name="big", resources={"CPU": 4, "disk": 1}, labels={"zone": "b"}, max_nodes=1)
SPEC = ClusterSpec(name="test", node_types=(CPU, BIG), idle_timeout_s=1.0)


def start(cluster, spec=SPEC, **faults):
    cloud = SimCloud(cluster.world, spec, CloudFaults(**faults))
    connection = session_connection(running_core())
    autoscaling.store_spec(connection, spec)
    return cloud, connection


def type_here(seconds=0.0):
    time.sleep(seconds)
    here = ftray.get_runtime_context().get_node_id()
    return next(node["Labels"].get(TYPE_LABEL) for node in ftray.nodes() if node["NodeID"] == here)


class Resident:
    def type_here(self):
        return type_here()


def types_of(cloud):
    return sorted(each.launch.node_type.name for each in cloud.existing())


def shrink(cloud):
    wait_until(lambda: not cloud.existing(), 30, "the cluster shrinks to zero")


@simulated(nodes=0)
def test_work_that_a_type_fits_waits_and_other_work_fails(cluster):
    cloud, connection = start(cluster, call_ms=0.0, queued=("cpu", "big"))
    task = ftray.remote(type_here)
    actor = ftray.remote(Resident)
    began_ms = cluster.world.sim.now_ms
    resident = actor.options(resources={"disk": 1}).remote()
    waiting = [task.options(num_cpus=2).remote(), task.options(label_selector={"zone": "b"}).remote()]
    waiting.append(resident.type_here.remote())
    with pytest.raises(TaskUnschedulableError, match=r"node types fits it \(cpu has 2 CPU; big has 4 CPU, 1 disk\)"):
        ftray.get(task.options(num_cpus=5).remote())
    with pytest.raises(TaskUnschedulableError, match="node types"):
        ftray.get(task.options(label_selector={"zone": "c"}).remote())
    with pytest.raises(ActorUnschedulableError, match="node types"):
        ftray.get(actor.options(num_gpus=1).remote().type_here.remote())
    assert types_of(cloud) == ["big"] and cloud.instances[0].created_ms - began_ms < 1_000
    group = placement_group([{"CPU": 3}, {"CPU": 3}], "STRICT_PACK")
    assert not ftray.wait(waiting, timeout=1)[0]
    status = autoscaling.read_status(connection)
    assert [(each["kind"], each["shape"]) for each in status["infeasible"]] == [("placement group", "1 x (6 CPU)")]
    assert sorted(each["kind"] for each in status["waiting"]) == ["actor", "task", "task"]
    remove_placement_group(group)
    assert autoscaling.remove_machines(connection) == 1 and not cloud.existing()
    for ref in waiting:  # Nothing can serve them any more.
        with pytest.raises((TaskUnschedulableError, ActorUnschedulableError)):
            ftray.get(ref)


@simulated(nodes=0)
def test_a_request_is_a_floor_until_the_next_one(cluster):
    request_resources(bundles=[{"CPU": 1}], bundle_label_selectors=[{"zone": "b"}], num_cpus=5)
    cloud, _ = start(cluster)
    time.sleep(4)
    assert types_of(cloud) == ["big", "cpu"] and len(cloud.instances) == 2
    request_resources(bundles=[{"disk": 1}])
    wait_until(lambda: types_of(cloud) == ["big"], 30, "the other node is removed")
    for arguments, error in (
        ({"num_cpus": 1.5}, TypeError), ({"num_cpus": -1}, ValueError), ({"bundles": {"CPU": 1}}, TypeError),
        ({"bundles": [{"CPU": float("nan")}]}, ValueError), ({"bundle_label_selectors": [{}]}, ValueError),
    ):  # fmt: skip
        with pytest.raises(error):
            request_resources(**arguments)
    request_resources()
    shrink(cloud)


@simulated(nodes=0, heads=3, driver_on_head=False)
def test_restarted_heads_launch_nothing_from_their_former_cluster_file(cluster):
    def with_image(image):
        return replace(SPEC, node_types=(replace(CPU, min_nodes=1, options={"image": image}),))

    cloud, _ = start(cluster, with_image("old"), rate_limited=1.0, call_ms=0.0)
    heads = cluster.world.cluster.heads
    for head in heads:
        head.expects_exit = True
        head.process.send_signal(signal.SIGKILL)
    wait_until(lambda: not any(head.running for head in heads), 30, "the heads are gone")
    cloud.faults = CloudFaults(call_ms=0.0)
    for head in heads:
        head.spec.autoscaling = to_builtins(with_image("new"))
        head.start()
    wait_until(cloud.existing, 60, "a launch")
    assert [each.launch.node_type.options for each in cloud.instances] == [{"image": "new"}]


@pytest.mark.heavy
@simulated(nodes=0)
def test_tasks_with_their_own_amounts_get_all_their_nodes_at_once(cluster):
    cloud, _ = start(cluster, replace(SPEC, node_types=(replace(CPU, resources={"CPU": 8}),)))
    refs = [ftray.remote(num_cpus=1 - number / 1000)(type_here).remote(3.0) for number in range(24)]
    wait_until(cloud.existing, 30, "a node is launched")
    time.sleep(0.2)
    assert len(cloud.existing()) == 3
    assert ftray.get(refs) == ["cpu"] * 24
    shrink(cloud)


@pytest.mark.heavy
@simulated(nodes=0)
def test_an_actor_gets_a_new_node_instead_of_waiting_for_tasks(cluster):
    cloud, _ = start(cluster, replace(SPEC, node_types=(CPU,)))
    long = ftray.remote(num_cpus=2)(type_here).remote(8.0)
    time.sleep(2)
    resident = ftray.remote(num_cpus=1)(Resident).remote()
    assert ftray.get(resident.type_here.remote(), timeout=3) == "cpu"
    ftray.get(long)
    time.sleep(3)
    assert len(cloud.instances) == 2 and len(cloud.existing()) == 1
    ftray.kill(resident)
    shrink(cloud)


@pytest.mark.heavy
@simulated(nodes=0)
def test_an_actor_moves_when_its_node_type_is_replaced(cluster):
    cloud, connection = start(cluster, replace(SPEC, node_types=(CPU,)))
    resident = ftray.remote(num_cpus=1, max_restarts=1)(Resident).remote()
    assert ftray.get(resident.type_here.remote()) == "cpu"
    cloud.spec = SPEC
    autoscaling.store_spec(connection, replace(SPEC, node_types=(BIG,)))
    wait_until(lambda: types_of(cloud) == ["big"], 30, "the old node is replaced")
    assert ftray.get(resident.type_here.remote()) == "big"
    ftray.kill(resident)
    shrink(cloud)


@pytest.mark.heavy
@simulated(nodes=0)
def test_a_dead_node_is_not_replaced_for_a_task_that_failed_with_it(cluster):
    cloud, _ = start(cluster, call_ms=0.0, boot_ms=0.0)
    ref = ftray.remote(max_retries=0)(type_here).remote(60.0)
    time.sleep(2)
    cloud.instances[0].host.process.send_signal(signal.SIGKILL)
    with pytest.raises(FtrayError):
        ftray.get(ref)
    time.sleep(3)
    assert len(cloud.instances) == 1 and not cloud.existing()


@pytest.mark.heavy
@simulated(nodes=0)
def test_an_executor_grows_an_empty_cluster(cluster):
    cloud, _ = start(cluster, replace(SPEC, node_types=(CPU,)))
    with FtrayExecutor() as executor:
        assert list(executor.map(type_here, [2.0] * 6)) == ["cpu"] * 6
    assert len(cloud.instances) == 3
    shrink(cloud)


@pytest.mark.heavy
@simulated(nodes=0)
def test_a_stream_of_short_tasks_keeps_its_one_node(cluster):
    cloud, _ = start(cluster)
    task = ftray.remote(type_here)
    for _ in range(20):
        ftray.get([task.remote(), task.remote()])
        time.sleep(0.3)
    assert len(cloud.instances) == 1
    shrink(cloud)


@pytest.mark.heavy
@simulated(nodes=0, store_bytes=2 << 20)
def test_results_that_overflow_the_heads_store_survive_the_shrinking(cluster):
    cloud, _ = start(cluster, replace(SPEC, node_types=(replace(CPU, max_nodes=1),)))
    refs = [ftray.remote(max_retries=0)(lambda: bytes(600_000)).remote() for _ in range(6)]
    ftray.wait(refs, num_returns=6, fetch_local=False)
    shrink(cloud)
    assert [len(ftray.get(ref)) for ref in refs] == [600_000] * 6


class Counter:
    def __init__(self):
        self.count = 0

    def add(self):
        self.count += 1
        return self.count


def counters_on_two_nodes(cluster, options, kind=Counter, **settings):
    """Each is made while tasks keep the other node full."""
    cloud, connection = start(cluster, replace(SPEC, node_types=(CPU,), **settings), call_ms=0.0, boot_ms=0.0)
    counters = []
    tasks = []
    for _ in range(2):
        counters.append(ftray.remote(num_cpus=1, **options)(kind).remote())
        ftray.get(counters[-1].__ftray_ready__.remote())
        tasks.append(ftray.remote(type_here).remote(60.0))
        wait_until(lambda: not ftray.available_resources().get("CPU"), 30, "the node is full")
    assert len(cloud.existing()) == 2
    for task in tasks:
        ftray.cancel(task, force=True)
    return cloud, connection, counters


def add_to(counters):
    return ftray.get([each.add.remote() for each in counters])


@pytest.mark.heavy
@simulated(nodes=0)
def test_idle_durable_actors_move_together_and_that_is_no_incident(cluster):
    cloud, connection, counters = counters_on_two_nodes(cluster, {"durable": True})
    add_to(counters)
    wait_until(lambda: len(cloud.existing()) == 1, 30, "a node is removed")
    assert add_to(counters) == [2, 2]
    time.sleep(3)
    events = read_history(connection)
    assert "actors_restarted" in {each["kind"] for each in events} and incidents(events) == []


@pytest.mark.heavy
@simulated(nodes=0)
def test_idle_actors_with_unsaved_state_move_only_if_the_cluster_file_allows_it(cluster):
    cloud, connection, counters = counters_on_two_nodes(cluster, {"max_restarts": -1})
    add_to(counters)
    time.sleep(6)
    assert not autoscaling.read_status(connection)["node_types"][0]["removing"] and add_to(counters) == [2, 2]
    autoscaling.store_spec(connection, replace(SPEC, node_types=(CPU,), move_idle_actors="restartable"))
    wait_until(lambda: len(cloud.existing()) == 1, 30, "a node is removed")
    assert sorted(add_to(counters)) == [1, 3]


@pytest.mark.heavy
@pytest.mark.parametrize("moves", ["lossless", "never"])
@pytest.mark.parametrize("durable", [True, False])
@simulated(nodes=0)
def test_a_program_has_the_same_results_and_effects_with_moves_on_and_off(cluster, tmp_path, durable, moves):
    class Announced(Counter):
        def __init__(self):
            super().__init__()
            with open(tmp_path / "starts", "a") as file:
                file.write("x")

    options = {"durable": durable, "max_restarts": -1}
    cloud, _, counters = counters_on_two_nodes(cluster, options, Announced, move_idle_actors=moves)
    time.sleep(8)
    assert add_to(counters) == [1, 1] and (tmp_path / "starts").read_text() == "xx"
    assert len(cloud.existing()) == (1 if durable and moves == "lossless" else 2)


@pytest.mark.heavy
@simulated(nodes=0)
def test_an_actor_whose_call_crosses_the_decision_to_move_it_keeps_its_state(cluster):
    _, connection, counters = counters_on_two_nodes(cluster, {"durable": True})
    held = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NodeLinks, "drain", lambda *arguments: held.append(arguments))
        wait_until(lambda: held, 30, "the autoscaler decides")
        assert add_to(counters) == [1, 1]
    wait_until(lambda: "node_draining" in {each["kind"] for each in read_history(connection)}, 30, "the drain begins")
    time.sleep(2)
    assert add_to(counters) == [2, 2]


@pytest.mark.heavy
@simulated(nodes=0)
def test_an_actor_without_cpus_gets_a_node_instead_of_a_head_without_cpus(cluster):
    start(cluster, call_ms=0.0, boot_ms=0.0)
    time.sleep(1)
    actor = ftray.remote(Resident)
    here = ftray.get_runtime_context().get_node_id()
    pinned = actor.options(scheduling_strategy=NodeAffinitySchedulingStrategy(here, soft=False)).remote()
    assert ftray.get([actor.remote().type_here.remote(), pinned.type_here.remote()]) == ["cpu", None]


# --- seeded scenarios -------------------------------------------------------------------------------------------------


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "seed",
    [
        *(pytest.param(seed, marks=pytest.mark.heavy) for seed in (1, 5)),
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in (0, 6)),
        *(pytest.param(seed, marks=[pytest.mark.slow, pytest.mark.long]) for seed in (2, 3)),
    ],
)
def test_a_job_grows_and_shrinks_a_cluster_under_faults(seed):
    report = run_scenario(draw_scenario(seed))
    assert report.ok, "\n".join([*report.log[-60:], report.message])


UNLISTED_LAUNCH = Scenario(
    seed=0,
    heads=1,
    tasks=1,
    bundles=0,
    with_gpu=False,
    headroom=4,
    blows=(Blow("kill_head", "launched", 1, 500.0),),
    cloud=CloudFaults(boot_ms=8_000.0, list_lag_ms=5_000.0),
)
"""The leader dies after a launch that the cloud does not list yet."""


@pytest.mark.slow
def test_a_new_leader_waits_for_a_launch_that_the_cloud_does_not_list_yet():
    report = run_scenario(replace(UNLISTED_LAUNCH, heads=3))
    assert report.ok, "\n".join([*report.log[-60:], report.message])


def _forget_records(patch):
    original = Launches.__init__
    patch.setattr(Launches, "__init__", lambda self, prefix, records, now_ms: original(self, prefix, (), now_ms))


def _skip_the_record(patch):
    original = Launches.request

    def request(self, *arguments):
        original(self, *arguments)
        for effect in [each for each in self.effects if isinstance(each, Store)]:
            self.effects.remove(effect)
            self.tracked[effect.launch_id].storing = False

    patch.setattr(Launches, "request", request)


def _claim_every_machine(patch):
    patch.setattr(Launches, "is_ours", lambda self, launch_id: launch_id.startswith(("f0e1", self._prefix)))


def _keep_the_machines_of_dead_nodes(patch):
    def forget(self, launch, now_ms):
        self._prefix = "0" * 6
        launch.storing = True
        launch.deleted = True
        self.effects.append(Store(launch.record.launch_id, None))

    patch.setattr(Launches, "_on_node_gone", forget)
    patch.setattr("property_tests.searches.cluster.autoscaling.STEP_MAX_S", 60.0)


@pytest.mark.parametrize(
    ("plant", "message"),
    [
        pytest.param(_forget_records, "doubled", marks=pytest.mark.heavy),
        pytest.param(_skip_the_record, "not recorded", marks=pytest.mark.heavy),
        pytest.param(_claim_every_machine, "foreign", marks=pytest.mark.heavy),
        pytest.param(_keep_the_machines_of_dead_nodes, "leaked", marks=pytest.mark.slow),
    ],
)
def test_the_scenario_finds_a_planted_defect(plant, message):
    report = run_scenario(UNLISTED_LAUNCH, partial(plant, pytest.MonkeyPatch()))
    assert message in report.message
