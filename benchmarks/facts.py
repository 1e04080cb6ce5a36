"""Describes the conditions of a run: the date, the machine and the versions.

Role: shell.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.runner import SOURCE
from ftray import VERSION
from ftray.raylet.session.machine import usable_cpus

PACKAGES = ("python", "ray", "dask", "frisky", "joblib", "mpire", "numpy", "pandas", "scikit-learn", "xarray")
_PRINT_VERSIONS = (
    "import importlib.metadata as m, json, platform as p; "
    "python = p.python_implementation() + ' ' + p.python_version(); "
    "print(json.dumps({'python': python} | {x.name: x.version for x in m.distributions()}))"
)


def facts() -> dict[str, str]:
    """The date, the machine, and the versions of Python and ftray."""
    return {
        "date": datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
        "processor": f"{_processor()}, {usable_cpus()} cores usable",
        "memory": f"{_memory_gib():.1f} GiB",
        "kernel": f"{platform.system()} {platform.release()}",
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "ftray": f"{VERSION} {_commit()}".strip(),
    }


def package_versions(interpreters: Iterable[Sequence[str]]) -> dict[str, str]:
    """The versions of those `PACKAGES` that the interpreters have. Different versions of one package are all named."""
    commands = dict.fromkeys((*python, "-c", _PRINT_VERSIONS) for python in interpreters)
    installed = [json.loads(subprocess.check_output(command)) for command in commands]
    versions = {name: dict.fromkeys(each[name] for each in installed if name in each) for name in PACKAGES}
    return {name: ", ".join(found) for name, found in versions.items() if found}


def _processor() -> str:
    with suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
            key, _, value = line.partition(":")
            if key.strip() in ("model name", "Model"):
                return value.strip()
    return platform.machine()


def _memory_gib() -> float:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30


def _git(*arguments: str) -> str:
    command = ["git", "-C", str(SOURCE), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def _commit() -> str:
    """The measured tree's `(commit 1a2b3c4)`, with "and changes" if it has any; empty outside git."""
    if not (SOURCE / ".git").exists():
        return ""
    try:
        head = _git("rev-parse", "--short", "HEAD")
        changes = _git("status", "--porcelain", "--", "ftray")
    except OSError, subprocess.CalledProcessError:
        return ""
    return f"(commit {head}{' and changes' if changes else ''})"
