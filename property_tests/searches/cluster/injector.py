"""Fires the faults of a scenario on their events, and summarizes what happened for the verdict.

Role: shell. It adds further kinds, and all accounting, to the injector of the users' simulator. A fault that finds no
victim is skipped, and does not count. The driver's node is never silenced for long enough to die.

A *permanent* fault never ends, unless its victim belongs to the *core* that the program needs: the driver's node, a
majority of the heads, as many nodes as its shape says, and the one with the scarce resource.

| kind | victim | `flag` | `other` |
| --- | --- | --- | --- |
| kill_node, power_loss | a node | a new machine replaces it | |
| kill_nodes, preempt_nodes | all nodes that are not stable | their machines lose power | selects the notice |
| kill_group, preempt_group | two or more of them | the same | also selects how many |
| kill_worker, freeze_worker | a worker | freeze_worker: the driver | |
| kill_fork_server | that of a node, and so its workers | | |
| kill_driver | the driver | | |
| kill_driver_node | its node | its machine loses power | |
| kill_head | a head | its machine loses power | |
| drain, sigterm | a node | sigterm: all its processes get it | drain: selects the deadline |
| freeze_node, freeze_head | all processes of a machine | | |
| outage | all traffic of a node | that of the driver's machine, or of all | selects which |
| partition | traffic between a node and another machine | in one direction only | selects the machine |
| overload, latency, slow_disk, disk_full | a node's machine | all machines; disk_full: all nodes | selects how much |
| hold | the connection of a `send`, else some of a node's | some of all connections | selects how many |
| partial_writes | all sockets | | selects how often |
| memory_full | a node, until its monitor has killed workers | idle workers are large too | selects how many |
| corrupt_spill | the spill files of a node | they are removed | |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from signal import SIGKILL, SIGTERM

from chaos.programs.records import FaultSummary
from ftray.chaos.faults import INVOLVED, MESSAGE_EVENTS, Event, Fault
from ftray.chaos.faults import FaultKind as Kind
from ftray.gcs.state.tables import NodeState
from ftray.raylet.node import Node
from ftray.sim.cluster.injector import NOTICES_MS, Injector, names_of
from ftray.sim.cluster.nodes import Host
from ftray.sim.kernel.processes import WAKE_MS, Machine, Process
from ftray.sim.kernel.scheduler import running, sleep
from ftray.sim.kernel.sockets import Endpoint
from property_tests.searches.cluster import messages
from property_tests.searches.cluster.aims import Aims
from property_tests.searches.cluster.layout import ScenarioCluster

TIMEOUT_MARGIN_MS = 2_000.0
"""A node whose silence is this much shorter than `heartbeat_timeout_ms` must not be declared dead."""
RECOVERY_MS = 3_000.0
"""Silences that are closer together count as one."""
HOME_SILENCE_MAX_MS = 6_000.0
OVERLOADED_WAKE_MS = (1.0, 3.0, 10.0, 20.0)
LATENCIES_MS = (5.0, 20.0, 75.0)
SLOW_SYNCS_MS = (10.0, 100.0, 500.0)
PARTIAL_SHARES = (0.05, 0.3, 0.8)
HELD_SHARES = (0.1, 0.25, 0.5)
UNNOTICED_SHARE = 0.25
"""A hold that is shorter than this share of `heartbeat_late_ms` makes no node suspect."""
MEMORY_KILLS = (1, 1, 2, 3)
LARGE_WORKER_BYTES = 1 << 30
STALLS = (Kind.FREEZE_WORKER, Kind.OVERLOAD, Kind.LATENCY, Kind.SLOW_DISK, Kind.HOLD)
OUTAGES = (
    Kind.KILL_NODE, Kind.POWER_LOSS, Kind.KILL_HEAD, Kind.FREEZE_NODE, Kind.FREEZE_HEAD, Kind.OVERLOAD, Kind.OUTAGE,
    Kind.PARTITION, Kind.DISK_FULL, Kind.CORRUPT_SPILL, Kind.KILL_DRIVER_NODE,
)  # fmt: skip
HINDRANCES = (Kind.FREEZE_NODE, Kind.FREEZE_HEAD, Kind.OVERLOAD, Kind.OUTAGE, Kind.PARTITION)
"""The kinds of fault that can hide a stable node from a live one, which then puts its copies elsewhere."""


class ScenarioInjector(Injector):
    """The faults of one run. Each waits for its event, which `on_event` reports."""

    _cluster: ScenarioCluster

    def __init__(self, cluster: ScenarioCluster, faults: Sequence[Fault]) -> None:
        super().__init__(cluster)
        self.driver: Process | None = None
        """The driver, while its program runs."""
        self.driver_lost = False
        self.last_change_ms = 0.0
        self.faults = list(faults)
        """The faults of the run. One that a message has set off has the name of its type."""
        self._waiting = dict(enumerate(faults))
        self._aims = Aims()
        self._sockets: dict[Fault, Endpoint] = {}
        """The socket of each fault that a `send` has set off."""
        self._rng = cluster.sim.stream("faults")
        self._fired: set[int] = set()
        self._sent_bytes = 0
        self._counts: Counter[str] = Counter()
        self._dead: dict[str, None] = {}
        self._silent: dict[Machine, tuple[float, float]] = {}
        """The start and the end of each machine's latest silence."""
        self._may_die: set[Machine] = set()
        self._doomed: list[Host] = []
        """The victims of permanent faults."""
        self._delayed: dict[Node, Machine] = {}
        """Nodes whose drain overlapped a fault that can delay it."""
        self._disturbed_until_ms = 0.0
        self._drain_deadlines_s: list[float] = []
        self._is_hindered = False
        """A stable node may have been unable to take a copy."""
        self._is_exposed = False
        """A stable node was lost, or another one after a hindrance."""
        if any(fault.after in MESSAGE_EVENTS for fault in faults):
            messages.watch(self._on_message)

    # --- events -------------------------------------------------------------------------------------------------------

    def _later(self, delay_ms: float, action: Callable[[], object]) -> None:
        def run() -> None:
            self.last_change_ms = self._sim.now_ms
            action()

        super()._later(delay_ms, run)

    def on_event(self, event: Event, step: int = 0, where: Process | None = None) -> None:
        for number, fault in list(self._waiting.items()):
            follows = fault.after in ("rerun", "fault") and number > 0
            if fault.after in MESSAGE_EVENTS:
                if event == "fault" and (number == 0 or number - 1 in self._fired):
                    self._aims.arm(number, self._waiting.pop(number))
            elif fault.after == event and (number - 1 in self._fired if follows else fault.step == step):
                del self._waiting[number]
                self._later(fault.delay_ms, partial(self._fire, number, where))
        if event == "start":
            self.on_event("fault")  # A first fault has no predecessor to wait for.

    def on_transfer(self, sender: Process, count: int) -> None:
        """A node has written so many bytes of an object to a socket."""
        before, self._sent_bytes = self._sent_bytes, self._sent_bytes + count
        for fault in list(self._waiting.values()):
            if fault.after == "transfer" and before <= fault.step * 1024 < self._sent_bytes:
                self.on_event("transfer", fault.step, sender)

    def _on_message(self, event: Event, name: str, socket: Endpoint | None) -> None:
        due = self._aims.on_message(event, name)
        for number, fault in due.items():
            self.faults[number] = fault
            if socket is not None:
                self._sockets[fault] = socket
            self._later(fault.delay_ms, partial(self._fire, number, running.thread.process))
        if any(not fault.delay_ms for fault in due.values()):
            sleep(0.0)  # The fault hits first.

    def disarm(self) -> None:
        """Stops all further events from firing a fault."""
        self._waiting.clear()
        self._aims.disarm()

    def _fire(self, number: int, where: Process | None) -> None:
        self.apply(self.faults[number], where)
        self._fired.add(number)
        self.on_event("fault")

    def apply(self, fault: Fault, where: Process | None = None) -> None:
        """Starts a fault now. `where` is the process in which its event happened."""
        self.apply_to(fault, self._node(fault, where), where)

    def apply_to(self, fault: Fault, node: Host | None, where: Process | None = None) -> bool:
        has_victim = super().apply_to(fault, node, where)
        self._counts["stall"] += has_victim and fault.kind in STALLS
        self._counts["outage"] += has_victim and fault.kind in OUTAGES
        self._is_hindered |= has_victim and fault.kind in HINDRANCES
        return has_victim

    def _node(self, fault: Fault, where: Process | None) -> Host | None:
        nodes = self._cluster.nodes
        if fault.target != INVOLVED:
            named = nodes[fault.target % len(nodes)]
            return named if named.running else None
        stored = {each: len(list(node.raylet.store.table.primaries())) for each in nodes if (node := each.running)}
        involved = [each for each in stored if where is not None and each.machine is where.machine]
        return involved[0] if involved else max(stored, key=stored.__getitem__, default=None)

    # --- what happened ------------------------------------------------------------------------------------------------

    def _fenced(self) -> list[tuple[Host, str]]:
        nodes = [(host, node) for host in (*self._cluster.hosts, *self._cluster.abandoned) for node in host.history]
        return [(host, node.info.node_id.hex()) for host, node in nodes for _ in range(1, node.membership.incarnation)]

    def may_be_declared_dead(self, machine: Machine) -> bool:
        return machine in self._may_die

    def false_deaths(self) -> list[str]:
        """Nodes that were declared dead although no fault justified it."""
        excused = {machine.name.partition(".")[0] for machine in self._may_die}
        fenced = [host.name for host, _ in self._fenced()]
        return [f"{name} was declared dead while it was alive" for name in fenced if name not in excused]

    def undeclared_deaths(self) -> list[str]:
        """Nodes that are gone for good, and that the leader still takes for alive."""
        leader = self._cluster.leader() if self._cluster.abandoned else None
        hosting = leader.node.hosting if leader is not None and leader.node is not None else None
        records = hosting.replica.state.store.nodes.values() if hosting is not None else ()
        alive = {record.node_id for record in records if record.state is not NodeState.DEAD}
        return [
            host.name
            for host in self._cluster.abandoned
            if hosting is None or any(node.info.node_id in alive for node in host.history)
        ]

    def summary(self) -> FaultSummary:
        fenced = [node_id for _, node_id in self._fenced()]
        dead = self._dead | dict.fromkeys(self._incomplete_drains())
        counts = self._counts
        hosts = (*self._cluster.hosts, *self._cluster.abandoned)
        memory_kills = sum(node.raylet.memory.kills for host in hosts for node in host.history)
        return FaultSummary(
            worker_kills=counts["worker"] + memory_kills,
            memory_kills=memory_kills,
            node_deaths=len(dead) + len(fenced),
            drains=counts["drain"],
            silences=counts["silence"],
            disk_full=counts["disk"],
            corruptions=counts["corruption"],
            head_faults=counts["head"],
            drain_deadline_s=min(self._drain_deadlines_s, default=0.0),
            dead_nodes=(*dead, *fenced),
            stalls=counts["stall"],
            driver_lost=self.driver_lost,
            outages=counts["outage"] + len(self._incomplete_drains()),
            stable_nodes_served=self._stable_nodes_served(),
            simultaneous=counts["simultaneous"],
        )

    def _stable_nodes_served(self) -> bool:
        """Nodes that are fenced, or whose drains are cut short, may have been lost at any time."""
        incomplete = self._incomplete_drains()
        is_late = self._is_hindered and bool(incomplete)
        return not (self._is_exposed or is_late or self._fenced() or self._counts["corruption"])

    def _note_loss(self, host: Host) -> None:
        assert host.node is not None
        self._dead[host.node.info.node_id.hex()] = None
        self._draining.pop(host, None)
        self._is_exposed |= host.is_stable or self._is_hindered

    def _incomplete_drains(self) -> list[str]:
        """A delayed drain counts as a death, unless the node reports that it has moved everything."""
        return [
            node.info.node_id.hex()
            for node, machine in self._delayed.items()
            if node.raylet.drain.progress.lost != {} or machine in self._may_die
        ]

    def _disturb(self, duration_ms: float) -> None:
        """Notes a fault that can delay a drain."""
        self._disturbed_until_ms = max(self._disturbed_until_ms, self._sim.now_ms + duration_ms)
        self._delayed.update({node: host.machine for host, node in self._draining.items()})

    def _silence(self, machines: Sequence[Machine], duration_ms: float) -> None:
        now_ms = self._sim.now_ms
        survived_ms = self._cluster.config.heartbeat_timeout_ms - TIMEOUT_MARGIN_MS
        self._disturb(duration_ms + RECOVERY_MS)
        for machine in machines:
            self._counts["silence"] += 1
            start_ms, end_ms = self._silent.get(machine, (now_ms, now_ms))
            if now_ms > end_ms + RECOVERY_MS:
                start_ms = now_ms
            self._silent[machine] = start_ms, max(end_ms, now_ms + duration_ms)
            if self._silent[machine][1] - start_ms > survived_ms and machine is not self._cluster.home.machine:
                self._may_die.add(machine)

    # --- permanent faults ---------------------------------------------------------------------------------------------

    def _dooms(self, fault: Fault, host: Host) -> bool:
        """Decides whether the fault is the end of this host."""
        cluster = self._cluster
        if fault.permanent and host not in self._doomed and host is not cluster.home:
            spare = cluster.spare_heads if host.spec.head else cluster.spare_nodes
            spare -= sum(each.spec.head == host.spec.head for each in self._doomed)
            if spare > 0 and cluster.scarce not in (host.spec.resources or ()):
                self._doomed.append(host)
        return fault.permanent and host in self._doomed

    def _fall_silent_for_good(self, host: Host) -> str:
        self._note_loss(host)
        self._silence([host.machine], self._cluster.config.node_timeout_max_ms)
        return self._abandon(host)

    def _abandon(self, host: Host) -> str:
        self._cluster.abandon(host)
        self._sim.note(f"{host.name} will never come back")
        return host.machine.name

    # --- crashes ------------------------------------------------------------------------------------------------------

    def _crash(self, host: Host, fault: Fault, power: bool, replace_machine: bool) -> str:
        self._note_loss(host)
        away_ms = self._cluster.config.node_timeout_max_ms if self._dooms(fault, host) else fault.duration_ms
        if power or host in self._cluster.heads:
            self._disturb(away_ms + RECOVERY_MS)
        self._counts["silence"] += power
        return super()._crash(host, fault, power, replace_machine)

    def _restart(self, host: Host, delay_ms: float, replace_machine: bool) -> None:
        if host in self._doomed:
            self._abandon(host)
        else:
            super()._restart(host, delay_ms, replace_machine)

    def _head(self, fault: Fault) -> Host | None:
        heads = self._cluster.heads
        head = self._cluster.leader() if fault.target == INVOLVED else heads[fault.target % len(heads)]
        return head if head is not None and head.running else None

    def _kill_head(self, fault: Fault, host: Host, where: Process | None) -> str:
        head = self._head(fault)
        if head is None or head is self._cluster.home:
            return ""
        self._counts["head"] += 1
        return self._crash(head, fault, fault.flag, False)

    def _kill_driver(self, fault: Fault, host: Host, where: Process | None) -> Process | None:
        if self.driver is None or not self.driver.alive:
            return None
        self.driver_lost = True
        self.driver.send_signal(SIGKILL)
        return self.driver

    def _kill_driver_node(self, fault: Fault, host: Host, where: Process | None) -> str:
        home = self._cluster.home
        if self.driver is None or self.driver_lost:
            return ""
        self.driver_lost = True
        self._counts["head"] += home in self._cluster.heads
        return self._crash(home, fault, fault.flag, False)

    def _worker(self, fault: Fault, host: Host, where: Process | None) -> Process | None:
        if fault.target == INVOLVED and where is not None and where.alive and where.parent is not None:
            return where
        used = {process for process, core in self._cluster.cores() if core.runtime.job_id}
        workers = [each for each in host.workers() if each in used] or host.workers()
        return workers[fault.other % len(workers)] if workers else None

    def _kill_worker(self, fault: Fault, host: Host, where: Process | None) -> Process | None:
        worker = super()._kill_worker(fault, host, self._worker(fault, host, where))
        self._counts["worker"] += worker is not None
        return worker

    def _kill_fork_server(self, fault: Fault, host: Host, where: Process | None) -> Process | None:
        assert host.process is not None
        server = next((each for each in host.process.children.values() if each.alive), None)
        if server is not None:
            self._counts["worker"] += len(server.children)
            self._disturb(RECOVERY_MS)
            server.send_signal(SIGKILL)
        return server

    # --- drains -------------------------------------------------------------------------------------------------------

    def _begin_drain(self, host: Host, fault: Fault, deadline_s: float) -> bool:
        if host in self._draining:
            return False
        self._dooms(fault, host)
        self._counts["drain"] += 1
        self._drain_deadlines_s.append(deadline_s)
        self._is_hindered |= host.is_stable
        super()._begin_drain(host, fault, deadline_s)
        if self._sim.now_ms < self._disturbed_until_ms:
            self._disturb(0.0)
        return True

    def _sigterm(self, fault: Fault, host: Host, where: Process | None) -> str:
        assert host.process is not None and host.node is not None
        if not self._begin_drain(host, fault, host.node.reactor.config.stop_drain_ms / 2000.0):
            return ""
        others = [*host.process.children.values(), *host.workers()] if fault.flag else []
        for process in (*others, host.process):
            process.send_signal(SIGTERM)
        return host.machine.name + (", all processes" if fault.flag else "")

    # --- mass losses --------------------------------------------------------------------------------------------------

    def _take_away(self, fault: Fault, group: Sequence[Host]) -> None:
        self._counts["outage"] += len(group)
        self._counts["simultaneous"] += max(0, len(group) - 1) * (1 + fault.flag)
        super()._take_away(fault, group)

    def _preempt_group(self, fault: Fault, host: Host, where: Process | None) -> str:
        drains = self._counts["drain"]
        victims = super()._preempt_group(fault, host, where)
        self._counts["simultaneous"] += max(0, self._counts["drain"] - drains - 1)
        self._disturb(NOTICES_MS[fault.other % len(NOTICES_MS)])
        return victims

    _preempt_nodes = _preempt_group

    # --- freezes ------------------------------------------------------------------------------------------------------

    def _freeze_node(self, fault: Fault, host: Host, where: Process | None) -> str:
        if self._dooms(fault, host):
            for process in host.machine.alive():
                process.freeze()
            return self._fall_silent_for_good(host)
        self._silence([host.machine], fault.duration_ms)
        return super()._freeze_node(fault, host, where)

    def _freeze_head(self, fault: Fault, host: Host, where: Process | None) -> str:
        head = self._head(fault)
        if head is None:
            return ""
        self._counts["head"] += 1
        return self._freeze_node(fault, head, where)

    def _freeze_worker(self, fault: Fault, host: Host, where: Process | None) -> Process | None:
        drivers = [process for process, core in self._cluster.cores() if core.runtime.is_driver]
        process = drivers[0] if fault.flag and drivers else self._worker(fault, host, where)
        if process is not None:
            self._disturb(fault.duration_ms)
            self._freeze([process], fault.duration_ms)
        return process

    def _machines(self, fault: Fault, host: Host) -> list[Machine]:
        return [each.machine for each in self._cluster.hosts] if fault.flag else [host.machine]

    def _overload(self, fault: Fault, host: Host, where: Process | None) -> str:
        machines = self._machines(fault, host)
        for machine in machines:
            machine.wake_ms = OVERLOADED_WAKE_MS[fault.other % len(OVERLOADED_WAKE_MS)]
            self._counts["silence"] += machine.wake_ms >= OVERLOADED_WAKE_MS[-1]
            self._later(fault.duration_ms, partial(setattr, machine, "wake_ms", WAKE_MS))
        return names_of(machines)

    # --- the network --------------------------------------------------------------------------------------------------

    def _outage(self, fault: Fault, host: Host, where: Process | None) -> str:
        cluster = self._cluster
        if not fault.flag and self._dooms(fault, host):
            cluster.network.isolate(host.machine)
            return self._fall_silent_for_good(host)
        victims = [host.machine]
        duration_ms = fault.duration_ms
        if fault.flag:
            victims = [each.machine for each in cluster.hosts] if fault.other % 2 else [cluster.home.machine]
            duration_ms = min(duration_ms, HOME_SILENCE_MAX_MS)
        self._silence(victims, duration_ms)
        return self._isolate(victims, duration_ms)

    def _partition(self, fault: Fault, host: Host, where: Process | None) -> str:
        others = [each.machine for each in self._cluster.hosts if each is not host]
        one = host.machine
        other = others[fault.other // 2 % len(others)]
        if fault.other % 2:
            one, other = other, one
        self._silence([one, other], fault.duration_ms)
        self._cut([(one, other)] if fault.flag else [(one, other), (other, one)], fault.duration_ms)
        return f"{one.name} {'->' if fault.flag else '<->'} {other.name}"

    def _latency(self, fault: Fault, host: Host, where: Process | None) -> str:
        machines = self._machines(fault, host)
        delays = self._cluster.network.delays
        for machine in machines:
            delays.append((machine, LATENCIES_MS[fault.other % len(LATENCIES_MS)]))
            self._later(fault.duration_ms, partial(delays.remove, delays[-1]))
        return names_of(machines)

    def _hold(self, fault: Fault, host: Host, where: Process | None) -> str:
        """Each connection is released at a time of its own, so messages overtake each other in random order."""
        cluster = self._cluster
        machine = host.machine
        start_ms = self._sim.now_ms
        end_ms = start_ms + fault.duration_ms
        share = HELD_SHARES[fault.other % len(HELD_SHARES)]
        aimed = self._sockets.get(fault)
        if fault.flag or (aimed is not None and _peer_machine(aimed) is aimed.machine):
            aimed = None
        is_noticed = fault.duration_ms > UNNOTICED_SHARE * cluster.config.node_late_ms
        silent: set[Machine] = set()

        def held_until_ms(end: Endpoint) -> float:
            ends = (end.machine, _peer_machine(end))
            if not (end is aimed if aimed else (fault.flag or machine in ends) and self._rng.random() < share):
                return 0.0
            if is_noticed:
                self._silence([each for each in ends if each not in silent], end_ms - self._sim.now_ms)
                silent.update(ends)
                self._counts["head"] += set(ends) <= {head.machine for head in cluster.heads}
            return end_ms if aimed else self._rng.uniform(self._sim.now_ms, end_ms)

        self._counts["outage"] += is_noticed
        self._is_hindered |= is_noticed
        self._disturb(fault.duration_ms)
        cluster.network.hold(held_until_ms, fault.duration_ms)
        self._later(fault.duration_ms, bool)
        if aimed:
            return f"a connection {aimed.machine.name} -> {_peer_machine(aimed).name}"
        return f"{share:.0%} of {'all connections' if fault.flag else f'the connections of {machine.name}'}"

    def _partial_writes(self, fault: Fault, host: Host, where: Process | None) -> str:
        network = self._cluster.network
        network.fragmentation = PARTIAL_SHARES[fault.other % len(PARTIAL_SHARES)]
        self._later(fault.duration_ms, partial(setattr, network, "fragmentation", 0.0))
        return f"{network.fragmentation:.0%} of all writes"

    # --- memory -------------------------------------------------------------------------------------------------------

    def _memory_full(self, fault: Fault, host: Host, where: Process | None) -> str:
        assert host.node is not None
        machine = host.machine
        monitor = host.node.raylet.memory
        end_ms = self._sim.now_ms + fault.duration_ms
        kills = monitor.kills + MEMORY_KILLS[fault.other % len(MEMORY_KILLS)]
        machine.is_memory_full = lambda: monitor.kills < kills and self._sim.now_ms < end_ms
        if fault.flag:
            machine.process_bytes = LARGE_WORKER_BYTES
        self._later(fault.duration_ms, bool)
        return machine.name

    # --- disks --------------------------------------------------------------------------------------------------------

    def _disk_full(self, fault: Fault, host: Host, where: Process | None) -> str:
        machines = [each.machine for each in self._cluster.nodes] if fault.flag else [host.machine]
        self._disturb(fault.duration_ms)
        self._is_hindered |= any(each.is_stable and each.machine in machines for each in self._cluster.nodes)
        for machine in machines:
            self._counts["disk"] += 1
            machine.disk.full = True
            self._later(fault.duration_ms, partial(setattr, machine.disk, "full", False))
        return names_of(machines)

    def _slow_disk(self, fault: Fault, host: Host, where: Process | None) -> str:
        machines = self._machines(fault, host)
        sync_ms = SLOW_SYNCS_MS[fault.other % len(SLOW_SYNCS_MS)]
        self._disturb(fault.duration_ms)
        for machine in machines:
            machine.disk.throttles_ms.append(sync_ms)
            self._later(fault.duration_ms, partial(machine.disk.throttles_ms.remove, sync_ms))
        return names_of(machines)

    def _corrupt_spill(self, fault: Fault, host: Host, where: Process | None) -> str:
        files = host.machine.files
        paths = [path for path, data in files.items() if "/spill/" in path and data]
        self._counts["corruption"] += len(paths)
        for path in paths:
            if fault.flag:
                del files[path]
            else:
                files[path][len(files[path]) // 2] ^= 1
        return f"{len(paths)} files on {host.machine.name}" if paths else ""


def _peer_machine(end: Endpoint) -> Machine:
    return (end.peer or end).machine
