"""The demo's output: progress and then tables, or one JSON object.

Role: shell. A terminal shows a progress bar with kills and recoveries above it; a pipe or file gets plain lines.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table

from ftray.chaos.demo.counting import Counts, top
from ftray.chaos.demo.killer import DRIVER, GATHERER, LEADER, NODE, WORKER, Kill

PLAIN_STEP = 0.1
"""Without a terminal, a progress line is printed after each such fraction of the work."""
TERMS = """
  task      one call of a function: count reads files, split and merge add up
            the counts. count/0/6 is the call for round 0 and chunk 6
  worker    a process that runs tasks
  node      a group of workers, which stands for a machine
  gatherer  an actor (an object in its own process) that collects the counts
  leader    the one in charge among three heads, which keep the cluster's state
  driver    the program itself; its checkpoints are task results saved on disk
"""
NEXT_STEP = """
Next, run a program of your own on two machines, and kill one of them: docs/tutorial.md
To kill processes under a program that you already have: ftray chaos run PROGRAM.py"""


class Display:
    """Shows progress and messages. `quiet` shows nothing."""

    def __init__(self, console: Console, quiet: bool) -> None:
        self._console = console
        self._quiet = quiet
        self._progress: Progress | None = None
        self._title = ""
        self._total = 0
        self._shown = 0

    def echo(self, text: str) -> None:
        """Prints a line."""
        if not self._quiet:
            self._console.print(text, highlight=False, soft_wrap=True)

    def start(self, title: str, total: int) -> None:
        """Starts a new progress bar and ends the previous one."""
        self.stop()
        self._title = title
        self._total = total
        self._shown = 0
        if not self._quiet and self._console.is_terminal:
            columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
            self._progress = Progress(*columns, console=self._console)
            self._progress.add_task(title, total=total)
            self._progress.start()

    def update(self, done: int) -> None:
        """Sets the number of finished items."""
        if self._progress is not None:
            self._progress.update(self._progress.task_ids[0], completed=done)
        elif self._total and done // max(1, round(self._total * PLAIN_STEP)) > self._shown:
            self._shown = done // max(1, round(self._total * PLAIN_STEP))
            self.echo(f"{self._title}: {done} of {self._total}")

    def stop(self) -> None:
        if self._progress is not None:
            self._progress.stop()
            self._progress = None


def killed_line(kill: Kill, number: int) -> str:
    if kill.victim == DRIVER:
        return f"[red]SIGKILL[/] to the driver (pid {kill.pid}), which is started again"
    who = {WORKER: "a worker", LEADER: "the leader", NODE: "a whole node"}.get(kill.victim, "the gatherer")
    doing = f" in the middle of {kill.task}" if kill.victim in (WORKER, NODE) and kill.task else ""
    return f"[red]SIGKILL[/] {number} to {who} (pid {kill.pid}){doing}"


def recovery_line(kill: Kill) -> str:
    what = "the gatherer was restarted"
    if kill.victim in (WORKER, NODE):
        what = f"{kill.task} began again{' elsewhere' if kill.victim == NODE else ''}"
    elif kill.victim == LEADER:
        what = "the new leader acknowledged a write"
    elif kill.victim == DRIVER:
        what = "the program resumed from its checkpoints"
    return f"[green]  recovered[/] from pid {kill.pid}: {what} after {kill.recovery_ms:.1f} ms"


@dataclass(slots=True)
class Outcome:
    """The results and measurements of a run."""

    cpus: float
    seed: int
    files: int
    size_bytes: int
    tasks: int
    start_s: float
    job_s: float = 0.0
    check_s: float = 0.0
    attempts: int = 0
    run_again: int = 0
    sent_again: int = 0
    kills: list[Kill] = field(default_factory=list)
    driver_kill: Kill | None = None
    finished_before: int = 0
    """The tasks that had finished when the driver was killed."""
    skipped: int = 0
    """How many of the tasks in `finished_before` did not run again."""
    results: list[Counts] = field(default_factory=list)
    """One per pass: the files are counted again while kills remain."""
    differences: list[str] = field(default_factory=list)

    def recoveries_ms(self) -> list[float]:
        return sorted(kill.recovery_ms for kill in self.kills if kill.recovery_ms is not None)

    def as_json(self, rows: int) -> dict[str, Any]:
        recoveries = self.recoveries_ms()
        return {
            "ok": not self.differences,
            "differences": self.differences,
            "cpus": self.cpus,
            "seed": self.seed,
            "files": self.files,
            "size_bytes": self.size_bytes,
            "tasks": self.tasks,
            "passes": len(self.results),
            "attempts": self.attempts,
            "run_again": self.run_again,
            "sent_again": self.sent_again,
            "start_s": round(self.start_s, 3),
            "job_s": round(self.job_s, 3),
            "check_s": round(self.check_s, 3),
            "kills": [
                {"victim": kill.victim, "pid": kill.pid, "task": kill.task, "recovery_ms": _rounded(kill.recovery_ms)}
                for kill in self.kills
            ],
            "driver_kill": self.driver_kill
            and {
                "pid": self.driver_kill.pid,
                "recovery_ms": _rounded(self.driver_kill.recovery_ms),
                "finished_before": self.finished_before,
                "skipped": self.skipped,
            },
            "recovery_ms_median": _rounded(statistics.median(recoveries) if recoveries else None),
            "recovery_ms_max": _rounded(recoveries[-1] if recoveries else None),
            "top_words": top(self.results[0].words, rows),
            "top_identifiers": top(self.results[0].identifiers, rows),
        }


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 3)


def tables(outcome: Outcome, rows: int) -> list[Table]:
    """The most frequent words and identifiers side by side, and the figures of the run."""
    found = Table(title="Most frequent in the standard library")
    for heading in ("word", "times", "identifier", "times"):
        found.add_column(heading, justify="right" if heading == "times" else "left")
    for (word, word_count), (name, name_count) in zip(
        top(outcome.results[0].words, rows), top(outcome.results[0].identifiers, rows)
    ):
        found.add_row(word, f"{word_count:,}", name, f"{name_count:,}")
    figures = Table(title="The run", show_header=False)
    for name, value in run_rows(outcome):
        figures.add_row(name, value)
    return [found, figures]


def run_rows(outcome: Outcome) -> list[tuple[str, str]]:
    """(name, value) for each figure of the run."""
    recoveries = outcome.recoveries_ms()
    victims = [kill.victim for kill in outcome.kills]
    rows = [
        ("files, bytes", f"{outcome.files:,}, {outcome.size_bytes / 1e6:.1f} MB"),
        ("tasks and calls", f"{outcome.tasks:,}"),
        ("times the files were counted", f"{len(outcome.results)}"),
        ("tasks retried", f"{outcome.run_again:,}"),
        ("parts resent to the gatherer", f"{outcome.sent_again:,}"),
        ("SIGKILLs", _by_victim(victims) if victims else "none"),
    ]
    if outcome.driver_kill is not None:
        rows.append(
            ("skipped after the driver's SIGKILL", f"{outcome.skipped:,} of {outcome.finished_before:,} finished tasks")
        )
    if recoveries:
        rows += [
            ("interrupted and recovered", f"{len(recoveries)}"),
            ("recovery, median", f"{statistics.median(recoveries):.1f} ms"),
            ("recovery, longest", f"{recoveries[-1]:.1f} ms"),
        ]
    rows += [
        ("start of the session", f"{outcome.start_s:.2f} s"),
        (f"job on {outcome.cpus:g} CPUs", f"{outcome.job_s:.2f} s"),
        ("the same in one plain process", f"{outcome.check_s:.2f} s"),
    ]
    return rows


def _by_victim(victims: Sequence[str]) -> str:
    workers, gatherer, leaders, nodes = (victims.count(each) for each in (WORKER, GATHERER, LEADER, NODE))
    return (
        f"{len(victims)}: {workers} to busy workers, {gatherer} to the gatherer, {leaders} to the leader, "
        f"{nodes} to whole nodes"
    )
