"""The report of a run, as one HTML page.

Role: pure: a `Run` goes in, text comes out.

Rules
- The page loads and runs nothing, enforced by a content security policy. It can be mailed and opened anywhere.
- Each chart's content is also available as text, in its caption and in the table below it.
- Marks are positioned in percent of the width and labels are ordinary text, so they stay readable on a phone.
- The page stays small however long the run was. The JSON file has the full data.
"""

from __future__ import annotations

import re
import statistics
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from operator import attrgetter

from ftray.base.wire.text import counted
from ftray.chaos.record import NOT_CHECKED, PHASES, RESULTS, Check, Death, Fault, Outcome, Run
from ftray.chaos.report.figures import buckets, length_ms, rate_in, rates, step_for
from ftray.chaos.report.markup import Markup, join, tag
from ftray.chaos.report.style import SHEET

ROWS_MAX = 300
"""The most rows that a table shows."""
PLACES = 500
"""A timeline row has this many slots, with at most one mark in each."""
BINS_MAX = 100
TICKS_MAX = 7
NAMED = 0.04
"""Phases narrower than this fraction are not labelled."""
UNITS = ((3 * 3_600_000.0, 3_600_000.0, "h"), (3 * 60_000.0, 60_000.0, "min"), (0.0, 1000.0, "s"))
"""Axis units, as (minimum run length in ms, unit in ms, label)."""
_PARTICULAR = re.compile(r"\b[0-9a-f]{12,}\b|(?<!exit code )\b\d[\d.,]*")
"""Ids and numbers, which are masked to group causes of death."""

OUTCOMES: dict[Outcome, tuple[str, str, str]] = {
    "held": ("good", "✓ All checks held", ""),
    "failed": ("bad", "✗ Checks failed", ""),
    "broken": ("open", "! The run is invalid", "It failed for a reason other than the faults."),
    "interrupted": ("open", "! Interrupted", "It was stopped before its checks."),
}
COUNTED = {"tasks": "Finished tasks and calls", "rounds": "Finished rounds"}
VERDICTS = {"held": ("good", "✓ held"), "failed": ("bad", "✗ failed"), "undecided": ("open", "? undecided")}


def render(run: Run, data_name: str) -> str:
    """The page. `data_name` is the file beside it that has the run as JSON."""
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag(
            "meta",
            http_equiv="Content-Security-Policy",
            content="default-src 'none'; style-src 'unsafe-inline'; img-src data:",
        ),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("meta", name="color-scheme", content="light dark"),
        tag("link", rel="icon", href="data:,"),
        tag("title", f"{run.suite}: {(run.undecided or OUTCOMES[run.outcome or 'broken'][1][2:]).lower()}"),
        tag("style", Markup(SHEET)),
    )
    body = tag(
        "body",
        *_header(run),
        *_checks(run.checks),
        *_timeline(run),
        *_recoveries(run.faults),
        *_deaths(sorted((*run.deaths, *run.lost), key=lambda death: death.at_ms)),
        *_notes(run),
        *_about(run, data_name),
    )
    return f"<!DOCTYPE html>\n{tag('html', head, body, lang='en')}\n"


# --- outcome ----------------------------------------------------------------------------------------------------------


def _header(run: Run) -> Iterable[Markup]:
    kind, words, more = OUTCOMES[run.outcome or "broken"]
    words = f"✓ {run.undecided}" if run.undecided else words
    if run.undecided and any(check.name == RESULTS and check.verdict == "undecided" for check in run.checks):
        kind = "open"
        words = f"? {run.undecided}"
    yield tag("h1", f"{run.tool}: {run.suite}")
    if run.about:
        yield tag("p", run.about, class_="quiet")
    left_out = f"Not checked: {'; '.join(run.left_out)}." if run.left_out else ""
    reason = [tag("pre", _lines(run.error.splitlines()))] if run.error else []
    remarks = " ".join(f"{each}." for each in run.remarks)
    about = [tag("p", each) for each in (more, remarks, left_out, _summary(run)) if each]
    yield tag("div", tag("strong", words), *_diagnosis(run), *about, *reason, class_=f"outcome {kind}")
    yield tag("p", "To repeat this run:")
    yield tag("pre", tag("code", run.command), class_="command")


def _diagnosis(run: Run) -> Iterable[Markup]:
    found = run.diagnosis
    if found is None or run.outcome != "failed":
        return
    parts = [(f"Check {found.check}", found.what), *found.parts]
    yield tag("dl", *(join(tag("dt", label), tag("dd", text)) for label, text in parts))
    if found.story:
        yield tag("ol", *(tag("li", line) for line in found.story[:ROWS_MAX]))


