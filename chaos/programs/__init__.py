"""Random programs with an oracle, for the simulator and for chaos runs on real processes.

    program = draw_program(random.Random(seed), Shape(nodes=3, calls=20))
    probe = Probe(on_pause=inject_faults)
    run_program(program, probe)  # in a connected driver
    violations = judge(program, probe.outcomes, probe.runs, FaultSummary(node_deaths=1))

`render` gives a program as a script, and `shrink` makes a failing one smaller. The hypothesis strategy is
`strategies.programs`.
"""

from __future__ import annotations

from chaos.programs.drawing import (
    draw_program,
    transfers_stream,
    with_cached_puts,
    with_concurrency_groups,
    with_hungry_tasks,
    with_progress,
    with_progress_loops,
    with_retry_delays,
)
from chaos.programs.oracle import expected_values
from chaos.programs.probe import Probe, Reporter, run_program
from chaos.programs.progress import judge_progress
from chaos.programs.records import FaultSummary, Outcome, Run, Violation
from chaos.programs.rendering import render
from chaos.programs.shrinking import shrink
from chaos.programs.steps import Program, Shape
from chaos.programs.verdict import judge, judge_resumed

__all__ = [
    "Program", "Shape", "draw_program", "transfers_stream", "with_concurrency_groups", "with_hungry_tasks",
    "with_progress", "with_progress_loops", "with_retry_delays", "with_cached_puts", "render", "expected_values",
    "Probe", "Reporter", "run_program",
    "FaultSummary", "Outcome", "Run", "Violation", "judge", "judge_progress", "judge_resumed", "shrink",
]  # fmt: skip
