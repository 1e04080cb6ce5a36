"""What a session's start imports, in each of its processes: time that every program pays."""

from __future__ import annotations

import subprocess
import sys

import pytest

SLOW = {"asyncio", "difflib", "zipfile"}
"""Modules of which each takes milliseconds, and that hardly any program needs before its first result."""
LATER = {"msgspec", "shutil", "ssl", "trio", "typing", "urllib.parse"}
"""The program imports these while the node starts."""


@pytest.mark.parametrize(
    ("process", "modules", "absent"),
    [
        ("the program, until the node's interpreter runs", "ftray.api.lifecycle", SLOW | LATER),
        ("the program, until it calls init", "ftray.api.remote_function, ftray.api.actor", SLOW | {"trio"}),
        ("the program", "ftray.api.joining, ftray.api.objects, ftray.api.remote_function", SLOW),
        ("a worker", "ftray.worker.main", SLOW),
        ("the node, until it forks the fork server", "ftray.raylet.main, ftray.raylet.node", SLOW),
    ],
)
def test_no_slow_module_is_imported(process: str, modules: str, absent: set[str]) -> None:
    code = f"import sys; before = set(sys.modules); import {modules}; print(*(set(sys.modules) - before))"
    done = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True)
    assert not absent.intersection(done.stdout.split()), process
