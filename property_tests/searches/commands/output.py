"""Progress and result output of the searches.

Role: shell (the terminal, failure files).

Rules: failures go to stdout at once. Progress goes to stderr: in place on a terminal, periodically on a new line
elsewhere. With `--json`, stdout gets only the final object.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any, NoReturn

import click

from ftray.raylet.session.machine import usable_cpus
from property_tests.searches import batch
from property_tests.searches.search import Result, Search

ELSEWHERE_EVERY_S = 30.0
"""The progress interval without a terminal."""
REDRAW_EVERY_S = 0.1


def run_search(
    search: Search[Any],
    seeds: range,
    *,
    show_log: bool,
    twice: bool,
    jobs: int | None,
    no_shrink: bool,
    out: Path,
    fail_fast: bool,
    as_json: bool,
) -> NoReturn:
    """Runs the seeds, prints the answer, and exits."""
    batch.redirect_hypothesis_cache()
    show = ProgressDisplay(len(seeds), search, out, as_json=as_json, fail_fast=fail_fast, show_log=show_log)
    try:
        batch.run_batch(
            seeds,
            search,
            show,
            jobs=min(jobs or usable_cpus(), len(seeds)),
            twice=twice,
            shrink=not no_shrink,
            keep_log=show_log,
        )
    except KeyboardInterrupt:
        show.interrupted = True
    show.end()
    sys.exit(1 if show.failed else 130 if show.interrupted else 0)


class ProgressDisplay:
    """The listener of a batch: prints failures and progress, and writes the files of failures."""

    def __init__(
        self, asked: int, search: Search[Result], out: Path, *, as_json: bool, fail_fast: bool, show_log: bool
    ) -> None:
        self.failed: dict[int, Result] = {}
        """Failures by seed; each is replaced once it has been shrunk."""
        self.seeds = 0
        self.interrupted = False
        self._asked = asked
        self._search = search
        self._out = out
        self._as_json = as_json
        self._fail_fast = fail_fast
        self._show_log = show_log
        self._virtual_ms = self._cpu_s = 0.0
        self._operations = self._undecided = 0
        self._last_trace = ""
        self._running: dict[int, None] = {}
        self._shrinking: dict[int, str] = {}
        self._terminal = sys.stderr.isatty()
        self._began_s = self._drawn_s = time.monotonic()
        self._line = False

    # --- the listener -------------------------------------------------------------------------------------------------

    def started(self, seed: int) -> None:
        self._running[seed] = None

    def found(self, outcome: Result) -> None:
        self.failed[outcome.seed] = outcome
        self._echo(f"seed {outcome.seed}: {outcome.kind} failure: {_first_line(outcome.message)}")
        self._echo(f"  {outcome.replay}")

    def shrinking(self, seed: int, text: str) -> None:
        self._shrinking[seed] = f"seed {seed}, {text}"
        self._progress()

    def done(self, outcome: Result) -> bool:
        self._shrinking.pop(outcome.seed, None)
        self._running.pop(outcome.seed, None)
        self.seeds += 1
        self._virtual_ms += outcome.virtual_ms
        self._cpu_s += outcome.cpu_s
        self._operations += outcome.operations
        self._undecided += outcome.undecided
        self._last_trace = outcome.trace
        if not outcome.ok:
            self.failed[outcome.seed] = outcome = self._saved(outcome)
            self._echo(f"{outcome}\n")
        elif self._show_log:
            self._echo("\n".join([outcome.inputs(), *outcome.log]))
        self._progress()
        return not (self.failed and self._fail_fast)

    # --- the end ------------------------------------------------------------------------------------------------------

    def end(self) -> None:
        """Prints the answer."""
        self._clear()
        failed = [self.failed[seed] for seed in sorted(self.failed)]
        hours = self._virtual_ms / 3_600_000.0
        rate = self._virtual_ms / 1000.0 / self._cpu_s if self._cpu_s else 0.0
        if self._as_json:
            answer: dict[str, Any] = {
                "ok": not failed and not self.interrupted,
                "seeds": self.seeds,
                "seeds_asked": self._asked,
                "interrupted": self.interrupted,
                "running_when_interrupted": list(self._running) if self.interrupted else [],
                "failed": [each.as_json() for each in failed],
                "virtual_hours": hours,
                "virtual_seconds_per_cpu_second": rate,
                "operations": self._operations,
                "undecided_histories": self._undecided,
            }
            if self._asked == 1 and not failed:
                answer["trace"] = self._last_trace
            click.echo(json.dumps(answer))
            return
        stopped = ""
        if self.seeds < self._asked:
            stopped = f"{'interrupted' if self.interrupted else 'stopped'} after "
        unclear = f", {self._undecided} histories undecided" if self._undecided else ""
        click.echo(
            f"{stopped}{self.seeds}{f' of {self._asked}' if stopped else ''} seeds, {len(failed)} failed{unclear}: "
            f"{hours:.2f} virtual hours, {self._operations} operations, {rate:.0f} virtual seconds per CPU second, "
            f"{time.monotonic() - self._began_s:.0f} s"
        )
        if self.interrupted and self._running:
            click.echo(f"  running when interrupted: seeds {', '.join(map(str, self._running))}")
        if self._asked == 1 and not failed and self.seeds:
            click.echo(f"trace {self._last_trace}")
        for each in failed:
            click.echo(f"  {each.kind}: {each.replay}")

    # --- parts --------------------------------------------------------------------------------------------------------

    def _saved(self, outcome: Result) -> Result:
        """Writes the files of a failure. Returns it with a replay command that names them."""
        outcome, files = self._search.files(outcome, self._out)
        for path, data in files.items():
            try:
                self._out.mkdir(parents=True, exist_ok=True)
                path.write_bytes(data)
            except OSError as error:
                reason = error.strerror or error
                self._echo(f"{path} could not be written ({reason}). Write this to it, to replay the run:")
                self._echo(data.decode(), err=self._as_json)
        return outcome

    def _echo(self, text: str, err: bool = False) -> None:
        if not self._as_json or err:
            self._clear()
            click.echo(text, err=err)

    def _progress(self) -> None:
        if self._as_json or (self._asked == 1 and not self._shrinking):
            return
        now_s = time.monotonic()
        if now_s - self._drawn_s < (REDRAW_EVERY_S if self._terminal else ELSEWHERE_EVERY_S):
            return
        self._drawn_s = now_s
        took_s = now_s - self._began_s
        parts = [f"{self.seeds}/{self._asked} seeds, {len(self.failed)} failed"]
        if 0 < self.seeds < self._asked and not self._shrinking:
            parts.append(f"about {took_s / self.seeds * (self._asked - self.seeds):.0f} s left")
        parts += self._shrinking.values()
        text = "; ".join(parts)
        if self._terminal:
            click.echo(f"\r\x1b[K{text}", nl=False, err=True)
            self._line = True
        else:
            click.echo(text, err=True)

    def _clear(self) -> None:
        """Erases the progress line."""
        if self._line:
            click.echo("\r\x1b[K", nl=False, err=True)
            self._line = False


def _first_line(text: str) -> str:
    return text.partition("\n")[0][:200]
