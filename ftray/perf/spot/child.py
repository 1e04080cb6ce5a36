"""`python -m ftray.perf.spot.child REQUEST RESULT`: runs one program while workers are killed, and writes its figures.

REQUEST is JSON, from `__main__.py`. A program that is unfinished at the limit has the figure `unfinished`.
"""

from __future__ import annotations

import json
import math
import os
import random
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from ftray.perf.memory.systems import CPUS
from ftray.perf.processes import keep
from ftray.perf.spot import losses
from ftray.perf.spot.clusters import Cluster, started
from ftray.perf.spot.losses import WORKERS
from ftray.perf.spot.programs import PROGRAMS, STEP_S, STEPS, compute


@dataclass
class Worker:
    roots: list[int]
    joined_s: float
    killed_s: float = math.inf


class Fleet:
    """The workers. Replacements start side by side, in threads that last, because Ray's processes die with theirs."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._threads = ThreadPoolExecutor(WORKERS)
        self.all: list[Worker] = []
        self._slots = [self._threads.submit(self._start) for _ in range(WORKERS)]
        self.settle()

    def _start(self) -> Worker:
        worker = Worker(self._cluster.add_worker(), time.monotonic())
        self.all.append(worker)
        return worker

    def settle(self) -> None:
        for slot in self._slots:
            slot.result()

    def replace(self, slots: list[int]) -> None:
        """Kills all processes of these workers at once. One that is still starting is spared."""
        slots = [slot for slot in slots if self._slots[slot].done()]
        victims = [self._slots[slot].result() for slot in slots]
        processes = [psutil.Process(pid) for victim in victims for pid in victim.roots]
        for process in processes + [child for root in processes for child in root.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        for slot, victim in zip(slots, victims, strict=True):
            victim.killed_s = time.monotonic()
            self._slots[slot] = self._threads.submit(self._start)


def run(cluster: Cluster, request: dict[str, Any]) -> dict[str, float]:
    fleet = Fleet(cluster)
    steps = max(2, round(STEPS * request["scale"]))
    cluster.get([cluster.submit(compute, number) for number in range(2 * WORKERS)])
    ended: Future[float] = Future()

    def program() -> None:
        try:
            PROGRAMS[request["program"]](cluster, steps)
            ended.set_result(time.monotonic())
        except BaseException as error:
            ended.set_exception(error)

    begin_s = time.monotonic()
    threading.Thread(target=program, name="program", daemon=True).start()

    def ends_by(at_s: float) -> bool:
        return bool(wait([ended], max(0.0, begin_s + at_s - time.monotonic())).done)

    for loss in losses.draw(random.Random(request["seed"]), request["scale"]) if request["kills"] else ():
        if loss.at_s > request["limit_s"] or ends_by(loss.at_s):
            break
        fleet.replace(loss.slots)
    if not ends_by(request["limit_s"]) or ended.result() > begin_s + request["limit_s"]:
        return {"unfinished": 1}
    end_s = ended.result()
    fleet.settle()
    up_s = losses.up_seconds([(each.joined_s, each.killed_s) for each in fleet.all], begin_s, end_s)
    return {
        "seconds": end_s - begin_s,
        "wasted": 1 - steps * STEP_S * WORKERS / up_s,
        "killed": sum(each.killed_s < end_s for each in fleet.all),
    }


def measure(request: dict[str, Any], result: Path) -> None:
    """Exits without waiting for threads, which an unfinished or failed program leaves blocked."""
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CPUS])
    try:
        with started(request["system"], request["labelled"]) as cluster:
            result.write_text(json.dumps(run(cluster, request)))
    except Exception as error:
        sys.excepthook(type(error), error, error.__traceback__)
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    sys.exit(keep(lambda: measure(json.loads(sys.argv[1]), Path(sys.argv[2]))))
