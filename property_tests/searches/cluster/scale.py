"""Measures how the traffic of a cluster grows with its size (docs/internals/scale.md).

Role: a driver for `runner.simulate`. Three heads, the driver's node and N production nodes with one CPU each go through
the same phases at every size: all nodes join, one more joins, the cluster idles, it runs each of `JOBS`, and a tenth of
the nodes lose power during a job. The work of every job is proportional to N.

Computing takes no virtual time. So the counts are exact, and the times are those of timers and of the network alone.
"""

from __future__ import annotations

import gc
import logging
import resource
import time
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Any

import ftray
from chaos.programs import Shape
from ftray.base import system
from ftray.gcs.state.group_handlers import BUNDLES_MAX
from ftray.gcs.state.tables import NodeState
from ftray.sim.cluster.nodes import Host
from ftray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import Report, World, simulate
from property_tests.searches.cluster.traffic import Meter, Traffic
from property_tests.searches.search import CRASH, LIVENESS, SAFETY

HEADS = 3
SETTINGS: dict[str, int | float] = {"idle_workers_extra": 0, "heartbeat_timeout_ms": 3_000}
"""Spare workers and the default timeout of 10 s would double the simulator's work, and add only idle traffic."""
JOIN_S = 1.0
"""The nodes start evenly over this time."""
SETTLE_S = 0.5
"""A phase includes so much time after its end, for its leases to be returned and its reports to be sent."""
IDLE_S = 1.0
TASKS_PER_NODE = 20
TASK_S = 0.1
LOST_SHARE = 0.1
POLL_S = 0.01
WAIT_MAX_S = 80.0
GROWTH_MAX = 2.0
"""The allowed ratio of messages per task between the largest size and the smallest."""
CPU_LIMIT_S_PER_NODE = 5.0


@dataclass(frozen=True)
class Rates:
    """Messages and bytes, per some unit."""

    messages: float
    size_bytes: float


@dataclass(frozen=True)
class Phase:
    """The traffic of one phase. Its `units` are nodes, tasks, actors, bundles or, for an idle cluster, node-seconds."""

    units: float
    seconds: float
    """The time until the phase's work was done."""
    per_unit: Rates
    net_per_unit: Rates
    """The traffic for each unit of work, without what the idle cluster sends in the same time."""
    leader_per_s: Rates
    by_type: dict[str, float]
    """Messages per unit, the most frequent first."""
    connections_mean: float
    connections_max: int
    leader_connections: int
    """Open at the end of the phase. The mean and the maximum are those of the nodes that run tasks."""


@dataclass(frozen=True)
class Scale:
    """The results at one size."""

    nodes: int
    phases: dict[str, Phase]
    nodes_used: dict[str, int]
    """How many nodes each job has used."""
    nodes_lost: int
    declared_dead_s: float
    """The time from the power loss until the last of the lost nodes was declared dead."""
    peak_memory_bytes: int
    """The peak memory of the simulator."""


# --- jobs: each returns the number of its units, and the node of each -------------------------------------------------


def _work(number: int) -> tuple[int, str]:
    time.sleep(TASK_S)
    return number, ftray.get_runtime_context().get_node_id()


def _submit(count: int) -> list[str]:
    task = ftray.remote(_work)
    results = ftray.get([task.remote(number) for number in range(count)])
    assert [number for number, _ in results] == list(range(count)), "a task has returned a wrong result"
    return [node for _, node in results]


def _flat(nodes: int) -> list[str]:
    return _submit(nodes * TASKS_PER_NODE)


