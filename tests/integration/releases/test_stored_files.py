"""This tree starts on the files of each release, which is extracted from the git history."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support.processes import ROOT, wait_until
from support.programs import stored_data
from support.release_cluster import RELEASES, ReleaseCluster, wait_ready

from ftray.gcs.journal import HEADS_JOURNAL_NAME
from ftray.gcs.journal_format import HEADER_BYTES, decode_header

pytestmark = [pytest.mark.needs("history"), pytest.mark.slow, pytest.mark.timeout(180)]

CREATE_DETACHED_ACTORS = """
import dataclasses, enum, functools, sys
import numpy as np
import ftray
from ftray import DynamicObjectRefGenerator, ObjectRef

ftray.init(address=sys.argv[1], namespace="stored")
get_gpu_ids = getattr(ftray, "get_gpu_ids", list)

class Unit(enum.Enum):
    METRE = "m"

@dataclasses.dataclass
class Length:
    value: int
    unit: Unit

class Refusal(Exception):
    def __init__(self, code, *, why):
        super().__init__(code)
        self.why = why

def square(x):
    return x * x

if sys.argv[2] != "c9b2a70":
    square = functools.lru_cache(square)

@ftray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)
class Adder:
    def add(self, x):
        return x + 1

@ftray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)
class Holder:
    def __init__(self, adder, array, length, error, view):
        self.held = adder, array, length, error, view

    def describe(self):
        adder, array, length, error, view = self.held
        ref = adder.add.remote(length.value)
        assert isinstance(ref, ObjectRef) and not isinstance(ref, DynamicObjectRefGenerator) and get_gpu_ids() == []
        return [square(ftray.get(ref)), int(array.sum()), length.unit.value, error.why, bytes(view).decode()]

adder = Adder.options(name="adder", lifetime="detached").remote()
holder = Holder.options(name="holder", lifetime="detached").remote(
    adder, np.arange(10), Length(2, Unit.METRE), Refusal(7, why="full"), memoryview(b"text")
)
print(ftray.get(holder.describe.remote()), flush=True)
"""

CALL_DETACHED_ACTOR = """
import sys
import ftray

ftray.init(address=sys.argv[1], namespace="stored")
print(ftray.get(ftray.get_actor("holder").describe.remote(), timeout=40), flush=True)
"""
DESCRIPTION = str([9, 45, "m", "full", "text"])

FILL_JOURNAL = """
import os, sys, ftray

ftray.init(address=sys.argv[1])
for _ in range(2 * int(sys.argv[2])):
    ftray.get(ftray.remote(num_cpus=0)(lambda data=os.urandom(1 << 19): None).remote())
