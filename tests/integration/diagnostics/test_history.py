"""Real programs end in every way, and `ftray history` tells how."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from support.processes import Driver, wait_until

from ftray.cluster_utils import Cluster
from ftray.gcs.history.costs import duration
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.history import incidents, job_outcomes, read_history
from ftray.operations.admin.job_story import read_story
from ftray.operations.admin.jobs import JobTable

START = "import ftray, os, sys\nsession = ftray.init('auto')\nsay(ftray.get_runtime_context().get_job_id())\n"
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, head_num_cpus=1, fsync=False) as started:
        yield started


@pytest.fixture(scope="module")
def connection(cluster):
    with ClusterConnection(ClusterAddress((f"tcp:{cluster.address}",), bytes.fromhex(cluster.token))) as opened:
        yield opened


@pytest.fixture
def empty_root():
    with tempfile.TemporaryDirectory() as root:  # `tmp_path` is too long for sockets.
        yield root


def run(cluster, connection, code, start=START, **environ):
    """The id of the program's job, once its end is on record."""
    with Driver(start + code, {**cluster.environ, **environ}) as driver:
        driver.finish()
        job_id = driver.out.split()[0]
    wait_until(lambda: job_outcomes(connection).get(job_id, {}).get("end_s"), what="the end of the job")
    return job_id


def history(cluster, empty_root, *words):
    """Runs the command as on a machine without a node."""
    environ = {**cluster.environ, "FTRAY_SESSION_ROOT": empty_root, "PYTHONPATH": ":".join(sys.path)}
    return subprocess.run(
        [sys.executable, "-m", "ftray.cli", "history", *words], env=environ, capture_output=True, text=True
    )


@slow
def test_the_commands_agree_on_the_cost_of_a_job_that_has_just_ended(cluster, connection, empty_root, tmp_path):
    code = f"""
import time
@ftray.remote
def work():
    time.sleep(0.2)
    if not os.path.exists({str(tmp_path / "crashed")!r}):
        open({str(tmp_path / "crashed")!r}, "w").close()
        os._exit(1)
ftray.get(work.remote())
"""
    job_id = run(cluster, connection, code)
    cost = json.loads(history(cluster, empty_root, "--json").stdout)["jobs"][0]["cost"]
    assert cost["useful_s"] >= 0.2
    assert cost["repeated_s"] > 0
    assert JobTable(connection).find(job_id)["cost"] == cost
    assert duration(cost["useful_s"]) in history(cluster, empty_root).stdout


def test_an_uncaught_exception_fails_the_job_and_its_task_is_kept(cluster, connection, empty_root):
    code = "@ftray.remote\ndef parse():\n    raise ValueError('bad \\x1b[31m \\udcff')\nftray.get(parse.remote())"
    job_id = run(cluster, connection, code)
    job = job_outcomes(connection)[job_id]
    assert (job["failed"], job["error"]["type"]) == (True, "ValueError")
    assert "in parse" in job["error"]["traceback"]
    assert "in parse" in Path(cluster.head_node.session_dir, "logs", "raylet.log").read_text()
    task = read_story(connection, job_id)["cause"]
    assert (task["name"], task["exception_type"], task["node_id"]) == ("parse", "ValueError", cluster.head_node.node_id)
    assert task["start_time_ms"] <= task["end_time_ms"] <= job["end_s"] * 1000
    assert "failed: ValueError: bad \\x1b[31m" in history(cluster, empty_root).stdout


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("try:\n    1 / 0\nexcept ZeroDivisionError:\n    ftray.shutdown()", ""),
        ("try:\n    1 / 0\nfinally:\n    ftray.shutdown()", "ZeroDivisionError: division by zero"),
        pytest.param("with session:\n    sys.exit(3)", "SystemExit: 3", marks=slow),
        pytest.param("with session:\n    sys.exit(0)", "", marks=slow),
        pytest.param("import code\ncode.InteractiveInterpreter().runsource('1 / 0')", "", marks=slow),
    ],
)
def test_only_an_exception_that_ends_the_program_fails_its_job(cluster, connection, code, reason):
    job_id = run(cluster, connection, code)
    wait_until(lambda: job_outcomes(connection)[job_id]["reason"] == reason, what="the outcome")


@slow
def test_a_program_without_a_node_reports_its_exception_and_its_node_is_no_fault(cluster, connection, empty_root):
    start = START.replace("'auto'", repr(cluster.address))
    job_id = run(cluster, connection, "with session:\n    1 / 0", start, FTRAY_SESSION_ROOT=empty_root)
    wait_until(lambda: job_outcomes(connection)[job_id]["failed"], what="the failure")
    assert not [each for each in incidents(read_history(connection)) if each["kind"] == "node_dead"]


@slow
def test_a_killed_driver_is_an_incident(cluster, connection, empty_root):
    job_id = run(cluster, connection, "os.kill(os.getpid(), 9)")
    answer = json.loads(history(cluster, empty_root, "--json", "--limit", "1").stdout)
    (incident,), (job,) = answer["incidents"], answer["jobs"]
    assert (incident["kind"], incident["state"], incident["job_ids"]) == ("driver_died", "lost", [job_id])
    assert (job["job_id"], job["failed"]) == (job_id, True)
    assert "driver_died" in history(cluster, empty_root, "--events").stdout


@slow
def test_a_worker_killed_for_memory_is_an_incident_in_an_embedded_session(empty_root):
    code = """
        import ftray, time
        from support.processes import wait_until
        from ftray.operations.admin.connection import ClusterConnection
        from ftray.operations.admin.locating import locate
        from ftray.operations.admin.history import incidents, read_history

        @ftray.remote(max_retries=0)
        def hog():
            data = b"x" * (400 << 20)
            time.sleep(60)

        ftray.init(num_cpus=1, _system_config={"memory_limit_bytes": 300 << 20, "memory_monitor_period_ms": 50})
        ftray.wait([hog.remote()])
        with ClusterConnection(locate()) as connection:
            found = lambda: [(each["kind"], each["state"]) for each in incidents(read_history(connection))]
            wait_until(lambda: ("worker_out_of_memory", "lost") in found())
    """
    with Driver(code, {"FTRAY_SESSION_ROOT": empty_root}) as driver:
        assert driver.finish() == 0, driver.dump()
