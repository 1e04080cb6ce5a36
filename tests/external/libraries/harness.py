"""Runs programs under the alias, for the tests of libraries that import ray."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.isolation import private_home
from benchmarks.processes import FTRAY_RUN


def python_without_ray(folder: Path) -> str:
    """Makes an environment with all packages of this one but Ray. Returns its interpreter."""
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib"))
    for entry in packages.iterdir():
        if entry.name != "ray" and not entry.name.startswith("ray-"):
            (folder / packages.relative_to(sys.prefix) / entry.name).symlink_to(entry)
    return str(folder / "bin" / "python")


def run_to_end(words: Sequence[str], folder: Path, environment: Mapping[str, str]) -> str:
    """Runs a program under the alias, and returns its output. It must succeed."""
    done = subprocess.run(
        [*FTRAY_RUN, *words],
        env={**os.environ, **private_home(folder / "home"), **environment}, cwd=folder, stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-10_000:]
    return done.stdout
