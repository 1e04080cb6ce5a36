"""The autoscaler's scenario: a job grows a cluster from zero, loses nodes and leaders, ends right, and shrinks to zero.

Role: shell. The seed draws the job, the provider's faults, and the cluster's faults, which often come in the middle
of a provider call. `cloud.py` checks each call; this module checks the results, and that no machine or record is left.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from functools import partial
from signal import SIGKILL, SIGTERM
from typing import Any, Literal

import msgspec

import ftray
from chaos.programs import Shape
from ftray.autoscaler import records
from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.base import system
from ftray.chaos.faults import Fault
from ftray.chaos.faults import FaultKind as Kind
from ftray.gcs.state.namespaces import AUTOSCALER
from ftray.sim.kernel.scheduler import running
from ftray.util.placement_group import placement_group, remove_placement_group
from property_tests.searches.cluster.cloud import CloudFaults, SimCloud
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import Report, World, run_isolated
from property_tests.searches.search import LIVENESS, SAFETY

STEP_MAX_S = 600.0
CPU_LIMIT_S = 200.0
"""Hanging calls and backoffs can make a run last ten virtual minutes."""
POLL_S = 0.5
RESULT_BYTES = 200_000
SETTLE_S = 45.0
"""Long enough for a late call to take effect, and for the next list to show its machine."""


class Blow(msgspec.Struct, frozen=True):
    """A fault. It fires at the `number`th event of its kind."""

    kind: Kind
    event: Literal["launch", "launched", "terminate", "terminated", "running"]
    number: int
    duration_ms: float = 0.0

    def __str__(self) -> str:
        return f"{self.kind} at {self.event} {self.number}, for {self.duration_ms:g} ms"


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    seed: int
    heads: int
    tasks: int
    """Each takes a whole node."""
    bundles: int
    with_gpu: bool
    headroom: int
    """How far `max_nodes` is above the job's needs."""
    cloud: CloudFaults
    blows: tuple[Blow, ...]

    @property
    def needed(self) -> int:
        return self.tasks + self.bundles + self.with_gpu

    @property
    def spec(self) -> ClusterSpec:
        most = self.needed + self.headroom
        types = (
            NodeType(name="cpu", resources={"CPU": 2}, max_nodes=most),
            NodeType(name="spare", resources={"CPU": 2, "disk": 1}, max_nodes=most),
            NodeType(name="gpu", resources={"CPU": 2, "GPU": 1}, labels={"zone": "b"}, max_nodes=1),
        )
        return ClusterSpec(name="sim", node_types=types, max_nodes=most, idle_timeout_s=3.0, join_timeout_s=30.0)


def draw_scenario(seed: int) -> Scenario:
    draw = random.Random(f"autoscaling {seed}")

    def share(value: float) -> float:
        return value if draw.random() < 0.3 else 0.0

    cloud = CloudFaults(
        call_ms=draw.choice((5.0, 100.0, 2_000.0)),
        boot_ms=draw.choice((100.0, 1_000.0, 8_000.0)),
        list_lag_ms=share(5_000.0),
        rate_limited=share(0.2),
        unanswered=share(0.2),
        hanging=share(0.03),
        never_joining=share(0.25),
        out_of_quota=("cpu",) if share(1.0) else (),
    )
    on_heads = (Kind.KILL_HEAD, Kind.KILL_HEAD, Kind.FREEZE_HEAD, Kind.OUTAGE)
    on_nodes = (Kind.KILL_NODE, Kind.KILL_NODE, Kind.POWER_LOSS, Kind.SIGTERM)
    events: tuple[Any, ...] = ("launch", "launched", "launched", "terminate", "terminated", "running")
    blows = [Blow(draw.choice(on_nodes), "running", number) for number in range(1, draw.randint(1, 2) + 1)]
    for _ in range(draw.randint(1, 3)):
        duration_ms = draw.choice((500.0, 4_000.0, 25_000.0))
        blows.append(Blow(draw.choice(on_heads), draw.choice(events), draw.randint(1, 2), duration_ms))
    return Scenario(
        seed=seed,
        heads=draw.choice((1, 3, 3)),
        tasks=draw.randint(1, 3),
        bundles=draw.choice((0, 0, 2)),
        with_gpu=draw.random() < 0.4,
        headroom=draw.choice((0, 4, 4)),
        cloud=cloud,
        blows=tuple(blows),
    )


class _Gate:
    """Simulated processes share this interpreter, so tasks see the driver's values."""

    opened = False
    seen_ms: dict[int, float] = {}


def _task(number: int) -> bytes:
    while not _Gate.opened:
        _Gate.seen_ms[number] = running.thread.process.machine.scheduler.sim.now_ms
        system.sleep(POLL_S)
    return bytes([number]) * RESULT_BYTES


class _Accelerated:
    def gpus(self) -> int:
        return len(ftray.get_gpu_ids())


