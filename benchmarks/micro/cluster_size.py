"""Benchmarks of the CPU that larger clusters cost: 60 real nodes against 6, and a leader with 1,000 members.

Role: as `measures.py`, for ftray only. For a ratio, one cluster is measured at the small size, grown, and measured
again; each sample is divided by the median at the small size. Tasks sleep, so that two cores can keep 60 nodes busy.
"""

from __future__ import annotations

import os
import resource
import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from benchmarks.micro import remote
from benchmarks.micro.gcs import Clients, started_heads
from benchmarks.micro.measures import IDLE_AFTER_S, IDLE_S, Samples
from benchmarks.processes import cpu_ns, cpu_percent, descendants
from ftray.cluster_utils import Cluster
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import RegisterNode
from ftray.raylet.cluster.membership import Membership

SMALL = 6
LARGE = 60
SMALL_ROUNDS = 3
STARTED_AT_ONCE = 6
TASKS_PER_NODE = 100
TASK_S = 0.02
MEMBERS = 1_000
JOINING_AT_ONCE = 100


def per_task(system: Any) -> Samples:
    """CPU time of the raylets and the head for each task, with the same number of tasks for each node."""

    def cost(cluster: Any) -> float:
        pids = [node.pid for node in cluster.list_all_nodes()]
        before = sum(map(cpu_ns, pids))
        count = _run_tasks(system, len(cluster.nodes))
        return (sum(map(cpu_ns, pids)) - before) / count

    yield from _ratios(system, cost)


def idle(system: Any) -> Samples:
    """CPU use of an idle node with its workers, after a job that has used all nodes. The head is not counted."""

    def cost(cluster: Any) -> float:
        pids = [pid for node in cluster.nodes for pid in (node.pid, *descendants(node.pid))]
        return cpu_percent(pids, lambda: time.sleep(IDLE_S)) / len(cluster.nodes)

    yield from _ratios(system, cost)


def leader(system: Any) -> Samples:
    """A real leader's CPU use, in percent of a core, with `MEMBERS` idle members. They all live in this process: each
    has a raylet's connection, heartbeats and pings, and nothing else."""
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    with started_heads(fsync=False) as clients:
        for _ in range(MEMBERS // JOINING_AT_ONCE):
            joining = [_new_member(clients) for _ in range(JOINING_AT_ONCE)]
            clients.until(partial(_are_registered, joining))
        while True:
            index = clients.cluster.leader()
            used = cpu_percent([clients.pid_of(index)], lambda: clients.run_for(IDLE_S))
            if clients.cluster.leader() == index:
                yield used


def _are_registered(members: Sequence[Any]) -> bool:
    return all(member.registered for member in members)


def _new_member(clients: Clients) -> Any:
    node_id = os.urandom(16)
    resources = {"CPU": 8.0, "memory": 32e9}
    endpoint = f"unix:{clients.cluster.session_root}/{node_id.hex()}"  # Raylets connect only to TCP endpoints.
    heads = clients.cluster.endpoints
    gcs = GcsClient(clients.reactor, heads, node_id, node_id, on_connected=lambda up: member.connected(up))
    member: Membership = Membership(
        clients.reactor,
        gcs,
        lambda life: RegisterNode(node_id, endpoint, resources, {}, life, "member", 0),
        lambda: resources,
        beat_share=float,
        is_avoided=bool,
        on_registered=lambda first: None,
        on_refused=print,
        on_fenced=print,
    )
    member.register()
    return member


def _ratios(system: Any, cost: Callable[[Any], float]) -> Samples:
    def grow(size: int) -> None:
        while (missing := size - len(cluster.nodes)) > 0:
            for node in [cluster.add_node(wait=False) for _ in range(min(missing, STARTED_AT_ONCE))]:
                node.wait_ready()
        _run_tasks(system, size)
        time.sleep(IDLE_AFTER_S)

    with Cluster(heads=1, num_cpus=1, fsync=False) as cluster:
        cluster.connect()
        grow(SMALL)
        small = statistics.median(cost(cluster) for _ in range(SMALL_ROUNDS))
        grow(LARGE)
        while True:
            yield cost(cluster) / small


def _run_tasks(system: Any, nodes: int) -> int:
    task = system.remote(remote.sleep_for)
    return len(system.get([task.remote(TASK_S) for _ in range(nodes * TASKS_PER_NODE)]))
