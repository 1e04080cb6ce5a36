"""Commands on a cluster with three heads: ids from tables, a dashboard's URL as the address, and a lost majority."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner, Result
from support.processes import is_running, run_driver, wait_for_none, wait_for_text, wait_until

import ftray
from ftray.cli import listing, main
from ftray.cluster_utils import Cluster, free_ports
from ftray.job_submission import JobSubmissionClient
from ftray.operations.admin import connection as connections
from ftray.operations.admin.kinds import ID_KINDS, KINDS, impossible_value
from ftray.operations.admin.locating import locate
from ftray.operations.admin.task_stream import read_stream
from ftray.util import state
from ftray.util.placement_group import placement_group

pytestmark = pytest.mark.heavy

ID = re.compile(r"\b[0-9a-f]{6}\.\.[0-9a-f]+|\b[0-9a-f]{12}\b")


@ftray.remote
class Keeper:
    def hang(self, path: Path) -> None:
        path.write_text("hangs")
        time.sleep(600)

    def ping(self) -> None:
        print("ping")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Commands see no local session of it. The last tests take it apart."""
    with (
        Cluster(heads=3, nodes=2, num_cpus=2, include_dashboard=True, fsync=False) as running,
        pytest.MonkeyPatch.context() as patch,
    ):
        for name, value in running.environ.items():
            patch.setenv(name, value)
        ftray.init(log_to_driver=False)  # An actor's line would land in a command's captured output.
        path = tmp_path_factory.mktemp("scene") / "hangs"
        idle = Keeper.options(name="idle").remote()
        busy = Keeper.options(name="busy").remote()
        group = placement_group([{"CPU": 1}])
        scene = [busy.hang.remote(path), busy.ping.remote(), ftray.put(bytes(1 << 20))]
        ftray.get([idle.ping.remote(), group.ready()])
        wait_for_text(path)
        patch.setenv("FTRAY_SESSION_ROOT", str(tmp_path_factory.mktemp("none")))
        patch.setenv("FTRAY_ADDRESS", ",".join(each.removeprefix("tcp:") for each in running.endpoints))
        patch.setenv("FTRAY_TOKEN", running.token)
        yield running
        del scene
        ftray.shutdown()


def run(words: str, code: int | None = 0, **environ: str) -> Result:
    done = CliRunner().invoke(main, shlex.split(words), env=environ, catch_exceptions=False)
    assert code in (None, done.exit_code), f"ftray {words}: {done.output}"
    return done


def rows(words: str) -> list[dict]:
    return json.loads(run(f"{words} --json").stdout)["rows"]


@pytest.mark.parametrize("kind", ["tasks", "actors", "workers", "nodes", "placement-groups", "objects", "references"])
def test_each_id_in_a_narrow_table_is_accepted_by_get_and_by_filters(cluster, kind):
    first = rows(f"list {kind} -n 1")[0]
    table = run(f"list {kind} -n 1", COLUMNS="80").stdout
    keys = KINDS[listing.SOURCES.get(kind, kind).replace("-", "_")].keys
    columns = [each for each in listing._COLUMNS[kind] if each in ID_KINDS and first[each]]
    for column, shown in zip(columns, ID.findall(table), strict=True):
        target = ID_KINDS[column]
        assert rows(f"get {target.replace('_', '-')} {shown}")[0][KINDS[target].id_key] == first[column]
        if column in keys:
            assert {row[column] for row in rows(f"list {kind} --filter {column}={shown}")} == {first[column]}


def test_every_id_that_another_table_prints_is_found(cluster):
    tables = ("status", "memory", "list pending", "list leases", "list drivers")
    for shown in {each for words in tables for each in ID.findall(run(words, COLUMNS="100").stdout)}:
        kinds = ("task", "object", "actor") if ".." in shown else ("node", "worker")
        assert any(run(f"get {kind} {shown}", None).exit_code == 0 for kind in kinds), shown


def test_commands_that_act_take_shortened_ids(cluster):
    victim = Keeper.options(name="victim").remote()
    ftray.get(victim.ping.remote())
    actor, node = ID.findall(run("list actors --filter name=victim").stdout)
    task = ID.findall(run(f"list tasks --filter actor_id={actor} --filter type=ACTOR_TASK").stdout)[0]
    for words in (f"logs --actor {actor}", f"logs --task {task}", f"logs --node {node}", f"cancel {task}"):
        run(words)
    assert "durable" in run(f"export-actor {actor} unused", 1).stderr
    assert f"actor {actor}" in run("list leases", COLUMNS="200").stdout
    assert "is dead" in run(f"kill-actor {actor}").stdout
    with pytest.raises(ftray.exceptions.ActorDiedError) as caught:
        ftray.get(victim.ping.remote())
    assert rows(f"get actor {caught.value.who().partition('(')[2][:-1]}")[0]["name"] == "victim"


