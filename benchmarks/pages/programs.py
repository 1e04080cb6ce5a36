"""Times the dashboard's pages in Chromium, on a cluster of 1,000 nodes with 100,000 tasks.

The head, its dashboard and one node are real. The other nodes are registered in the GCS, and served by `stand_ins.py`.
A page counts as drawn in the first frame after all its requests were answered.
"""

from __future__ import annotations

import json
import resource
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

import ftray
from benchmarks.protocol import Recorder, Request, Sample
from benchmarks.rows import VALUE
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.gcs.state.commands import RegisterNode
from ftray.gcs.state.tables import NodeRecord, Table
from ftray.job_submission import JobSubmissionClient
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.locating import locate
from ftray.operations.dashboard.credentials import Credentials
from ftray.raylet.admin.task_copies import TOTAL_BYTES_MAX
from ftray.util.state import list_workers

WORKERS = 4
REAL_NODES = 2
NOTICE_CHARS = 200
NO_HEARTBEATS = dict.fromkeys(("heartbeat_timeout_ms", "heartbeat_timeout_protected_ms"), 3_600_000)
JOB = """
import sys, ftray
ftray.init()
step = ftray.remote(lambda: None)
for _ in range(100):
    ftray.get([step.remote() for _ in range(int(sys.argv[1]) // 100)])
"""
DRAW = """(route) => new Promise((done) => {
  const started = performance.now();
  const check = () => document.querySelector("main").ariaBusy === "true"
    ? requestAnimationFrame(check) : setTimeout(() => done(performance.now() - started));
  addEventListener("hashchange", check, { once: true });
  location.hash = `#/${route}`;
})"""


@ftray.remote
def step(*after: object) -> None:
    pass


@ftray.remote
def hold(seconds: float) -> None:
    print("started")
    time.sleep(seconds)


class Owner:
    """An actor that keeps the references of its tasks."""

    def run(self, count: int) -> str:
        self.refs = [step.remote() for _ in range(count)]
        ftray.get(self.refs)
        return self.refs[0].hex()


