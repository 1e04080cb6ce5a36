"""Finds or installs the environments in which rows run, and says why a row cannot run here.

Role: shell. The Makefile installs the suites' environments. The Ray of the suite `micro` is installed from here: once,
into virtual environments of its own in the user's cache.

Rule: Ray gets its fastest ordinary configuration, which is the plain package. The mere presence of the packages of
`ray[default]` makes it start larger agents, also without a dashboard. So only benchmarks that need them have them.
"""

from __future__ import annotations

import os
import platform
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping
from importlib.util import find_spec
from pathlib import Path

from benchmarks.isolation import private_home
from benchmarks.rows import DBOS_ENVIRONMENT, PLAIN_RAY, RAY_WITH_DASHBOARD, RUNTIME, Row, System
from benchmarks.runner import SOURCE, BenchmarkError, environment_of
from chaos.harness import machines
from ftray.raylet.session import scratch

RAY_VERSION = "2.61.0"
EXTRAS = ("aiohttp_cors", "opencensus")
"""Modules that `ray[default]` has and plain `ray` lacks."""
PYTHON_VARIABLE = "FTRAY_RAY_PYTHON"
"""Names an interpreter that has Ray; then nothing is installed."""
DBOS_VARIABLE = "FTRAY_DBOS_PYTHON"
"""Names an interpreter that has DBOS. Without it, DBOS is not measured."""

Echo = Callable[[str], None]


def why_not(row: Row) -> str:
    """The reason why a row cannot run on this machine; empty if it can."""
    if row.needs and not find_spec(row.needs):
        return f"it needs {row.needs}, which is not installed"
    return machines.why_not() if row.namespaces else ""


def is_available(system: System) -> bool:
    """False for a system that the user has to install, and has not."""
    return system.environment != DBOS_ENVIRONMENT or bool(os.environ.get(DBOS_VARIABLE))


def interpreters(rows: Iterable[Row], make: str | None, echo: Echo, python: str | None = None) -> dict[str, list[str]]:
    """Installs the environments of the rows, and returns the command that starts the interpreter of each.

    `make` is the command for the Makefile; without it, the suites run in this process's environment. `echo` gets a
    notice before a slow step. `python` replaces both the Makefile's environments and this one. Raises BenchmarkError.
    """
    names = dict.fromkeys(environment_of(row, system) for row in rows for system in row.systems)
    return {name: _interpreter(name, make, echo, python) for name in names}


def _interpreter(name: str, make: str | None, echo: Echo, python: str | None) -> list[str]:
    if name in (PLAIN_RAY, RAY_WITH_DASHBOARD):
        return [ray_interpreter(echo, dashboard=name == RAY_WITH_DASHBOARD)]
    if name == DBOS_ENVIRONMENT:
        return [_absolute(os.environ[DBOS_VARIABLE])]
    if python:
        return [_absolute(python)]
    if name == RUNTIME or make is None:
        return [sys.executable]
    return _installed_by_make(name, make, echo)


def _installed_by_make(name: str, make: str, echo: Echo) -> list[str]:
    """Runs the Makefile's target for an environment, which installs it and prints its interpreter's command."""
    command = [*shlex.split(make), "--silent", "--no-print-directory", f"python-for-{name}"]
    python = ""
    with subprocess.Popen(command, cwd=SOURCE, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            if line.startswith("python: "):
                python = line.removeprefix("python: ")
            else:
                echo(line.rstrip())
    if process.returncode != 0:
        raise BenchmarkError(f"the environment {name!r} could not be installed: see the output above")
    return python.split()


def _absolute(python: str) -> str:
    """Makes an interpreter's path valid in the working directory of a child."""
    return os.path.abspath(python) if os.sep in python else python


# --- Ray for the microbenchmarks ------------------------------------------------------------------------------------


def ray_interpreter(echo: Echo, dashboard: bool = False) -> str:
    """An interpreter that has Ray, and its dashboard if asked. Raises BenchmarkError."""
    if named := os.environ.get(PYTHON_VARIABLE):
        version_of(named, "ray")
        return _absolute(named)
    package = f"ray[default]=={RAY_VERSION}" if dashboard else f"ray=={RAY_VERSION}"
    return _installed(cache_folder(dashboard), [package, "numpy"], echo)


def cache_folder(dashboard: bool) -> Path:
    """The folder of Ray's environment. Raises BenchmarkError."""
    try:
        cache = os.environ.get("XDG_CACHE_HOME") or str(Path.home() / ".cache")
    except RuntimeError:
        raise BenchmarkError(
            f"this user has no home, where Ray could be installed: set XDG_CACHE_HOME, or {PYTHON_VARIABLE} to an "
            "interpreter that has it"
        ) from None
    major, minor = sys.version_info[:2]
    return Path(cache) / "ftray" / f"bench-ray{'' if dashboard else '-plain'}-{RAY_VERSION}-py{major}.{minor}"


def _run(*command: str, env: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False, env=env)


def _installed(folder: Path, packages: list[str], echo: Echo) -> str:
    python = folder / "bin" / "python"
    complete = folder / "complete"
    if complete.exists() and python.exists() and complete.read_text(encoding="utf-8").split() == packages:
        return str(python)
    echo(f"installing {packages[0]} into {folder} (once; about 120 MB are downloaded)")
    install = [str(python), "-m", "pip", "--disable-pip-version-check", "install", "--quiet", *packages]
    for command in ([sys.executable, "-m", "venv", "--clear", str(folder)], install):
        try:
            done = _run(*command)
        except OSError as error:
            raise BenchmarkError(f"cannot run {command[0]}: {error.strerror}") from None
        if done.returncode != 0:
            raise BenchmarkError(
                f"ray {RAY_VERSION} cannot be installed for Python {platform.python_version()}: "
                f"{' '.join(command)} failed ({done.returncode}):\n{done.stderr.strip()[-1_500:]}\n"
                f"Install Ray yourself, and name the interpreter that has it in {PYTHON_VARIABLE}."
            )
    version_of(str(python), "ray")
    complete.write_text(" ".join(packages), encoding="utf-8")
    return str(python)


def version_of(python: str, system: str) -> str:
    """The version of a system that an interpreter has. Raises BenchmarkError if it has none."""
    code = f"import {system}; print({system}.__version__)"
    try:
        with scratch.folder() as home:
            done = _run(python, "-c", code, env={**os.environ, **private_home(home)})
    except OSError as error:
        raise BenchmarkError(f"cannot run {python}: {error.strerror}") from None
    if done.returncode != 0:
        raise BenchmarkError(
            f"{python} cannot import {system}: {done.stderr.strip()[-500:]}\nSet {PYTHON_VARIABLE} to an interpreter "
            f"that has it, or unset it to install {system} into a separate environment"
        )
    return done.stdout.strip()


def ray_setup(python: str) -> str:
    """Describes the configuration of an interpreter's Ray. The interpreter is asked, because it may be the user's."""
    code = f"import importlib.util; exit(all(map(importlib.util.find_spec, {EXTRAS})))"
    has_extras = subprocess.run([python, "-c", code], capture_output=True, check=False).returncode
    package = "`ray[default]`, which is slower than plain `ray`" if has_extras else "plain `ray`"
    return f"{package}; `include_dashboard=False`, `log_to_driver=False`, no usage statistics"
