"""The autoscaler's decisions, with a provider and a GCS that the test operates by hand."""

from __future__ import annotations

import itertools
import subprocess
import sys

import pytest
from msgspec.structs import replace

from ftray.autoscaler import launches as effects
from ftray.autoscaler import records
from ftray.autoscaler.planner import GROUP, TASK, Bin, Demand, Need, cpus_max, plan
from ftray.autoscaler.provider import Failure, Machine, MachineState, ProviderError
from ftray.autoscaler.records import LAUNCH_LABEL, RequestedBundle, ResourceRequest, StoredSpec
from ftray.autoscaler.scaler import Scaler, launchable
from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.autoscaler.survey import survey
from ftray.base.ids import HEAD_RESOURCE
from ftray.base.wire.placement import Where
from ftray.base.wire.usage import ClassUsage, NodeUsage, Resting
from ftray.exceptions import FtrayError
from ftray.gcs.state.submissions import NAMESPACE as SUBMISSIONS
from ftray.gcs.state.submissions import SUPERVISOR
from ftray.gcs.state.tables import ActorRecord, ActorState, KvRecord, NodeRecord, NodeState

SMALL = NodeType(name="small", resources={"CPU": 2}, max_nodes=50)
LARGE = NodeType(name="large", resources={"CPU": 16}, max_nodes=50)
GPU = NodeType(name="gpu", resources={"CPU": 2, "GPU": 1}, max_nodes=2)
ONE_CPU = Need.of({"CPU": 1})


def spec_of(*types, **more):
    return ClusterSpec(name="c", node_types=types, **{"idle_timeout_s": 5.0, "join_timeout_s": 20.0, **more})


class Rig:
    def __init__(self, spec, waiting=0):
        self.now_ms = 0.0
        self.waiting = waiting
        self.request = ResourceRequest()
        self.wanted = {"CPU": 1}
        self.queued = True
        self.actors = []
        self.usage = {}
        self.drains = []
        self.stored = {}
        self.machines = {}
        self.nodes = {}
        self.started = []
        self.refuse = lambda record: None
        self.state = lambda record: MachineState.RUNNING
        self._ids = (f"{number:04x}" for number in itertools.count())
        self.lead(spec)

    def lead(self, spec):
        launches = effects.Launches("ab", self.stored.values(), self.now_ms)
        self.scaler = Scaler(StoredSpec(spec), launches, lambda: next(self._ids))

    def join(self):
        for launch_id in self.machines:
            resources = self.stored[launch_id].node_type.resources
            labels = {LAUNCH_LABEL: launch_id}
            self.nodes.setdefault(launch_id, NodeRecord(launch_id.encode(), "", resources, labels, 1, "", 1))

    def kill(self, launch_id):
        self.nodes[launch_id] = replace(self.nodes[launch_id], state=NodeState.DEAD)

    def run(self, seconds):
        until_ms = self.now_ms + seconds * 1000.0
        launches = self.scaler.launches
        while self.now_ms < until_ms:
            usage = {each.node_id: NodeUsage() for each in self.nodes.values()} | self.usage
            usage[b"head"] = NodeUsage(True, (ClassUsage(self.wanted, None, self.waiting, {}),))
            found = survey(self.nodes.values(), self.actors, (), usage, self.request)
            due = self.scaler.step(found, self.now_ms, 0.0)
            for effect in due:
                self._carry_out(launches, effect)
            self.now_ms = self.now_ms + 1.0 if due else min(launches.wake_ms, until_ms)
        return self.scaler.status(self.now_ms, 0.0, ())

    def _carry_out(self, launches, effect):
        match effect:
            case effects.Store(launch_id, record):
                self.stored = {key: each for key, each in {**self.stored, launch_id: record}.items() if each}
                launches.on_stored(launch_id, self.now_ms)
            case effects.Start(record):
                self.started.append(record)
                if (error := self.refuse(record)) is None:
                    machine = Machine(launch_id=record.launch_id, name=record.launch_id, state=self.state(record))
                    self.machines[record.launch_id] = replace(machine, queued=self.queued)
                launches.on_started(record.launch_id, error, self.now_ms)
            case effects.Terminate(machine):
                del self.machines[machine.launch_id]
                launches.on_terminated(machine, None, self.now_ms)
            case effects.ListMachines():
                launches.on_listed(list(self.machines.values()), self.now_ms, 0.0)
            case effects.Drain(node_id, _, only_lossless):
                self.drains.append(only_lossless)
                self.kill(node_id.decode())

    def types(self):
        return sorted(self.stored[each].node_type.name for each in self.machines)


