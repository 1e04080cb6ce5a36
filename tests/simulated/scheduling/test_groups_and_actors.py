"""Placement groups and actors on production raylets, while three heads and the nodes fail.

A seed decides what the driver does and which faults follow. At all times: no bundle is committed before it is
prepared or reserved twice, no task runs in a bundle that was given back, and no actor has two live incarnations. After
the faults: nodes hold what the tables say, a group that waits has no room, and every actor answers. `simulate` checks
that everything is free at the end. `HYPOTHESIS_PROFILE=thorough` runs hundreds of seeds.
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import signal
import time
from functools import partial

import pytest
from support.gcs.group_checks import unsettled_group
from support.plants import planted

import ftray
from chaos.programs import Shape
from ftray.exceptions import FtrayError
from ftray.gcs.state.tables import ActorState, BundleState, GroupState, Strategy
from ftray.raylet.scheduling.bundles import NodeBundles
from ftray.sim.kernel.scheduler import running
from ftray.util import get_placement_group, placement_group, remove_placement_group
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import LIVENESS, SAFETY, simulate
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy

THOROUGH = os.environ.get("HYPOTHESIS_PROFILE") == "thorough"
SHAPE = Shape(nodes=3, cpus=3, scarce="")
STEPS = 24
GROUPS_MAX = ACTORS_MAX = 3
NAMES = ("alpha", "beta")
SETTLE_S = 40.0
WATCH_MS = 5.0

on_actor_start = []
"""All simulated processes share this module, so an actor can call the checks directly."""


class Named:
    def __init__(self, name):
        for check in on_actor_start:
            check(name, running.thread.process)

    def ping(self):
        return True


def nap(seconds):
    time.sleep(seconds)


class Checks:
    """Watches the raylets and the tables of a world. It runs in the forked process, so its patches need no undoing."""

    def __init__(self, world):
        self._world = world
        self._cluster = world.cluster
        self._prepared = set()
        self._incarnations = {}
        on_actor_start.append(self._on_actor_start)
        for name in ("prepare", "granted", "commit"):
            self._spy(name, getattr(self, f"_on_{name}"))
        self._watch_leases()

    @staticmethod
    def _spy(name, check):
        real = getattr(NodeBundles, name)
        setattr(NodeBundles, name, lambda *args: (check(*args), real(*args))[1])

    def _on_prepare(self, bundles, group_id, attempt, wanted, now_ms):
        for node in self._nodes():
            for row in node.raylet.groups.bundles.rows():
                if row.group_id == group_id and row.attempt < attempt and row.bundles.keys() & wanted.keys():
                    self._world.fail(SAFETY, f"a bundle is reserved twice, in attempts {row.attempt} and {attempt}")

    def _on_granted(self, bundles, token, lease_id):
        self._prepared.add((bundles, *token))

    def _on_commit(self, bundles, group_id, attempt):
        if (bundles, group_id, attempt) not in self._prepared and bundles.held().count((group_id, attempt)):
            self._world.fail(SAFETY, f"attempt {attempt} of a group is committed before it is prepared")

    def _on_actor_start(self, name, process):
        """A frozen worker outlives its killed raylet until it thaws, and one that is cut off until it is fenced."""
        before, its_raylet = self._incarnations.get(name, (None, None))
        may_be_declared_dead = self._world.injector.may_be_declared_dead
        if before and before.alive and its_raylet.alive and not may_be_declared_dead(before.machine):
            self._world.fail(SAFETY, f"{name} has two incarnations at once, in {before} and {process}")
        raylets = {host.machine: host.process for host in self._cluster.hosts}
        self._incarnations[name] = process, raylets.get(process.machine, process)

    def _watch_leases(self):
        self._world.sim.later(WATCH_MS, self._watch_leases)
        for node in self._nodes():
            if node.reactor.lock.locked():
                continue
            held = {token.group_id.hex() for token in node.raylet.groups.bundles.held()}
            for lease in node.raylet.leases.scheduler.leases():
                if any("_group_" in name and name.rpartition("_")[2] not in held for name in lease.resources):
                    self._world.fail(SAFETY, f"a task runs in a bundle that was given back: {lease}")

    def _nodes(self):
        excused = self._world.injector.may_be_declared_dead
        return [host.running for host in self._cluster.nodes if host.running and not excused(host.machine)]

    def settle(self):
        deadline = time.monotonic() + SETTLE_S
        while (stuck := self._unsettled()) and time.monotonic() < deadline:
            time.sleep(0.1)
        if stuck:
            self._world.fail(LIVENESS, stuck)

    def _unsettled(self):
        leader = self._cluster.leader()
        if self._world.injector.active or leader is None or not all(host.running for host in self._cluster.hosts):
            return "the cluster is not whole again"
        state = leader.node.hosting.host.replica.state
        alive = {node_id for node_id in state.store.nodes if state.store.node_alive(node_id)}
        if alive != {host.node.info.node_id for host in self._cluster.hosts}:
            return "the table of nodes is wrong"
        for actor in state.store.actors.values():
            if actor.state not in (ActorState.ALIVE, ActorState.DEAD):
                return f"actor {actor.actor_id.hex()} stays {actor.state.name}"
        for group in state.store.placement_groups.values():
            nodes = len({bundle.node_id for bundle in group.bundles})
            allowed = {Strategy.STRICT_PACK: 1, Strategy.STRICT_SPREAD: len(group.bundles)}.get(group.strategy, nodes)
            if group.state is GroupState.CREATED and nodes != allowed:
                return f"a {group.strategy.name} group of {len(group.bundles)} bundles is on {nodes} nodes"
        return unsettled_group(state) or next(filter(None, (_mismatch(state, node) for node in self._nodes())), "")


def _mismatch(state, node):
    node_id = node.info.node_id
    wanted = {}
    for group in state.store.groups_on(node_id):
        for index, bundle in enumerate(group.bundles):
            if bundle.node_id == node_id and bundle.state is BundleState.COMMITTED:
                wanted.setdefault((group.group_id, bundle.attempt, "COMMITTED"), {})[index] = bundle.resources
    held = {(row.group_id, row.attempt, row.stage): row.bundles for row in node.raylet.groups.bundles.rows()}
    if held != wanted:
        return f"a node holds {held}, and the table says {wanted}"
    if sum(bundle["CPU"] for bundles in held.values() for bundle in bundles.values()) > SHAPE.cpus:
        return f"a node holds more than it has: {held}"
    actors = {(each.actor_id, each.incarnation) for each in state.store.actors_on(node_id)}
    if actors != node.raylet.actors.hosted.keys():
        return f"a node hosts {list(node.raylet.actors.hosted)}, and the table says {sorted(actors)}"
    return ""


class Driver:
    """Makes, uses and removes groups and actors. Faults follow so soon that they hit what is under way."""

    def __init__(self, seed, world):
        self._rng = random.Random(seed)
        self._world = world
        self._checks = Checks(world)
        self._nap = ftray.remote(max_retries=0)(nap)
        self._named = ftray.remote(num_cpus=0, resources={"remote": 1}, max_restarts=-1, max_task_retries=-1)(Named)
        self._groups = []
        self._actors = []
        self._tasks = []

    def run_mixed(self):
        rng = self._rng
        for step in range(STEPS):
            rng.choice((self._change_groups, self._change_groups, partial(self._change_actors, f"actor {step}")))()
            if rng.random() < 0.35:
                time.sleep(rng.uniform(0.0, 0.008))
                self._inject_fault()
            self._submit_task()
            time.sleep(rng.choice((0.0, 0.02, 0.3)))
        self._finish(lose_a_node=rng.random() < 0.3)

    def run_full(self):
        """Every group has a bundle on every node, so the loss of one node damages them all."""
        self._groups = [("", placement_group([{"CPU": 1}] * SHAPE.nodes, "SPREAD")) for _ in range(SHAPE.cpus)]
        assert all(group.wait() for _, group in self._groups)
        self._submit_task()
        self._inject_fault()
        self._finish(lose_a_node=True)

    def run_late_node(self):
        """A new leader places a bundle and an actor on a node that has not connected to it yet."""
        self._checks.settle()
        self._world.inject(Fault("freeze_node", target=self._rng.randrange(SHAPE.nodes), duration_ms=900.0))
        self._world.inject(Fault("kill_head", duration_ms=2_000.0))
        time.sleep(self._rng.uniform(0.0, 0.1))
        self._groups = [("", placement_group([{"CPU": SHAPE.cpus}] * SHAPE.nodes))]
        spread = self._named.options(scheduling_strategy="SPREAD")
        self._actors = [spread.remote(f"actor {number}") for number in range(SHAPE.nodes)]
        self._finish(lose_a_node=False)

    def _finish(self, lose_a_node):
        self._checks.settle()
        if lose_a_node:
            nodes = self._world.cluster.nodes
            nodes.pop(self._rng.randrange(len(nodes))).process.send_signal(signal.SIGKILL)
            self._checks.settle()
        assert all(ftray.get([actor.ping.remote() for actor in self._actors]))
        while self._groups:
            remove_placement_group(self._groups.pop()[1])
        while self._actors:
            ftray.kill(self._actors.pop())
        while self._tasks:
            with contextlib.suppress(FtrayError):  # Its node or its group may be gone.
                ftray.get(self._tasks.pop())
        self._checks.settle()

    def _change_groups(self):
        rng = self._rng
        groups = self._groups
        if groups and (len(groups) >= GROUPS_MAX or rng.random() < 0.3):
            remove_placement_group(groups.pop(rng.randrange(len(groups)))[1])
            return
        name = rng.choice((*NAMES, "", ""))
        bundles = [{"CPU": rng.choice((1, 1, 2))} for _ in range(rng.randint(1, 4))]
        create = partial(placement_group, bundles, rng.choice(list(Strategy)).value, name)
        if name and (holder := dict(groups).get(name)):
            assert get_placement_group(name) == holder
            with pytest.raises(ValueError, match=name):
                create()
        else:
            groups.append((name, create()))

    def _change_actors(self, name):
        rng = self._rng
        actors = self._actors
        if actors and rng.random() < 0.4:
            ftray.kill(rng.choice(actors), no_restart=False)
        elif len(actors) >= ACTORS_MAX:
            ftray.kill(actors.pop(0))
        else:
            actors.append(self._named.remote(name))

    def _submit_task(self):
        """In one bundle, in any bundle of a group, or beside them, so that resources are not always free at once."""
        rng = self._rng
        options = {}
        if self._groups and rng.random() < 0.7:
            _, group = rng.choice(self._groups)
            options = {"placement_group": group, "placement_group_bundle_index": rng.choice((-1, 0))}
        self._tasks.append(self._nap.options(**options).remote(rng.uniform(0.005, 0.6)))

    def _inject_fault(self):
        rng = self._rng
        kind = rng.choice(("kill_head",) * 4 + ("kill_node", "kill_node", "freeze_head", "freeze_node", "partition"))
        if kind == "kill_head" and not all(head.running for head in self._world.cluster.heads):
            kind = "kill_worker"
        target = -1 if kind.endswith("_head") and rng.random() < 0.8 else rng.randrange(3)
        duration_ms = rng.uniform(10.0, 1_000.0)
        flag = kind != "kill_head" and rng.random() < 0.3
        self._world.inject(Fault(kind, target=target, other=rng.randrange(8), duration_ms=duration_ms, flag=flag))


def run(workload, seed, plant=lambda patch: None):
    return simulate(
        lambda world: workload(Driver(seed, world)), seed=seed, shape=SHAPE,
        layout=Layout(heads=3, driver_on_head=False, latency_ms=2.0), prepare=lambda: plant(pytest.MonkeyPatch()),
    )  # fmt: skip


def assert_passes(report):
    assert report.ok, "\n".join([*report.log[-60:], report.message])


@pytest.mark.parametrize("seed", range(300 if THOROUGH else 3))
def test_groups_and_actors_survive_faults_of_heads_and_nodes(seed):
    assert_passes(run(Driver.run_mixed, seed))


@pytest.mark.parametrize("seed", range(50 if THOROUGH else 2))
def test_damaged_groups_do_not_block_each_other(seed):
    assert_passes(run(Driver.run_full, seed))


def test_a_node_that_finds_the_new_leader_late_is_asked_again():
    assert_passes(run(Driver.run_late_node, 0))


PLANTED = [
    (planted.half_done_work_forgotten, Driver.run_late_node, r"actor \w+ stays PLACING"),
    (planted.actors_restarted_before_they_have_ended, Driver.run_mixed, "two incarnations at once"),
    (planted.bundles_committed_before_all_are_prepared, Driver.run_mixed, "committed before it is prepared"),
    (planted.bundles_placed_again_before_they_are_given_back, Driver.run_mixed, "a node holds|reserved twice"),
    (planted.nodes_not_asked_again_for_bundles, Driver.run_late_node, "still being placed|not been given back"),
    (planted.bundles_freed_under_their_tasks, Driver.run_mixed, "a bundle that was given back"),
    (planted.damaged_groups_never_preempted, Driver.run_full, "blocked by other damaged groups"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("plant", "workload", "symptom"), PLANTED, ids=[each[0].__name__ for each in PLANTED])
def test_a_planted_defect_is_found_within_20_seeds(plant, workload, symptom):
    reports = (run(workload, seed, plant) for seed in range(20))
    assert any(re.search(symptom, report.message) for report in reports)
