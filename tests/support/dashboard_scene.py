"""A cluster with real work and real faults, for the dashboard's pages to show."""

from __future__ import annotations

import os
import signal
import sys
import time
from dataclasses import dataclass, field
from typing import Any

from support.processes import wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.gcs.state.tables import Table
from ftray.job_submission import JobSubmissionClient
from ftray.operations.admin.archive import ArchiveReader
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.history import incidents, read_history
from ftray.operations.admin.locating import locate
from ftray.util.placement_group import placement_group
from ftray.util.state import list_tasks

ftray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

MARKUP = '<img src=x onerror="window.hacked=1"><b>bold</b>\x1b[31m'
TICKER = "import itertools, time\nfor n in itertools.count(1): print('step', n, 'loss', 1 / n); time.sleep(0.1)"
SPOT = {"spot": 0.01}


def load_shard(index):
    time.sleep(0.1)
    return bytes(2_000_000)


def featurize(seconds, stalls_on=None):
    if stalls := ftray.get_runtime_context().get_node_id() == stalls_on:
        print("\x1b[1;32mINFO\x1b[0m stalled\n\x1b]8;;http://example.com\x07link\x1b]8;;\x07 \x1b[2K\x1b[38;5;1mdone")
    time.sleep(3600 if stalls else seconds)


def evaluate():
    raise ValueError("the validation set is empty")


class ParameterServer:
    def pid(self):
        return os.getpid()

    def say(self, text):
        print(text, flush=True)


class Cache(ParameterServer):
    pass


@dataclass
class Scene:
    cluster: Cluster
    connection: ClusterConnection
    url: str = ""
    ids: dict[str, str] = field(default_factory=dict)
    """An id for each detail page."""
    held: list[Any] = field(default_factory=list)
    speaker: Any = None

    def incidents(self):
        return incidents(read_history(self.connection))

    def settle(self, count):
        def done():
            found = self.incidents()
            return len(found) >= count and all(each["state"] != "recovering" for each in found)

        wait_until(done, 40, f"{count} finished incidents")


def play(cluster: Cluster) -> Scene:
    """Expects three heads with dashboards, and one node."""
    scene = Scene(cluster, ClusterConnection(locate(cluster.address, cluster.session_root)))
    cluster.connect(log_to_driver=False)
    client = JobSubmissionClient(cluster.dashboard_urls[0], headers={"Authorization": f"Bearer {cluster.token}"})
    client.submit_job(entrypoint="python -c 'import missing_module'", submission_id="nightly-report")
    client.submit_job(entrypoint=f'python -c "{TICKER}"', submission_id="train-model")
    wait_until(lambda: client.get_job_status("train-model") == "RUNNING", 30)
    wait_until(lambda: client.get_job_status("nightly-report") == "FAILED", 30)

    cache = ftray.remote(num_cpus=0)(Cache).remote()
    ftray.get(cache.say.remote(""))
    doomed = cluster.add_node(2, resources={"spot": 1})
    server = ftray.remote(num_cpus=0, resources=SPOT, max_restarts=2, max_task_retries=2)(ParameterServer)
    scene.speaker = server.options(name="weights").remote()
    group = placement_group([{"spot": 0.2}, {"spot": 0.2}], name="trainers")
    shards = [ftray.remote(resources=SPOT)(load_shard).remote(index) for index in range(12)]
    ftray.wait([*shards, group.ready(), scene.speaker.pid.remote()], num_returns=14, fetch_local=False)
    work = ftray.remote(featurize)
    ftray.get([work.remote(0.01) for _ in range(300)])

    os.kill(ftray.get(cache.pid.remote()), signal.SIGKILL)
    scene.settle(1)

    os.kill(ftray.get(scene.speaker.pid.remote()), signal.SIGKILL)
    scene.settle(2)

    leader = cluster.leader()
    cluster.kill_head(leader)
    scene.settle(3)
    cluster.restart_head(leader)

    running = [work.options(resources=SPOT, num_cpus=0.5).remote(0.3, doomed.node_id) for _ in range(4)]
    wait_until(lambda: len(list_tasks(filters=[("state", "=", "RUNNING"), ("node_id", "=", doomed.node_id)])) == 4, 30)
    spare = cluster.add_node(2, resources={"spot": 1})
    archive = ArchiveReader(scene.connection, scene.connection.read_all(Table.NODES).values())
    wait_until(lambda: len(archive.files([doomed.node_id], "worker-*.out")) == 4, 30)
    wait_until(lambda: archive.samples([doomed.node_id], 3600, 1), 30)
    cluster.remove_node(doomed, signal.SIGKILL)
    ftray.get([*shards, *running, scene.speaker.pid.remote()])
    ftray.get(scene.speaker.say.remote(f"saved {MARKUP}"))  # not before: a worker outlives its node for a moment
    scene.settle(4)

    failed = ftray.remote(evaluate).remote()
    ftray.wait([failed])
    busy = [work.remote(3600) for _ in range(40)]
    scene.held += [cache, group, shards, failed, busy, placement_group([{"GPU": 8}], name="large-model")]
    scene.url = cluster.dashboard_urls[0]
    scene.ids = {
        "faults": scene.incidents()[0]["id"], "nodes": spare.node_id, "jobs": "train-model",
        "tasks": failed.hex()[:32], "actors": ftray.get_actor("weights")._actor_id, "objects": shards[0].hex(),
        "groups": group.id.hex(), "logs": f"worker-{ftray.get(scene.speaker.pid.remote())}.out?node_id={spare.node_id}",
        "dead": doomed.node_id, "retried": running[0].hex()[:32],
    }  # fmt: skip
    return scene
