"""Programs that a scheduler's limits must not stall, a reconstruction behind a backlog, and the shares of two jobs.

Their tasks sleep, so a session may have more CPUs than the machine. The scale multiplies durations or counts.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from typing import Any

import ftray
from benchmarks.checks import check
from benchmarks.memory.run import Run
from benchmarks.rows import VALUE

MB = 1_000_000
BACKLOG_TASK_S = 0.1
REBUILD_LIMIT_S = 10.0
LEAF_S = 0.1
PARENTS = 8
SETTLE_S = 2.0


def use_heap(size_bytes: int, seconds: float) -> int:
    heap = b"\1" * size_bytes
    time.sleep(seconds)
    return len(heap)


def load(size_bytes: int) -> bytes:
    return bytes(size_bytes)


def advance(state: bytes, seconds: float) -> bytes:
    time.sleep(seconds)
    return state


def pause(seconds: float) -> float:
    time.sleep(seconds)
    return seconds


def get_first(refs: list[Any]) -> Any:
    return ftray.get(refs[0])


def load_and_locate(size_bytes: int) -> tuple[bytes, str]:
    time.sleep(BACKLOG_TASK_S)
    return bytes(size_bytes), ftray.get_runtime_context().get_node_id()


class Reader:
    def read(self, block: bytes, seconds: float) -> int:
        time.sleep(seconds)
        return len(block)


def _readers(count: int) -> list[Any]:
    readers = [ftray.remote(num_cpus=0)(Reader).remote() for _ in range(count)]
    ftray.get([reader.read.remote(b"", 0) for reader in readers])
    return readers


def large_input(run: Run) -> None:
    """One call takes over half of the node's memory for 5 s. Thirty small calls fill the other three CPUs as long."""
    task = ftray.remote(use_heap)
    count = run.scaled(30)
    with run.measured(__name__):
        sizes = ftray.get([task.remote(560 * MB, count / 6), *(task.remote(MB, 0.5) for _ in range(count))])
    check("sizes", sizes, [560 * MB, *[MB] * count])


def long_reader(run: Run) -> None:
    """Twenty calls in a row, each with 0.1 s of work in the driver, while an actor holds 64 % of the store."""
    task, (reader,), count = ftray.remote(load), _readers(1), run.scaled(20)
    blocks = [task.remote(32 * MB) for _ in range(2)]
    ftray.wait(blocks, num_returns=2)
    reads = [reader.read.remote(block, count / 4) for block in blocks]
    unrelated = ftray.remote(lambda: bytes(4 * MB))
    with run.measured(__name__):
        for _ in range(count):
            check("size", len(ftray.get(unrelated.remote())), 4 * MB)
            time.sleep(0.1)
    del reads


def actors_in_turn(run: Run) -> None:
    """Each of six actors is handed its twelve blocks before the next one gets any. The store holds twelve."""
    task = ftray.remote(load)
    readers = _readers(6)
    count = run.scaled(12)
    with run.measured(__name__):
        sizes = ftray.get([reader.read.remote(task.remote(2 * MB), 0.3) for reader in readers for _ in range(count)])
    check("sizes", sizes, [2 * MB] * 6 * count)


def beside_chains(run: Run) -> None:
    """Ten plain tasks in a row, beside four chains whose steps store 200 KB. The chains are not waited for."""
    step = ftray.remote(advance)
    plain = ftray.remote(pause)
    count = run.scaled(10)
    with run.measured(__name__):
        ends: list[Any] = [bytes(200_000)] * 4
        for _ in range(3 * count):
            ends = [step.remote(end, 0.1) for end in ends]
        for _ in range(count):
            check("result", ftray.get(plain.remote(0.1)), 0.1)


def beside_blocked(run: Run) -> None:
    """An unrelated task of 3 s, behind 24 tasks that wait in `get` for one of 10 s. These are not waited for."""
    task = ftray.remote(pause)
    waiter = ftray.remote(get_first)
    seconds = 3 * run.scale
    with run.measured(__name__):
        awaited = task.remote(10 * run.scale)
        waiters = [waiter.remote([awaited]) for _ in range(24)]
        check("result", ftray.get(ftray.remote(advance).remote(b"unrelated", seconds)), b"unrelated")
    del waiters


def lost_result(run: Run) -> None:
    """The time from the kill of a node until its result is back, behind 10,000 tasks. It is cut off after 10 s."""
    cluster = run.system.cluster
    task = ftray.remote(num_returns=2)(load_and_locate)
    with run.measured(__name__):
        own_id = ftray.get_runtime_context().get_node_id()
        node = next(each for each in cluster.worker_nodes if each.node_id != own_id)
        block = None
        while block is None:  # With an affinity, the task would not share the backlog's queue.
            results = [task.remote(MB) for _ in range(4)]
            block = next((block for block, place in results if ftray.get(place) == node.node_id), None)
            del results
        backlog = [task.remote(0)[0] for _ in range(run.scaled(10_000))]
        ftray.wait(backlog[:2], num_returns=2)
        killed = time.perf_counter()
        cluster.remove_node(node, allow_graceful=False)
        with suppress(ftray.exceptions.GetTimeoutError):
            check("size", len(ftray.get(block, timeout=REBUILD_LIMIT_S)), MB)
        seconds = time.perf_counter() - killed
    run.figures[VALUE] = seconds


def two_jobs(run: Run) -> None:
    """The shares of two busy jobs over 5 s. One submits from its driver, the other from eight parent tasks."""
    address = ftray.get_runtime_context().gcs_address
    command = [sys.executable, "-c", f"from {__name__} import busy_job; busy_job()", address]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with run.measured(__name__), ExitStack() as stack:
        jobs: list[Any] = [
            stack.enter_context(subprocess.Popen([*command, str(count)], **pipes)) for count in (0, PARENTS)
        ]
        for job in jobs:
            check("a job's first line", job.stdout.readline(), "connected\n")
        begin = time.monotonic() + SETTLE_S
        for job in jobs:
            print(json.dumps([begin, begin + max(0.5, 5 * run.scale)]), file=job.stdin, flush=True)
        counts = [int(job.stdout.readline()) for job in jobs]
    run.figures["larger_share"] = max(counts) / max(1, sum(counts))


def busy_job() -> None:
    """The driver of one job. It reads a period of time, and prints how many of its tasks started in it."""
    address = sys.argv[1]
    parents = int(sys.argv[2])
    ftray.init(address=address, log_to_driver=False)
    print("connected", flush=True)
    period = json.loads(input())
    parent = ftray.remote(run_leaves)
    print(sum(ftray.get([parent.remote(*period) for _ in range(parents)])) if parents else run_leaves(*period))


def run_leaves(begin: float, end: float) -> int:
    """Submits enough tasks to fill all CPUs until `end`."""
    task = ftray.remote(leaf)
    count = ftray.cluster_resources()["CPU"] * (end - begin + SETTLE_S) / LEAF_S
    return sum(ftray.get([task.remote(begin, end) for _ in range(round(count))]))


def leaf(begin: float, end: float) -> bool:
    started = time.monotonic()
    if started < end:
        time.sleep(LEAF_S)
    return begin <= started < end
