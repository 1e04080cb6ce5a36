"""What a session's start imports and builds, in each of its processes: time that every program pays."""

from __future__ import annotations

import subprocess
import sys

import pytest

from ftray.api.lifecycle import PRELOADED
from ftray.base import system
from ftray.base.config import Config
from ftray.features.cluster_core import ClusterCore

SLOW = {"asyncio", "difflib", "zipfile"}
"""Modules of which each takes milliseconds, and that hardly any program needs before its first result."""
LATER = {"msgspec", "typing"}
"""The program imports these while the node starts."""
WITH_TRIO = {"shutil", "ssl", "trio", "urllib.parse"}


@pytest.mark.parametrize(
    ("process", "modules", "absent"),
    [
        ("the program, until the node's interpreter runs", "ftray.api.lifecycle", SLOW | WITH_TRIO | LATER),
        ("the program", ", ".join((*PRELOADED, "ftray.driver.joining")), SLOW | WITH_TRIO),
        ("a worker", "ftray.features.worker_entry", SLOW),
        ("the node, until it forks the fork server", "ftray.operations.node.main, ftray.raylet.node", SLOW),
    ],
)
def test_no_slow_module_is_imported(process: str, modules: str, absent: set[str]) -> None:
    code = f"import sys; before = set(sys.modules); import {modules}; print(*(set(sys.modules) - before))"
    done = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True)
    assert not absent.intersection(done.stdout.split()), process


def test_an_assembled_core_has_nothing_of_one_process() -> None:
    """All workers of a node inherit the same one."""
    used: list[str] = []
    harmless = {"Lock", "RLock", "SimpleQueue"}
    calls = [name for name in system.replaceable() - harmless if callable(getattr(system, name))]
    previous = system.override({name: lambda *args, name=name, **kwargs: used.append(name) or 0 for name in calls})
    try:
        runtime = ClusterCore(Config(), bytes(32), bytes(16), False, "/nowhere").runtime
    finally:
        system.override(previous)
    assert used == []
    assert not hasattr(runtime, "worker_id") and not hasattr(runtime, "endpoint")
