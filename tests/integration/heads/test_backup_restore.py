"""`ftray heads backup` and `restore` on real clusters, and heads that start from old copies of their directories."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys

import pytest
from support.processes import is_running, wait_for_text, wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import ActorDiedError, ActorError
from ftray.job_submission import JobSubmissionClient
from ftray.util import get_placement_group, placement_group, remove_placement_group
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy


def service():
    @ftray.remote(num_cpus=0)
    class Service:
        def __init__(self, value=None):
            self.value = value

        def pid(self):
            return os.getpid()

        def get(self):
            return self.value

        def read(self):
            with open("data.txt") as file:
                return file.read()

        def ask_peer(self):
            return ftray.get(self.value.get.remote())

        def run_task(self):
            return ftray.get(ftray.remote(num_cpus=0)(lambda: "ran").remote())

    return Service


def detached(name, *args, **options):
    handle = service().options(name=name, lifetime="detached", **{"max_restarts": 1, **options}).remote(*args)
    return handle, ftray.get(handle.pid.remote(), timeout=30)


def heads(cluster, *words, code=0):
    environ = {**os.environ, "FTRAY_TOKEN": cluster.token}
    command = [sys.executable, "-m", "ftray.cli", "heads", *map(str, words), "--address", cluster.address, "--json"]
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == code, done
    return json.loads(done.stdout)


def names(rows):
    return sorted(row["name"] for row in rows)


def call(name, method):
    return ftray.get(getattr(ftray.get_actor(name), method).remote(), timeout=30)


@pytest.mark.slow
def test_a_backup_is_restored_onto_the_same_and_onto_a_new_cluster(tmp_path):
    file = tmp_path / "cluster.backup"
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "data.txt").write_text("packaged")
    with Cluster(heads=3, nodes=1, fsync=False) as cluster:
        cluster.connect("ns")
        kept, kept_pid = detached("kept", 1)
        lost, _ = detached("lost", 2, runtime_env={"working_dir": str(folder)})
        detached("peer", lost)
        group = placement_group([{"CPU": 1}], name="group", lifetime="detached")
        detached("grouped", 3, num_cpus=1, scheduling_strategy=PlacementGroupSchedulingStrategy(group))
        assert heads(cluster, "backup", file)["actors"] == 4

        ftray.kill(lost)
        remove_placement_group(group)
        usurper, usurper_pid = detached("lost", "usurper")
        assert names(heads(cluster, "restore", file, "--dry-run")["stopped"]) == ["lost"]
        (tmp_path / "cut").write_bytes(file.read_bytes()[:-1])
        assert "truncated" in heads(cluster, "restore", tmp_path / "cut", code=1)["error"]
        assert call("lost", "get") == "usurper"

        cluster.kill_head(cluster.leader())
        answer = heads(cluster, "restore", file)
        assert (names(answer["started"]), names(answer["kept"])) == (["group", "grouped", "lost"], ["kept", "peer"])
        wait_until(lambda: not is_running(usurper_pid))
        with pytest.raises(ActorDiedError, match="backup"):
            ftray.get(usurper.get.remote(), timeout=30)
        assert ftray.get([kept.pid.remote(), lost.get.remote()], timeout=30) == [kept_pid, 2]
        assert (call("lost", "read"), call("grouped", "get"), call("peer", "ask_peer")) == ("packaged", 3, 2)
        assert not heads(cluster, "restore", file)["started"]
    shutil.rmtree(folder)

    with Cluster(initialize_head=True, head_node_args={"num_cpus": 1}) as cluster:
        assert len(heads(cluster, "restore", file)["started"]) == 5
        cluster.connect("ns")
        assert (call("lost", "read"), call("grouped", "get"), call("peer", "ask_peer")) == ("packaged", 3, 2)
        assert call("kept", "run_task") == "ran"
        assert get_placement_group("group").wait(30)
        assert len(ftray.nodes()) == 1


@pytest.mark.slow
def test_submitted_jobs_are_restored_and_later_ones_stopped(tmp_path, monkeypatch):
    file = tmp_path / "cluster.backup"
    gate = tmp_path / "gate"
    waits = f"echo started; until test -e {gate}; do sleep 0.1; done; cat data.txt"
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "data.txt").write_text("packaged")

    def client_of(cluster):
        monkeypatch.setenv("FTRAY_TOKEN", cluster.token)
        return JobSubmissionClient(cluster.dashboard_urls[0])

    def wait_for(client, **statuses):
        wait_until(lambda: all(client.get_job_status(x) == status for x, status in statuses.items()), 30, str(statuses))

    with Cluster(heads=1, nodes=0, fsync=False, include_dashboard=True) as cluster:
        client = client_of(cluster)
        client.submit_job(entrypoint="echo finished", submission_id="done")
        client.submit_job(entrypoint=waits, submission_id="once")
        environment = {"working_dir": str(tmp_path / "project")}
        client.submit_job(entrypoint=waits, submission_id="again", max_restarts=1, runtime_env=environment)
        wait_for(client, done="SUCCEEDED", once="RUNNING", again="RUNNING")
        heads(cluster, "backup", file)
        client.delete_job("done")
        client.submit_job(entrypoint=f"echo $$ > {tmp_path}/pid; {waits}", submission_id="later")
        pid = int(wait_for_text(tmp_path / "pid"))
        heads(cluster, "restore", file)
        wait_for(client, done="SUCCEEDED", once="RUNNING", again="RUNNING")
        wait_until(lambda: client.get_job_status("later").is_terminal() and not is_running(pid), 30)

    with Cluster(heads=1, nodes=0, fsync=False, include_dashboard=True) as cluster:
        gate.touch()
        heads(cluster, "restore", file)
        client = client_of(cluster)
        wait_for(client, done="SUCCEEDED", once="FAILED", again="SUCCEEDED")
        assert "finished" in client.get_job_logs("done")
        assert "packaged" in client.get_job_logs("again")
        assert client.get_job_info("again").restarts == 1


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_nodes_reconcile_their_actors_with_old_copies_of_the_heads(count, tmp_path):
    def restart(change):
        for index in range(count):
            cluster.kill_head(index)
        for index in range(count):
            change(cluster.gcs_dir(index), tmp_path / str(index))
        cluster.restart_heads(range(count))

    def put_back(directory, copy):
        shutil.rmtree(directory)
        shutil.copytree(copy, directory)

    with Cluster(heads=count, nodes=1, fsync=False) as cluster:
        cluster.connect("ns")
        kept, kept_pid = detached("kept", num_cpus=0.1)
        restarted, first_pid = detached("restarted", num_cpus=0.1, max_restarts=-1, max_task_retries=-1)
        restart(shutil.copytree)
        for _ in range(3):
            ftray.kill(restarted, no_restart=False)
            last_pid = ftray.get(restarted.pid.remote(), timeout=30)
        unknown, unknown_pid = detached("unknown", num_cpus=0.1)
        restart(put_back)

        wait_until(lambda: not is_running(unknown_pid) and not is_running(last_pid), 30)
        with pytest.raises(ActorError):
            ftray.get(unknown.pid.remote(), timeout=30)
        assert ftray.get(kept.pid.remote(), timeout=30) == kept_pid
        assert ftray.get(restarted.pid.remote(), timeout=30) not in (first_pid, last_pid)
        assert detached("unknown", num_cpus=0.1)[1] != unknown_pid
