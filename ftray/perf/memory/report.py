"""Turns measurements into medians, ratios and verdicts, and those into a Markdown table."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from ftray.perf.memory.rows import DASK_MEAN_MIN, Row, Target

Figures = Mapping[str, float]
Samples = Mapping[str, Sequence[Figures | None]]
"""By system, the figures of each repeat; None for one that failed."""
VERDICTS = {True: "reached", False: "**missed**", None: "not measured"}


def summarise(results: Sequence[tuple[Row, Samples]]) -> dict[str, Any]:
    rows = [_summarise_row(row, samples) for row, samples in results]
    ratios = [ratio for row in rows if (ratio := row["systems"].get("dask", {}).get("time_over_ftray"))]
    return {"rows": rows, "dask_rows": len(ratios), "dask_mean": statistics.geometric_mean(ratios) if ratios else None}


def _summarise_row(row: Row, samples: Samples) -> dict[str, Any]:
    medians = {
        system: {figure: statistics.median(each[figure] for each in repeats) for figure in repeats[0]}
        for system, repeats in samples.items()
        if None not in repeats
    }
    systems: dict[str, Any] = {}
    for system, repeats in samples.items():
        systems[system] = {"failed": system not in medians, **medians.get(system, {}), "samples": repeats}
        if system != "ftray" and system in medians and "ftray" in medians:
            systems[system]["time_over_ftray"] = medians[system]["seconds"] / medians["ftray"]["seconds"]
    targets = [{"target": target.text, "reached": reached(target, medians)} for target in row.targets]
    return {"row": row.name, "systems": systems, "targets": targets}


def reached(target: Target, medians: Mapping[str, Figures]) -> bool | None:
    if "ftray" not in medians or (target.against and target.against not in medians):
        return None
    unit = medians[target.against][target.figure] if target.against else 1
    return medians["ftray"][target.figure] <= target.at_most * unit


def markdown(summary: Mapping[str, Any]) -> str:
    lines = [
        "| row | system | seconds | time / ftray's | spilled, MB | driver, MB | targets |",
        "| --- | --- | ---: | ---: | ---: | ---: | --- |",
    ]
    for row in summary["rows"]:
        verdicts = "; ".join(f"{each['target']}: {VERDICTS[each['reached']]}" for each in row["targets"])
        for system, figures in row["systems"].items():
            ratio = f"{figures['time_over_ftray']:.2f}" if "time_over_ftray" in figures else ""
            sizes = [
                f"{figures[name] / 1e6:,.0f}" if name in figures else "" for name in ("spilled_bytes", "driver_bytes")
            ]
            targets = "" if system != "ftray" or figures["failed"] else verdicts or "right result: reached"
            lines.append(f"| {' | '.join([row['row'], system, _seconds(figures), ratio, *sizes, targets])} |")
    if mean := summary["dask_mean"]:
        lines.append(
            f"\nDask's time over ftray's, geometric mean of {summary['dask_rows']} rows: {mean:.2f} "
            f"(≥ {DASK_MEAN_MIN}: {VERDICTS[mean >= DASK_MEAN_MIN]})"
        )
    return "\n".join(lines)


def _seconds(figures: Mapping[str, Any]) -> str:
    if figures["failed"]:
        return "**failed**"
    digits = 4 if figures["seconds"] < 0.1 else 2
    text = f"{figures['seconds']:.{digits}f}"
    times = [each["seconds"] for each in figures["samples"]]
    if len(times) > 1:
        text += f" ({min(times):.{digits}f} – {max(times):.{digits}f})"
    if "submit_seconds" in figures:
        text += f", {figures['submit_seconds']:.2f} to submit"
    if "larger_share" in figures:
        text += f", shares of {1 - figures['larger_share']:.0%} and {figures['larger_share']:.0%}"
    return text
