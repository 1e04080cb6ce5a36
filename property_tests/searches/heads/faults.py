"""Fault schedules: drawn from a seed, applied to a world.

Role: shell without I/O; it decides which fault happens when. A fault targets a number or the current leader, and has
its own duration, so it can be removed or changed independently of the others. Schedules may also come from hypothesis
(`strategies.py`) or from a file (`schedules.py`).

Rules
- Only one disk is emptied or damaged until its head is replaced: more could legitimately lose data.
- Every fault ends after its duration, or at once when the world ends all faults.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from ftray.sim.kernel.disk import FSYNC_MS
from ftray.sim.kernel.network import Direction
from ftray.sim.kernel.processes import Machine
from property_tests.searches.heads.network import between

if TYPE_CHECKING:
    from property_tests.searches.heads.head import Head
    from property_tests.searches.heads.world import World

KINDS: dict[str, tuple[tuple[str, int], ...]] = {
    "crash": (("kill", 6), ("power", 4), ("power_all", 2), ("stop", 2), ("kill_client", 1)),
    "freeze": (("freeze", 4), ("freeze_client", 1)),
    "cut": (("cut", 3), ("one_way", 3), ("partial", 3), ("split", 3), ("cut_client", 2), ("slow", 3),
            ("slow_pair", 3), ("break", 2)),
    "disk": (
        ("full", 2), ("slow_sync", 2), ("fail_sync", 1), ("crash_in_sync", 4), ("flip", 1), ("lose_disk", 1),
        ("compact", 2),
    ),
    "clock": (("jump", 2), ("rate", 2)),
    "lag": (("latency", 1), ("slow_disk", 1), ("loss", 1)),
    "outage": (("outage", 1),),
}  # fmt: skip
"""The selectable fault groups, each with its faults and weights."""

LAGS = tuple(name for name, _ in KINDS["lag"])
LEADER = -1
LASTING = 10
"""Faults of the kinds `lag` and `outage` last this multiple of their duration."""
ROUND_TRIP_MAX_MS = 200.0
SYNC_MAX_MS = 600.0
LOSS_MAX = 0.1
OUTAGE_MAX_MS = 8_000.0
OUTAGE_RECOVERY_MS = 3_000.0
KILL_IN_SYNC = 0.4
"""The share of crashes in a sync that kill only the process, not the machine."""


@dataclass(frozen=True)
class Fault:
    """One fault."""

    number: int
    at_ms: float
    """Relative to the start of the fault phase."""
    kind: str
    target: int
    """A head's number, or LEADER; a client's number for client faults."""
    other: int
    duration_ms: float
    amount: float
    flag: bool

    def __str__(self) -> str:
        target = "the leader" if self.target == LEADER else f"number {self.target}"
        return f"fault {self.number}: {self.kind} of {target} at {self.at_ms:.0f} ms for {self.duration_ms:.0f} ms"


def schedule(rng: random.Random, kinds: Iterable[str], heads: int, clients: int, length_ms: float) -> list[Fault]:
    """Draws a schedule, with a random fault rate."""
    kinds = [kind for kind in KINDS if kind in set(kinds)]
    choices = [each for kind in kinds for each in KINDS[kind]]
    if not choices:
        return []
    names = [name for name, _ in choices]
    weights = [weight for _, weight in choices]
    pause_ms = rng.choice((100.0, 250.0, 600.0))
    faults: list[Fault] = []
    at_ms = 0.0
    while True:
        at_ms += rng.expovariate(1 / pause_ms)
        if at_ms >= length_ms:
            return faults
        (kind,) = rng.choices(names, weights)
        target = LEADER if rng.random() < 0.35 else rng.randrange(heads)
        if kind.endswith("_client"):
            target = rng.randrange(clients) if clients else 0
        duration_ms = rng.choice((rng.uniform(10, 100), rng.uniform(50, 700), rng.uniform(300, 1500)))
        faults.append(
            Fault(len(faults), at_ms, kind, target, rng.randrange(heads), duration_ms, rng.random(), rng.random() < 0.5)
        )


def apply(world: World, fault: Fault) -> None:
    """Starts a fault and schedules its end."""
    kind = fault.kind
    if kind.endswith("_client"):
        _of_client(world, fault)
        return
    if kind == "outage":
        _outage(world, fault)
        return
    head = world.leader_or(fault.target)
    world.sim.note(f"{fault} -> {head.name}")
    others: list[Machine] = [each for each in world.heads if each is not head]
    if kind in ("kill", "power"):
        head.crash(power=kind == "power")
        world.restart_at(head, fault.duration_ms)
    elif kind == "power_all":
        for each in world.heads:
            each.crash(power=True)
            world.restart_at(each, fault.duration_ms * (0.2 + 0.8 * fault.amount))
    elif kind == "stop":
        head.resign()
        world.until(fault.duration_ms + 200.0, partial(_stopped, world, head, head.life))
    elif kind == "freeze":
        head.freeze()
        world.until(fault.duration_ms, head.thaw)
    elif kind in ("cut", "one_way", "partial"):
        _cut(world, fault, head, others)
    elif kind == "split":
        _split(world, fault, head, others)
    elif kind in ("slow", "slow_pair"):
        _slow(world, fault, head, others)
    elif kind in LAGS:
        _lag(world, fault, head)
    elif kind == "break":
        _break(world, fault, head, others)
    elif kind == "compact":
        head.compact()
    elif kind == "jump":
        head.jump_clock((fault.amount - 0.4) * 1500.0)
    elif kind == "rate":
        head.set_clock_rate(0.6 + 0.9 * fault.amount)
        world.until(fault.duration_ms * 3, partial(head.set_clock_rate, 1.0))
    else:
        _of_disk(world, fault, head)


def _break(world: World, fault: Fault, head: Head, others: list[Machine]) -> None:
    """Breaks a head's connections with all other heads and all clients, or with one other head."""
    peers = [*others, *world.clients] if fault.flag else [world.heads[fault.other]]
    world.network.reset(between([head], peers))


