"""`ftray.sim.run`: simulates a function or a script from Python.

Role: shell. The interpreters stay for later calls. So do the undisturbed runs of the latest program, for as long as
the first of them repeats exactly.
"""

from __future__ import annotations

import atexit
import dis
import inspect
import os
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import CodeType
from typing import Any

from ftray.base.serialization.codec import dump_inband
from ftray.chaos import aiming
from ftray.chaos.evidence.own_code import is_users_module
from ftray.chaos.faults import FaultKind
from ftray.chaos.report import files as report_files
from ftray.raylet.session.machine import usable_cpus
from ftray.sim.user.interpreters import Interpreters
from ftray.sim.user.records import CPU_LIMIT_S, Program, SimulationError
from ftray.sim.user.search import Search
from ftray.sim.user.simulation import Request, describe, simulate
from ftray.sim.user.verdict import Replay, Result

SEEDS = range(20)
NODES_MAX = 20


class SimulationFailure(AssertionError):
    """A check has failed, or the program fails without any fault. `result` has the details."""

    def __init__(self, result: Result) -> None:
        super().__init__(result)
        self.result = result


class _Kept:
    lock = threading.Lock()
    interpreters: Interpreters | None = None
    search: Search | None = None
    pid = 0


def run(
    function: Callable[..., object] | str | os.PathLike[str],
    seed: int | None = None,
    faults: str | Iterable[str] | None = None,
    *,
    seeds: int | Iterable[int] | None = None,
    only: Iterable[int] | None = None,
    args: Iterable[Any] = (),
    nodes: int | None = None,
    num_cpus: float | None = None,
    compare: str | Iterable[str | os.PathLike[str]] = (),
    ignore: str | Iterable[str] = (),
    check: bool = True,
    report: str | os.PathLike[str] | None = None,
    cpu_seconds: float = CPU_LIMIT_S,
    _replay: Replay | None = None,
) -> Result:
    """Runs `function(*args)`, or a script with those arguments, as the driver of a simulated cluster under faults.

    `seed` runs one seed, in which `breakpoint()` stops, and `only` keeps some of its faults. `seeds` is a count or the
    seeds themselves (default: 0 to 19), and ends at the first failure if `check` is true. `faults` names kinds, as
    `--faults` does. A run fails if it raises or hangs, or if its output, its return value or the files named by
    `compare` differ from those of undisturbed runs. Lines that match a regular expression of `ignore` are not compared.
    `report` is a path for the HTML report. docs/reference/simulation.md describes the rest.

    The function is pickled like a task, and runs in another process: changes to variables stay there.

    `nodes` is the number of nodes, and `num_cpus` the CPUs of each. `cpu_seconds` limits the real CPU time of an
    undisturbed run.

    Raises SimulationFailure, an AssertionError, for a failure unless `check` is false; SimulationError if the program
    cannot be simulated; TypeError or ValueError for a bad argument.
    """
    __tracebackhide__ = True
    chosen = _seeds(seed, seeds)
    kinds = aiming.kinds_of(faults)
    if only is not None and seed is None:
        raise ValueError("`only` selects among the faults of one seed: pass `seed` too")
    if nodes is not None and not (isinstance(nodes, int) and 1 <= nodes <= NODES_MAX):
        raise ValueError(f"nodes must be between 1 and {NODES_MAX}, not {nodes!r}")
    if not 0 < cpu_seconds < 1e6 or not (num_cpus is None or 0 < num_cpus <= 1024):
        raise ValueError("cpu_seconds and num_cpus must be positive, and num_cpus at most 1024")
    if "FTRAY_SIM" in os.environ:
        raise SimulationError("ftray.sim.run cannot be called inside a simulation: put the call under a __main__ guard")
    if report is not None:
        report_files.check_writable(Path(report))
    program = _program(
        function,
        tuple(args),
        nodes=nodes,
        num_cpus=num_cpus,
        compare=_texts(compare),
        ignore=_texts(ignore),
        cpu_limit_s=cpu_seconds,
    )

    def replay(seed: int, only: Sequence[int] | None) -> str:
        kept = "" if only is None else f", only={list(only)}"
        return f"ftray.sim.run({program.name}, seed={seed}{kept}) with the same other arguments"

    request = Request(
        seeds=chosen,
        only=None if only is None else tuple(only),
        fail_fast=check,
        terminal=_terminal(),
        command=f"ftray.sim.run({program.name}) with the same arguments",
        replay=_replay or replay,
    )
    with _Kept.lock:
        result = _simulate(program, kinds, request)
    if report is not None:
        report_files.write(Path(report), result.report)
    if result.report.outcome == "interrupted":
        raise KeyboardInterrupt
    if result.report.outcome == "broken" and not result.failures:
        raise SimulationError(result.report.error)
    if check and not result.ok:
        raise SimulationFailure(result)
    return result


