"""Runs one program in a child of the runner, while workers are killed and replaced.

Role: shell.
"""

from __future__ import annotations

import math
import os
import random
import threading
import time
import traceback
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass

import psutil

from benchmarks.processes import pin_to_cpus
from benchmarks.protocol import Recorder, Request, Sample, load
from benchmarks.rows import VALUE
from benchmarks.spot import losses
from benchmarks.spot.clusters import Cluster, started
from benchmarks.spot.losses import WORKERS
from benchmarks.spot.programs import STEP_S, STEPS, compute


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


def run(cluster: Cluster, request: Request) -> Sample | None:
    """The program's figures; None if it was unfinished at the limit."""
    program = load(request.program)
    limit_s = request.settings["limit_s"]
    steps = max(2, round(STEPS * request.scale))
    fleet = Fleet(cluster)
    cluster.get([cluster.submit(compute, number) for number in range(2 * WORKERS)])
    ended: Future[float] = Future()

    def run_program() -> None:
        try:
            program(cluster, steps)
            ended.set_result(time.monotonic())
        except BaseException as error:
            ended.set_exception(error)

    begin_s = time.monotonic()
    threading.Thread(target=run_program, name="program", daemon=True).start()

    def ends_by(at_s: float) -> bool:
        return bool(wait([ended], max(0.0, begin_s + at_s - time.monotonic())).done)

    rng = random.Random(request.settings["seed"] + request.repeat)
    for loss in losses.draw(rng, request.scale, limit_s) if request.settings["kills"] else ():
        if ends_by(loss.at_s):
            break
        fleet.replace(loss.slots)
    if not ends_by(limit_s) or ended.result() > begin_s + limit_s:
        return None
    end_s = ended.result()
    fleet.settle()
    up_s = losses.up_seconds([(each.joined_s, each.killed_s) for each in fleet.all], begin_s, end_s)
    return {
        VALUE: end_s - begin_s,
        "wasted_share": 1 - steps * STEP_S * WORKERS / up_s,
        "workers_killed": sum(each.killed_s < end_s for each in fleet.all),
    }


def measure(request: Request, recorder: Recorder) -> None:
    """Exits without waiting for threads, which an unfinished or failed program leaves blocked."""
    pin_to_cpus()
    try:
        with started(request.system, request.settings["labelled"]) as cluster:
            if sample := run(cluster, request):
                recorder.sample(sample)
            else:
                recorder.unfinished()
    except Exception:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
