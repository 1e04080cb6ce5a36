"""The logs of a whole cluster, read from a machine without a node; and the output of detached actors."""

from __future__ import annotations

import json
import os
import pty
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.processes import freeze, run_driver, wait_until

import ftray
from ftray.api.cluster.admin_access import session_connection
from ftray.cli import main
from ftray.cluster_utils import Cluster
from ftray.features.current_core import get_core
from ftray.gcs.state.tables import Table
from ftray.operations.admin.archive import ArchiveReader
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.locating import locate
from ftray.operations.admin.logs import ClusterLogs, LogFile, LogNotFoundError
from ftray.util.state import get_actor, get_log, list_logs

FILE_BYTES = 2_000


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=1, config={"log_file_bytes_max": FILE_BYTES}) as made:
        made.there = made.add_node(resources={"there": 4})
        with made.connect(namespace="team", log_to_driver=False):
            yield made


@pytest.fixture
def logs(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("FTRAY_TOKEN", cluster.token)
    monkeypatch.setenv("FTRAY_SESSION_ROOT", str(tmp_path))
    monkeypatch.setenv("FTRAY_ADDRESS", cluster.address)
    with ClusterConnection(locate(cluster.address, str(tmp_path))) as connection:
        yield ClusterLogs(connection)


@ftray.remote(resources={"there": 1})
class Speaker:
    def say(self, text):
        print(text)
        return os.getpid()


def say(speaker, logs, text):
    """Returns the worker's pid once the line is in its file."""
    pid = ftray.get(speaker.say.remote(text))
    log = wait_until(lambda: logs.list(glob=f"worker-{pid}.out").files)[0]
    wait_until(lambda: text.encode() in logs.read(LogFile(log["node_id"], log["file"])).data)
    return pid


def run(*arguments):
    return CliRunner().invoke(main, ["logs", *arguments])


def test_files_of_all_nodes_are_listed_and_read(cluster, logs):
    there = cluster.there.node_id
    speaker = Speaker.remote()
    pid = say(speaker, logs, "hello")
    assert len({row["node_id"] for row in logs.list(glob="raylet.*").files}) == 3
    assert [(log.node_id, log.name) for log in logs.find(pid=pid, suffix="out")] == [(there, f"worker-{pid}.out")]
    assert run("--worker", str(pid)).stdout == "hello\n"
    assert f"node {there[:12]} on " in run().stdout
    assert [log["node_id"] for log in json.loads(run("raylet.log", "--node", there[:8], "--json").stdout)["logs"]] == [
        there
    ]
    assert "has no node" in run("--node", "nowhere").stderr
    Path(cluster.there.session_dir, "logs", "link").symlink_to("../token")
    with pytest.raises(LogNotFoundError, match="no log file link"):
        logs.read(LogFile(there, "link"))


def test_logs_are_found_by_actor_and_task(logs):
    speaker = Speaker.options(name="speaker").remote()
    ftray.get(speaker.__ray_ready__.remote())
    assert "has printed nothing" in run("--actor", "speaker").stderr
    say(speaker, logs, "from the actor")
    (log,) = logs.find(actor_id="speaker", suffix="out")
    assert logs.read(log).data == b"from the actor\n"
    with session_connection(get_core()) as own:  # It knows its node, but not that node's folder.
        assert ClusterLogs(own).read(log).data == b"from the actor\n"
        assert len(ClusterLogs(own).find(file="raylet.log")) == 3
    ftray.kill(speaker)
    wait_until(lambda: not ftray.util.list_named_actors())
    assert run("--actor", "speaker").stdout == "from the actor\n"
    printed = ftray.remote(print).options(resources={"there": 1}).remote("from the task")
    ftray.get(printed)
    wait_until(lambda: "from the task\n" in run("--task", printed.hex()[:32]).stdout)
    result = run("--task", "0" * 32)
    assert result.exit_code == 1 and "no task" in result.stderr


def test_a_log_is_followed_across_rotation(cluster, logs):
    speaker = Speaker.remote()
    (log,) = logs.find(pid=say(speaker, logs, "first"), suffix="out")
    stream = logs.stream(log, lines=1, follow=True, interval_s=0.01)
    got = next(stream)
    lines = [letter * (FILE_BYTES - 100) for letter in "abc"]
    for line in lines:
        say(speaker, logs, line)
    while not got.endswith(b"c\n"):
        got += next(stream)
    assert got.decode().split() == ["first", *lines]
    assert logs.list(glob=f"{log.name}.2").files


@pytest.mark.slow
def test_following_on_a_terminal_shows_control_codes_as_text(cluster, logs):
    speaker = Speaker.remote()
    pid = say(speaker, logs, "\x1b]0;title\x07before")
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "ftray.cli", "logs", f"worker-{pid}.out", "--follow"]
    with subprocess.Popen(command, stdout=theirs) as process, open(ours, "rb", buffering=0) as terminal:
        os.close(theirs)
        try:
            first = next(line for line in terminal if b"title" in line)  # The worker may have served another test.
            assert first == b"\\x1b]0;title\\x07before\r\n"
            speaker.say.remote("\x1b[2Jafter")
            assert terminal.readline() == b"\\x1b[2Jafter\r\n"
        finally:
            process.send_signal(signal.SIGINT)
    assert process.returncode == 0