def _stopped(world: World, head: Head, life: int) -> None:
    if head.life == life:
        head.crash(why="it did not stop in time")


def _of_client(world: World, fault: Fault) -> None:
    if not world.clients:
        return
    client = world.clients[fault.target]
    world.sim.note(f"{fault} -> {client.name}")
    if fault.kind == "kill_client":
        client.crash(power=fault.flag)
        world.restart_at(client, fault.duration_ms)
    elif fault.kind == "freeze_client":
        client.freeze()
        world.until(fault.duration_ms, client.thaw)
    else:
        directions = between([client], [world.heads[fault.other]])
        if fault.flag:
            directions = directions[: 1 + (fault.amount < 0.5)]
        _cut_now(world, directions, fault)


def _outage(world: World, fault: Fault) -> None:
    """Cuts off one node (`amount` selects it), or every machine (`flag`, with the leader as target).

    No node may be declared dead for it. So it is left out if it would extend a silence that has another cause.
    """
    nodes = [world.home, *world.nodes]
    now_ms = world.sim.now_ms
    everything = fault.flag and fault.target == LEADER
    victims = nodes if everything else [nodes[int(fault.amount * len(nodes)) % len(nodes)]]
    if any(node.frozen or now_ms < node.spared_until_ms for node in victims):
        return
    duration_ms = min(fault.duration_ms * LASTING, OUTAGE_MAX_MS)
    world.sim.note(f"{fault} -> {'every machine' if everything else victims[0].name}")
    for node in victims:
        node.spared_until_ms = now_ms + duration_ms + OUTAGE_RECOVERY_MS
    machines = world.sim.machines
    directions = list(dict.fromkeys(between(machines if everything else victims, machines)))
    world.network.cut(directions)
    world.until(duration_ms, lambda: world.network.heal(directions, broken=fault.other > 0))


