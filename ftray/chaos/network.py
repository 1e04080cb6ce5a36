"""Network faults: partitions, delay, packet loss and vanished machines.

Role: shell. Faults are published on the board (`board.py`). The processes emulate them (`layer.py`), or they are
applied between the run's namespaces (`layered.py`). The host's network is not touched.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable
from functools import partial

from ftray.chaos.conditions import Condition
from ftray.chaos.firewall import ICMP_ERRORS
from ftray.chaos.injector import Injection, Nemesis, busy_node, head_of, other_nodes, tasks_retried, write_acknowledged
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms
from ftray.cluster_utils import NodeProcess

DELAY_MS = 50.0
LOSS_RATE = 0.1
FLAP_MS = 200.0
SILENT_MS = 2_500.0
"""The minimum absence of a vanished machine. An earlier return would reveal the death before peers detect it."""
SILENT_MS_MAX = 12_000.0
"""A node's machine stays away until its tasks have started elsewhere, or for so long. Its return proves the node's
death, which would hide a recovery that waits for the heartbeat timeout."""
POLL_S = 0.1

Conditions = Callable[[str, str], list[Condition]]
"""Returns the conditions for a victim and its peer."""

FAULTS: dict[str, Conditions] = {
    "cut": lambda name, other: [Condition("cut", name)],
    "mute": lambda name, other: [Condition("cut", name, arriving=False)],
    "deafen": lambda name, other: [Condition("cut", name, leaving=False)],
    "part": lambda name, other: [Condition("cut", name, other)],
    "flap": lambda name, other: [Condition("cut", name)],
    "delay": lambda name, other: [Condition("late", name, amount=DELAY_MS)],
    "lose": lambda name, other: [Condition("lossy", name, amount=LOSS_RATE)],
}
BETWEEN_MACHINES = ("cut", "mute", "deafen", "part", "flap", "vanish", "reject", "lose")
"""The kinds that can be applied between namespaces."""
GROUPS: dict[str, Callable[[FaultContext], list[NodeProcess]]] = {
    "driver-node": lambda context: [context.home],
    "heads": lambda context: [head for head in context.cluster.heads if head is not None],
    "all": lambda context: context.cluster.list_all_nodes(),
}
"""Targets that involve no choice of a victim."""
NO_BOARD = "this cluster was started without the fault layer (all_faults=True)"


def _node(context: FaultContext, conditions: Conditions) -> Injection | str:
    others = other_nodes(context)
    if not others:
        return "there was no node except the driver's"
    node = context.rng.choice(others)
    nearest = context.rng.choice([other for other in (*others, context.home) if other is not node])
    return _held(context, node, nearest, conditions, f"node {node.node_id[:6]}")


def _head(context: FaultContext, conditions: Conditions, leads: bool) -> Injection | str:
    found = head_of(context, leads)
    if isinstance(found, str):
        return found
    index, head = found
    nearest = next((other for other in context.cluster.heads if other not in (None, head)), context.home)
    assert nearest is not None
    made = _held(context, head, nearest, conditions, f"head {index}")
    if leads and not isinstance(made, str):
        made.recovered = write_acknowledged(context, clock_ms())  # the head was reachable until now
    return made


def _held(
    context: FaultContext, process: NodeProcess, nearest: NodeProcess, conditions: Conditions, victim: str
) -> Injection | str:
    board = context.board
    if board is None:
        return NO_BOARD
    held = conditions(process.name, nearest.name)
    hit = [process.pid, *(nearest.pid for each in held if each.other)]  # either may be declared dead
    at_ms = clock_ms()
    board.hold(process.name, held)
    hold = partial(board.hold, process.name)
    end = _flapping(context, hold, held) if conditions is FAULTS["flap"] else partial(hold, [])
    return Injection(f"{victim} (process {process.pid})", hit, at_ms, end)


def _group(target: str, context: FaultContext, conditions: Conditions) -> Injection | str:
    board, members = context.board, GROUPS[target](context)
    if board is None:
        return NO_BOARD
    at_ms, key = clock_ms(), object()
    board.hold(key, [condition for member in members for condition in conditions(member.name, "")])
    victims = ", ".join(member.name for member in members)
    return Injection(victims, [member.pid for member in members], at_ms, partial(board.hold, key, []))


def _reject(hit: Callable[[FaultContext, Conditions], Injection | str], context: FaultContext) -> Injection | str:
    error = context.rng.choice(sorted(ICMP_ERRORS))
    made = hit(context, lambda name, other: [Condition("cut", name, icmp=error)])
    if not isinstance(made, str):
        made.victim += f", with {error}"
    return made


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


def _vanish_node(context: FaultContext) -> Injection | str:
    """Kills a node silently: no connection is closed, and its address does not respond."""
    board = context.board
    if board is None:
        return NO_BOARD
    found = busy_node(context)
    if isinstance(found, str):
        return found
    node, workers = found
    at_ms = clock_ms()
    board.hold(node.name, [Condition("cut", node.name)])
    context.kill(node.pid)
    recovered = tasks_retried(context, workers, at_ms, unheard=True)

    def come_back() -> None:
        context.replace_node(node)
        _wait_until(at_ms + SILENT_MS)
        _wait_while(context, lambda: bool(context.tasks_of(workers)) and not recovered(), at_ms + SILENT_MS_MAX)
        board.hold(node.name, [])
        _wait_while(context, lambda: _counts_as_alive(context, node), clock_ms() + SILENT_MS_MAX)

    victim = f"node {node.node_id[:6]} (process {node.pid})"
    return Injection(victim, [node.pid], at_ms, restored=context.again(come_back), recovered=recovered, workers=workers)


def _vanish_head(context: FaultContext) -> Injection | str:
    board = context.board
    if board is None:
        return NO_BOARD
    found = head_of(context, leads=True)
    if isinstance(found, str):
        return found
    index, head = found
    at_ms = clock_ms()
    board.hold(head.name, [Condition("cut", head.name)])
    context.kill(head.pid)
    recovered = write_acknowledged(context, clock_ms())  # the head was reachable until now

    def come_back() -> None:
        _wait_until(at_ms + SILENT_MS)
        board.hold(head.name, [])
        context.restart_heads([index])

    victim = f"head {index} (process {head.pid})"
    return Injection(victim, [head.pid], at_ms, restored=context.again(come_back), recovered=recovered)


def _wait_until(at_ms: float) -> None:
    time.sleep(max(0.0, at_ms - clock_ms()) / 1000)


def _wait_while(context: FaultContext, holds: Callable[[], bool], deadline_ms: float) -> None:
    while not context.over and clock_ms() < deadline_ms and holds():
        time.sleep(POLL_S)


def _counts_as_alive(context: FaultContext, node: NodeProcess) -> bool:
    """Also true if that is unknown, because the asked node or the heads do not answer."""
    tables = (context.ask(context.home, "status") or {}).get("gcs")
    return tables is None or any(row["pid"] == node.pid and row["state"] != "DEAD" for row in tables["nodes"])


def _on_nodes(conditions: Conditions) -> Nemesis:
    return lambda context: _node(context, conditions)


def _on_heads(conditions: Conditions, leads: bool) -> Nemesis:
    return lambda context: _head(context, conditions, leads)


NETWORK: dict[tuple[str, str], Nemesis] = {
    **{(kind, "node"): _on_nodes(conditions) for kind, conditions in FAULTS.items()},
    **{(kind, "leader"): _on_heads(conditions, leads=True) for kind, conditions in FAULTS.items()},
    **{(kind, each): partial(_group, each, conditions=FAULTS[kind]) for kind in ("cut", "lose") for each in GROUPS},
    **{("reject", each): partial(_reject, partial(_group, each)) for each in GROUPS},
    ("reject", "node"): partial(_reject, _node),
    ("cut", "follower"): _on_heads(FAULTS["cut"], leads=False),
    ("vanish", "node"): _vanish_node,
    ("vanish", "leader"): _vanish_head,
}
