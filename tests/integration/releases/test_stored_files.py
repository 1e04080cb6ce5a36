"""This tree starts on the files of each release, which is extracted from the git history."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from support.mixed_cluster import MixedCluster, wait_ready
from support.processes import ROOT

pytestmark = pytest.mark.needs("history")

RELEASES = ("c9b2a70", "790a4a6", "5f46064", "5331cec", "bb2c3bf")
"""The commits of all releases, oldest first."""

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


@pytest.fixture
def cluster() -> Iterator[MixedCluster]:
    with ExitStack() as stack:
        yield MixedCluster(stack)


@pytest.mark.slow
@pytest.mark.parametrize("commit", RELEASES)
def test_detached_actors_restart_from_the_journal_of_an_earlier_release(
    commit: str, release_at, cluster: MixedCluster
) -> None:
    if commit == RELEASES[0] and not hasattr(os, "memfd_create"):
        pytest.skip("the first release does not run on this build of Python")
    release = release_at(commit)
    address = cluster.heads[0]
    expected = str([9, 45, "m", "full", "text"])
    head = cluster.start_only_head(release)
    pid = wait_ready(head)
    assert cluster.python(release, "head", "-c", CREATE_DETACHED_ACTORS, address, commit).communicate()[0] == (
        expected + "\n"
    )
    os.kill(pid, signal.SIGKILL)
    head.wait()

    wait_ready(cluster.start_only_head(ROOT))
    assert cluster.python(ROOT, "head", "-c", CALL_DETACHED_ACTOR, address).communicate()[0] == expected + "\n"