def _summary(run: Run) -> str:
    """The run in two sentences; empty if it did not reach the fault phase."""
    if not run.faults:
        return ""
    made = [fault for fault in run.faults if fault.at_ms is not None]
    times = [fault.recovery_ms for fault in run.faults if fault.recovery_ms is not None]
    text = f"Injected {counted(len(made), 'fault')} of {len(run.faults):,} planned."
    if times:
        text += (
            f" {counted(len(times), 'recovery', 'recoveries')}: median {_time(statistics.median(times))}, "
            f"max {_time(max(times))}."
        )
    return text


def _checks(checks: Sequence[Check]) -> Iterable[Markup]:
    if not checks:
        return
    yield tag("h2", "Checks")
    rows = []
    for check in sorted(checks, key=lambda check: ("failed", "undecided", "held").index(check.verdict)):
        kind, words = VERDICTS[check.verdict]
        lines = [tag("pre", _lines(check.details))] if check.details else []
        if lines and check.verdict == "held" and not check.details[0].startswith(NOT_CHECKED):
            lines = [tag("details", tag("summary", "more"), *lines)]
        rows.append(
            tag(
                "li",
                tag("span", words, class_=f"verdict {kind}"),
                tag("div", tag("strong", check.name), f": {check.text}", *lines),
            )
        )
    yield tag("ul", *rows, class_="checks")


# --- timeline ---------------------------------------------------------------------------------------------------------


def _timeline(run: Run) -> Iterable[Markup]:
    """Phases, faults and throughput on a shared time axis."""
    if not run.phases:
        return
    length = length_ms(run)
    yield tag("h2", "Timeline")
    key = tag(
        "figcaption",
        tag("i", class_="key fault"),
        "fault ",
        tag("i", class_="key felt"),
        "until the interrupted work resumed ",
        tag("i", class_="key gone"),
        "until the victim was restored",
    )
    yield tag(
        "figure",
        key if run.faults else "",
        tag("div", *(_phase(run, index, length) for index in range(len(run.phases))), class_="phases"),
        *_lanes(run.faults, length),
        *_plot(run, "tasks", COUNTED[run.counted], length),
        *_plot(run, "writes", "Writes to the control service", length),
        _axis(length),
    )
    yield tag("details", tag("summary", "The phases, as a table"), _phase_table(run))
    if run.faults:
        summary = tag("summary", f"{counted(len(run.faults), 'fault')}, as a table")
        yield tag("details", summary, _fault_table(run.faults))


def _phase(run: Run, index: int, length: float) -> Markup:
    phase = run.phases[index]
    end = phase.end_ms or length
    where = f"left:{_percent(phase.begin_ms, length)};width:{_percent(end - phase.begin_ms, length)}"
    about = f"{phase.name}: {PHASES.get(phase.name, '')}, {_time(end - phase.begin_ms)}"
    return tag("span", phase.name if (end - phase.begin_ms) / length > NAMED else "", title=about, style=where)


def _lanes(faults: Sequence[Fault], length: float) -> Iterable[Markup]:
    """A line for each kind of fault and target."""
    for (kind, target), alike in _by_kind(faults):
        made = [fault for fault in alike if fault.at_ms is not None]
        marks = _drawn(made, length, "gone", _restored_at)
        marks += _drawn(made, length, "felt", _recovered_at)
        marks += _drawn(made, length, "fault", lambda fault: None)
        count = tag("span", f"{len(made)} of {len(alike)}", class_="quiet")
        yield tag("div", f"{kind} {target} ", count, class_="lane")
        times = [f"{(fault.at_ms or 0) / 1000:.1f}" for fault in made[:20]]
        more = f" s, and {len(made) - 20} more" if len(made) > 20 else " s"
        label = f"{kind} {target} at {', '.join(times)}{more}" if made else f"{kind} {target}: none was injected"
        yield tag("div", *marks, class_="track", role="img", aria_label=label)


def _restored_at(fault: Fault) -> float | None:
    """When the victim was restored. None for single killed processes, which have no replacement of their own."""
    alone = fault.kind == "kill" and fault.target in ("worker", "actor", "process", "driver")
    return None if alone else fault.until_ms


def _recovered_at(fault: Fault) -> float | None:
    return None if fault.recovery_ms is None or fault.at_ms is None else fault.at_ms + fault.recovery_ms


def _drawn(faults: Sequence[Fault], length: float, kind: str, end: Callable[[Fault], float | None]) -> list[Markup]:
    """A bar from each fault to its `end`, or a mark if it has none."""
    found: dict[int, Markup] = {}
    for fault in faults:
        at = fault.at_ms or 0.0
        until = end(fault)
        place = int(at / length * PLACES)
        if place in found or (kind != "fault" and ((until or at) - at) * PLACES < length):
            continue  # it would lie under a mark
        width = "" if until is None else f";width:{_percent(max(0.0, until - at), length)}"
        title = _describe(fault) if kind == "fault" else None
        found[place] = tag("i", class_=kind, title=title, style=f"left:{_percent(at, length)}{width}")
    return list(found.values())


