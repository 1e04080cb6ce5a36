"""A scenario: the cluster, the program and the faults of one run, drawn from a seed or read from a file.

Role: plain data, and the random choices that make it.

Each part has a random stream of its own, so a new choice leaves the others as they were. Most seeds are *swarm* seeds:
each variation of the usual scenario is on in some of them and off in the others. A mix of everything in each seed would
seldom reach a state that needs much of one thing and none of another.
"""

from __future__ import annotations

import random

import msgspec
from msgspec.structs import replace

from chaos.programs import (
    Program,
    Shape,
    draw_program,
    transfers_stream,
    with_cached_puts,
    with_concurrency_groups,
    with_hungry_tasks,
    with_progress,
    with_progress_loops,
    with_retry_delays,
)
from chaos.programs.billing import with_billing
from chaos.programs.consumptions import with_consumption
from chaos.programs.drills import with_drill
from chaos.programs.inferences import with_inference
from chaos.programs.purchases import settings_for, with_purchase
from chaos.programs.relays import with_relay
from chaos.programs.shuffles import with_shuffle
from chaos.programs.steps import Actor, Call, Drop
from chaos.programs.surveys import with_survey
from chaos.programs.timings import with_timing
from ftray.chaos.faults import Fault, FaultKind
from property_tests.searches.cluster import fault_drawing
from property_tests.searches.cluster.fault_drawing import AFTER_DRAIN_MS, GROUPS
from property_tests.searches.cluster.layout import Layout, Market
from property_tests.searches.cluster.settings import draw_inline_bytes, draw_settings

