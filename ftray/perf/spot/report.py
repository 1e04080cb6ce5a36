"""Turns measurements into medians and verdicts, and those into a Markdown table. Pure."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from ftray.perf.memory.report import VERDICTS, Figures, Samples, reached
from ftray.perf.memory.rows import Target

USEFUL = Target("≥ 80 % useful", "wasted", 0.2)
OVERHEAD = {
    False: Target("≤ 3 % slower than unprotected", "seconds", 1.03, "unprotected"),
    True: Target("≤ 10 % slower than unprotected", "seconds", 1.10, "unprotected"),
}
"""Without losses, by whether the workers are labelled as spot machines."""


def outcome_of(repeats: Sequence[Figures | None]) -> str:
    """The worst of the repeats."""
    return "failed" if None in repeats else "unfinished" if any("unfinished" in each for each in repeats) else "right"


def summarise(program: str, samples: Samples, target: Target) -> dict[str, Any]:
    medians = {
        system: {figure: statistics.median(each[figure] for each in repeats) for figure in repeats[0]}
        for system, repeats in samples.items()
        if outcome_of(repeats) == "right"
    }
    systems = {
        system: {"outcome": outcome_of(repeats), **medians.get(system, {}), "samples": repeats}
        for system, repeats in samples.items()
    }
    verdict = False if "ftray" in samples and "ftray" not in medians else reached(target, medians)
    return {"program": program, "systems": systems, "target": target.text, "reached": verdict}


def markdown(rows: Sequence[Mapping[str, Any]], limit_s: float) -> str:
    lines = [
        "| program | system | seconds | useful | workers killed | target |",
        "| --- | --- | ---: | ---: | ---: | --- |",
    ]
    for row in rows:
        for system, figures in row["systems"].items():
            target = f"{row['target']}: {VERDICTS[row['reached']]}" if system == "ftray" else ""
            lines.append(f"| {' | '.join([row['program'], system, *_cells(figures, limit_s), target])} |")
    return "\n".join(lines)


def _cells(figures: Mapping[str, Any], limit_s: float) -> list[str]:
    samples = figures["samples"]
    if figures["outcome"] != "right":
        text = "**failed**" if figures["outcome"] == "failed" else f"**unfinished** after {limit_s:g}"
        count = sum(outcome_of([each]) == figures["outcome"] for each in samples)
        return [f"{text} ({count} of {len(samples)})" if samples[1:] else text, "", ""]
    times = [each["seconds"] for each in samples]
    spread = f" ({min(times):.1f} – {max(times):.1f})" if times[1:] else ""
    return [f"{figures['seconds']:.1f}{spread}", f"{100 * (1 - figures['wasted']):.0f} %", f"{figures['killed']:g}"]
