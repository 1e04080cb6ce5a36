"""A whole simulation of a program, from the first run to the verdict: what the command and `ftray.sim.run` share.

Role: shell.
"""

from __future__ import annotations

import datetime
import importlib.util
import os
import platform
import re
import sys
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import ftray
from ftray.chaos import record
from ftray.sim.user.records import ALIAS, Program, SimulationError
from ftray.sim.user.search import Search, UndisturbedRunError
from ftray.sim.user.verdict import Replay, Result, conclude

_VOLATILE = ("PYTEST_CURRENT_TEST", "_", "OLDPWD")


@dataclass(frozen=True, kw_only=True)
class Request:
    """Which seeds to run. A single one can be debugged at `terminal`, the descriptors of its input and output."""

    seeds: Sequence[int]
    only: Sequence[int] | None = None
    twice: bool = False
    shrink: bool = True
    fail_fast: bool = False
    terminal: Sequence[int] = ()
    command: str
    replay: Replay


def describe(name: str, first_path: str | None, as_ray: bool = False, **fields: Any) -> Program:
    """A program that is started here and now. `first_path` leads its import path. Raises SimulationError."""
    if importlib.util.find_spec("greenlet") is None:
        raise SimulationError("simulating a program needs greenlet, which is not installed: pip install 'ftray[sim]'")
    for pattern in fields.get("ignore", ()):
        try:
            re.compile(pattern)
        except re.error as error:
            raise SimulationError(f"{pattern!r} is not a regular expression: {error}") from None
    folder = os.getcwd()
    # A path within the current folder means the same path in each run's own folder.
    compare = tuple(each.removeprefix(os.path.join(folder, "")) for each in fields.pop("compare", ()))
    path = [os.path.abspath(each) for each in sys.path]
    if first_path is not None:
        path[: not sys.flags.safe_path] = [first_path]
    aliased = as_ray or ("ftray.compat" in sys.modules and sys.modules["ftray.compat"].is_installed())
    return Program(
        name=name,
        folder=folder,
        import_path=tuple(path),
        compare=compare,
        libraries=(ALIAS,) if aliased else (),
        environment={key: value for key, value in os.environ.items() if key not in _VOLATILE},
        **fields,
    )


def simulate(search: Search, request: Request, on_seed: Callable[[], object] = bool) -> Result:
    """Runs a search. It never raises for what the program does, nor for Ctrl-C: the result reports both."""
    report = record.Run(
        suite=search.program.name,
        seed=request.seeds[0],
        command=request.command,
        tool="Simulation",
        began=datetime.datetime.now().astimezone().isoformat(timespec="seconds"),
        workload=search.program.name,
        machine={"python": platform.python_version(), "ftray": ftray.VERSION},
    )
    try:
        if search.first is None:
            search.probe()
        if not request.seeds[1:2]:
            search.run_seed(request.seeds[0], request.only, request.shrink, request.terminal, _breakpoints())
        else:
            for _ in search.run_seeds(request.seeds, request.twice, request.shrink):
                on_seed()
                if request.fail_fast and (search.tally.failed or search.judge.read_only()):
                    break
        return conclude(search, report, request.replay, None)
    except (SimulationError, UndisturbedRunError, KeyboardInterrupt) as error:
        return conclude(search, report, request.replay, error)
    except Exception:  # must not look like a failed check
        report.outcome = "broken"
        report.error = f"{record.INTERNAL_ERROR}\n{traceback.format_exc()}"
        report.checks = []
        report.diagnosis = None
        return Result(report=report, seeds=search.tally.seeds, failed_seeds=[], failures=[])


def _breakpoints() -> list[tuple[str, int, str | None]]:
    """The breakpoints of a pdb that runs this process."""
    bdb = sys.modules.get("bdb")
    found = [each for each in bdb.Breakpoint.bpbynumber if each is not None and each.enabled] if bdb else []
    return [(each.file, each.line, each.cond) for each in found]
