"""Measures the drain of a node that holds 1 GB of results, while tasks run on all nodes.

Role: as `measures.py`, for ftray only. Each measurement drains a new node, with the request of `ftray drain`. It
asserts that no task fails or runs twice.
"""

from __future__ import annotations

import time
from typing import Any

from benchmarks.micro import remote
from benchmarks.micro.measures import Samples, init_arguments
from ftray.base.wire.tool_client import ToolClient
from ftray.cluster_utils import Cluster

OBJECT_BYTES = 10_000_000
OBJECTS = 100
STORE_BYTES = 1_200_000_000
TASK_S = 0.05
TASKS_AHEAD = 40
HERE = "drained"


def drain(system: Any) -> Samples:
    """Milliseconds until a node has moved its 1 GB of primary copies, while tasks run."""
    with Cluster(heads=1, nodes=2, num_cpus=1, object_store_bytes=STORE_BYTES, fsync=False) as cluster:
        cluster.connect(**init_arguments(system.__name__, {}))
        make = system.remote(num_cpus=0, resources={HERE: 1}, max_retries=0)(remote.make_block)
        pause = system.remote(max_retries=0)(time.sleep)
        while True:
            node = cluster.add_node(1, resources={HERE: 1})
            made = [make.remote(OBJECT_BYTES) for _ in range(OBJECTS)]
            system.wait(made, num_returns=OBJECTS, fetch_local=False)
            tasks = [pause.remote(TASK_S) for _ in range(TASKS_AHEAD)]
            with ToolClient(node.ready["raylet_endpoint"], bytes.fromhex(cluster.token), timeout_s=60.0) as tool:
                started = time.perf_counter()
                state = tool.query("drain", deadline_s=60.0, reason="a benchmark")
                while state["lost"] is None:
                    state = tool.query("drain_watch")
                elapsed = time.perf_counter() - started
            assert not state["lost"], state
            system.get(tasks)
            assert all(len(system.get(each).data) == OBJECT_BYTES for each in made[:: OBJECTS // 10])
            yield elapsed * 1e3
            del made
            node.process.wait()
            cluster.nodes.remove(node)