def _cut(world: World, fault: Fault, head: Head, others: list[Machine]) -> None:
    if fault.kind == "cut":
        if fault.flag:  # and from all clients, or from some
            others += world.clients[:: 1 + (fault.amount < 0.7)]
        directions = between([head], others)
    elif fault.kind == "one_way":
        directions = [(head, each) if fault.flag else (each, head) for each in others]
    else:
        directions = between([head], [others[fault.other % len(others)]] if others else [])
    _cut_now(world, directions, fault)


def _split(world: World, fault: Fault, head: Head, others: list[Machine]) -> None:
    """Splits the heads in two, the target in the minority. Clients are on one side, or reach both."""
    first = fault.other % max(1, len(others))
    others = others[first:] + others[:first]
    size = int(fault.amount * 10) % max(1, (len(others) + 1) // 2)
    inside = [head, *others[:size]]
    outside = others[size:]
    if fault.flag:
        inside += world.clients[::2]
        outside += world.clients[1::2]
    _cut_now(world, between(inside, outside), fault)


def _cut_now(world: World, directions: list[Direction], fault: Fault) -> None:
    world.network.cut(directions)
    world.until(fault.duration_ms, lambda: world.network.heal(directions, broken=fault.amount < 0.4))


def _slow(world: World, fault: Fault, head: Head, others: list[Machine]) -> None:
    if fault.flag and others:
        others = [others[fault.other % len(others)]]
    directions: list[Direction] = [(head, each) for each in others]
    if fault.kind == "slow_pair" and others:
        directions = between([head], [others[fault.other % len(others)]])
    extra_ms = {
        direction: 20.0 + 1500.0 * (fault.amount * (1.6 * number + 1.0) % 1.0) ** 2
        for number, direction in enumerate(directions)
    }
    slow = world.network.slow
    for direction, ms in extra_ms.items():
        slow.setdefault(direction, []).append(ms)

    def end() -> None:
        for direction, ms in extra_ms.items():
            slow[direction].remove(ms)

    world.until(fault.duration_ms * 2, end)


def _lag(world: World, fault: Fault, head: Head) -> None:
    """Lasting slowness, under which the cluster has to keep serving."""

    def add[T](values: list[T], value: T) -> None:
        values.append(value)
        world.until(fault.duration_ms * LASTING, partial(values.remove, value))

    for each in world.heads if fault.flag else [head]:
        if fault.kind == "latency":
            add(world.network.latencies, (each, fault.amount * ROUND_TRIP_MAX_MS))
        elif fault.kind == "loss":
            add(world.network.losses, (each, fault.amount * LOSS_MAX))
        else:
            add(each.disk.throttles_ms, fault.amount * SYNC_MAX_MS)


def _of_disk(world: World, fault: Fault, head: Head) -> None:
    disk = head.disk
    if fault.kind == "full":
        disk.full = True
        world.until(fault.duration_ms, partial(setattr, disk, "full", False))
    elif fault.kind == "slow_sync":
        disk.fsync_ms = (2.0, 10.0 + 60.0 * fault.amount)
        world.until(fault.duration_ms, partial(setattr, disk, "fsync_ms", FSYNC_MS))
    elif fault.kind == "fail_sync":
        disk.fail_sync = True
        head.may_fail = True
    elif fault.kind == "crash_in_sync":
        disk.crash_in_sync = fault.flag
        disk.kill_in_sync = fault.amount < KILL_IN_SYNC
    elif fault.kind == "flip":
        if world.may_damage(head):
            head.crash(power=fault.flag)
            if disk.flip_bit():
                world.sim.note(f"a bit of {head.name}'s journal flips")
                head.damaged = True
                world.damaged = head
            world.restart_at(head, fault.duration_ms)
    elif fault.kind == "lose_disk" and world.may_damage(head):
        head.crash(power=True)
        head.empty()
        world.damaged = head
        world.restart_at(head, fault.duration_ms)