@pytest.mark.parametrize(("count", "types"), [(3, ["small"] * 2), (34, ["large", "large", "small"])])
def test_the_type_that_the_work_fills_best_is_launched_within_a_second(count, types):
    rig = Rig(spec_of(GPU, SMALL, LARGE), count)
    assert rig.run(0.5).waiting[0].reason == "nodes are being launched"
    assert rig.types() == types


def test_planning_does_not_repeat_itself_for_equal_work(monkeypatch):
    calls = []
    room = Bin.room
    monkeypatch.setattr(Bin, "room", lambda *arguments: calls.append(1) or room(*arguments))
    made = plan(spec_of(SMALL), [], {Demand(TASK, ((ONE_CPU, 1),)): 10**9}, {}, {}, {})
    assert len(made.launches) == 50 and len(calls) < 200
    assert made.waiting[-1][1:] == (10**9 - 100, "limited by max_nodes = 50 of small")
    plan(spec_of(SMALL), [Bin.of(SMALL) for _ in range(500)], {Demand(GROUP, ((ONE_CPU, 1),)): 1_000}, {}, {}, {})
    assert len(calls) < 10_000


def test_a_brief_shortage_launches_nothing():
    rig = Rig(spec_of(SMALL), 4)
    rig.run(0.05)
    rig.waiting = 0
    rig.run(1)
    assert not rig.started


def test_a_type_without_quota_is_probed_with_backoff_and_the_reason_is_shown():
    rig = Rig(spec_of(SMALL), 20)
    rig.refuse = lambda record: ProviderError("no quota", Failure.QUOTA)
    status = rig.run(600)
    assert 10 < len(rig.started) < 25 and not rig.stored
    assert status.node_types[0].backoff_reason == "no quota" and "have failed" in status.waiting[0].reason
    rig.refuse = lambda record: None
    rig.run(status.node_types[0].backoff_s + 1)
    assert len(rig.machines) == 1
    rig.join()
    rig.run(1)
    assert len(rig.machines) == 10


def test_another_type_serves_while_one_has_no_quota():
    rig = Rig(spec_of(SMALL, LARGE), 4)
    rig.refuse = lambda record: ProviderError("no quota", Failure.QUOTA) if record.node_type is SMALL else None
    rig.run(10)
    assert rig.types() == ["large"]


def test_a_rate_limit_is_waited_out_with_the_same_launch():
    rig = Rig(spec_of(SMALL), 2)
    rig.refuse = lambda record: ProviderError("slow down", Failure.RATE_LIMIT, retry_after_s=40)
    assert rig.run(100).error == "slow down"
    assert len(rig.started) == 3 and len({each.launch_id for each in rig.started}) == 1


def test_nodes_that_never_join_are_terminated_and_retried_one_at_a_time():
    rig = Rig(spec_of(SMALL), 20)
    status = rig.run(600)
    assert len(rig.started) < 22 and len(rig.machines) <= 1
    assert "did not join within join_timeout_s = 20" in status.node_types[0].backoff_reason


def test_nodes_that_die_at_once_are_replaced_with_backoff():
    rig = Rig(spec_of(replace(SMALL, min_nodes=1)))
    for _ in range(100):
        rig.run(1)
        rig.join()
        for launch_id in rig.machines:
            rig.kill(launch_id)
    assert 6 < len(rig.started) < 15


def test_a_queued_machine_keeps_its_place_until_another_type_serves():
    rig = Rig(spec_of(SMALL, replace(LARGE, max_nodes=0)), 2)
    rig.state = lambda record: MachineState.PENDING if record.node_type is SMALL else MachineState.RUNNING
    assert [each.state for each in rig.run(500).launches] == ["pending"] and len(rig.started) == 1
    rig.scaler.configure(StoredSpec(spec_of(SMALL, LARGE)))
    rig.run(10)
    assert rig.types() == ["large"]


