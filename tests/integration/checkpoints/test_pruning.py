"""`ftray checkpoints prune` on the directory of a program that is edited between its runs."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from click.testing import CliRunner
from support.listeners import UNWATCHED
from support.processes import wait_until

import ftray
from ftray.cli.checkpoints import command

PROGRAM = """
import ftray

SIZE = {size}
SETTING = open("setting").read()

@ftray.remote(checkpoint=True)
def load(shard):
    return bytes([shard]) * {size}

@ftray.remote(checkpoint=True)
def measure(data):
    return len(data)

@ftray.remote(checkpoint=True)
def child():
    return SIZE

@ftray.remote
def parent():
    return ftray.get(child.remote())

@ftray.remote(checkpoint=True)
def unchanged():
    return SETTING

ftray.init(num_cpus=1, checkpoint_dir="saved")
ftray.get([measure.remote(load.remote(shard)) for shard in range(2)])
assert not {fails}
ftray.get([parent.remote(), unchanged.remote()])
"""


def prune(folder, *options):
    return CliRunner().invoke(command, ["prune", str(folder), *options])


@pytest.mark.slow
def test_an_edit_makes_the_results_of_the_old_code_and_of_later_stages_prunable(tmp_path):
    def run(size, fails=False):
        (tmp_path / "job.py").write_text(PROGRAM.format(size=size, fails=fails))
        (tmp_path / "setting").write_text(str(size))
        done = subprocess.run([sys.executable, "job.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == fails, done.stderr
        return done.stderr

    saved = tmp_path / "saved"
    run(100_000)
    run(200_000, fails=True)
    assert "pruned 0 results" in prune(saved).stdout
    run(200_000)
    assert "would prune 5 results" in prune(saved, "--dry-run").stdout
    rows = json.loads(prune(saved, "--json").stdout)["checkpoints"]
    assert {row["function"]: row["results"] for row in rows} == {"load": 2, "measure": 2, "child": 1, "unchanged": 0}
    assert "reused 6 of 6" in run(200_000)
    assert [len(list(saved.glob(pattern))) for pattern in ("*.value", "*.run")] == [2, 2]


def test_a_directory_is_not_pruned_while_a_job_uses_it(tmp_path):
    with ftray.init(local_mode=True, checkpoint_dir=tmp_path, _system_config=UNWATCHED):
        ftray.get(ftray.remote(checkpoint=True)(lambda: 7).remote())
        wait_until(lambda: list(tmp_path.glob("*.run")))
        assert prune(tmp_path).exit_code == 1
        assert "is using the directory" in prune(tmp_path, "--dry-run").stdout
    assert prune(tmp_path).exit_code == 0


def test_the_setting_turns_the_run_file_off(tmp_path, monkeypatch):
    values = set()
    for setting in (0, 1):
        monkeypatch.setenv("FTRAY_RECORD_CHECKPOINT_RUNS", str(setting))
        with ftray.init(local_mode=True, checkpoint_dir=tmp_path, _system_config=UNWATCHED):
            values.add(ftray.get(ftray.remote(checkpoint=True)(lambda: os.urandom(8)).remote()))
        assert len(list(tmp_path.glob("*.run"))) == setting
    assert len(values) == 1