def _simulate(program: Program, kinds: tuple[FaultKind, ...], request: Request) -> Result:
    if _Kept.interpreters is None or _Kept.pid != os.getpid():
        _Kept.interpreters = Interpreters(min(usable_cpus(), 8))
        _Kept.search = None
        _Kept.pid = os.getpid()
        atexit.register(close)
    search, _Kept.search = _Kept.search, None
    try:
        if search is not None and (search.program, search.kinds) == (program, kinds) and search.has_same_start():
            search.start_over()
        else:
            search = Search(program, kinds, _Kept.interpreters, _Kept.interpreters.count)
        result = simulate(search, request)
    except BaseException:
        close()
        raise
    if result.report.outcome in ("held", "failed") and result.report.checks[1:]:
        _Kept.search = search
    elif not result.failures:
        close()  # Its runs may be unfinished, or an interpreter dead.
    return result


def close() -> None:
    """Ends the interpreters. A later `run` starts new ones."""
    interpreters, _Kept.interpreters = _Kept.interpreters, None
    if interpreters is not None and _Kept.pid == os.getpid():
        interpreters.close()
    atexit.unregister(close)


def _seeds(seed: int | None, seeds: int | Iterable[int] | None) -> Sequence[int]:
    if seed is not None and seeds is not None:
        raise ValueError("pass `seed` or `seeds`, not both")
    if seeds is None:
        seeds = SEEDS if seed is None else [seed]
    chosen = range(seeds) if isinstance(seeds, int) else seeds if isinstance(seeds, range) else list(seeds)
    ends = [chosen[0], chosen[-1]] if isinstance(chosen, range) and chosen else chosen
    if not chosen or not all(isinstance(each, int) and each >= 0 for each in ends):
        raise ValueError(f"seeds must be one or more non-negative integers, not {seeds!r}")
    return chosen


def _texts(given: str | Iterable[str | os.PathLike[str]]) -> tuple[str, ...]:
    return tuple(str(each) for each in ([given] if isinstance(given, str | os.PathLike) else given))


def _program(target: Any, arguments: tuple[Any, ...], **fields: Any) -> Program:
    if isinstance(target, str | os.PathLike):
        path = os.fspath(target)
        if not os.path.isfile(path):
            raise ValueError(f"there is no file {path}")
        folder = os.path.dirname(os.path.realpath(path))
        return describe(repr(path), folder, path=path, arguments=tuple(map(str, arguments)), **fields)
    if not callable(target) or hasattr(target, "remote"):
        raise TypeError(
            f"ftray.sim.run takes a plain function, which submits tasks, or a script's path, not {target!r}"
        )
    plain = inspect.unwrap(getattr(target, "func", target))
    sources = {
        name: (module.__file__, "@pytest_ar" in vars(module))
        for name, module in sys.modules.copy().items()
        if name != "__main__" and is_users_module(module) and (module.__file__ or "").endswith(".py")
    }
    return describe(
        getattr(plain, "__name__", "function"),
        None,
        function=dump_inband((target, arguments)),
        sources=sources,
        asserts=hasattr(plain, "__code__") and _asserts(plain.__code__),
        **fields,
    )


def _asserts(code: CodeType) -> bool:
    """Whether the code has an `assert`, plain or rewritten by pytest, or calls a function such as `assert_equal`."""
    names = (f"{each.opname} {each.argrepr}" for each in dis.get_instructions(code))
    return any("assert" in name.lower() for name in names if not name.startswith("LOAD_CONST"))


def _terminal() -> tuple[int, ...]:
    try:
        os.fstat(0), os.fstat(1)
    except OSError:
        return ()
    return 0, 1
