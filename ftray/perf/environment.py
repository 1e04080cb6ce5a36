"""Installs Ray for comparisons, and describes the machine under test.

Role: shell. Ray is installed once, into its own virtual environments in the user's cache. So it stays apart from
ftray's dependencies, and only comparisons need it.

Rule: Ray gets its fastest ordinary configuration, which is the plain package. The mere presence of the packages of
`ray[default]` makes it start larger agents, also without a dashboard. So only benchmarks that need them have them.
"""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path

from ftray import VERSION
from ftray.perf.isolation import private_home
from ftray.perf.runner import SOURCE, BenchmarkError
from ftray.session import scratch
from ftray.session.machine import usable_cpus

RAY_VERSION = "2.60.0"
EXTRAS = ("aiohttp_cors", "opencensus")
"""Modules that `ray[default]` has and plain `ray` lacks."""
PYTHON_VARIABLE = "FTRAY_RAY_PYTHON"
"""Names an interpreter that has Ray; then nothing is installed."""


def interpreter_of(system: str, echo: Callable[[str], None], dashboard: bool = False) -> str:
    """An interpreter that has the other system, and its dashboard if asked. `echo` gets a notice before slow steps.

    Raises ValueError for an unknown system, BenchmarkError if it is unavailable.
    """
    if system != "ray":
        raise ValueError(f"cannot compare with {system!r}, only with ray")
    named = os.environ.get(PYTHON_VARIABLE)
    if named:
        version_of(named, system)
        return named
    package = f"ray[default]=={RAY_VERSION}" if dashboard else f"ray=={RAY_VERSION}"
    return _installed(cache_folder(dashboard), [package, "numpy"], echo)


def cache_folder(dashboard: bool) -> Path:
    """Where Ray's environment is, or will be. Raises BenchmarkError."""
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


def _installed(folder: Path, packages: list[str], echo: Callable[[str], None]) -> str:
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


def _setup_of(python: str) -> str:
    """How the interpreter's Ray is configured. It may be the user's, so it is asked."""
    code = f"import importlib.util; exit(all(map(importlib.util.find_spec, {EXTRAS})))"
    has_extras = subprocess.run([python, "-c", code], capture_output=True, check=False).returncode
    package = "`ray[default]`, which is slower than plain `ray`" if has_extras else "plain `ray`"
    return f"{package}; `include_dashboard=False`, `log_to_driver=False`, no usage statistics"


# --- the machine ----------------------------------------------------------------------------------------------------


def facts(other: dict[str, str]) -> dict[str, str]:
    """Date, machine and versions, for the page and for JSON. `other`: system -> interpreter."""
    return {
        "date": datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
        "processor": f"{_processor()}, {usable_cpus()} cores usable",
        "memory": f"{_memory_gib():.1f} GiB",
        "kernel": f"{platform.system()} {platform.release()}",
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "ftray": f"{VERSION} {_commit()}".strip(),
        **{system: version_of(python, system) for system, python in other.items()},
        **{f"{system}_setup": _setup_of(python) for system, python in other.items()},
        **{name: metadata.version(name) for name in ("msgspec", "trio", "cloudpickle")},
    }


def _processor() -> str:
    try:
        for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
            key, _, value = line.partition(":")
            if key.strip() in ("model name", "Model"):
                return value.strip()
    except OSError:
        pass
    return platform.machine()


def _memory_gib() -> float:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30


def _commit() -> str:
    """The measured tree's `(commit 1a2b3c4)`, with "and changes" if it is dirty; empty outside git."""
    try:
        head = _run("git", "-C", str(SOURCE), "rev-parse", "--short", "HEAD")
        changed = _run("git", "-C", str(SOURCE), "status", "--porcelain", "--", "ftray")
    except OSError:
        return ""
    if head.returncode != 0 or not (SOURCE / ".git").exists():
        return ""
    return f"(commit {head.stdout.strip()}{' and changes' if changed.stdout.strip() else ''})"
