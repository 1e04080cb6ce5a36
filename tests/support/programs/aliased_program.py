"""A program for `ftray run`, which reports what `ray` is in each kind of process. `test_alias.py` runs it."""

from __future__ import annotations

import json
import multiprocessing
import os
import queue
import subprocess
import sys
import time
from importlib import import_module

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

ASK = [sys.executable, "-c", "import ray; print(ray.__name__)"]


def name() -> str:
    return import_module("ray").__name__


def of_child() -> str:
    return subprocess.run(ASK, capture_output=True, text=True, check=True).stdout.strip()


class ImportsWhenLoaded:
    def __reduce__(self):
        return eval, ("__import__('ray').__name__",)


@ray.remote
def run(function, *arguments):
    return function(*arguments)


@ray.remote(max_restarts=1, max_task_retries=1)
class Phoenix:
    def after_restart(self) -> str:
        if not ray.get_runtime_context().was_current_actor_reconstructed:
            os._exit(1)
        return name()


def names() -> dict[str, str]:
    replaced = {"env_vars": {"PYTHONPATH": os.environ["PYTHONPATH"].partition(os.pathsep)[2]}}
    refs = {
        "argument": run.remote(str, ImportsWhenLoaded()),
        "nested": run.remote(lambda: ray.get(run.remote(name))),
        "child of a worker": run.options(runtime_env=replaced).remote(of_child),
        "setup hook": run.options(runtime_env={"worker_process_setup_hook": lambda: name()}).remote(name),
        "restarted": Phoenix.options(name="phoenix", lifetime="detached").remote().after_restart.remote(),
    }
    for index, node in enumerate(node for node in ray.nodes() if "CPU" in node["Resources"]):
        there = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
        refs[f"node {index}"] = run.options(scheduling_strategy=there).remote(name)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return {"spawned": pool.apply(name), **dict(zip(refs, ray.get(list(refs.values()))))}


def values() -> dict[str, object]:
    done: queue.Queue[object] = queue.Queue()
    run.remote(int, "7")._on_completed(done.put)
    value = done.get()
    run.remote(int, "x")._on_completed(done.put)
    failed = isinstance(done.get(), ValueError)
    hog = Phoenix.options(resources={"rare": 1}).remote()
    ready = ray.get(hog.__ray_ready__.remote())
    deadline = time.monotonic() + 15
    while "rare" in (before := ray.available_resources()) and time.monotonic() < deadline:
        time.sleep(0.05)  # A busy node's report may be late.
    kept = ray.put(bytes(4 << 20))
    taken = before["object_store_memory"] - ray.available_resources()["object_store_memory"]
    del kept
    return {
        "completed": [value, failed],
        "ready": ready,
        "modes": [mode(), ray.get(run.remote(mode))],
        "stores": [node["Resources"]["object_store_memory"] for node in ray.nodes()],
        "total store": ray.cluster_resources()["object_store_memory"],
        "taken MiB": round(taken / (1 << 20)),
        "exhausted is listed": "rare" in before,
        "environment": ray.get_runtime_context().runtime_env,
    }


def mode() -> int:
    assert not ray.util.client.ray.is_connected()
    return ray.get_runtime_context().worker.mode


if __name__ == "__main__":
    ray.init(log_to_driver=False)
    print(json.dumps({"names": names(), "values": values()}))
