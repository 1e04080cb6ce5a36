"""Formats a run for the terminal: a line per event, the live status, and the final summary.

Role: pure, around a function that prints. `cli/chaos_live.py` draws the status below the lines.

Rule: names from users and programs are escaped, so they cannot move the cursor or change colours.
"""

from __future__ import annotations

import shlex
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from ftray.base.wire.text import visible
from ftray.chaos import record
from ftray.chaos.record import Event, Run
from ftray.chaos.report.figures import rates

PHASES = record.PHASES | {"faults": "fault injection starts"}
SPARKS = "▁▂▃▄▅▆▇█"
SPARK_MS = 20_000.0
"""The time span of the sparklines."""
SPARK_BINS = 40


class Lines:
    """A watcher that prints a line per event."""

    def __init__(self, echo: Callable[[str], object]) -> None:
        self._echo = echo

    def __call__(self, run: Run, event: Event) -> None:
        if text := line_of(run, event):
            self._echo(f"{event.at_ms / 1000:7.2f} s  {text}")

    def end(self, run: Run) -> None:
        """Prints the final summary."""
        if run.error:
            self._echo(f"The run is invalid: {_lines(run.error)}")
        self._echo(f"{visible(run.headline)}. To repeat: {visible(run.command)}")


def line_of(run: Run, event: Event) -> str:
    """The text of an event, or '' if it is not shown."""
    return _lines(_describe(run, event))


def _describe(run: Run, event: Event) -> str:
    if event.kind == "phase":
        return PHASES.get(run.phases[event.index].name, run.phases[event.index].name)
    if event.kind == "fault":
        fault = run.faults[event.index]
        return f"{fault.kind} {fault.target}: {fault.victim}"
    if event.kind == "recovery":
        fault = run.faults[event.index]
        return f"  {fault.recovery}, after {fault.recovery_ms or 0:.0f} ms"
    if event.kind == "check":
        check = run.checks[event.index]
        return "\n".join(
            [f"{check.name} {check.verdict}: {check.text}", *(f"{'':11}  {line}" for line in check.details)]
        )
    if event.kind in ("death", "lost"):
        death = (run.deaths if event.kind == "death" else run.lost)[event.index]
        if run.explains(death):
            return ""  # already shown as a fault
        return f"the cluster has lost a {death.what} (process {death.pid}), which no fault had hit: {death.cause}"
    if event.kind == "note":
        return run.notes[event.index]
    return ""


def state(run: Run, now_ms: float) -> list[tuple[str, str]]:
    """The rows of the live status, as (name, value)."""
    rows = [("phase", f"{run.phases[-1].name}, {_progress(run, now_ms)}")] if run.phases else []
    if run.faults:
        planned = Counter(f"{fault.kind} {fault.target}" for fault in run.faults)
        made = Counter(f"{fault.kind} {fault.target}" for fault in run.faults if fault.at_ms is not None)
        rows.append(("faults", ", ".join(f"{name} {made[name]} of {count}" for name, count in planned.items())))
    if run.samples:
        rows += [(run.counted, _throughput(run, "tasks")), ("writes", _throughput(run, "writes"))]
        rows.append(("failures", ", ".join(_failures(run)) or "none"))
    return [(name, visible(value)) for name, value in rows]


def _progress(run: Run, now_ms: float) -> str:
    phase = run.phases[-1]
    took = f"{(now_ms - phase.begin_ms) / 1000:.0f}"
    if phase.name != "faults":
        return f"{took} s"
    fault = next((each for each in run.faults if each.at_ms is None and each.why_not), None)
    pending = f"; {fault.kind} {fault.target} is pending, because {fault.why_not}" if fault else ""
    return f"{took} of {run.duration_s:g} s{pending}"


def _throughput(run: Run, what: str) -> str:
    """The total, the current rate and a sparkline."""
    last = run.samples[-1]
    since = bisect_left(run.samples, last.at_ms - SPARK_MS, key=lambda sample: sample.at_ms)
    found = [rate.per_s for rate in rates(run.samples[since:], what, SPARK_BINS)]
    top = max([*found, 1.0])
    curve = "".join(SPARKS[min(len(SPARKS) - 1, int(rate / top * len(SPARKS)))] for rate in found)
    now = sum(found[-2:]) / max(1, len(found[-2:]))
    return f"{getattr(last, what):7,}  {now:5,.{1 if now < 10 else 0}f} per second  {curve}"


def _failures(run: Run) -> list[str]:
    hit = {pid for fault in run.faults for pid in fault.pids}
    failed = [check.name for check in run.checks if check.verdict == "failed"]
    lost = sum(hit.isdisjoint((death.pid, death.node_pid)) for death in (*run.deaths, *run.lost))
    return failed + ([f"{lost} process{'es' if lost > 1 else ''} lost that no fault had hit"] if lost else [])


def _lines(text: str) -> str:
    return "\n".join(map(visible, text.split("\n")))


def command_line(words: Sequence[str], options: Iterable[tuple[str, object]], arguments: Sequence[str]) -> str:
    """The command that repeats a run. An option whose value is True is a flag, and None or False leaves it out."""
    line = list(words)
    for option, value in options:
        if value is not None and value is not False:
            line += [option] if value is True else [option, str(value)]
    return shlex.join([*line, "--", *arguments] if arguments else line)
