"""`ftray.util.state` and the commands that inspect a cluster, with real processes."""

from __future__ import annotations

import json
import os
import time

import pytest
from click.testing import CliRunner
from support.processes import Driver, wait_for_file, wait_until

import ftray
from ftray.cli import main
from ftray.cluster_utils import Cluster
from ftray.job_submission import JobSubmissionClient
from ftray.operations.admin.actions import kill_node
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.locating import locate
from ftray.util import state
from ftray.util.state.exception import RayStateApiException

THERE = {"resources": {"there": 0.01}, "num_cpus": 0}
ESCAPE = "\x1b[2J"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=0) as cluster:
        cluster.add_node(2, resources={"there": 1})
        cluster.connect(log_to_driver=False)  # forwarded output would mix with a command's
        yield cluster
        ftray.shutdown()


@pytest.fixture
def cli(cluster, tmp_path):
    """Runs a command as on a machine without a node."""

    def run(*words, exit_code=0):
        where = ["--address", cluster.address, "--session-root", str(tmp_path)]
        done = CliRunner().invoke(main, [*words, *where], env={"FTRAY_TOKEN": cluster.token, "COLUMNS": None})
        assert done.exit_code == exit_code, done.output
        return json.loads(done.output) if "--json" in words else done.output

    return run


def test_commands_find_and_cancel_a_task_of_another_node(cluster, cli, tmp_path):
    @ftray.remote(**THERE)
    def hang(path):
        path.touch()
        while True:
            time.sleep(0.01)

    @ftray.remote(**THERE, name=f"bad{ESCAPE}")
    def broken():
        print("about to fail", flush=True)
        raise KeyError(ESCAPE)

    failed = broken.remote()
    running = hang.remote(tmp_path / "begun")
    ftray.wait([failed])
    wait_for_file(tmp_path / "begun")
    (row,) = cli("list", "tasks", "--filter", "state=RUNNING", "--json")["rows"]
    assert row["node_id"] == cluster.nodes[0].node_id and row["waits"].startswith("running on worker")
    failed_id = failed.hex()[:32]
    for text in (cli("list", "tasks"), cli("get", "task", failed_id), cli("summary", "tasks")):
        assert "broken" in text or "bad\\x1b[2J" in text
        assert ESCAPE not in text
    stacks = cli("stack", str(row["pid"]))
    assert "hang" in cli("status") and "test_state_api.py" in stacks and "fork_server" not in stacks
    assert cli("timeline", "-o", str(tmp_path / "trace"), "--json")["unanswered"] == []
    assert f"bad{ESCAPE}" in {event["name"] for event in ftray.timeline()}
    pid = state.get_task(failed).worker_pid
    assert f"worker-{pid}.out" in wait_until(lambda: state.list_logs(node_id=row["node_id"]).get("worker_out"))
    wait_until(lambda: "about to fail" in "".join(state.get_log(pid=pid)))

    assert "is cancelled" in cli("cancel", f"{row['task_id'][:6]}..{row['task_id'][24:]}")
    with pytest.raises(ftray.exceptions.TaskCancelledError):
        ftray.get(running)
    assert "none of the tasks matches" in cli("cancel", "zz", exit_code=1)
    assert "cannot filter by 'colour'" in cli("list", "tasks", "-f", "colour=red", exit_code=2)


def test_objects_on_other_nodes_are_listed_and_are_no_problem(cluster, cli):
    ref = ftray.remote(**THERE)(lambda: bytes(1_000_000)).remote()
    ftray.wait([ref], fetch_local=False)
    assert cli("memory", "--check", "--json")["reachable_bytes"] > 1_000_000
    (stored,) = cli("list", "objects", "--json")["rows"]
    assert stored["node_id"] == cluster.nodes[0].node_id and stored["holders"][0]["owner"]
    (row,) = state.get_objects(ref.hex())
    assert (row.pid, row.type, row.reference_type) == (os.getpid(), "DRIVER", "LOCAL_REFERENCE")
    assert state.summarize_objects()["cluster"]["total_size_mb"] > 0.9


def test_a_task_can_ask_and_an_ended_program_stays_listed(cluster):
    program = """
        import os, time, ftray
        from ftray.util.state import list_nodes
        ftray.init(os.environ["HEADS"])

        @ftray.remote
        def outer():
            return ftray.get(ftray.remote(lambda: len(list_nodes())).options(name="inner").remote())

        assert ftray.get(outer.remote()) >= 2
        ftray.remote(time.sleep).options(name="abandoned").remote(60)
    """
    with Driver(program, env={**cluster.environ, "HEADS": cluster.address}) as driver:
        assert driver.finish() == 0, driver.dump()
    (job,) = wait_until(lambda: state.list_jobs(filters=[("status", "=", "SUCCEEDED")]))
    rows = state.list_tasks(filters=[("job_id", "=", job.job_id)])
    assert {row.name: row.state for row in rows} == {"outer": "FINISHED", "inner": "FINISHED", "abandoned": "CANCELLED"}


@pytest.mark.parametrize(
    "arguments",
    [
        {"limit": 100_001}, {"limit": -1}, {"timeout": 0}, {"filters": "state=RUNNING"},
        {"filters": [("state", ">", "A")]}, {"filters": [("name", "=", "x" * 1_001)]},
        {"filters": [("name", "!=", "x")] * 33}, {"filters": [("name", "=", [])]}, {"address": "no port"},
    ],
)  # fmt: skip
def test_a_bad_query_is_refused(cluster, arguments):
    with pytest.raises(RayStateApiException) as caught:
        state.list_tasks(**arguments)
    assert isinstance(caught.value, ValueError)


@pytest.mark.slow
def test_submissions_are_listed_and_a_needed_head_is_not_killed(tmp_path, monkeypatch):
    with Cluster(heads=3, nodes=1, include_dashboard=True) as cluster:
        monkeypatch.setenv("FTRAY_TOKEN", cluster.token)
        client = JobSubmissionClient(cluster.dashboard_urls[0])
        client.submit_job(entrypoint="echo a; echo b; exit 3", submission_id="sub")
        assert "".join(state.get_log(cluster.address, submission_id="sub", follow=True)) == "a\nb\n"
        assert list(state.get_log(cluster.address, submission_id="sub", tail=1)) == ["b\n"]
        (job,) = state.list_jobs(cluster.address)
        assert (job.submission_id, job.status, job.driver_exit_code) == ("sub", "FAILED", 3)
        assert state.list_actors(cluster.address) == state.list_tasks(cluster.address) == []

        first, second = (cluster.heads[(cluster.leader() + step) % 3] for step in (1, 2))
        with ClusterConnection(locate(cluster.address, str(tmp_path))) as connection:
            assert kill_node(connection, first.node_id)["killed"]
            first.wait()
            with pytest.raises(ftray.exceptions.FtrayError, match="only 1 of 3 would be left"):
                kill_node(connection, second.node_id)
