"""Network faults: partitions, delay, packet loss and vanished machines.

Role: shell. Faults are published on the board (`board.py`). The processes emulate them (`layer.py`), or they are
applied between the run's namespaces (`chaos/harness/namespaces.py`). The host's network is not touched.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable
from functools import partial

from ftray.base.wire.node_queries import GetStatus
from ftray.chaos.conditions import ICMP_ERRORS, Condition
from ftray.chaos.faults import FaultKind
from ftray.chaos.injector import Injection, Victim, board_of, other_nodes, tasks_retried, victim_of, write_acknowledged
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms
from ftray.cluster_utils import NodeProcess

DELAY_MS = 50.0
LOSS_RATE = 0.1
FLAP_MS = 200.0
SILENT_MS = 2_500.0
"""The minimum absence of a vanished machine. An earlier return would reveal the death before peers detect it."""
SILENT_MS_MAX = 12_000.0
"""The longest that a node's machine stays away while its tasks have not started elsewhere. Its return proves the node's
death, which would hide a recovery that waits for the heartbeat timeout."""
POLL_S = 0.1

CONDITIONS: dict[str, Callable[[str, str, str], Condition]] = {
    "cut": lambda name, peer, icmp: Condition("cut", name),
    "reject": lambda name, peer, icmp: Condition("cut", name, icmp=icmp),
    "mute": lambda name, peer, icmp: Condition("cut", name, arriving=False),
    "deafen": lambda name, peer, icmp: Condition("cut", name, leaving=False),
    "part": lambda name, peer, icmp: Condition("cut", name, peer),
    "flap": lambda name, peer, icmp: Condition("cut", name),
    "delay": lambda name, peer, icmp: Condition("late", name, amount=DELAY_MS),
    "lose": lambda name, peer, icmp: Condition("lossy", name, amount=LOSS_RATE),
}
"""For each action, the function that builds its condition from a victim, its nearest peer, and an ICMP error."""
BETWEEN_MACHINES = ("cut", "mute", "deafen", "part", "flap", "vanish", "reject", "lose")
"""The kinds that can be applied between namespaces."""
GROUPS: dict[str, Callable[[FaultContext], list[NodeProcess]]] = {
    "driver-node": lambda context: [context.home],
    "heads": lambda context: [head for head in context.cluster.heads if head is not None],
    "all": lambda context: context.cluster.list_all_nodes(),
}
"""Targets that involve no choice of a victim."""


def disturb(context: FaultContext, kind: FaultKind) -> Injection:
    """Starts a lasting fault of the network."""
    board = board_of(context)
    icmp = context.rng.choice(ICMP_ERRORS) if kind.action == "reject" else ""
    condition = CONDITIONS[kind.action]
    if kind.target in GROUPS:
        members = GROUPS[kind.target](context)
        at_ms = clock_ms()
        hold = partial(board.hold, object())
        hold([condition(member.name, "", icmp) for member in members])
        made = Injection(", ".join(x.name for x in members), [x.pid for x in members], at_ms, partial(hold, []))
    else:
        victim = victim_of(context, kind)
        nearest = _nearest(context, victim)
        at_ms = clock_ms()
        hold = partial(board.hold, victim.process.name)
        hold(held := [condition(victim.process.name, nearest.name, icmp)])
        end = _flapping(context, hold, held) if kind.action == "flap" else partial(hold, [])
        made = victim.hit(context, at_ms, end)
        made.pids += [nearest.pid] if held[0].other else []  # either may be declared dead
        if victim.leads:  # it was reachable until now
            made.recovered = write_acknowledged(context, clock_ms())
    made.victim += f", with {icmp}" if icmp else ""
    return made


def _nearest(context: FaultContext, victim: Victim) -> NodeProcess:
    """Another node, or for a head another head."""
    if victim.head is None:
        return context.rng.choice([x for x in (*other_nodes(context), context.home) if x is not victim.process])
    return next((x for x in context.cluster.heads if x is not None and x is not victim.process), context.home)


def _flapping(
    context: FaultContext, hold: Callable[[list[Condition]], None], held: list[Condition]
) -> Callable[[], None]:
    """Turns the conditions off and on repeatedly. Returns a function that stops this."""
    over = threading.Event()

    def flap() -> None:
        for now in itertools.cycle(([], held)):
            if over.wait(FLAP_MS / 1000) or context.over:
                break
            hold(now)
        hold([])

    thread = context.again(flap)

    def end() -> None:
        over.set()
        thread.join()

    return end


def vanish(context: FaultContext, kind: FaultKind) -> Injection:
    """Kills a node or the leader silently: no connection is closed, and its address does not respond."""
    board = board_of(context)
    victim = victim_of(context, kind, busy=True)
    node = victim.process
    workers = victim.workers
    at_ms = clock_ms()
    board.hold(node.name, [Condition("cut", node.name)])
    context.kill(node.pid)
    if victim.leads:  # it was reachable until now
        recovered = write_acknowledged(context, clock_ms())
    else:
        recovered = tasks_retried(context, workers, at_ms, unheard=True)

    def replace_node() -> None:
        context.replace_node(node)
        _wait_until(at_ms + SILENT_MS)
        _wait_while(context, lambda: bool(context.tasks_of(workers)) and not recovered(), at_ms + SILENT_MS_MAX)
        board.hold(node.name, [])
        _wait_while(context, lambda: _counts_as_alive(context, node), clock_ms() + SILENT_MS_MAX)

    def restart_head(index: int) -> None:
        _wait_until(at_ms + SILENT_MS)
        board.hold(node.name, [])
        context.restart_heads([index])

    restore = replace_node if victim.head is None else partial(restart_head, victim.head)
    made = victim.hit(context, at_ms, restore=restore)
    made.recovered = recovered
    return made


def _wait_until(at_ms: float) -> None:
    time.sleep(max(0.0, at_ms - clock_ms()) / 1000)


def _wait_while(context: FaultContext, holds: Callable[[], bool], deadline_ms: float) -> None:
    while not context.over and clock_ms() < deadline_ms and holds():
        time.sleep(POLL_S)


def _counts_as_alive(context: FaultContext, node: NodeProcess) -> bool:
    """Whether the cluster counts a node as alive. This is also true if that is unknown, because the asked node or the
    heads do not answer."""
    status = context.ask(context.home, GetStatus())
    tables = None if status is None else status["gcs"]
    return tables is None or any(row["pid"] == node.pid and row["state"] != "DEAD" for row in tables["nodes"])
