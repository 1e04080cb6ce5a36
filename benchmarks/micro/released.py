"""Results in the terms of `make microbenchmarks`, for its `--json` output and the page of `--write`.

Role: pure. These name a row's one limit apart from its targets, and list a growth row's costs by system and size.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from benchmarks.figures import Figures, shown
from benchmarks.micro.rows import GROWTH, MAY_GROW
from benchmarks.results import Result
from benchmarks.rows import OURS, VALUE, Row, Target

VERDICTS = {True: "ok", False: "short", None: ""}


class Cost(NamedTuple):
    """The cost of one item among `items`: its time, and the driver's resident memory while all existed."""

    items: int
    each_us: float
    each_bytes: float


def is_growth(result: Result) -> bool:
    return result.row.group == GROWTH


def target_of(row: Row, against: str = "") -> Target | None:
    """The row's target against a system, or its limit if none is named."""
    return next((target for target in row.targets if target.against == against), None)


def verdict(result: Result, against: str = "") -> str:
    """`ok` if ftray has reached that target, `short` if not, and empty without the target or its figures."""
    target = target_of(result.row, against)
    return VERDICTS[result.reached(target) if target else None]


def limit_text(row: Row) -> str:
    limit = target_of(row)
    return "" if limit is None else f"{'≥' if row.more_is_better else '≤'} {shown(limit.bound)}"


def ratio_and_target(result: Result, system: str) -> tuple[str, str]:
    """The texts of ftray's advantage over a system and of its target. Each is empty if there is none."""
    advantage = result.advantage(system)
    target = target_of(result.row, system)
    return "" if advantage is None else f"{shown(advantage)}×", "" if target is None else f"≥ {target.bound:g}×"


def costs(result: Result) -> dict[str, list[Cost]]:
    """A growth row's costs for each system, by ascending size. The sample with the median time counts."""
    found: dict[str, list[Cost]] = {}
    for system in result.row.systems:
        if samples := sorted(result.samples.get(system.label, ()), key=lambda sample: sample[VALUE]):
            median = samples[len(samples) // 2]
            found.setdefault(system.name, []).append(Cost(int(median["items"]), median[VALUE], median["bytes_each"]))
    return found


def errors(result: Result) -> dict[str, str]:
    """The error of each system. In a growth row it is that of the smallest size that failed, which it names."""
    if not is_growth(result):
        return result.errors
    found: dict[str, str] = {}
    for system in result.row.systems:
        if error := result.errors.get(system.label):
            found.setdefault(system.name, f"{system.arguments['count']:,}: {error}")
    return found


def shortfalls(result: Result) -> list[str]:
    """The missed limits and targets, in words."""
    if is_growth(result):
        return _growth_shortfalls(costs(result).get(OURS, []))
    ours = result.figures(OURS)
    if ours is None:
        return ["not measured"]
    found = []
    unit = result.row.unit
    for target in result.row.targets:
        if result.reached(target) is not False:
            continue
        if target.against:
            reached, wanted = ratio_and_target(result, target.against)
            found.append(f"{reached} {target.against} instead of {wanted}")
        else:
            found.append(f"{shown(ours.median)} {unit} instead of {limit_text(result.row)} {unit}")
    return found


def _growth_shortfalls(ours: Sequence[Cost]) -> list[str]:
    """Compares the largest size that was measured with the smallest."""
    if not ours:
        return ["not measured"]
    grown = ours[-1].each_us / ours[0].each_us
    if grown <= MAY_GROW:
        return []
    return [f"one costs {grown:.1f} times as much at {ours[-1].items:,} as at {ours[0].items:,} (≤ {MAY_GROW:g})"]


def as_object(results: Sequence[Result], about: Mapping[str, str]) -> dict[str, Any]:
    """The output of `--json`."""
    return {
        "ok": not any(result.ftray_failed for result in results),
        **about,
        "benchmarks": [_row_object(result) for result in results if not is_growth(result)],
        "growth": [_growth_object(result) for result in results if is_growth(result)],
    }


def _row_object(result: Result) -> dict[str, Any]:
    row = result.row
    limit = target_of(row)
    measured = {system: figures for system in result.samples if (figures := result.figures(system))}
    return {
        "name": row.name,
        "title": row.title,
        "unit": row.unit,
        "more_is_better": row.more_is_better,
        "limit": limit.bound if limit else None,
        "targets": {target.against: target.bound for target in row.targets if target.against},
        "verdict": verdict(result),
        "systems": {system: _figures_object(result, system, figures) for system, figures in measured.items()},
        "errors": result.errors,
    }


def _figures_object(result: Result, system: str, figures: Figures) -> dict[str, Any]:
    made = {"median": figures.median, "min": figures.least, "max": figures.most, "samples": list(figures.samples)}
    advantage = result.advantage(system)
    return made if advantage is None else {**made, "ratio": advantage, "verdict": verdict(result, system)}


def _growth_object(result: Result) -> dict[str, Any]:
    return {
        "name": result.row.name,
        "title": result.row.title,
        "verdict": VERDICTS[not shortfalls(result)],
        "systems": {
            system: [{"count": each.items, "us": each.each_us, "bytes": each.each_bytes} for each in found]
            for system, found in costs(result).items()
        },
        "errors": errors(result),
    }
