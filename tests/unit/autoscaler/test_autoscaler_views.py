"""The autoscaler's status as `ftray status` prints it, and as metrics."""

from __future__ import annotations

import io
from typing import Any

import msgspec
from rich.console import Console

from ftray.autoscaler.status import Decision, DemandStatus, LaunchStatus, Status, TypeStatus
from ftray.cli import status_autoscaler
from ftray.operations.admin.metric_families import build

BUSY = Status(
    name="lab", provider="slurm", state="running", error="sbatch is slow", backoff_s=4, max_nodes=9, machines=4,
    node_types=[
        TypeStatus(
            name="gpu", resources={"GPU": 1}, min_nodes=0, max_nodes=4, launching=1, running=3, idle=1, backoff_s=8,
            backoff_reason="out of quota",
        )
    ],
    launches=[LaunchStatus(launch_id="01", node_type="gpu", state="pending", reason="Priority", age_s=7, machine="j5")],
    waiting=[DemandStatus(kind="task", shape="1 GPU", count=6, reason="gpu is at its maximum")],
    infeasible=[DemandStatus(kind="actor", shape="1 [red]\x1b[2J", count=1, reason="no type has it")],
    decisions=[Decision(time_s=0, text="launching 1 gpu")], totals={"launched": 4},
)  # fmt: skip
UNKNOWN = Status(name="lab", provider="slurm", state="unknown", error="no head leads")


def text_of(status: Status) -> str:
    console = Console(file=(out := io.StringIO()), width=200)
    for part in status_autoscaler.parts(msgspec.to_builtins(status)):
        console.print(part)
    return out.getvalue()


def metrics_of(status: Status) -> dict[tuple[Any, ...], float]:
    return {
        (family.metric.name.removeprefix("ftray_autoscaler_"), *dict(labels).values()): values[0]
        for family in build(None, {}, {}, {}, msgspec.to_builtins(status))
        for labels, values in family.series.items()
        if "autoscaler" in family.metric.name
    }


def test_the_text_gives_every_reason() -> None:
    text = text_of(BUSY)
    for words in (
        "machines: 4 of at most 9", "sbatch is slow (next attempt in 4 s)", "gpu: out of quota (next attempt in 8 s)",
        "j5", "Priority", "6 tasks of 1 GPU (gpu is at its maximum)", "1 actor of 1 [red]", "launching 1 gpu",
    ):  # fmt: skip
        assert words in text
    assert "\x1b[2J" not in text


def test_the_states_of_the_metrics_add_up_to_the_machines() -> None:
    metrics = metrics_of(BUSY)
    assert sum(value for key, value in metrics.items() if key[0] == "machines") == BUSY.machines
    assert (metrics["up",], metrics["demand", "waiting"], metrics["machine_events", "launched"]) == (0, 6, 4)


def test_without_a_leader_no_count_is_claimed() -> None:
    assert metrics_of(UNKNOWN) == {("up",): 0}
    assert text_of(UNKNOWN).splitlines() == ["autoscaler of lab (slurm): unknown", "no head leads"]