def test_a_worker_s_id_gives_its_logs_and_a_node_is_named_by_its_address(cluster):
    (actor,) = rows("list actors --filter name=idle")
    wait_until(lambda: "ping" in run(f"logs --worker {actor['worker_id'][:12]}").stdout)
    (node,) = rows(f"get node {actor['node_id']}")
    for name in (node["endpoint"], node["endpoint"].removeprefix("tcp:")):
        assert rows(f"get node {name}")[0]["node_id"] == node["node_id"]
        assert f"actor {actor['pid']}" in run(f"stack --node {name}").stdout
        assert node["node_id"][:12] in run(f"logs --node {name}").stdout


def test_both_lists_tell_a_running_call_from_a_queued_one(cluster):
    pending = {row["task_id"]: row["waits"] for row in rows("list pending")}
    assert pending == {row["task_id"]: row["waits"] for row in rows("list tasks") if "waits" in row}
    assert sorted(each.split()[0] for each in pending.values()) == ["queued", "running"]


def test_only_a_value_that_no_row_can_have_gets_a_hint(cluster):
    assert "did you mean 'FAILED'?" in run("list tasks --filter state=FAIL").stderr
    assert "did you mean status=FAILED?" in run("list jobs --filter state=failed").stderr
    for kind in set(listing.KINDS) - {"pending"}:
        source = listing.SOURCES.get(kind, kind).replace("-", "_")
        for row in rows(f"list {kind}"):
            assert not any(impossible_value(source, key, str(row[key])) for key in KINDS[source].keys & row.keys())


def test_a_dashboards_url_is_an_address(cluster):
    url = cluster.dashboard_urls[1]
    for words in ("status", "heads list", "list nodes", "logs", "history", "dashboard"):
        run(f"{words} --address {url}")
    for copied in ("/#/jobs", "/login#ticket=1.00"):
        run(f"list nodes --address '{url}{copied}'")
    assert "a head's own port" in run(f"status --address {cluster.endpoints[0].replace('tcp:', 'http://')}", 3).stderr
    assert len(state.list_nodes(address=url)) == 5
    environ = {name: os.environ[name] for name in ("FTRAY_TOKEN", "FTRAY_SESSION_ROOT")}
    run_driver(f"ftray.init({url!r}); assert len(ftray.nodes()) == 6", env=environ).close()
    assert "refused the token" in run(f"status --address {url}", 1, FTRAY_TOKEN="ab" * 32).stderr
    assert "needs the cluster's token" in run(f"status --address {url}", 1, FTRAY_TOKEN="").stderr
    assert "no dashboard responds" in run(f"status --address http://127.0.0.1:{free_ports(1)[0]}", 3).stderr
    assert "no node of the cluster" in run(f"debug --address {url}", 3).stderr
    assert "give a head's HOST:PORT" in run(f"start --address {url}", 2).stderr


def test_both_lists_of_jobs_are_the_same_and_a_program_for_ray_gets_a_hint(cluster):
    program = shlex.quote("import sys; sys.path.clear(); import ray")
    assert "--as-ray" in run(f"job submit --submission-id for-ray -- python -S -c {program}", 1).stderr
    table = run("list jobs").stdout
    assert "for-ray" in table and table == run("job list").stdout
    assert table == run(f"job list --address {cluster.dashboard_urls[0]}").stdout
    listed = {job["submission_id"] or job["job_id"]: job for job in json.loads(run("job list --json").stdout)["jobs"]}
    for job in JobSubmissionClient().list_jobs():
        assert (found := listed[job.submission_id or job.job_id]).keys() == job.model_dump().keys()
        assert (found["status"], found["job_ids"]) == (job.status, job.job_ids)


WAITS = """
import os, time, ftray
from ftray.util.state import get_task
ftray.init()
child = ftray.remote(num_cpus=0)(time.sleep)
parent = ftray.remote(num_cpus=0)(lambda: ftray.wait([child.remote(600)], timeout=0.3) and os.getpid())
print(ftray.get(ref := parent.remote()), ref.hex()[:32])
while get_task(ref).cpu_time_s is None:  # Its worker has yet to report.
    pass
"""


def test_the_stream_keeps_the_waits_of_a_job_that_has_ended(cluster):
    done = subprocess.run([sys.executable, "-c", WAITS], stdout=subprocess.PIPE, text=True, check=True)
    pid, task_id = done.stdout.split()
    wait_until(lambda: not rows(f"list workers --filter pid={pid}"))
    with connections.ClusterConnection(locate()) as connection:
        (lane,) = (each for each in read_stream(connection, 3600, "", 1000)["lanes"] if each["pid"] == int(pid))
    assert [(span.task_id, span.count) for span in lane["spans"]["waiting"]] == [(task_id, 1)]


