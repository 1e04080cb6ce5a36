"""Applies faults to a simulated cluster, and ends them.

Role: shell, the simulated back end of `chaos/faults.py`. Each kind of fault is a method of that name, which returns its
victim. A node that is lost comes back after `duration_ms` with the same resources. A fault's `other` selects the
deadline of a drain, the size of a group, and the notice of a preemption.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from signal import SIGKILL, SIGTERM

from msgspec.structs import replace

from ftray.base.config import Config
from ftray.base.wire.handshake import ROLE_TOOL
from ftray.base.wire.messages import Message, ToolReply
from ftray.base.wire.node_queries import StartDrain
from ftray.base.wire.queries import tool_query
from ftray.base.wire.reactor import Link, Reactor
from ftray.chaos.faults import Fault
from ftray.raylet.node import Node
from ftray.sim.cluster.nodes import Host, SimCluster
from ftray.sim.kernel.network import Direction
from ftray.sim.kernel.processes import Machine, Process

DRAIN_DEADLINES_S = (0.0, 0.05, 1.0, 1.0, 5.0, 5.0)
NOTICES_MS = (2_000.0, 500.0, 50.0, 5.0)
POLL_MS = 20.0


class Injector:
    """Starts faults, and counts those that have not ended."""

    def __init__(self, cluster: SimCluster) -> None:
        self.active = 0
        """Faults that are about to fire or have not ended."""
        self._cluster = cluster
        self._sim = cluster.sim
        self._draining: dict[Host, Node] = {}

    def _later(self, delay_ms: float, action: Callable[[], object]) -> None:
        def run() -> None:
            self.active -= 1
            action()

        self.active += 1
        self._sim.later(delay_ms, run)

    def apply_to(self, fault: Fault, node: Host | None, where: Process | None = None) -> bool:
        """Starts a fault now, and returns whether it had a victim. `where` is the process that set it off."""
        action: Callable[[Fault, Host, Process | None], object] = getattr(self, f"_{fault.kind}")
        victim = None if node is None else action(fault, node, where)
        self._sim.note(f"FAULT {fault}: {victim or 'skipped, there is no victim'}")
        return bool(victim)

    # --- crashes ------------------------------------------------------------------------------------------------------

    def _crash(self, host: Host, fault: Fault, power: bool, replace_machine: bool) -> str:
        assert host.process is not None
        self._draining.pop(host, None)
        if power:
            host.machine.power_off()
        else:
            host.process.send_signal(SIGKILL)
        self._restart(host, fault.duration_ms, replace_machine)
        return host.machine.name

    def _restart(self, host: Host, delay_ms: float, replace_machine: bool) -> None:
        """Starts the node again, so long after its process has gone."""
        process = host.process
        assert process is not None
        if host.machine.processes.get(process.pid) is process:
            self._later(1.0, partial(self._restart, host, delay_ms, replace_machine))
        else:
            self._later(delay_ms, partial(host.start, replace_machine))

    def _kill_node(self, fault: Fault, host: Host, where: Process | None) -> str:
        return self._crash(host, fault, False, fault.flag)

    def _power_loss(self, fault: Fault, host: Host, where: Process | None) -> str:
        return self._crash(host, fault, True, fault.flag)

    def _kill_worker(self, fault: Fault, host: Host, where: Process | None) -> Process | None:
        if where is not None:
            where.send_signal(SIGKILL)
        return where

    # --- drains -------------------------------------------------------------------------------------------------------

    def _begin_drain(self, host: Host, fault: Fault, deadline_s: float) -> bool:
        assert host.node is not None
        if host in self._draining:
            return False
        self._draining[host] = host.node
        host.expects_exit = True
        self._await_drain(host, host.process, fault)
        return True

    def _await_drain(self, host: Host, process: Process | None, fault: Fault) -> None:
        if host not in self._draining or process is None or host.process is not process:
            return  # It was killed meanwhile, or refused to drain.
        if process.alive:
            self._later(POLL_MS, partial(self._await_drain, host, process, fault))
        else:
            del self._draining[host]
            self._restart(host, fault.duration_ms, False)

    def _drain(self, fault: Fault, host: Host, where: Process | None) -> str:
        deadline_s = DRAIN_DEADLINES_S[fault.other % len(DRAIN_DEADLINES_S)]
        if not self._begin_drain(host, fault, deadline_s):
            return ""
        host.machine.spawn("cli", partial(self._request_drain, host, self._draining[host], deadline_s))
        return f"{host.machine.name}, with a deadline of {deadline_s:g} s"

    def _request_drain(self, host: Host, node: Node, deadline_s: float) -> None:
        """What `ftray drain` does."""
        if host.running is not node:  # it was killed while this command was frozen
            return
        answer = _Answer()
        reactor = Reactor(Config(), node.info.token, node.info.cluster_id)
        try:
            link = reactor.connect(node.info.raylet_endpoint, ROLE_TOOL, answer, answer.on_open)
        except OSError:
            return
        link.send(tool_query(1, StartDrain(deadline_s)))
        while not answer.done:
            reactor.poll(min(reactor.next_timer_s(), 1.0))
        if answer.error:
            self._sim.note(f"{host.name} refused to drain: {answer.error}")
            if self._draining.get(host) is node:
                del self._draining[host]

    # --- mass losses --------------------------------------------------------------------------------------------------

    def group_of(self, fault: Fault, host: Host) -> list[Host]:
        """The victims of a mass loss. `host` is the first, unless it is stable."""
        nodes = self._cluster.nodes
        first = nodes.index(host) if host in nodes else 0
        group = [each for each in (*nodes[first:], *nodes[:first]) if each.running and not each.is_stable]
        return group if fault.kind.target == "nodes" else group[: 2 + fault.other // 8 % max(1, len(group) - 2)]

    def _take_away(self, fault: Fault, group: Sequence[Host]) -> None:
        for host in group:
            self._crash(host, fault, fault.flag, True)

    def _kill_group(self, fault: Fault, host: Host, where: Process | None) -> str:
        group = self.group_of(fault, host)
        names = names_of([each.machine for each in group])
        self._take_away(fault, group)
        return names

    def _preempt_group(self, fault: Fault, host: Host, where: Process | None) -> str:
        """The notice is SIGTERM or a request to drain. No replacement starts before it has run out."""
        group = self.group_of(fault, host)
        notice_ms = NOTICES_MS[fault.other % len(NOTICES_MS)]
        drain = replace(fault, duration_ms=notice_ms + fault.duration_ms)
        nodes = {each: node for each in group if (node := each.running) is not None}
        warned = [each for each in group if self._begin_drain(each, drain, notice_ms / 1000.0)]
        for each in warned:
            if fault.other // len(NOTICES_MS) % 2:
                each.machine.spawn("cli", partial(self._request_drain, each, nodes[each], notice_ms / 1000.0))
            elif each.process is not None:
                each.process.send_signal(SIGTERM)

        def end() -> None:
            self._take_away(fault, [x for x in group if x.running is nodes[x] and x in self._cluster.nodes])

        self._later(notice_ms, end)
        return names_of([each.machine for each in group]) + f", with a notice of {notice_ms:g} ms" * bool(group)

    _kill_nodes = _kill_group
    _preempt_nodes = _preempt_group

    # --- freezes and outages ------------------------------------------------------------------------------------------

    def _freeze(self, processes: Sequence[Process], duration_ms: float) -> None:
        for process in processes:
            process.freeze()
            self._later(duration_ms, process.thaw)

    def _freeze_node(self, fault: Fault, host: Host, where: Process | None) -> str:
        self._freeze(host.machine.alive(), fault.duration_ms)
        return host.machine.name

    def _cut(self, directions: list[Direction], duration_ms: float) -> None:
        self._cluster.network.cut(directions)
        self._later(duration_ms, partial(self._cluster.network.heal, directions))

    def _isolate(self, victims: Sequence[Machine], duration_ms: float) -> str:
        machines = self._cluster.machines
        pairs = [(a, b) for a in machines for b in machines if a is not b]
        self._cut([(a, b) for a, b in pairs if a in victims or b in victims], duration_ms)
        return names_of(victims)

    def _outage(self, fault: Fault, host: Host, where: Process | None) -> str:
        return self._isolate([host.machine], fault.duration_ms)


class _Answer:
    """Waits for the reply to one query."""

    def __init__(self) -> None:
        self.done = self.asked = False
        self.error = ""

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, ToolReply):
            self.done = True
            self.error = message.error

    def on_open(self, link: Link) -> None:
        self.asked = True

    def on_closed(self, link: Link, reason: str) -> None:
        self.done = True
        if not self.asked:  # The node was frozen for longer than a handshake may take.
            self.error = reason


def names_of(machines: Sequence[Machine]) -> str:
    return ", ".join(machine.name for machine in machines)
