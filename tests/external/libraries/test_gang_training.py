"""The program of docs/training.md ends with the same weights whatever fails, with real torch and default settings.

With `-s`, the test prints how long each fault stalls the gang, for the page's table.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
import torch
from support.processes import wait_until

import ftray
from ftray.chaos.workloads import data_parallel
from ftray.cluster_utils import Cluster
from ftray.features.current_core import get_core
from ftray.util.state import list_actors

LIMIT_S = 120


def last_save():
    """The attempt and the serial number of the latest saved epoch."""
    ranks = [slot.newest for slot in list(get_core().progress_holder.slots.values())]
    return max(ranks, default=())


def strike(cluster, victim, signum):
    """Signals a member or all processes of its node, and returns those processes."""
    member = list_actors(filters=[("state", "=", "ALIVE")])[0]
    processes = [psutil.Process(member.pid)]
    if victim == "node":
        (node,) = (psutil.Process(each.pid) for each in cluster.worker_nodes if each.node_id == member.node_id)
        processes = [node, *node.children(recursive=True)]
    send(processes, signum)
    return processes


def send(processes, signum):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signum)


def test_the_weights_are_those_of_a_run_without_faults():
    with Cluster(initialize_head=True, head_node_args={"num_cpus": 0}) as cluster, ThreadPoolExecutor(1) as executor:
        for _ in range(data_parallel.MEMBERS + 1):
            cluster.add_node(num_cpus=1)
        cluster.connect(runtime_env={"preload": ["torch", "torch._dynamo"]})
        results = []
        for victim, signum in (
            ("node", signal.SIGSTOP),  # The spare node has had no member yet.
            ("member", signal.SIGKILL),
            ("node", signal.SIGKILL),
            ("member", signal.SIGSTOP),
        ):
            wait_until(lambda: not last_save(), LIMIT_S, "the earlier run has ended")
            running = executor.submit(data_parallel.run)
            wait_until(last_save, LIMIT_S, "an epoch")
            attempt = last_save()[:-1]
            processes = strike(cluster, victim, signum)
            struck_s = time.monotonic()
            wait_until(lambda attempt=attempt: last_save()[:-1] > attempt, LIMIT_S, "an epoch of the next gang")
            print(f"\n{signum.name} to a {victim}: stalled for {time.monotonic() - struck_s:.1f} s")
            results.append(running.result(LIMIT_S))
            if victim == "node":
                send(processes, signal.SIGKILL)
                cluster.add_node(num_cpus=1)
        torch.testing.assert_close(results, [data_parallel.run()] * len(results), rtol=0, atol=0)
        wait_until(lambda: not list_actors(filters=[("state", "=", "ALIVE")]), LIMIT_S, "all members have ended")
        ftray.shutdown()


def test_the_suite_holds(tmp_path):
    command = [sys.executable, "-m", "ftray.cli", "chaos", "run", "gang", "--seed", "0"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