@pytest.mark.slow
def test_a_node_that_does_not_answer_is_named(cluster, logs):
    freeze(cluster.nodes[0].pid)
    try:
        result = run("--json")
    finally:
        os.kill(cluster.nodes[0].pid, signal.SIGCONT)
    answer = json.loads(result.stdout)
    assert [node["node_id"] for node in answer["unanswered"]] == [cluster.nodes[0].node_id]
    assert cluster.there.node_id in {row["node_id"] for row in answer["files"]}


GREETER = """
ftray.init(namespace="team")
import asyncio

@ftray.remote(resources={"there": 0.1}, lifetime="detached")
class Greeter:
    %s def greet(self, name):
        os.system(f"echo from a subprocess of {name}")
        print("good morning", name, end="")

greeter = Greeter.options(name="greeter%s", get_if_exists=True).remote()
ftray.get(greeter.greet.remote("%s"))
"""


@pytest.mark.parametrize("kind", ["", pytest.param("async", marks=pytest.mark.slow)])
def test_a_detached_actors_output_reaches_its_caller(cluster, kind):
    for name in ("creator", "visitor"):
        code = (GREETER % (kind, kind, name)).replace("     def", "    def")
        with run_driver(code, env=cluster.environ) as driver:
            lines = [line.partition(") ")[2] for line in driver.out.splitlines()]
            assert lines == [f"from a subprocess of {name}", f"good morning {name}"]


@pytest.mark.slow
def test_the_nodes_own_log_is_rotated(tmp_path):
    code = f"""
import logging
from ftray.raylet.base.log_files import NodeLog
logging.basicConfig(handlers=[NodeLog({str(tmp_path / "raylet.log")!r}, 10, 2)], format="%(message)s")
for number in range(3):
    logging.warning("record %d", number)
print("printed")
"""
    subprocess.run([sys.executable, "-c", code], check=True)
    files = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert files == {"raylet.log": "record 2\nprinted\n", "raylet.log.1": "record 1\n"}


def test_a_dead_node_s_logs_are_read_from_the_head_s_copy(cluster, logs, caplog):
    node = cluster.add_node(resources={"doomed": 4})
    speaker = Speaker.options(resources={"doomed": 1}).remote()
    pid = say(speaker, logs, "last words")
    printed = ftray.remote(print).options(resources={"doomed": 1}, num_cpus=0).remote("from the task")
    ftray.get(printed)
    followed = get_log(node_id=node.node_id, pid=pid, follow=True)
    assert next(followed) == "last words\n"
    with ClusterConnection(locate(cluster.address, cluster.session_root)) as connection:
        archive = ArchiveReader(connection, connection.read_all(Table.NODES).values())
        wait_until(lambda: len(archive.files([node.node_id], "worker-*.out")) == 2)
    cluster.remove_node(node, signal.SIGKILL)
    shutil.rmtree(Path(node.session_dir, "logs"))
    wait_until(lambda: not any(each["Alive"] for each in ftray.nodes() if each["NodeID"] == node.node_id))
    wait_until(lambda: get_actor(speaker._actor_id).state == "DEAD")
    assert list(followed) == [] and "is dead: this is the heads' copy" in caplog.text

    assert f"worker-{pid}.out" in list_logs(node_id=node.node_id)["worker_out"]
    for selector in ({"filename": f"worker-{pid}.out"}, {"pid": pid}, {"actor_id": speaker._actor_id}):
        assert "".join(get_log(**selector)) == "last words\n"
    assert "".join(get_log(task_id=printed.hex()[:32], tail=1)) == "from the task\n"
    for arguments in (("--worker", str(pid), "--follow"), ("--actor", speaker._actor_id)):
        result = run(*arguments)
        assert (result.exit_code, result.stdout) == (0, "last words\n") and "may be missing" in result.stderr
    assert json.loads(run("--worker", str(pid), "--json").stdout)["logs"][0]["copied_s"]
    assert "dead; the heads have copies" in run("--node", node.node_id[:8]).stdout
    with pytest.raises(LogNotFoundError, match=r"has a copy of its other\.log: look in its session folder"):
        logs.read(LogFile(node.node_id, "other.log"))
