"""A submitted job's output and outcome stay true when nodes leave, and when the heads have no majority."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from support.submitted_jobs import cli, client_of, connect, eventually, finished

from ftray.base.wire.domains import MARKET_LABEL, ON_DEMAND
from ftray.base.wire.node_queries import DeleteJobLogs, WriteJobLog
from ftray.cluster_utils import Cluster
from ftray.operations.admin.job_logs import JobLogs
from ftray.operations.admin.jobs import JobTable

pytestmark = pytest.mark.slow

OUTPUT = "".join(f"{number}\n" for number in range(1, 200_001))


def output_of(connection, job_id):
    logs = JobLogs(connection)
    texts = []
    cursor = ""
    while not (chunk := logs.read(job_id, cursor)).done:
        texts.append(chunk.text)
        cursor = chunk.cursor
    return "".join(texts)


def test_output_is_read_from_a_copy_and_outlives_the_drain_of_all_its_nodes():
    with Cluster(heads=1, nodes=0, include_dashboard=True, fsync=False) as cluster, connect(cluster) as connection:
        nodes = [cluster.add_node(labels={MARKET_LABEL: ON_DEMAND, "ftray.io/zone": zone}) for zone in "abc"]
        client = client_of(cluster)
        job_id = client.submit_job(entrypoint="seq 200000")
        finished(client, job_id)
        job = JobTable(connection).get(job_id)
        (attempt,) = job.attempts
        name = job.log_name(attempt.incarnation)
        head_logs = Path(cluster.gcs_dir(0), "jobs")
        connection.ask([(cluster.endpoints[0], DeleteJobLogs([name]))], 10.0)

        # Its own node has only the end, as when its limit had made it delete the log while the job ran.
        own = JobTable(connection).live([attempt.node_id])[0].endpoint
        connection.ask([(own, DeleteJobLogs([name]))], 10.0)
        connection.ask([(own, WriteJobLog(name, len(OUTPUT) - 1, b"\n"))], 10.0)
        assert output_of(connection, job_id) == OUTPUT

        shutil.rmtree(head_logs, ignore_errors=True)
        for node in nodes:
            assert cli(cluster, node.node_id, group="drain").returncode == 0
        assert output_of(connection, job_id) == OUTPUT
        assert sum(each.stat().st_size for each in head_logs.iterdir()) == len(OUTPUT)
        client.delete_job(job_id)
        assert not list(head_logs.iterdir())


def test_a_failed_job_is_failed_also_without_a_majority():
    with Cluster(heads=3, nodes=0, head_num_cpus=1, include_dashboard=True, fsync=False) as cluster:
        client = client_of(cluster)
        job_id = client.submit_job(entrypoint="python -c 'import ftray; ftray.init()'; exit 3")
        assert finished(client, job_id)[0].status == "FAILED"

        def statuses():
            history = cli(cluster, "--json", group="history")
            listed = cli(cluster, "jobs", "--json", group="list")
            return [row["status"] for row in (*json.loads(history.stdout)["jobs"], *json.loads(listed.stdout)["rows"])]

        eventually(lambda: statuses() == ["FAILED", "FAILED"])
        survivor = cluster.leader()
        for index in {0, 1, 2} - {survivor}:
            cluster.kill_head(index)
        assert statuses() == ["FAILED", "FAILED"]


def test_a_job_whose_entrypoint_holds_the_cpus_of_its_tasks_is_told_so():
    with Cluster(heads=1, nodes=0, head_num_cpus=1, include_dashboard=True, fsync=False) as cluster:
        client = client_of(cluster)
        program = "import ftray; ftray.get(ftray.remote(lambda: 1).remote(), timeout=0.1)"
        job_id = client.submit_job(entrypoint=f"python -c '{program}'", entrypoint_num_cpus=1)
        assert "entrypoint keeps the 1 CPU of its entrypoint_num_cpus" in finished(client, job_id)[1]