SAVES = """
import os, signal, subprocess, sys, time, ftray
from pathlib import Path

def save(name):
    def handler(*_):
        time.sleep(3.3)  # longer than the default
        Path(folder, name).write_text("saved")
        os._exit(0)
    signal.signal(signal.SIGTERM, handler)

def train(name):
    save(name)
    server = subprocess.Popen(["sleep", "600"], start_new_session=True)
    Path(folder, name + ".pid").write_text(str(server.pid))
    time.sleep(600)

folder = sys.argv[1]
ftray.init()
pinned = ftray.util.scheduling_strategies.NodeAffinitySchedulingStrategy
nodes = [node["NodeID"] for node in ftray.nodes() if node["Resources"].get("CPU")]
task = ftray.remote(train)
refs = [task.options(scheduling_strategy=pinned(x, False)).remote(f"task{i}") for i, x in enumerate(nodes)]
actor = ftray.remote(type("Trainer", (), {"train": lambda self: train("actor")})).remote()
refs.append(actor.train.remote())
train("driver")
"""


def test_a_stopped_job_and_its_workers_get_the_grace_time(cluster, tmp_path):
    (tmp_path / "job.py").write_text(SAVES)
    client = JobSubmissionClient()
    names = ("driver", "task0", "task1", "actor")
    job_id = client.submit_job(entrypoint=f"exec python {tmp_path}/job.py {tmp_path}")
    servers = [int(wait_for_text(tmp_path / f"{name}.pid")) for name in names]
    with pytest.raises(ValueError, match="grace time"):
        client.stop_job(job_id, grace_s=float("nan"))
    headers = {"Authorization": f"Bearer {cluster.token}"}
    for bad in ("3", -1, 1e9, True):
        route = f"{client.get_address()}/api/jobs/{job_id}/stop"
        assert httpx.post(route, json={"grace_s": bad}, headers=headers, trust_env=False).status_code == 400
    assert client.stop_job(job_id, grace_s=40)
    assert [wait_for_text(tmp_path / name) for name in names] == ["saved"] * 4
    assert "was stopped" in run(f"job stop {job_id}").stdout
    wait_for_none(lambda: list(filter(is_running, servers)))
    assert [row["class_name"] for row in rows(f"list actors --all --filter job_id={job_id}")] == ["Trainer"]
    driver = f"list jobs --filter job_id={client.get_job_info(job_id).job_id}"
    wait_until(lambda: rows(driver)[0]["state"] == "FINISHED")
    assert client.delete_job(job_id)
    assert [(x["status"], x["reason"]) for x in rows(driver)] == [("STOPPED", "it was stopped by request")]
    assert "finished" not in line_of(run("status").stdout, "jobs: ")


def line_of(text: str, part: object) -> str:
    (line,) = [each for each in text.splitlines() if str(part) in each]
    return line


def test_status_shows_what_works_and_what_is_missing(cluster):
    pids = {row["name"]: row["pid"] for row in rows("list actors")}
    wait_until(lambda: " idle " in line_of(run("status").stdout, f" {pids['idle']} "))
    shown = run("status").stdout
    assert " busy " in line_of(shown, f" {pids['busy']} ") and "3 of 3 heads answer; the leader is" in shown
    assert shown.count(" leader  ") == 1 and shown.count(" head  ") == 2
    unused = [row["worker_id"][:12] for row in rows("list workers --filter state=IDLE")]
    assert unused and not any(each in shown for each in unused)

    drained = cluster.add_node(num_cpus=0)
    run(f"drain {drained.node_id[:12]}")
    wait_until(lambda: "nodes: 5 alive, 1 drained" in run("status").stdout)
    cluster.kill_head(2)
    shown = wait_until(lambda: "the leader is" in (text := run("status").stdout) and text)
    assert "2 of 3 heads" in shown and f"head {cluster.endpoints[2].removeprefix('tcp:')} is missing" in shown


@pytest.mark.slow
@pytest.mark.waits
def test_without_a_majority_each_command_answers_or_explains(cluster, caplog, monkeypatch):
    run("job submit --submission-id ended -- false", 1)
    for index in (1, 2):
        with contextlib.suppress(ValueError):  # The test above has killed one.
            cluster.kill_head(index)
    url = cluster.dashboard_urls[0]
    wait_until(lambda: "1 of 3 heads answer; there is no leader" in run("status").stdout)
    wait_until(lambda: JobSubmissionClient(url).transport.no_leader)
    assert "A majority of the heads must run" in caplog.text
    assert "no leader has answered" in run(f"job list --address {url}").stdout
    for address in (url, os.environ["FTRAY_ADDRESS"]):
        done = run(f"job status ended --address {address}")
        assert "Status: FAILED" in done.stdout and "no leader has answered" in done.stderr
    assert "Start the missing heads again" in run("heads list").stdout

    command = [sys.executable, "-m", "ftray.cli", "job", "logs", "ended", "--address", url]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as through_dashboard:
        monkeypatch.setattr(connections, "NO_LEADER_NOTICE_S", 0.5)
        monkeypatch.setattr(connections.ClusterConnection.__init__, "__defaults__", (1.0,))
        for words in ("job stop ended", "kill-actor idle"):
            errors = run(words, 1).stderr
            assert "Warning: waiting up to" in errors and "`ftray heads list`" in errors.partition("Error:")[2]
        error = through_dashboard.communicate()[1].partition("Error:")[2]
        assert "a dashboard responds, but its heads do not" in error and error.count("A majority of") == 1
