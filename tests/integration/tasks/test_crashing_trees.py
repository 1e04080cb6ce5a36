"""Trees of tasks on one CPU whose workers crash: nobody waits for ever, all is retried, and the sums are right."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

import ftray

SESSION = {"num_cpus": 1}
pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("session")]
GET_S = 50.0

Tree = tuple[Any, ...]
"""When the task crashes in its first run ("" is never), then its children."""


@ftray.remote(max_retries=3)
def run(tree: Tree, name: str, folder: str, how: str) -> int:
    """The number of tasks in the tree."""
    crashes, *children = tree
    first = crashes and not (Path(folder) / name).exists()
    if first:
        (Path(folder) / name).touch()

    def crash(when: str) -> None:
        if first and crashes == when:
            os.kill(os.getpid(), signal.SIGKILL)

    crash("before")
    refs = [run.remote(child, f"{name}.{number}", folder, how) for number, child in enumerate(children)]
    if crashes == "during":
        time.sleep(0.01)  # somewhere in the middle of its children's work
        crash("during")
    total = 0
    if how == "wait":
        while refs:
            ready, refs = ftray.wait(refs)
            total += sum(ftray.get(ready))
    elif how == "one by one":
        total = sum(ftray.get(ref) for ref in refs)
    else:
        total = sum(ftray.get(refs))
    crash("after")
    return 1 + total


def chain(*crashes: str) -> Tree:
    """Each task has one child."""
    tree: Tree = (crashes[-1],)
    for each in reversed(crashes[:-1]):
        tree = (each, tree)
    return tree


TREES: dict[str, tuple[Tree, int]] = {
    "child": (chain("", "before"), 2),
    "three deep, before": (chain("before", "before", "before"), 3),
    "three deep, during": (chain("during", "during", "before"), 3),
    "three deep, after": (chain("after", "after", "after"), 3),
    "mixed": (chain("during", "after", "during", "before"), 4),
    "broad": (("after", *[("before",)] * 4, ("",)), 6),
    "broad and deep": (("during", ("after", ("before",), ("",)), ("before", ("during", ("after",)), ("after",))), 8),
}


@pytest.mark.parametrize("how", ["get", "one by one", "wait"])
@pytest.mark.parametrize("name", TREES)
def test_a_tree_whose_workers_crash(name: str, how: str, tmp_path: Path) -> None:
    tree, count = TREES[name]
    assert ftray.get(run.remote(tree, "root", str(tmp_path), how), timeout=GET_S) == count