VERSION = 1
DURABLE_SHARE = 0.75
CHECKPOINTS_SHARE = 0.2
AIMED_SHARE = 0.6
"""The share of durable programs that get a crash that is aimed at an owner or a durable actor. Half of them get no
other fault."""
AT_ACCOUNTS_SHARE = 0.9
"""The share of programs with transfers that get faults that are aimed at accounts. Most of them get no other fault."""
AT_SAVES_SHARE = 0.7
AT_DRILL_SHARE = 0.4
SURVEY_DELAYS_MS = (0.05, 30.0)
"""The fault comes before or just after the reply to the odd call."""
RELAY_DELAYS_MS = (0.02, 5.0)
"""The fault comes while items still flow."""
QUEUE_DELAYS_MS = (0.02, 60.0)
"""The fault comes in a block, between two, or after the last one."""
MEMORY_PERIOD_MS = 5
"""Most calls would end between two polls of the usual period."""
SWARM_SHARE = 0.85
VARIATION_SHARES = {
    "settings": 0.6, "kinds": 0.5, "messages": 0.45, "holds": 0.35, "memory": 0.08, "permanent": 0.3, "driver": 0.12,
    "concurrency": 0.5, "cycles": 0.3, "hungry": 0.12, "spot": 0.25, "progress": 0.2, "drill": 0.15,
    "purchase": 0.25,
    "billing": 0.15, "shuffle": 0.25, "delays": 0.25, "cached": 0.3, "survey": 0.12, "relay": 0.1, "inference": 0.12,
    "consumption": 0.12, "timing": 0.2,
}  # fmt: skip
"""The share of swarm seeds that have each variation."""
Variations = dict[str, random.Random]
"""The variations that a seed has, each with its random stream."""


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Everything that decides a run. The seed still decides all delays and the order of threads."""

    version: int = VERSION
    seed: int
    layout: Layout
    faults: tuple[Fault, ...]
    program: Program


class Choices(msgspec.Struct, frozen=True, kw_only=True):
    """What is not left to the seed."""

    heads: int | None = None
    nodes: int | None = None
    calls: int | None = None
    groups: tuple[str, ...] = tuple(GROUPS)
    durable: bool | None = None
    transfers: bool | None = None
    """Whether programs have transfers between accounts. Only durable programs have them, so True makes all programs
    durable."""
    swarm: bool | None = None
    spot: bool | None = None


def draw_scenario(seed: int, choices: Choices) -> Scenario:
    """Draws a cluster, a program and faults. Each variation draws from a random stream of its own."""
    varied = _draw_variations(seed, choices)
    shape, layout = _draw_cluster(seed, choices, varied)
    durability = random.Random(f"{seed}/durability")
    durable = durability.random() < DURABLE_SHARE or choices.transfers
    if durable if choices.durable is None else choices.durable:
        shape = replace(shape, durable=True, checkpoints=durability.random() < CHECKPOINTS_SHARE)
    transfers = transfers_stream(random.Random(f"{seed}/transfers"), choices.transfers) if shape.durable else None
    program = _draw_varied_program(seed, shape, transfers, varied)
    faults = _draw_base_faults(seed, program, choices.groups, durability, transfers, varied)
    faults = _add_varied_faults(program, faults, choices.groups, layout.latency_ms, varied)
    if any(fault.after == "pause" and fault.delay_ms == AFTER_DRAIN_MS for fault in faults):
        layout = replace(layout, pause_ms=AFTER_DRAIN_MS + 1.0)
    if holds := varied.get("holds"):
        faults = fault_drawing.add_holds(holds, faults, choices.groups)
    if "hungry" in varied or any(fault.kind == FaultKind.MEMORY_FULL for fault in faults):
        layout = replace(layout, settings={**layout.settings, "memory_monitor_period_ms": MEMORY_PERIOD_MS})
    if permanent := varied.get("permanent"):
        faults = fault_drawing.make_permanent(permanent, faults)
        layout = replace(layout, spare_nodes=min(2, sum(x.permanent and x.kind.target == "node" for x in faults)))
        program = _without_unused_scarce(program)
    if spot := varied.get("spot"):
        layout = _with_markets(spot, layout, shape.nodes + layout.spare_nodes)
    if shape.durable and (drill := varied.get("drill")):
        program = with_drill(drill, program)
        if "crash" in choices.groups and drill.random() < AT_DRILL_SHARE:
            faults = fault_drawing.add_crash_at_drill(drill, program, faults)
    if shape.durable and (billing := varied.get("billing")):
        program = with_billing(billing, program)
        faults = fault_drawing.add_faults_at_billing(billing, program, faults, choices.groups)
    elif shape.durable and (purchase := varied.get("purchase")):
        program = with_purchase(purchase, program)
        layout = replace(layout, settings={**layout.settings, **settings_for(program)})
        faults = fault_drawing.add_faults_at_purchase(purchase, program, faults, choices.groups)
    if shuffle := varied.get("shuffle"):
        program = with_shuffle(shuffle, program)
        faults = fault_drawing.add_faults_at_shuffle(shuffle, program, faults, choices.groups)
    if timing := varied.get("timing"):
        program = with_timing(timing, program)
        faults = fault_drawing.add_faults_at_shuffle(timing, program, faults, choices.groups)
    if survey := varied.get("survey"):
        program = with_survey(survey, program)
        faults = fault_drawing.add_fault_at_last_step(survey, program, faults, choices.groups, SURVEY_DELAYS_MS)
    if relay := varied.get("relay"):
        program = with_relay(relay, program)
        faults = fault_drawing.add_fault_at_last_step(relay, program, faults, choices.groups, RELAY_DELAYS_MS)
    if consumption := varied.get("consumption"):
        program = with_consumption(consumption, program)
        for _ in range(consumption.choice((1, 1, 2))):
            faults = fault_drawing.add_fault_at_last_step(consumption, program, faults, choices.groups, QUEUE_DELAYS_MS)
    if shape.durable and (inference := varied.get("inference")):
        program = with_inference(inference, program)
        faults = fault_drawing.add_faults_at_inference(inference, program, faults, choices.groups)
    kinds = {fault.kind for fault in faults}
    # A detached actor would rightly outlive a lost driver, and count as a leak.
    if kinds & GROUPS["drain"].keys() and not kinds & GROUPS["driver"].keys():
        program = _with_detached_actors(random.Random(f"{seed}/detached"), program)
    return Scenario(seed=seed, layout=layout, faults=faults, program=program)


def _with_detached_actors(rng: random.Random, program: Program) -> Program:
    """Detaches half of the actors without restarts that the program keeps to its end. No drain may restart them."""
    dropped = {step.target for step in program.steps if isinstance(step, Drop)}
    steps = []
    for step in program.steps:
        if isinstance(step, Actor) and not (step.restarts or step.own_group or step.defines[0] in dropped):
            step = replace(step, detached=rng.random() < 0.5)
        steps.append(step)
    return replace(program, steps=tuple(steps))


def _draw_cluster(seed: int, choices: Choices, varied: Variations) -> tuple[Shape, Layout]:
    rng = random.Random(f"{seed}/cluster")
    heads = rng.choice((1, 1, 1, 1, 3))
    nodes = rng.choice((2, 2, 3, 3, 4))
    (calls,) = rng.choices((6, 10, 15, 25, 40, 100), (20, 28, 25, 16, 8, 3))
    shape = Shape(
        nodes=choices.nodes or nodes,
        cpus=rng.choice((1, 2, 2)),
        driver_cpus=rng.choice((0, 0, 1)),
        store_bytes=rng.choice((1 << 20, 2 << 20, 64 << 20, 64 << 20)),
        calls=choices.calls or calls,
    )
    layout = Layout(
        heads=choices.heads or heads,
        driver_on_head=rng.random() < 0.7,
        latency_ms=rng.choice((0.1, 0.3, 1.0, 5.0)),
        socket_bytes=rng.choice((64 << 10, 1 << 20, 4 << 20)),
        preemption=rng.choice((0.0, 0.02, 0.2)),
        pause_ms=rng.choice((0.0, 1.0, 20.0, 150.0)),
    )
    if rng.random() < 0.05:
        shape = replace(shape, lineage_bytes=rng.choice((2_000, 10_000)))
        layout = replace(layout, settings={"lineage_bytes_max": shape.lineage_bytes})
    if (links := random.Random(f"{seed}/links")).random() < 0.5:  # as in a large cluster, where most links come and go
        sparse = {"node_neighbours": links.choice((0, 0, 1)), "node_link_linger_ms": links.choice((0, 300))}
        layout = replace(layout, settings={**layout.settings, **sparse})
    if settings := varied.get("settings"):
        shape = replace(shape, inline_bytes=draw_inline_bytes(settings, shape.inline_bytes))
        layout = replace(layout, settings={**draw_settings(settings), **layout.settings})
    return shape, layout


def _draw_varied_program(seed: int, shape: Shape, transfers: random.Random | None, varied: Variations) -> Program:
    program = draw_program(random.Random(f"{seed}/program"), shape, transfers, cycles="cycles" in varied)
    if concurrency := varied.get("concurrency"):
        program = with_concurrency_groups(concurrency, program)
    if delays := varied.get("delays"):
        program = with_retry_delays(delays, program)
    if "cached" in varied:
        program = with_cached_puts(program)
    if hungry := varied.get("hungry"):
        program = with_hungry_tasks(hungry, program)
    if progress := varied.get("progress"):
        program = with_progress(progress, program)
        program = with_progress_loops(random.Random(f"{seed}/loops"), program)
    return program


def _draw_base_faults(
    seed: int,
    program: Program,
    groups: tuple[str, ...],
    durability: random.Random,
    transfers: random.Random | None,
    varied: Variations,
) -> tuple[Fault, ...]:
    """Draws random faults, and those that are aimed at the program's durable actors and accounts."""
    kinds = varied.get("kinds")
    weights = fault_drawing.swarm_weights(kinds, groups) if kinds else fault_drawing.usual_weights(groups)
    faults = fault_drawing.draw_faults(random.Random(f"{seed}/faults"), program, weights)
    if program.shape.durable and "crash" in groups and not kinds and durability.random() < AIMED_SHARE:
        faults = fault_drawing.add_aimed_crash(durability, program, faults)
    if transfers is not None and transfers.random() < AT_ACCOUNTS_SHARE:
        faults = fault_drawing.add_faults_at_accounts(transfers, program, faults, groups)
    return faults


