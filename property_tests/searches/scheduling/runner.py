"""Runs a program of the oracle once, on a simulated cluster.

Role: shell. The run also fails for all that fails any simulated run: an internal error, a hang, or a leak.
"""

from __future__ import annotations

import cProfile
import logging
import math
from collections.abc import Callable, Mapping
from functools import partial

from chaos.programs import Shape
from ftray.base.config import Config
from ftray.driver import joining
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import Report, World, run_isolated
from property_tests.searches.scheduling.owner import Owner, Script, record_with
from property_tests.searches.scheduling.program import Program
from property_tests.searches.scheduling.record import Record
from property_tests.searches.scheduling.recorder import Recorder
from property_tests.searches.threads import Flag

SOFT_LIMITS = ("reorder_tasks", "throttle_producers", "admit_by_memory", "pace_blocked_workers")
DELAY_SETTINGS = (
    "lease_linger_ms",
    "recall_after_ms",
    "block_notice_ms",
    "pipeline_work_ms",
    "idle_worker_kill_ms",
    "task_oom_pause_ms",
    "stall_after_ms",
)
"""The timers that may cause a delay, but never another result."""
SILENT_TIMERS_MAX = 4
"""A run with scaled timers may be silent for this many times its longest timer."""


def scaled_timers(factor: float) -> dict[str, int]:
    defaults = Config()
    return {name: math.ceil(getattr(defaults, name) * factor) for name in DELAY_SETTINGS}


def run_program(
    program: Program,
    seed: int,
    settings: Mapping[str, int],
    prepare: Callable[[], object] = bool,
    counts_steps: bool = False,
) -> Report:
    """The report's value is the `Record`, also after a failure, or None if the run was aborted.

    The seed decides the timing of messages. `prepare` is called first in the forked process: tests plant defects.
    """
    return run_isolated(partial(_run, program, seed, settings, counts_steps), prepare)


def _run(program: Program, seed: int, settings: Mapping[str, int], counts_steps: bool) -> Report:
    cluster = program.cluster
    nodes, driver_cpus = (cluster.nodes, 0) if cluster.separate_head else (cluster.nodes - 1, cluster.cpus)
    shape = Shape(
        nodes=nodes, cpus=cluster.cpus, driver_cpus=driver_cpus, store_bytes=cluster.store_bytes, remote="", scarce=""
    )
    memory = {"memory_monitor_period_ms": Config().memory_monitor_period_ms, "memory_limit_bytes": cluster.heap_bytes}
    # Without preemption, submitting a stage takes no virtual time, so no result is ready before its reader is known.
    world = World(seed, Layout(preemption=0.0, settings={**memory, **settings}), shape, (), logging.INFO)
    cpus = {host.name: int(host.spec.num_cpus or 0) for host in world.cluster.hosts}
    record = Record(cpus, cluster.store_bytes, cluster.heap_bytes)
    extra_timeout_ms = SILENT_TIMERS_MAX * max(settings.get(name, 1_000) for name in DELAY_SETTINGS)

    def drive() -> None:
        recorder = Recorder(world, record, extra_timeout_ms)
        record_with(recorder)
        profile = cProfile.Profile(subcalls=False, builtins=False)
        if counts_steps:
            profile.enable()
        (name, script), *others = program.jobs.items()
        ends = [_start_job(world, *other) for other in others]
        script(Owner(name))
        for ended in ends:
            ended.wait()
        profile.disable()
        record.steps = sum(entry.callcount for entry in profile.getstats())
        recorder.finish()

    report = world.run(drive)
    report.value = record
    return report


def _start_job(world: World, name: str, script: Script) -> Flag:
    """Runs the script in a new driver. The flag is set when the script has ended."""
    ended = Flag()

    def drive() -> None:
        core = world.join_as_driver()
        script(Owner(name))
        ended.set()
        joining.leave(core, node_ends=False)

    world.cluster.home.machine.spawn(name, drive)
    return ended