def _describe(fault: Fault) -> str:
    text = f"{(fault.at_ms or 0) / 1000:.2f} s: {fault.kind} {fault.target}, {fault.victim}"
    return f"{text}; {fault.recovery} after {_time(fault.recovery_ms)}" if fault.recovery_ms is not None else text


def _plot(run: Run, what: str, title: str, length: float) -> Iterable[Markup]:
    """A rate over time."""
    found = rates(run.samples, what, BINS_MAX)
    if not found:
        return
    top = max(max(rate.per_s for rate in found), 1.0)
    points = [((rate.begin_ms + rate.end_ms) / 2 / length * 1000, 98 - rate.per_s / top * 96) for rate in found]
    line = "L".join(f"{x:.1f} {y:.1f}" for x, y in points)
    total = getattr(run.samples[-1], what)
    yield tag(
        "div",
        f"{title} ",
        tag("span", f"up to {top:,.0f} per second, {total:,} in total", class_="quiet"),
        class_="lane",
    )
    hits = sorted({int((fault.at_ms or 0) / length * 1000) for fault in run.faults if fault.at_ms is not None})
    yield tag(
        "svg",
        tag("path", class_="hits", d="".join(f"M{x} 0V100" for x in hits)) if len(hits) <= ROWS_MAX else "",
        tag("path", class_=f"area {what}", d=f"M{points[0][0]:.1f} 98L{line}L{points[-1][0]:.1f} 98Z"),
        tag("path", class_=what, d=f"M{line}"),
        class_="plot",
        viewBox="0 0 1000 100",
        preserveAspectRatio="none",
        role="img",
        aria_label=f"{title}: {_rates_by_phase(run, what)}",
    )


def _rates_by_phase(run: Run, what: str) -> str:
    found = [(rate_in(run.samples, what, phase), phase.name) for phase in run.phases]
    return ", ".join(f"{rate:,.0f} per second in the phase {name!r}" for rate, name in found if rate is not None)


def _axis(length: float) -> Markup:
    unit_ms, unit = next((unit_ms, unit) for least, unit_ms, unit in UNITS if length >= least)
    step = step_for(length / unit_ms, TICKS_MAX)
    ticks = [index * step for index in range(int(length / unit_ms / step * 0.97) + 1)]
    return tag(
        "div",
        *(tag("span", f"{at:g} {unit}" if at else "0", style=f"left:{_percent(at * unit_ms, length)}") for at in ticks),
        class_="axis",
        aria_hidden="true",
    )


def _phase_table(run: Run) -> Markup:
    rows = []
    for phase in run.phases:
        both = [rate_in(run.samples, what, phase) for what in ("tasks", "writes")]
        rows.append(
            [
                phase.name,
                PHASES.get(phase.name, ""),
                f"{phase.begin_ms / 1000:.1f} s",
                "" if phase.end_ms is None else _time(phase.end_ms - phase.begin_ms),
                *("" if rate is None else f"{rate:,.1f}" for rate in both),
            ]
        )
    heads = ["phase", "description", "start", "duration", f"{run.counted}/s", "writes/s"]
    return _table("phases", heads, rows, numbers=(2, 3, 4, 5))


def _fault_table(faults: Sequence[Fault]) -> Markup:
    rows = []
    for fault in sorted(faults, key=lambda fault: float("inf") if fault.at_ms is None else fault.at_ms)[:ROWS_MAX]:
        went_on = f"{fault.recovery} after {_time(fault.recovery_ms)}" if fault.recovery_ms is not None else ""
        if fault.at_ms is None:
            went_on = f"not injected: {fault.why_not or 'there was no time left'}"
        at = "" if fault.at_ms is None else f"{fault.at_ms / 1000:.2f} s"
        until = _restored_at(fault)
        back = "" if until is None or fault.at_ms is None else _time(until - fault.at_ms)
        rows.append([at, f"{fault.kind} {fault.target}", fault.victim, went_on, back])
    heads = ["at", "fault", "victim", "recovery", "restored after"]
    return _table("faults", heads, rows, len(faults), numbers=(0, 4))


# --- recoveries -------------------------------------------------------------------------------------------------------


