"""Tasks and actors with GPUs have devices of their own, which their libraries see and no others."""

from __future__ import annotations

import fcntl
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
from support.processes import meet, run_driver, wait_for_file, wait_until
from support.programs.visible_gpus import SEEN, seen

import ftray

SESSION = {"num_cpus": 4, "num_gpus": 2}
GET_S = 20.0


class Device:
    def seen(self) -> Any:
        return seen()


@pytest.mark.usefixtures("session")
class TestDevices:
    def test_each_has_its_own(self) -> None:
        actor = ftray.remote(num_gpus=1, num_cpus=0)(Device)
        actors = [actor.remote() for _ in range(2)]
        assert sorted(ftray.get([each.seen.remote() for each in actors], timeout=GET_S)) == [("0", [0]), ("1", [1])]
        del actors
        both = ftray.remote(num_gpus=2)(seen)  # only when those have ended
        assert ftray.get([both.remote() for _ in range(3)], timeout=GET_S) == [("0,1", [0, 1])] * 3
        assert ftray.get(ftray.remote(seen).remote(), timeout=GET_S) == ("", [])
        assert ftray.get_gpu_ids() == []

    def test_parts_share_one(self, tmp_path: Path) -> None:
        """Three halves take two devices, and a whole one waits though one is free in all."""

        @ftray.remote(num_gpus=0.5)
        def half(count: int, go: str) -> Any:
            meet(tmp_path / "met", count)
            wait_for_file(tmp_path / go)
            return seen()

        (tmp_path / "met").mkdir()
        halves = [half.remote(3, "go") for _ in range(3)]
        wait_until(lambda: len(list((tmp_path / "met").iterdir())) == 3, what="three halves at the same time")
        whole = ftray.remote(num_gpus=1)(seen).remote()
        assert ftray.wait([*halves, whole], timeout=0.2)[0] == []
        (tmp_path / "go").touch()
        devices = [number for _, (number,) in ftray.get(halves, timeout=GET_S)]
        assert sorted(devices) in ([0, 0, 1], [0, 1, 1])
        assert ftray.get(whole, timeout=GET_S)[0] in ("0", "1")

    def test_the_previous_worker_and_its_children_have_ended(self, tmp_path: Path) -> None:
        @ftray.remote(num_gpus=2)
        def lock_until_exit() -> Any:
            fd = os.open(tmp_path / "device", os.O_CREAT | os.O_RDWR)
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            subprocess.run("sleep 60 &", shell=True, pass_fds=[fd], check=True)
            return ftray.put("owned")

        owned = ftray.get([lock_until_exit.remote() for _ in range(3)], timeout=GET_S)
        assert ftray.get(owned, timeout=GET_S) == ["owned"] * 3

    def test_retries_and_variables_of_the_task(self, tmp_path: Path) -> None:
        @ftray.remote(num_gpus=2, max_retries=1)
        def dies_once() -> Any:
            if not (tmp_path / "died").exists():
                (tmp_path / "died").touch()
                os._exit(1)
            return seen()

        assert ftray.get(dies_once.remote(), timeout=GET_S) == ("0,1", [0, 1])
        own = {"env_vars": {SEEN: "7"}}
        assert ftray.get(ftray.remote(runtime_env=own)(seen).remote(), timeout=GET_S) == ("7", [])
        untouched = {"env_vars": {"RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES": "1"}}
        task = ftray.remote(runtime_env=untouched, num_gpus=1)(seen)
        assert ftray.get(task.remote(), timeout=GET_S) == (os.environ.get(SEEN), [0])


def test_what_the_node_was_started_with() -> None:
    program = """
        from support.programs.visible_gpus import seen
        task = ftray.remote(seen)
        ftray.init(num_cpus=1, num_gpus=2)
        say("two:", ftray.get(task.options(num_gpus=2).remote()))
        ftray.shutdown()
        ftray.init(num_cpus=1, num_gpus=0)
        say("none:", ftray.get(task.remote()))
        ftray.shutdown()
        try:
            ftray.init(num_gpus=3)
        except ftray.exceptions.FtrayError as error:
            say("three:", error)
    """
    driver = run_driver(program, env={SEEN: "2,GPU-77"})
    assert driver.wait_for("two:") == "('2,GPU-77', ['2', 'GPU-77'])"
    assert driver.wait_for("none:") == "('2,GPU-77', [])"  # a node without GPUs does not meddle
    assert "CUDA_VISIBLE_DEVICES='2,GPU-77' leaves this node only 2" in driver.wait_for("three:")
    driver.close()


OWNERS = """
import fcntl, os, pickle, tempfile, ftray
ftray.init(num_cpus=1, num_gpus=1)
device = tempfile.NamedTemporaryFile()
path = device.name

@ftray.remote(num_gpus=1)
def train():
    fcntl.flock(os.open(path, os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
    return pickle.dumps(ftray.remote(lambda: 7).remote())

assert [ftray.get(pickle.loads(each)) for each in ftray.get([train.remote() for _ in range(3)])] == [7] * 3

on_gpu = ftray.remote(num_gpus=1)(lambda function: function())
child = ftray.remote(lambda: ftray.get(on_gpu.remote(int)))
assert ftray.get(ftray.get(on_gpu.remote(lambda: child.remote()))) == 0
"""


def test_an_owner_shares_its_gpu_only_with_work_that_it_depends_on() -> None:
    with run_driver(OWNERS) as driver:
        assert driver.err.count("now shares its accelerators") == 1, driver.dump()
