"""Owners that exit or crash: what others hold of them goes on."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import is_running, wait_for_file, wait_for_none, wait_until

import ftray
from ftray.api.context import ask_raylet
from ftray.cluster_utils import Cluster

LIMIT_S = 30.0
PROGRAM = """
import os, ftray, numpy as np
ftray.init(address="auto", namespace="heirs")

@ftray.remote(num_cpus=0)
class Keeper:
    def __init__(self, first):
        self.first, self.kept = float(np.sum(first)), []
    def keep(self, *kept):
        self.kept += kept
    def total(self):
        return [float(np.sum(ftray.get(each[0]))) for each in self.kept]
    def give(self):
        return self.kept
    def made_of(self):
        return os.getpid(), self.first

lasting = Keeper.options(name="keeper", lifetime="detached", max_restarts=2, max_task_retries=-1)
keeper = lasting.remote(ftray.put(np.ones(200_000)))
@ftray.remote(num_cpus=0)
class Maker:
    def make(self):
        return [ftray.put(np.ones(4))]

@ftray.remote
def make():
    return [ftray.put(np.ones(5))]

maker = Maker.remote()
ftray.get(keeper.keep.remote(*ftray.get([maker.make.remote(), make.remote()])))
large, small = ftray.put(np.ones(300_000)), ftray.put(np.ones(3))
ftray.get(keeper.keep.remote([large], [ftray.put([small])], [small]))
ftray.shutdown()
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(heads=1, nodes=1) as made:
        made.connect(namespace="heirs")
        yield made


@ftray.remote(num_cpus=0)
class Maker:
    def make(self, value: Any) -> list[Any]:
        return [ftray.put(value)]

    def begin(self, path: str) -> list[Any]:
        return [total_after.remote(path)]

    def pid(self) -> int:
        return os.getpid()


def keepers() -> list[int]:
    return [row["pid"] for row in ask_raylet("status")["workers"] if row["state"] == "KEEPING"]


@ftray.remote
def total_after(path: str) -> float:
    wait_for_file(path)
    return 7.0


@ftray.remote
def total(value: Any) -> float:
    return float(np.sum(value))


@pytest.mark.slow
def test_what_a_program_has_given_away_outlives_it(cluster: Cluster) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], env={**os.environ, **cluster.environ}, check=True, timeout=60)
    keeper = ftray.get_actor("keeper")
    *made, large, outer, small = (each[0] for each in ftray.get(keeper.give.remote(), timeout=LIMIT_S))
    assert [float(np.sum(each)) for each in ftray.get(made, timeout=LIMIT_S)] == [4, 5]  # its workers' have as well
    del made
    assert [ftray.get(total.remote(each), timeout=LIMIT_S) for each in (large, small)] == [300_000, 3]
    (inner,) = ftray.get(outer, timeout=LIMIT_S)
    os.kill(ftray.get(keeper.made_of.remote(), timeout=LIMIT_S)[0], signal.SIGKILL)
    assert ftray.get(keeper.made_of.remote(), timeout=LIMIT_S)[1] == 200_000  # its argument is there as well
    ftray.kill(keeper)
    del small, outer
    assert float(np.sum(ftray.get(inner, timeout=LIMIT_S))) == 3
    assert len(keepers()) == 1
    del inner, large
    wait_for_none(keepers, LIMIT_S)


@pytest.mark.slow
def test_what_an_actor_has_begun_for_others_is_finished(cluster: Cluster, tmp_path: Path) -> None:
    maker = Maker.remote()
    (begun,) = ftray.get(maker.begin.remote(str(tmp_path / "end")), timeout=LIMIT_S)
    pid = ftray.get(maker.pid.remote())
    del maker
    wait_until(lambda: any(row["pid"] == pid and row["blocked"] for row in ask_raylet("status")["workers"]), LIMIT_S)
    (tmp_path / "end").touch()
    assert ftray.get(begun, timeout=LIMIT_S) == 7
    wait_until(lambda: not is_running(pid), LIMIT_S)
    del begun
    wait_for_none(keepers, LIMIT_S)


def test_what_an_actor_has_given_away_outlives_it(cluster: Cluster) -> None:
    maker = Maker.remote()
    kept = [*ftray.get(maker.make.remote(np.ones(300_000))), *ftray.get(maker.make.remote(5))]
    pid = ftray.get(maker.pid.remote())
    del maker
    wait_until(lambda: not is_running(pid), LIMIT_S)
    assert float(ftray.get(total.remote(kept[0]), timeout=LIMIT_S)) == 300_000
    assert ftray.get(kept[1], timeout=LIMIT_S) == 5
    (heir,) = keepers()
    os.kill(heir, signal.SIGKILL)
    wait_until(lambda: not is_running(heir), LIMIT_S)
    assert float(ftray.get(total.remote(kept[0]), timeout=LIMIT_S)) == 300_000
    del kept
    wait_for_none(keepers, LIMIT_S)


def test_what_a_task_has_returned_outlives_its_node(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.add_node(1, resources={"doomed": 1})
    maker = Maker.options(resources={"doomed": 1}).remote()
    refs = [*ftray.get(maker.make.remote(5)), *ftray.get(maker.begin.remote(str(tmp_path / "end")))]
    cluster.remove_node(node, allow_graceful=False)
    (tmp_path / "end").touch()
    assert ftray.get(refs, timeout=LIMIT_S) == [5, 7]