def _recoveries(faults: Sequence[Fault]) -> Iterable[Markup]:
    times = [fault.recovery_ms for fault in faults if fault.recovery_ms is not None]
    if not times:
        return
    yield tag("h2", "Recovery times")
    most = max(count for _, _, count in buckets(times))
    rows = [
        tag(
            "tr",
            tag("th", _between(begin, end), scope="row"),
            tag("td", tag("i", style=f"width:{_percent(count * 0.75, most)}") if count else "", f"{count}"),
        )
        for begin, end, count in buckets(times)
    ]
    about = "Number of faults by recovery time, from just before the fault until the interrupted work resumed"
    yield tag("figure", tag("figcaption", about), tag("table", tag("tbody", *rows), class_="bars"))
    kinds = []
    for (kind, target), alike in _by_kind(faults):
        felt = [fault.recovery_ms for fault in alike if fault.recovery_ms is not None]
        if felt:
            budget = alike[0].budget_ms
            over = sum(fault.budget_share > 1 for fault in alike)
            kinds.append(
                [
                    f"{kind} {target}",
                    f"{len(felt)}",
                    _time(statistics.median(felt)),
                    _time(max(felt)),
                    "" if budget is None else _time(budget),
                    "" if budget is None else f"{over}",
                ]
            )
    heads = ["fault", "count", "median", "max", "budget", "over budget"]
    yield _table("recovery times by kind", heads, kinds, numbers=(1, 2, 3, 4, 5))
    if any(fault.budget_ms is not None for fault in faults):
        yield tag("p", "Each budget was scaled by the machine's load during its recovery.", class_="quiet")


def _between(begin_ms: float, end_ms: float) -> str:
    return f"over {_time(begin_ms)}" if end_ms == float("inf") else f"{_time(begin_ms)} to {_time(end_ms)}"


# --- the rest ---------------------------------------------------------------------------------------------------------


def _deaths(deaths: Sequence[Death]) -> Iterable[Markup]:
    if not deaths:
        return
    yield tag("h2", "Causes of death")
    yield tag("p", "The causes that the cluster reported for the processes that it lost.", class_="quiet")
    alike = Counter((death.what.partition(" ")[0], _PARTICULAR.sub("…", death.cause)) for death in deaths)
    rows = [[f"{count:,}", who, cause] for (who, cause), count in alike.most_common(ROWS_MAX)]
    yield _table("causes of death", ["count", "process", "cause"], rows, len(alike), numbers=(0,))
    rows = [
        [f"{death.at_ms / 1000:.2f} s", f"{death.what} (process {death.pid})", death.cause]
        for death in deaths[:ROWS_MAX]
    ]
    each = _table("deaths", ["reported at", "process", "cause"], rows, len(deaths), numbers=(0,))
    yield tag("details", tag("summary", f"{counted(len(deaths), 'death')}, one by one"), each)


def _notes(run: Run) -> Iterable[Markup]:
    if run.notes:
        yield tag("h2", "Notes")
        yield tag("ul", *(tag("li", note) for note in run.notes))


def _about(run: Run, data_name: str) -> Iterable[Markup]:
    yield tag("h2", "The run")
    rows = [["began", run.began], ["seed", f"{run.seed}"], ["workload", run.workload], ["cluster", run.cluster]]
    rows += [[name, value] for name, value in run.machine.items()]
    yield _table("the run", [], [row for row in rows if row[1]])
    yield tag("p", "The full data is in ", tag("code", data_name), ", beside this page.", class_="quiet")


def _table(
    name: str, heads: Sequence[str], rows: Sequence[Sequence[str]], total: int = 0, numbers: Sequence[int] = ()
) -> Markup:
    """A table that scrolls horizontally. `total` is the untruncated row count; `numbers` are the numeric columns."""

    def classes(column: int) -> str | None:
        return "number" if column in numbers else None

    head = tag("thead", tag("tr", *(tag("th", name, class_=classes(at), scope="col") for at, name in enumerate(heads))))
    body = [tag("tr", *(tag("td", cell, class_=classes(at)) for at, cell in enumerate(row))) for row in rows]
    table = tag("table", *([head] if heads else []), tag("tbody", *body))
    found = tag("div", table, class_="scroll", tabindex="0", role="region", aria_label=name)
    if total > len(rows):
        return join(found, tag("p", f"and {total - len(rows):,} more, which are in the JSON", class_="quiet"))
    return found


def _by_kind(faults: Sequence[Fault]) -> list[tuple[tuple[str, str], list[Fault]]]:
    name = attrgetter("kind", "target")
    return [(kind, list(alike)) for kind, alike in groupby(sorted(faults, key=name), name)]


def _lines(lines: Sequence[str]) -> Markup:
    return Markup("\n".join(join(line) for line in lines))


def _percent(part: float, whole: float) -> str:
    return f"{part / whole * 100:.2f}%"


def _time(ms: float) -> str:
    """Formats a duration: 35 ms, 1.2 s, 3 min 5 s."""
    if ms < 1000:
        return f"{ms:.0f} ms"
    if ms < 120_000:
        return f"{ms / 1000:.1f} s".replace(".0 s", " s")
    return f"{ms // 60_000:.0f} min {ms % 60_000 / 1000:.0f} s"
