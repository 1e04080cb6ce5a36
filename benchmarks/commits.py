"""Provides another commit of ftray, for comparisons with this tree.

Role: shell. The other commit's packages are copied, and the copy gets this tree's `benchmarks/`. So both sides run the
same programs, also those that were written after that commit. A program that needs a newer feature fails there.
"""

from __future__ import annotations

import compileall
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.rows import UsageError
from benchmarks.runner import SOURCE
from ftray.raylet.session import scratch

PACKAGES = ("ftray", "chaos")
FORMER_NAMES = {
    "chaos.harness": "ftray.chaos",
    "ftray.base": "ftray",
    "ftray.operations": "ftray",
    "ftray.raylet.session": "ftray.session",
}
"""The names that packages had in 0.3.0. The programs import internal modules of these."""


@contextmanager
def source_of(other: str) -> Iterator[Path]:
    """Yields a temporary folder with the packages of a commit, or of a checkout. Raises UsageError for other names."""
    with scratch.folder() as folder:
        source = Path(folder)
        if Path(other, "ftray", "__init__.py").exists():
            for package in PACKAGES:
                shutil.copytree(Path(other, package), source / package)
        else:
            _extract(other, source)
        shutil.copytree(SOURCE / "benchmarks", source / "benchmarks")
        _use_former_names(source)
        # Compiling on import would add to the first measurement's time and memory.
        compileall.compile_dir(source, quiet=2)
        yield source


def _use_former_names(source: Path) -> None:
    """Rewrites the benchmarks' imports of the packages that this commit does not have yet."""
    missing = [name for name in FORMER_NAMES if not source.joinpath(*name.split(".")).is_dir()]
    for path in (source / "benchmarks").rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        for name in missing:
            text = text.replace(f"from {name}", f"from {FORMER_NAMES[name]}")
        path.write_text(text, encoding="utf-8")


def _extract(commit: str, folder: Path) -> None:
    command = ["git", "-C", str(SOURCE), "archive", "--end-of-options", commit, *PACKAGES]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode != 0:
        reason = archive.stderr.decode(errors="replace").strip()
        raise UsageError(f"{commit!r} is neither a checkout of ftray nor a commit of this one ({reason})")
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