def test_a_pending_machine_that_is_in_no_queue_is_replaced():
    rig = Rig(spec_of(SMALL), 2)
    rig.state = lambda record: MachineState.PENDING
    rig.queued = False
    rig.run(19)
    (stuck,) = rig.machines
    rig.run(11)
    assert len(rig.machines) == 1 and stuck not in rig.machines


@pytest.mark.parametrize(("min_nodes", "types"), [(0, ["gpu", "small"]), (2, ["small", "small"])])
def test_at_the_limit_only_as_many_idle_nodes_make_way_as_are_needed(min_nodes, types):
    rig = Rig(spec_of(replace(SMALL, min_nodes=min_nodes), GPU, max_nodes=2, idle_timeout_s=600.0), 4)
    rig.run(1)
    rig.join()
    rig.wanted = {"GPU": 1}
    rig.waiting = 1
    rig.run(10)
    assert rig.types() == types


@pytest.mark.parametrize(("offered", "launched"), [({"CPU": 2}, True), ({"disk": 1}, False)])
def test_a_submitted_job_stays_off_a_head_without_cpus_if_a_node_type_has_some(offered, launched):
    head = NodeRecord(b"head", "", {HEAD_RESOURCE: 1}, {}, 1, "", 1)
    job = ActorRecord(b"a", b"job", None, b"head", SUPERVISOR, "job#1", SUBMISSIONS, 0, True, {}, b"")
    spec = spec_of(replace(SMALL, resources=offered))
    found = survey([head], [job], (), {}, ResourceRequest(), launchable(StoredSpec(spec)))
    assert len(plan(spec, list(found.bins.values()), found.demands, {}, {}, {}).launches) == launched


def with_resting_actors(resources=None, lossless=True, spare_bytes=None, actor=None, node_type=SMALL, **settings):
    """Three nodes with one idle actor each."""
    rig = Rig(spec_of(node_type, **settings), 6)
    rig.run(1)
    rig.join()
    rig.waiting = 0
    for node_id in (each.node_id for each in rig.nodes.values()):
        record = ActorRecord(node_id, b"job", b"driver", b"head", "A", "", "", -1, False, resources or {}, b"")
        placed = replace(record, state=ActorState.ALIVE, node_id=node_id, worker_id=node_id)
        rig.actors.append(replace(placed, **actor or {}))
        rig.usage[node_id] = NodeUsage(True, resting=Resting(lossless, 100), spare_bytes=spare_bytes)
    return rig


def drains_after(rig, seconds):
    """The first decision. The rig does not move actors, so later ones would count on room that is taken."""
    until_ms = rig.now_ms + seconds * 1000.0
    while not rig.drains and rig.now_ms < until_ms:
        rig.run(0.001 if any(each.phase is records.Phase.DRAINING for each in rig.stored.values()) else 0.5)
    return rig.drains


@pytest.mark.parametrize(
    ("case", "drains"),
    [
        ({}, [True, True]),
        ({"move_idle_actors": "never"}, []),
        ({"lossless": False}, []),
        ({"lossless": False, "move_idle_actors": "restartable"}, [False, False]),
        ({"resources": {"CPU": 2}}, []),
        ({"spare_bytes": 99}, []),
        ({"node_type": replace(SMALL, min_nodes=2)}, [True]),
        ({"actor": {"max_restarts": 5}}, []),
        ({"actor": {"namespace": SUBMISSIONS}}, []),
        ({"actor": {"where": Where(node=b"n", soft=True)}}, []),
    ],
)
def test_nodes_are_not_kept_for_idle_actors_that_may_move_and_fit_elsewhere(case, drains):
    rig = with_resting_actors(**case)
    assert drains_after(rig, 4) == []
    assert drains_after(rig, 60) == drains


@pytest.mark.parametrize("case", [{"resources": {"CPU": 1}}, {"spare_bytes": 150}])
def test_room_for_one_more_actor_is_given_once(case):
    rig = with_resting_actors(**case)
    rig.run(4.9)
    rig.scaler.step(survey(rig.nodes.values(), rig.actors, (), rig.usage, rig.request), rig.now_ms + 1_000, 0.0)
    phases = [each.record.phase for each in rig.scaler.launches.tracked.values()]
    assert phases.count(records.Phase.DRAINING) == 1
    rig.scaler.step(survey(rig.nodes.values(), rig.actors, (), rig.usage, rig.request), rig.now_ms + 1_001, 0.0)
    assert [each.record.phase for each in rig.scaler.launches.tracked.values()] == phases


