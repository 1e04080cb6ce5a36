"""`script.py REQUEST`: takes one measurement of the suite `preload`. `launch.py` starts it.

Role: shell. The driver never imports the measured library itself, except as Ray Tune does. Workers get this script's
functions by value.
"""

from __future__ import annotations

import importlib
import os
import signal
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psutil

from benchmarks.checks import check
from benchmarks.processes import cpu_percent, descendants, pin_to_cpus
from benchmarks.protocol import Recorder, Request
from benchmarks.rows import VALUE
from benchmarks.systems import POLL_S, started

STORE_BYTES = 200 << 20
IDLE_WINDOW_S = 1.0
IDLE_PERCENT = 10
"""Below this share of one core a session counts as idle. Ray's processes never stop polling."""
ANSWER = 6


def use_pandas() -> int:
    import pandas

    return int(pandas.DataFrame({"x": [1, 2, 3]})["x"].sum())


def use_torch() -> int:
    import torch

    return int(torch.tensor([1, 2, 3]).sum())


@dataclass(frozen=True)
class Bench:
    api: Any
    use: Callable[[], int]
    counts: dict[str, int]
    init_began_s: float


def session_pids() -> list[int]:
    """The driver and all that it has started. The driver's parent adopts the processes that detach themselves."""
    return descendants(os.getppid())


def wait_until_idle() -> None:
    while True:
        pids = session_pids()
        if cpu_percent(pids, lambda: time.sleep(IDLE_WINDOW_S)) < IDLE_PERCENT and set(session_pids()) <= set(pids):
            return


def session_pss_bytes() -> int:
    total = 0
    for pid in session_pids():
        with suppress(psutil.NoSuchProcess):
            total += psutil.Process(pid).memory_full_info().pss
    return total


def actor_class(use: Callable[[], int]) -> type:
    class User:
        def __init__(self) -> None:
            self.result = use()

        def answer(self) -> tuple[int, int]:
            return self.result, os.getpid()

    return User


def ms_to_recover(pid: int, answer: Callable[[], tuple[int, int]]) -> float:
    began_s = time.perf_counter()
    os.kill(pid, signal.SIGKILL)
    result, successor = answer()
    elapsed_s = time.perf_counter() - began_s
    check("the result, and whether another process gave it", (result, successor != pid), (ANSWER, True))
    return elapsed_s * 1e3


def restart(bench: Bench) -> dict[str, float]:
    actor = bench.api.remote(max_restarts=-1, max_task_retries=-1)(actor_class(bench.use)).remote()

    def answer() -> tuple[int, int]:
        result, pid = bench.api.get(actor.answer.remote())
        return result, pid

    return {VALUE: statistics.median(ms_to_recover(answer()[1], answer) for _ in range(bench.counts["kills"]))}


def retry(bench: Bench) -> dict[str, float]:
    use = bench.use

    def wait_unless_retried(marker: str) -> tuple[int, int]:
        result = use()
        if not os.path.islink(marker):
            os.symlink(str(os.getpid()), marker)  # A link appears together with its content.
            time.sleep(3600)
        return result, os.getpid()

    task = bench.api.remote(max_retries=1)(wait_unless_retried)

    def once(marker: str) -> float:
        ref = task.remote(marker)
        while not os.path.islink(marker):
            if bench.api.wait([ref], timeout=POLL_S)[0]:
                bench.api.get(ref)  # Raises the task's error.
        return ms_to_recover(int(os.readlink(marker)), lambda: bench.api.get(ref))

    return {VALUE: statistics.median(once(os.path.abspath(f"victim-{n}")) for n in range(bench.counts["kills"]))}


def first(bench: Bench) -> dict[str, float]:
    check("the result", bench.api.get(bench.api.remote(bench.use).remote()), ANSWER)
    return {VALUE: time.perf_counter() - bench.init_began_s}


def actors(bench: Bench, idle: bool = True) -> dict[str, float]:
    first(bench)
    if idle:
        wait_until_idle()
    began_s = time.perf_counter()
    user = bench.api.remote(actor_class(bench.use))
    handles = [user.remote() for _ in range(bench.counts["actors"])]
    answers = bench.api.get([handle.answer.remote() for handle in handles])
    figures = {VALUE: time.perf_counter() - began_s, "pss_bytes": session_pss_bytes()}
    check("the results", {result for result, _ in answers}, {ANSWER})
    return figures


def tune(bench: Bench) -> dict[str, float]:
    from ray import tune

    use = bench.use
    trials = range(bench.counts["trials"])

    def trial(config: dict[str, int]) -> None:
        tune.report({"score": config["x"] * use()})

    began_s = time.perf_counter()
    config = tune.RunConfig(storage_path=os.path.abspath("trials"), verbose=0)
    results = tune.Tuner(trial, param_space={"x": tune.grid_search(list(trials))}, run_config=config).fit()
    elapsed_s = time.perf_counter() - began_s
    check("the scores", sorted(result.metrics["score"] for result in results), [x * ANSWER for x in trials])
    return {VALUE: elapsed_s}


LIBRARIES = {"pandas": use_pandas, "torch": use_torch}
CASES: dict[str, Callable[[Bench], dict[str, float]]] = {
    "restart": restart,
    "retry": retry,
    "actors": actors,
    "actors-at-once": lambda bench: actors(bench, idle=False),
    "first": first,
    "tune": tune,
}


def measure(request: Request) -> None:
    pin_to_cpus()
    counts = {name: max(1, round(count * request.scale)) for name, count in request.settings.items()}
    _ = importlib.import_module(request.system).init  # Importing the API is not measured.
    began_s = time.perf_counter()
    with started(request.system, STORE_BYTES) as system:
        bench = Bench(system.api, LIBRARIES[request.arguments["library"]], counts, began_s)
        Recorder(request).sample(CASES[request.arguments["case"]](bench))


if __name__ == "__main__":
    measure(Request.decode(sys.argv[1]))