def _add_varied_faults(
    program: Program, faults: tuple[Fault, ...], groups: tuple[str, ...], latency_ms: float, varied: Variations
) -> tuple[Fault, ...]:
    if memory := varied.get("memory"):
        faults = fault_drawing.add_full_memory(memory, program, faults, groups)
    if messages := varied.get("messages"):
        faults = fault_drawing.add_faults_at_messages(messages, faults, groups)
    if spot := varied.get("spot"):
        faults = fault_drawing.add_mass_losses(spot, program, faults, groups)
    if (progress := varied.get("progress")) and progress.random() < AT_SAVES_SHARE:
        faults = fault_drawing.add_fault_at_save(progress, program, faults, groups, latency_ms)
    if driver := varied.get("driver"):
        faults = fault_drawing.add_driver_loss(driver, program, faults, groups)
    return faults


def _with_markets(rng: random.Random, layout: Layout, nodes: int) -> Layout:
    """Most nodes are spot nodes, or have no label. One may be stable."""
    usual: tuple[Market, ...] = rng.choice((("spot",), ("spot",), ("spot",), ("spot", ""), ("",)))
    markets = [rng.choice(usual) for _ in range(nodes)]
    if rng.random() < 0.35:
        markets[rng.randrange(nodes)] = "on-demand"
    driver_market: Market = "on-demand" if not layout.driver_on_head and rng.random() < 0.5 else ""
    return replace(layout, markets=tuple(markets), driver_market=driver_market, zones=rng.choice((0, 0, 2, 3)))


def _without_unused_scarce(program: Program) -> Program:
    """The node with the scarce resource could not be lost for good."""
    for step in program.steps:
        if isinstance(step, Call | Actor) and (step.where.place == "scarce" or getattr(step, "own_group", False)):
            return program
    return Program(replace(program.shape, scarce=""), program.steps)


def _draw_variations(seed: int, choices: Choices) -> Variations:
    is_swarm = random.Random(f"{seed}/swarm").random() < SWARM_SHARE if choices.swarm is None else choices.swarm
    streams = {name: random.Random(f"{seed}/swarm/{name}") for name in VARIATION_SHARES}
    chosen = {name: rng.random() < VARIATION_SHARES[name] and is_swarm for name, rng in streams.items()}
    if choices.spot is not None or choices.groups == ("spot",):  # No other variation draws that group.
        chosen["spot"] = choices.spot is not False
    return {name: rng for name, rng in streams.items() if chosen[name]}