def test_an_actor_that_has_created_others_keeps_its_node():
    rig = with_resting_actors()
    rig.actors += [replace(x, actor_id=b"child", owner_worker_id=x.worker_id, node_id=b"head") for x in rig.actors]
    assert drains_after(rig, 60) == []


def test_a_call_restarts_the_wait_before_actors_move():
    rig = with_resting_actors()
    for _ in range(3):
        rig.run(4)
        resting, rig.usage = rig.usage, dict.fromkeys(rig.usage, NodeUsage(True))
        rig.run(0.1)
        rig.usage = resting
    assert rig.drains == []


def test_idle_nodes_go_down_to_the_floor_and_then_to_the_minimum():
    rig = Rig(spec_of(replace(SMALL, min_nodes=1)), 10)
    rig.run(1)
    rig.join()
    rig.waiting, rig.request = 0, ResourceRequest((RequestedBundle({"CPU": 1}, (), 5),))
    assert rig.run(4).node_types[0].idle == 5
    assert rig.run(100).machines == 3
    rig.request = ResourceRequest()
    assert rig.run(10).machines == 1 and len(rig.started) == 5


def test_a_new_configuration_removes_the_excess_and_replaces_a_changed_type():
    rig = Rig(spec_of(SMALL), 8)
    rig.run(1)
    rig.join()
    rig.scaler.configure(StoredSpec(spec_of(replace(SMALL, max_nodes=1))))
    assert rig.run(2).machines == 1
    rig.waiting, changed = 0, replace(SMALL, resources={"CPU": 3}, min_nodes=1, max_nodes=1)
    rig.scaler.configure(StoredSpec(spec_of(changed)))
    rig.run(10)
    assert [each.node_type for each in rig.stored.values()] == [changed]


def test_a_new_leader_completes_a_recorded_launch_and_ends_only_its_own_strays():
    rig = Rig(spec_of(SMALL), 2)
    rig.refuse = lambda record: ProviderError("no answer")
    rig.run(0.5)
    (recorded,) = rig.stored
    rig.refuse = lambda record: None
    for launch_id in ("abffff", "cd0000"):
        rig.machines[launch_id] = Machine(launch_id=launch_id, name=launch_id, state=MachineState.RUNNING)
    rig.lead(spec_of(SMALL))
    rig.run(10)
    assert set(rig.machines) == {recorded, "cd0000"} and set(rig.stored) == {recorded}


def test_stopping_removes_everything_in_spite_of_demand_and_minimum():
    spec = spec_of(replace(SMALL, min_nodes=1))
    rig = Rig(spec, 6)
    rig.run(1)
    rig.scaler.configure(StoredSpec(spec, stopped=True))
    assert rig.run(2).state == "stopped" and not rig.machines and not rig.stored


def test_the_cpu_limit_counts_what_cpu_work_would_get():
    assert cpus_max(spec_of(GPU, SMALL, replace(LARGE, max_nodes=1), max_nodes=3)) == 20
    assert cpus_max(spec_of(GPU)) == 4


def test_stored_values_are_versioned_and_machines_cannot_be_hidden():
    value = records.encode(StoredSpec(spec_of(SMALL)))
    with pytest.raises(FtrayError, match="newer release"):
        records.decode(b"\2" + value[1:], StoredSpec)
    rows = [KvRecord("autoscaler", b"spec", value), KvRecord("autoscaler", b"launch/ab", b"")]
    records.check_replacement(rows[:1], spec_of(SMALL, provider="slurm"))
    records.check_replacement(rows, spec_of(LARGE))
    with pytest.raises(FtrayError, match="run `ftray down` first"):
        records.check_replacement(rows, spec_of(SMALL, provider="slurm"))


@pytest.mark.heavy
def test_a_cluster_without_an_autoscaler_does_not_import_it():
    modules = (
        "sys, ftray.raylet.raylet, ftray.operations.node.autoscaler_host, ftray.api.lifecycle, ftray.util.executor"
    )
    subprocess.run(
        [sys.executable, "-c", f"import {modules}; assert 'ftray.autoscaler' not in sys.modules"], check=True
    )
