"""Times the dashboard's pages in Chromium, on a cluster of 1,000 nodes with 100,000 tasks.

The head, its dashboard and one node are real. The other nodes are registered in the GCS, and served by `stand_ins.py`.
A page counts as drawn in the first frame after all its requests were answered.
"""

from __future__ import annotations

import argparse
import json
import resource
import shutil
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack

import psutil
from playwright.sync_api import sync_playwright

import ftray
from ftray.admin.connection import ClusterConnection
from ftray.admin.locating import locate
from ftray.cluster_utils import Cluster
from ftray.dashboard.credentials import Credentials
from ftray.gcs.state.commands import RegisterNode
from ftray.gcs.state.tables import Table
from ftray.util.state import list_workers

PAGES = (
    "overview", "faults", "nodes", "autoscaler", "jobs", "tasks", "stream", "actors", "usage", "objects", "groups",
    "logs", "task", "node", "job",
)  # fmt: skip
TASKS = 100_000
WORKERS = 4
NO_HEARTBEATS = dict.fromkeys(("heartbeat_timeout_ms", "heartbeat_timeout_protected_ms"), 3_600_000)
DRAW = """(route) => new Promise((done) => {
  const started = performance.now();
  const check = () => document.querySelector("main").ariaBusy === "true"
    ? requestAnimationFrame(check) : setTimeout(() => done(performance.now() - started));
  addEventListener("hashchange", check, { once: true });
  location.hash = `#/${route}`;
})"""


@ftray.remote
def step(*after):
    pass


@ftray.remote
def hold(seconds):
    print("started")
    time.sleep(seconds)


@ftray.remote(num_cpus=0, resources={"real": 0.01})
class Owner:
    def run(self, count):
        self.refs = [step.remote() for _ in range(count)]
        ftray.get(self.refs)
        return self.refs[0].hex()


def play(cluster, stack, nodes, owner):
    """Returns the routes of a task, a node and a job."""
    cluster.connect(log_to_driver=False)
    real = cluster.add_node(WORKERS, resources={"real": 1})
    ftray.get([hold.remote(0.5) for _ in range(WORKERS)])
    actor = Owner.remote()
    task_id = ftray.get(actor.run.remote(TASKS // nodes if owner == "nodes" else 1))[:32]
    held = [actor]
    if owner == "driver":
        ftray.get([step.remote() for _ in range(TASKS // 2)])
        gate = hold.remote(3600)
        held += [step.remote(gate) for _ in range(TASKS // 2)]
    stack.callback(held.clear)
    connection = stack.enter_context(ClusterConnection(locate(cluster.address, cluster.session_root)))
    record = connection.read(Table.NODES, bytes.fromhex(real.node_id))
    ids = [real.node_id, task_id[:24], *(x.worker_id for x in list_workers(filters=[("node_id", "=", real.node_id)]))]
    spec = {"token": cluster.token, "heads": connection.address.heads, "endpoint": record.endpoint, "ids": ids}
    command = [sys.executable, "-m", "ftray.perf.pages.stand_ins"]
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)
    print(json.dumps(spec | {"count": nodes - 2}), file=process.stdin, flush=True)
    for node_id, endpoint in json.loads(process.stdout.readline()).items():
        host = f"machine-{node_id[:4]}"
        assert connection.command(RegisterNode(bytes.fromhex(node_id), endpoint, {}, {}, 1, host, 1)).ok
    job_id = ftray.get_runtime_context().get_job_id()
    return {"task": f"tasks/{task_id}", "node": f"nodes/{real.node_id}", "job": f"jobs/{job_id}"}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pages", nargs="*", default=PAGES, help=f"some of: {' '.join(PAGES)}")
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument(
        "--owner", choices=("driver", "nodes"), default="driver",
        help="one driver has all tasks, half of them waiting; or each node has an equal share of finished ones",
    )  # fmt: skip
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack:
        cluster = Cluster(heads=1, nodes=0, head_num_cpus=0, include_dashboard=True, fsync=False, config=NO_HEARTBEATS)
        routes = play(stack.enter_context(cluster), stack, options.nodes, options.owner)
        (server,) = (x for x in psutil.Process().children(recursive=True) if x.name() == "ftray:dashboard")
        chromium = stack.enter_context(sync_playwright()).chromium
        page = chromium.launch(executable_path=shutil.which("chromium")).new_page()
        ticket = Credentials(bytes.fromhex(cluster.token)).ticket(time.time())
        page.goto(f"{cluster.dashboard_urls[0]}/login#ticket={ticket}")
        page.wait_for_selector("main[aria-busy=false]", timeout=120_000)
        print("| page | median (ms) | range | the dashboard's CPU time (ms) |\n| --- | ---: | ---: | ---: |")
        for name in options.pages:
            times = []
            cpu_times = []
            for _ in range(1 + options.repeats):  # The first fills the stand-ins' caches.
                page.evaluate(DRAW, "none")
                before_s = sum(server.cpu_times()[:2])
                times.append(page.evaluate(DRAW, routes.get(name, name)))
                cpu_times.append(1000 * (sum(server.cpu_times()[:2]) - before_s))
            middle = statistics.median(times[1:])
            cpu = statistics.median(cpu_times[1:])
            notices = " ".join(page.locator(".notices").inner_text().split())[:200]
            print(f"| {name} | {middle:,.0f} | {min(times[1:]):,.0f} – {max(times[1:]):,.0f} | {cpu:,.0f} |", notices)


main()