"""

WRITES = {
    "790a4a6": ["write_group"],
    "5f46064": ["write_ledgers", "write_key", "write_queue", "draws"],
    "5331cec": ["write_reference", "write_serve_parts", "training"],
    "bb2c3bf": ["write_rows", "keyed_training"],
}
"""The steps of `stored_data.py`, by the first release that has their features."""
READS = {
    "790a4a6": {"read_group": True},
    "5f46064": {"read_ledgers": [11, 201], "read_key": "value", "read_queue": [2, 3, 1]},
    "5331cec": {"read_reference": stored_data.LARGE_BYTES, "read_serve_parts": True, "training": 5},
    "bb2c3bf": {"read_rows": [10, 21], "keyed_training": 5},
}
JOB = """
import ftray, time
ftray.init()
ftray.wait([ftray.remote(lambda: int("stored failure")).remote()])
print(ftray.get(ftray.remote(lambda: time.sleep(1) or "done").remote()))
"""
"""It works long enough for its cost to be stored."""


@pytest.fixture
def cluster() -> Iterator[ReleaseCluster]:
    with ExitStack() as stack:
        yield ReleaseCluster(stack)


@pytest.fixture
def release(commit: str, release_at) -> Path:
    return release_at(commit)


def run(cluster: ReleaseCluster, release: Path, *arguments: str, node: str = "head") -> str:
    process = cluster.python(release, node, *arguments)
    output = process.communicate()[0]
    assert process.returncode == 0, output
    return output.strip()


def ask(cluster: ReleaseCluster, release: Path, command: str, *arguments: str) -> dict[str, Any]:
    return json.loads(run(cluster, release, "-m", "ftray.cli", *command.split(), "--json", *arguments))


def run_steps(cluster: ReleaseCluster, release: Path, *steps: str) -> dict[str, Any]:
    folder = f"{cluster.root}/checkpoints"
    return json.loads(run(cluster, release, stored_data.__file__, cluster.heads[0], folder, *steps))


def stop(*nodes: subprocess.Popen[str]) -> None:
    for node in nodes:
        node.send_signal(signal.SIGINT)
    for node in nodes:
        node.wait()


@pytest.mark.parametrize("commit", RELEASES)
def test_a_head_starts_on_all_that_a_release_has_stored(commit: str, release: Path, cluster: ReleaseCluster) -> None:
    reached = RELEASES[: RELEASES.index(commit) + 1]
    address = cluster.heads[0]
    backup = f"{cluster.root}/backup"
    dashboard = ("--include-dashboard", "true", "--dashboard-port", "0") if "5f46064" in reached else ()
    wait_ready(head := cluster.start_only_head(release, *dashboard))
    assert run(cluster, release, "-c", CREATE_DETACHED_ACTORS, address, commit) == DESCRIPTION
    written = run_steps(cluster, release, "package", *(step for each in reached for step in WRITES.get(each, ())))
    assert written["package"] == str(release / "ftray")
    if "5f46064" in reached:
        ask(cluster, release, "job submit", "--submission-id", "job", "--", sys.executable, "-c", JOB)
        ask(cluster, release, "heads backup", backup)
    if "5331cec" in reached:
        cost = wait_until(lambda: ask(cluster, release, "job status", "job")["cost"])
    if "bb2c3bf" in reached:
        rotated = ask(cluster, release, "token rotate")["token"]
    stop(head)

    wait_ready(head := cluster.start_only_head(ROOT, *dashboard))
    if "bb2c3bf" in reached:
        cluster.token = rotated
        assert ask(cluster, ROOT, "token show")["token"] == rotated
    assert run(cluster, ROOT, "-c", CALL_DETACHED_ACTOR, address) == DESCRIPTION
    expected = {step: result for each in reached for step, result in READS.get(each, {}).items()}
    if "5f46064" in reached:
        expected["draws"] = written["draws"]
        listed = ask(cluster, ROOT, "checkpoints list", f"{cluster.root}/checkpoints")
        pruned = ask(cluster, ROOT, "checkpoints prune", "--yes", f"{cluster.root}/checkpoints")
        assert pruned["kept"] == listed["results"] > 0
    assert run_steps(cluster, ROOT, *expected, *([] if "bb2c3bf" in reached else ["trust"])) == expected
    if "5f46064" not in reached:
        return
    job = ask(cluster, ROOT, "job status", "job")
    assert job["status"] == "SUCCEEDED" and "done" in ask(cluster, ROOT, "job logs", "job")["logs"]
    (failed,) = ask(cluster, ROOT, "list tasks", "--filter", f"job_id={job['job_id']}")["rows"]
    assert "stored failure" in failed["error_message"] and "No head has the tasks" in job["tasks"]["gaps"][0]
    if "5331cec" in reached:
        assert job["cost"] == cost
    stop(head)

    # A new cluster takes the release's backup. The first format has no states of durable actors.
    shutil.rmtree(f"{cluster.root}/gcs")
    wait_ready(cluster.start_only_head(ROOT))
    ask(cluster, ROOT, "heads restore", backup)
    assert run(cluster, ROOT, "-c", CALL_DETACHED_ACTOR, address) == DESCRIPTION
    steps = [step for step in expected if step.startswith("read_")] if "5331cec" in reached else ["read_key"]
    assert run_steps(cluster, ROOT, *steps) == {step: expected[step] for step in steps}


@pytest.mark.parametrize(
    "commit", [*(pytest.param(each, marks=pytest.mark.long) for each in RELEASES[:-1]), RELEASES[-1]]
)
def test_three_heads_start_on_the_snapshots_of_a_release(commit: str, release: Path, cluster: ReleaseCluster) -> None:
    def start_heads(release: Path) -> list[subprocess.Popen[str]]:
        heads = [cluster.start_head(release, index) for index in range(3)]
        for head in heads:
            wait_ready(head)
        return heads

    def has_snapshot(index: int) -> bool:
        with open(f"{cluster.root}/gcs{index}/{HEADS_JOURNAL_NAME}", "rb") as file:
            return decode_header(file.read(HEADER_BYTES)).initial_bytes > 1 << 20

    heads = start_heads(release)
    assert run(cluster, release, "-c", CREATE_DETACHED_ACTORS, cluster.address, commit, node="head0") == DESCRIPTION
    compacts_at_mib = 64 if commit == RELEASES[0] else 4
    run(cluster, release, "-c", FILL_JOURNAL, cluster.address, str(compacts_at_mib + 2), node="head0")
    wait_until(lambda: all(map(has_snapshot, range(3))), what="all heads to compact their journals")
    stop(*heads)

    start_heads(ROOT)
    assert run(cluster, ROOT, "-c", CALL_DETACHED_ACTOR, cluster.address, node="head0") == DESCRIPTION