def _nested(nodes: int) -> list[str]:
    """One owner for every five nodes."""
    parent = ftray.remote(_submit)
    parts = ftray.get([parent.remote(5 * TASKS_PER_NODE) for _ in range(max(1, nodes // 5))])
    return [node for part in parts for node in part]


class _Resident:
    def node(self) -> str:
        return str(ftray.get_runtime_context().get_node_id())


def _actors(nodes: int) -> list[str]:
    resident: Any = ftray.remote(num_cpus=1)(_Resident)
    actors = [resident.remote() for _ in range(nodes)]
    return list(ftray.get([actor.node.remote() for actor in actors]))


def _group(nodes: int) -> list[str]:
    group = placement_group([{"CPU": 1}] * min(nodes, BUNDLES_MAX), strategy="STRICT_SPREAD")
    ftray.get(group.ready())
    places = list(placement_group_table(group)["bundles_to_node_id"].values())
    remove_placement_group(group)
    return places


JOBS: dict[str, Callable[[int], list[str]]] = {"tasks": _flat, "nested": _nested, "actors": _actors, "group": _group}


# --- the run ----------------------------------------------------------------------------------------------------------


def measure(nodes: int, seed: int = 0, jobs: Collection[str] = (*JOBS, "loss")) -> Report:
    """Lets so many nodes join and idle, and then runs the `jobs`. The `value` of a report that is `ok` is a `Scale`."""
    return simulate(
        lambda world: _Run(world, nodes).run(jobs),
        seed=seed,
        layout=Layout(heads=HEADS, driver_on_head=False, preemption=0.0, settings=SETTINGS),
        shape=Shape(nodes=0, store_bytes=1 << 20),
        prepare=_allow_descriptors,
        log_level=logging.ERROR,
        cpu_limit_s=60.0 + nodes * CPU_LIMIT_S_PER_NODE,
    )


def _allow_descriptors() -> None:
    """Each node's store is real shared memory, with real descriptors."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


class _Run:
    def __init__(self, world: World, size: int) -> None:
        self._world = world
        self._cluster = world.cluster
        self._size = size
        self._leader = leader = world.cluster.leader()
        assert leader is not None and leader.node is not None and leader.node.hosting is not None
        self._leader_machine = leader.machine
        self._replica = leader.node.hosting.replica
        self._meter = Meter(world.cluster.network, leader.machine)
        self._windows: dict[str, tuple[Traffic, float, float, Counter[Any]]] = {}
        self._used: dict[str, int] = {}
        self._declared_s = 0.0

    def run(self, jobs: Collection[str]) -> Scale:
        self._phase("join", partial(self._join, self._size - 1))
        self._phase("join_one", partial(self._join, 1))
        self._phase("idle", self._idle, settle_s=0.0)
        for name in JOBS:
            if name in jobs:
                self._phase(name, partial(self._job, name))
        lost = self._cluster.nodes[:: round(1 / LOST_SHARE)] if "loss" in jobs else []
        if lost:
            self._phase("loss", partial(self._lose, lost))
        if self._cluster.leader() is not self._leader:
            self._world.fail(SAFETY, "the leader has changed although no head had a fault")
        return Scale(
            self._size,
            {name: self._summary(name) for name in self._windows},
            self._used,
            len(lost),
            self._declared_s,
            resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
        )

    def _phase(self, name: str, body: Callable[[], tuple[float, float]], settle_s: float = SETTLE_S) -> None:
        """Runs one phase and measures its traffic. `body` returns the number of its units, and the seconds that its
        work took."""
        self._world.note_progress()
        self._meter.take()
        units, seconds = body()
        system.sleep(settle_s)
        self._windows[name] = self._meter.take(), units, seconds, self._cluster.network.connections()
        gc.collect()

    def _join(self, count: int) -> tuple[float, float]:
        began_s = system.monotonic()
        cluster = self._cluster
        hosts = [cluster.new_host(f"node{len(cluster.nodes) + number}", 1, {}) for number in range(count)]
        for number, host in enumerate(hosts):
            host.on_unexpected_exit = partial(self._world.fail, CRASH)
            cluster.sim.later(1000.0 * JOIN_S * number / count, host.start)
        cluster.nodes += hosts
        self._wait(lambda: all(host.running for host in hosts), "the nodes do not join")
        return count, system.monotonic() - began_s

    def _idle(self) -> tuple[float, float]:
        system.sleep(IDLE_S)
        return self._size * IDLE_S, IDLE_S

    def _job(self, name: str) -> tuple[float, float]:
        began_s = system.monotonic()
        places = JOBS[name](self._size)
        self._used[name] = len(set(places))
        return len(places), system.monotonic() - began_s

    def _lose(self, lost: list[Host]) -> tuple[float, float]:
        """The machines lose power halfway through the flat job. Nothing tells the others."""
        cluster = self._cluster
        sim = self._cluster.sim
        lost_ids = {host.node.info.node_id for host in lost if host.node is not None}
        loss_ms = sim.now_ms + 1000.0 * TASKS_PER_NODE * TASK_S / 2
        dead: set[bytes] = set()

        def lose_power() -> None:
            for host in lost:
                host.machine.power_off()
                cluster.nodes.remove(host)

        def look_for_deaths() -> None:
            dead.update(x.node_id for x in self._replica.state.store.nodes.values() if x.state is NodeState.DEAD)
            if dead >= lost_ids:
                self._declared_s = (sim.now_ms - loss_ms) / 1000.0
            else:
                sim.later(1000.0 * POLL_S, look_for_deaths)

        sim.at(loss_ms, lose_power)
        sim.at(loss_ms, look_for_deaths)
        count = len(_flat(self._size))
        seconds = (sim.now_ms - loss_ms) / 1000.0
        self._wait(lambda: dead >= lost_ids, "the lost nodes are not declared dead")
        if dead - lost_ids:
            self._world.fail(SAFETY, f"{len(dead - lost_ids)} nodes were declared dead while they were alive")
        return count, seconds

    def _wait(self, done: Callable[[], bool], failure: str) -> None:
        deadline_s = system.monotonic() + WAIT_MAX_S
        while not done():
            if system.monotonic() > deadline_s:
                self._world.fail(LIVENESS, failure)
            system.sleep(POLL_S)

    def _summary(self, name: str) -> Phase:
        traffic, units, seconds, connections = self._windows[name]
        idle = self._windows["idle"][0]
        # Nodes that have not joined yet, or are lost, send nothing: there the idle rate is no baseline.
        share = 0.0 if name in ("join", "loss") else traffic.seconds / idle.seconds
        of_nodes = [connections[host.machine] for host in self._cluster.nodes]
        return Phase(
            units,
            seconds,
            Rates(traffic.messages / units, traffic.size_bytes / units),
            Rates(
                (traffic.messages - share * idle.messages) / units,
                (traffic.size_bytes - share * idle.size_bytes) / units,
            ),
            Rates(traffic.leader_messages / traffic.seconds, traffic.leader_bytes / traffic.seconds),
            {kind: count / units for kind, count in traffic.by_type.most_common()},
            sum(of_nodes) / len(of_nodes),
            max(of_nodes),
            connections[self._leader_machine],
        )


def growth(smallest: Scale, largest: Scale, phase: str) -> float:
    """The ratio of all messages per unit between two sizes."""
    return largest.phases[phase].per_unit.messages / smallest.phases[phase].per_unit.messages