class _Run:
    def __init__(self, scenario: Scenario, log_level: int) -> None:
        self._scenario = scenario
        layout = Layout(heads=scenario.heads, driver_on_head=False)
        shape = Shape(nodes=0, driver_cpus=0)
        world = self.world = World(scenario.seed, layout, shape, (), log_level)
        for head in world.cluster.heads:
            head.spec.autoscaling = msgspec.to_builtins(scenario.spec)
        self._cloud = SimCloud(world, scenario.spec, scenario.cloud)
        self._cloud.needed_max = scenario.needed
        self._cloud.on_call = self._on_call
        self._events: dict[str, int] = {}
        self._random = world.sim.stream("victims")

    def _on_call(self, name: str, done: bool) -> None:
        if name != "machines":
            self._on_event(name.removesuffix("e") + "ed" if done else name)

    def _on_event(self, event: str) -> None:
        number = self._events[event] = self._events.get(event, 0) + 1
        for blow in self._scenario.blows:
            if (blow.event, blow.number) == (event, number):
                self.world.sim.later(0.0, partial(self._inject, blow))

    def _inject(self, blow: Blow) -> None:
        world = self.world
        if blow.kind in (Kind.KILL_HEAD, Kind.FREEZE_HEAD, Kind.OUTAGE):
            if (leader := world.cluster.leader()) is not None and not world.injector.active:
                # Without other heads, the nodes would be declared dead for the silence of their only head.
                cut_alone = blow.kind == Kind.OUTAGE and self._scenario.heads == 1
                duration_ms = min(blow.duration_ms, 4_000.0) if cut_alone else blow.duration_ms
                world.injector.apply_to(Fault(blow.kind, duration_ms=duration_ms), leader)
        elif victims := [each for each in self._cloud.existing() if each.host and each.host.running]:
            victim = self._random.choice(victims)
            assert victim.host is not None and victim.host.process is not None
            victim.broken = True
            world.sim.note(f"FAULT {blow}: {victim.host.name}")
            if blow.kind == Kind.POWER_LOSS:
                victim.host.machine.power_off()
            else:
                victim.host.process.send_signal(SIGTERM if blow.kind == Kind.SIGTERM else SIGKILL)

    def _wait(self, what: str, done: Callable[[], object]) -> None:
        deadline_s = system.monotonic() + STEP_MAX_S
        while not done():
            if system.monotonic() > deadline_s:
                self.world.fail(LIVENESS, f"{what}: not within {STEP_MAX_S:g} s\n{self._records()}")
            self.world.note_progress()
            system.sleep(POLL_S)

    def _records(self) -> list[records.LaunchRecord] | None:
        leader = self.world.cluster.leader()
        if leader is None or leader.node is None or leader.node.hosting is None:
            return None
        return [
            records.decode(row.value, records.LaunchRecord)
            for row in leader.node.hosting.replica.state.store.kv.values()
            if row.namespace == AUTOSCALER and row.key.startswith(records.LAUNCH_PREFIX)
        ]

    def drive(self) -> None:
        scenario = self._scenario
        cloud = self._cloud
        remote: Any = ftray.remote

        def is_ready(ref: Any) -> bool:
            return bool(ftray.wait([ref], timeout=0, fetch_local=False)[0])

        def all_run() -> bool:
            since_ms = self.world.sim.now_ms - 2_000.0 * POLL_S
            return sum(seen_ms > since_ms for seen_ms in _Gate.seen_ms.values()) == scenario.tasks

        results = [remote(num_cpus=2, max_retries=-1)(_task).remote(number) for number in range(scenario.tasks)]
        group = placement_group([{"CPU": 1}] * scenario.bundles, "STRICT_SPREAD") if scenario.bundles else None
        options = {"num_gpus": 1, "max_restarts": -1, "max_task_retries": -1, "label_selector": {"zone": "b"}}
        actor = remote(**options)(_Accelerated).remote() if scenario.with_gpu else None
        for _ in range(3):
            self._wait("all tasks run at once", all_run)
            self._on_event("running")
            system.sleep(3 * POLL_S)
        if group is not None:
            self._wait("the placement group is ready", partial(is_ready, group.ready()))
            remove_placement_group(group)
        if actor is not None:
            self._wait("the actor answers", partial(is_ready, answer := actor.gpus.remote()))
            if ftray.get(answer) != 1:
                self.world.fail(SAFETY, "the actor has no GPU")
            ftray.kill(actor)
        elif any(each.launch.node_type.name == "gpu" for each in cloud.instances):
            self.world.fail(SAFETY, "a GPU node was launched for work without GPUs")
        _Gate.opened = True
        self._wait("the tasks end", lambda: all(map(is_ready, results)))
        self._shrinks()
        for number, result in enumerate(results):  # A fault may have lost it: then the cluster grows again.
            value = remote(num_cpus=0)(_is_result).remote(result, number)
            self._wait("the results are read", partial(is_ready, value))
            if not ftray.get(value):
                self.world.fail(SAFETY, f"task {number} has a wrong result")
        self._shrinks()
        if scenario.blows:
            system.sleep(SETTLE_S)
            self._shrinks()

    def _shrinks(self) -> None:
        self._wait("a machine has leaked", lambda: not self._cloud.existing() and self._records() == [])
        self._wait("the faults end", lambda: not self.world.injector.active)


def _is_result(value: bytes, number: int) -> bool:
    return value == bytes([number]) * RESULT_BYTES


def run_scenario(scenario: Scenario, prepare: Callable[[], object] = bool, log_level: int = logging.INFO) -> Report:
    """Runs a scenario in a forked process. `prepare` is called first in the forked process: tests plant defects."""

    def run() -> Report:
        started = _Run(scenario, log_level)
        return started.world.run(started.drive)

    return run_isolated(run, prepare, CPU_LIMIT_S)
