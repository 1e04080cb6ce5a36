"""The fixtures of ftray/chaos/pytest_plugin.py, in a run of pytest as users have it."""

from __future__ import annotations

import importlib.metadata
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.processes import ROOT

PLUGIN = "ftray.chaos.pytest_plugin"
CODE = """
import time

import pytest

import ftray
from ftray.chaos.manual import NotHitError
from ftray.job_submission import JobSubmissionClient
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@ftray.remote(max_retries=-1)
def slowly(value):
    time.sleep(0.3)
    return value


@pytest.mark.ftray_cluster(all_faults=True)  # first: it leaves nothing to the next one
def test_a_cut_is_felt(ftray_cluster, chaos):
    there = NodeAffinitySchedulingStrategy(ftray_cluster.nodes[1].node_id, soft=True)
    where = ftray.remote(scheduling_strategy=there)(lambda: ftray.get_runtime_context().get_node_id())
    assert ftray.get(where.remote()) == ftray_cluster.nodes[1].node_id
    with chaos.during("cut", "node"):
        assert ftray.get(where.remote()) == ftray_cluster.nodes[0].node_id


@pytest.mark.ftray_cluster(heads=3, nodes=2, num_cpus=2)  # a new worker gets its functions from a head
def test_tasks_survive(ftray_cluster, chaos):
    tasks = [slowly.remote(number) for number in range(8)]
    made = chaos.kill("worker")
    assert "worker" in made.victim and made.pids
    with chaos.repeatedly("kill worker", "kill node", every_s=0.2):
        assert ftray.get(tasks) == list(range(8))
    with chaos.frozen("leader"):
        assert ftray.get(slowly.remote(1)) == 1
    with pytest.raises(NotHitError, match="kill driver: there was no driver"):
        chaos.kill("driver", within_s=0.1)
    with pytest.raises(ValueError, match="'cut node' needs .*all_faults=True"):
        chaos.hit("cut", "node")


@pytest.mark.ftray_cluster(nodes=1, include_dashboard=True)
def test_a_job_loses_its_node(ftray_cluster, chaos):
    node = ftray_cluster.add_node(num_cpus=1, resources={"job": 1})
    JobSubmissionClient().submit_job(entrypoint="sleep 600", entrypoint_resources={"job": 1})
    pid = node.pid
    assert pid in chaos.kill("driver-node").pids


@ftray.remote(max_retries=0, resources={"db": 1})
def pay():
    yield
    time.sleep(600)


@pytest.mark.ftray_cluster(nodes=1)
def test_the_program_calls_init(ftray_cluster, chaos):
    before = ftray.put(1)
    ftray.init(num_cpus=1)
    assert ftray.get(before) == 1
    with pytest.raises(ftray.exceptions.AlreadyInitializedError):
        ftray.init()
    ftray.shutdown()
    with ftray.init(resources={"db": 1}, namespace="team"):
        assert ftray.get_runtime_context().namespace == "team"
        once = pay.remote()
        ftray.get(next(once))  # it has started
        chaos.kill("worker")
        with pytest.raises(ftray.exceptions.WorkerCrashedError) as raised:
            ftray.get(next(once))
        assert "kernel" not in str(raised.value)
"""


def run_python(folder: Path, *arguments: str) -> str:
    """What it prints, in that folder. Without our other plugins: they take longer to import than ftray."""
    environ = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, env=environ, capture_output=True, text=True, timeout=55
    )
    return done.stdout + done.stderr


def run_pytest(folder: Path, *arguments: str) -> str:
    return run_python(folder, "-m", "pytest", "-q", "--strict-markers", *arguments)


@pytest.mark.slow
def test_a_test_of_a_user_kills_workers_and_nodes(tmp_path: Path) -> None:
    (tmp_path / "test_mine.py").write_text(CODE)
    said = run_pytest(tmp_path, "-p", PLUGIN, "-k", "not init")
    assert "3 passed" in said, said


@pytest.mark.slow
def test_the_program_under_test_may_call_init(tmp_path: Path) -> None:
    (tmp_path / "test_mine.py").write_text(CODE)
    said = run_pytest(tmp_path, "-p", PLUGIN, "-k", "init")
    assert "1 passed" in said, said


@pytest.mark.slow
def test_the_test_that_the_manual_shows_passes(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "reference" / "chaos.md").read_text(encoding="utf-8").partition("\n## In tests\n")[2]
    [shown] = re.findall(r"^```py\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    (tmp_path / "test_shown.py").write_text(shown)
    said = run_pytest(tmp_path, "-p", PLUGIN)
    assert "1 passed" in said, said


def test_pytest_finds_the_fixtures_where_ftray_is_installed() -> None:
    found = importlib.metadata.entry_points(group="pytest11", name=PLUGIN)
    assert [each.value for each in found] == [PLUGIN]


def test_a_program_that_has_imported_ftray_can_run_pytest(tmp_path: Path) -> None:
    """pytest wants to rewrite the packages that come with a plugin, and warns of those that are imported already."""
    code = """
import sys, chaos, ftray, pytest

def test_it(request):
    assert request.config.pluginmanager.has_plugin("ftray.chaos.pytest_plugin")

if __name__ == "__main__":
    sys.exit(pytest.main(["-W", "error", "-p", "ftray.chaos.pytest_plugin", __file__]))
"""
    (tmp_path / "test_mine.py").write_text(code)
    # What pytest does by itself, with the files that an installation lists. That of a developer may list none.
    (tmp_path / "conftest.py").write_text("import pytest; pytest.register_assert_rewrite('chaos', 'ftray')")
    said = run_python(tmp_path, "test_mine.py")
    assert "1 passed" in said and "warning" not in said.lower(), said
