"""A simulated provider of machines, with faults. It checks each call that the autoscaler makes.

Role: shell. Its methods run in the provider threads of the heads, so a frozen head's call takes effect late.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf

import msgspec

from ftray.autoscaler import records
from ftray.autoscaler.provider import Failure, Launch, Machine, MachineState, ProviderError
from ftray.autoscaler.spec import ClusterSpec
from ftray.base import system
from ftray.gcs.state.namespaces import AUTOSCALER
from ftray.gcs.state.tables import Change, KvRecord
from ftray.raylet.node import Node
from ftray.sim.cluster.nodes import Host, features_of
from property_tests.searches.cluster.runner import World
from property_tests.searches.search import SAFETY

FOREIGN = Machine(launch_id="f0e1d2c3b4a59687", name="foreign", state=MachineState.RUNNING)
"""A machine that the provider lists, but that this cluster did not launch."""
HANG_S = 600.0


class CloudFaults(msgspec.Struct, frozen=True, kw_only=True):
    """Shares are probabilities for each call or machine."""

    call_ms: float = 5.0
    boot_ms: float = 200.0
    list_lag_ms: float = 0.0
    """Lists show launches and terminations this late."""
    rate_limited: float = 0.0
    unanswered: float = 0.0
    """Half of these calls take effect."""
    hanging: float = 0.0
    never_joining: float = 0.0
    out_of_quota: tuple[str, ...] = ()
    queued: tuple[str, ...] = ()
    """Machines of these types stay pending."""


@dataclass
class Instance:
    launch: Launch
    created_ms: float
    host: Host | None = None
    booted: bool = False
    terminated_ms: float = inf
    broken: bool = False
    """A fault has hit it."""
    late: bool = False
    """Whether the launch was abandoned before the call took effect. Such an instance may exceed the maximum, but must
    not leak."""

    @property
    def state(self) -> MachineState:
        if self.host is not None and self.host.process is not None and not self.host.process.alive:
            return MachineState.ENDED
        return MachineState.RUNNING if self.booted else MachineState.PENDING


class SimCloud:
    """The `Provider` of all heads. `on_call(name, done)` is called before and after each call takes effect."""

    def __init__(self, world: World, spec: ClusterSpec, faults: CloudFaults) -> None:
        self.spec = spec
        self.faults = faults
        self.instances: list[Instance] = []
        self.on_call: Callable[[str, bool], None] = lambda name, done: None
        self.needed_max = inf
        """The most machines that the program can need at once."""
        self._world = world
        self._sim = world.sim
        self._random = world.sim.stream("cloud")
        self._recorded: set[str] = set()
        self._given_up: set[str] = set()
        for head in world.cluster.heads:
            head.on_built = self._attach
            if head.node is not None:
                self._attach(head.node)

    def _attach(self, node: Node) -> None:
        autoscaler = features_of(node).autoscaler
        assert autoscaler is not None and node.hosting is not None
        autoscaler.create_provider = lambda spec, access: self
        node.hosting.replica.on_change(self._on_changes)

    def _on_changes(self, changes: Sequence[Change]) -> None:
        for row in (change.record for change in changes):
            if isinstance(row, KvRecord) and row.namespace == AUTOSCALER:
                if row.key.startswith(records.LAUNCH_PREFIX):
                    record = records.decode(row.value, records.LaunchRecord)
                    self._recorded.add(record.launch_id)
                    if record.phase is records.Phase.TERMINATING:
                        self._given_up.add(record.launch_id)

    def existing(self) -> list[Instance]:
        return [each for each in self.instances if each.terminated_ms == inf]

    # --- the provider -------------------------------------------------------------------------------------------------

    def launch(self, launch: Launch) -> None:
        if launch.launch_id not in self._recorded:
            self._world.fail(SAFETY, f"launch {launch.launch_id} was not recorded before the provider was called")
        self._call("launch", partial(self._create, launch))

    def machines(self) -> list[Machine]:
        found = [FOREIGN]

        def read() -> None:
            as_of_ms = self._sim.now_ms - self.faults.list_lag_ms
            for number, each in enumerate(self.instances):
                if each.created_ms <= as_of_ms < each.terminated_ms:
                    found.append(Machine(launch_id=each.launch.launch_id, name=str(number), state=each.state))

        self._call("machines", read)
        return found

    def terminate(self, machine: Machine) -> None:
        if machine.name == FOREIGN.name:
            self._world.fail(SAFETY, "a foreign machine was terminated")
        else:
            self._call("terminate", partial(self._destroy, self.instances[int(machine.name)]))

    def _call(self, name: str, effect: Callable[[], None]) -> None:
        faults = self.faults
        draw = self._random.random
        self.on_call(name, False)
        system.sleep(faults.call_ms * draw() / 1000.0)
        if draw() < faults.rate_limited:
            raise ProviderError("too many requests", Failure.RATE_LIMIT, retry_after_s=2.0)
        unanswered = draw() < faults.unanswered
        hangs = draw() < faults.hanging
        if not (unanswered or hangs) or draw() < 0.5:
            effect()
        self.on_call(name, True)
        system.sleep(HANG_S if hangs else faults.call_ms * draw() / 1000.0)
        if unanswered or hangs:
            raise ProviderError("no answer")

    # --- machines -----------------------------------------------------------------------------------------------------

    def _create(self, launch: Launch) -> None:
        name = launch.node_type.name
        if any(each.launch.launch_id == launch.launch_id for each in self.existing()):
            return
        if name in self.faults.out_of_quota:
            raise ProviderError(f"the quota for {name} is used up", Failure.QUOTA)
        instance = Instance(launch, self._sim.now_ms, broken=self._random.random() < self.faults.never_joining)
        self.instances.append(instance)
        self._sim.note(f"the cloud creates {name} {launch.launch_id}{', which never joins' * instance.broken}")
        if name in self.faults.queued:
            instance.broken = True
        else:
            self._sim.later(self.faults.boot_ms * self._random.random(), partial(self._boot, instance))
        instance.late = launch.launch_id in self._given_up
        self._check_counts()

    def _check_counts(self) -> None:
        existing = [each for each in self.existing() if not each.late]
        counts = Counter(each.launch.node_type.name for each in existing)
        if any(counts[each.name] > each.max_nodes for each in self.spec.node_types) or len(existing) > (
            self.spec.max_nodes or inf
        ):
            self._world.fail(SAFETY, f"max_nodes is exceeded: {dict(counts)}")
        healthy = sum(not each.broken and each.launch.launch_id not in self._given_up for each in existing)
        if healthy > self.needed_max:
            self._world.fail(SAFETY, f"a launch was doubled: {healthy} machines, and {self.needed_max} are needed")

    def _boot(self, instance: Instance) -> None:
        instance.booted = True
        if instance.broken or instance.terminated_ms < inf:
            return
        options = dict(each.removeprefix("--").partition("=")[::2] for each in instance.launch.arguments)
        cluster = self._world.cluster
        resources = json.loads(options.get("resources", "{}"))
        host = instance.host = cluster.new_host(f"node{len(cluster.machines)}", float(options["num-cpus"]), resources)
        host.spec.address = options["address"]
        host.spec.labels = json.loads(options["labels"])
        host.spec.num_gpus = float(options["num-gpus"])
        cluster.nodes.append(host)
        host.start()

    def _destroy(self, instance: Instance) -> None:
        if instance.terminated_ms < inf:
            return
        instance.terminated_ms = self._sim.now_ms
        self._sim.note(f"the cloud terminates {instance.launch.launch_id}")
        if (host := instance.host) is not None:
            if (
                (node := host.running) is not None
                and node.raylet.leases.by_id
                and not instance.broken
                and not instance.late
            ):
                self._world.fail(SAFETY, f"{host.name} was terminated while it ran tasks")
            self._world.cluster.nodes.remove(host)
            if host.machine.powered:
                host.machine.power_off()