def submit_tasks(tasks: int, nodes: int, one_owner: bool) -> tuple[str, list[Any]]:
    """Returns the id of one task, and the handles and references that must stay alive."""
    ftray.get([hold.remote(0.5) for _ in range(WORKERS)])
    owner_class: Any = ftray.remote(num_cpus=0, resources={"real": 0.01})(Owner)
    actor = owner_class.remote()
    task_id = ftray.get(actor.run.remote(1 if one_owner else max(1, tasks // nodes)))[:32]
    held = [actor]
    if one_owner:
        ftray.get([step.remote() for _ in range(tasks // 2)])
        gate = hold.remote(3600)
        held += [step.remote(gate) for _ in range(tasks // 2)]
    return task_id, held


def add_stand_ins(cluster: Cluster, stack: ExitStack, real: NodeProcess, task_id: str, count: int) -> None:
    """Starts `stand_ins.py`, and registers its nodes in the GCS."""
    connection = stack.enter_context(ClusterConnection(locate(cluster.address, cluster.session_root)))
    record = connection.read(Table.NODES, bytes.fromhex(real.node_id))
    assert isinstance(record, NodeRecord)
    workers = list_workers(filters=[("node_id", "=", real.node_id)])
    spec = {
        "token": cluster.token,
        "heads": connection.address.heads,
        "endpoint": record.endpoint,
        "ids": [real.node_id, task_id[:24], *(worker.worker_id for worker in workers)],
        "count": count,
    }
    command = [sys.executable, "-m", "benchmarks.pages.stand_ins"]
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)
    assert process.stdout is not None
    print(json.dumps(spec), file=process.stdin, flush=True)
    for node_id, endpoint in json.loads(process.stdout.readline()).items():
        host = f"machine-{node_id[:4]}"
        assert connection.command(RegisterNode(bytes.fromhex(node_id), endpoint, {}, {}, 1, host, 1)).ok


def populate(cluster: Cluster, stack: ExitStack, request: Request) -> dict[str, str]:
    """Gives the cluster its tasks and nodes. Returns the routes of the pages of one task, one node and one job."""
    nodes = max(REAL_NODES + 1, round(request.settings["nodes"] * request.scale))
    tasks = round(request.settings["tasks"] * request.scale)
    cluster.connect(log_to_driver=False)
    real = cluster.add_node(WORKERS, resources={"real": 1})
    task_id, held = submit_tasks(tasks, nodes, request.arguments["one_owner"])
    stack.callback(held.clear)
    add_stand_ins(cluster, stack, real, task_id, nodes - REAL_NODES)
    job_id = ftray.get_runtime_context().get_job_id()
    return {"task": f"tasks/{task_id}", "node": f"nodes/{real.node_id}", "job": f"jobs/{job_id}"}


def open_dashboard(cluster: Cluster, stack: ExitStack) -> Any:
    """Returns a browser page that is logged in."""
    from playwright.sync_api import sync_playwright  # Workers import this module too, and need no browser.

    chromium = stack.enter_context(sync_playwright()).chromium
    page = chromium.launch(executable_path=shutil.which("chromium")).new_page()
    ticket = Credentials(bytes.fromhex(cluster.token)).ticket(time.time())
    page.goto(f"{cluster.dashboard_urls[0]}/login#ticket={ticket}")
    page.wait_for_selector("main[aria-busy=false]", timeout=120_000)
    return page


def loads(page: Any, route: str) -> Generator[Sample]:
    """The milliseconds until a page is drawn, and the dashboard's CPU time for it."""
    (server,) = (each for each in psutil.Process().children(recursive=True) if each.name() == "ftray:dashboard")
    while True:
        page.evaluate(DRAW, "none")
        before_s = sum(server.cpu_times()[:2])
        drawn_ms = page.evaluate(DRAW, route)
        yield {VALUE: drawn_ms, "dashboard_cpu_ms": 1000 * (sum(server.cpu_times()[:2]) - before_s)}


def measure(request: Request, recorder: Recorder) -> None:
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    name = request.arguments["page"]
    with ExitStack() as stack:
        cluster = Cluster(heads=1, nodes=0, head_num_cpus=0, include_dashboard=True, fsync=False, config=NO_HEARTBEATS)
        routes = populate(stack.enter_context(cluster), stack, request)
        page = open_dashboard(cluster, stack)
        samples = loads(page, routes.get(name, name))
        next(samples)  # The first load fills the stand-ins' caches.
        recorder.take(samples)
        if notices := page.locator(".notices").inner_text().split():
            recorder.note(" ".join(notices)[:NOTICE_CHARS])


def measure_record(request: Request, recorder: Recorder) -> None:
    """Times a page of a job whose node has died, and notes how much of the head's disk its tasks take."""
    tasks = round(request.settings["tasks"] * request.scale)
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(heads=1, nodes=0, head_num_cpus=0, include_dashboard=True, fsync=False))
        node = cluster.add_node(2)
        client = JobSubmissionClient(cluster.dashboard_urls[0], headers={"Authorization": f"Bearer {cluster.token}"})
        job_id = client.submit_job(entrypoint=shlex.join(["python", "-c", JOB, str(tasks)]), entrypoint_num_cpus=0.5)
        output = "".join(client.follow_job_logs(job_id))
        assert client.get_job_status(job_id) == "SUCCEEDED", output
        cluster.remove_node(node, signal.SIGKILL)
        cluster.wait_for_nodes()
        page = open_dashboard(cluster, stack)
        name = request.arguments["page"]
        recorder.take(loads(page, f"jobs/{job_id}" if name == "job" else f"{name}?job_id={job_id}"))
        assert name == "stream" or f"{tasks // 100 * 100:,} finished" in page.locator("main").inner_text()
        size_bytes = sum(each.stat().st_size for each in Path(cluster.gcs_dir(0), "job-tasks-v1").iterdir())
        assert size_bytes <= TOTAL_BYTES_MAX
        recorder.note(f"{size_bytes / 2**20:.1f} MiB on the head's disk")
