"""Random programs on a cluster of real processes, each with faults of its own at its pauses.

Role: shell. A suite makes one fault at a time, by the clock. Here the seed ties each fault to a pause of the program,
and faults overlap, so the second one often hits the recovery from the first.
"""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Sequence

from chaos.harness.driver_leaks import in_driver
from chaos.programs.probe import Probe
from chaos.programs.records import FaultSummary
from chaos.programs.steps import Program, Shape
from chaos.programs.verdict import judge
from chaos.programs.watching import HANG_S, Suspicions, finishes
from ftray.base.wire.node_queries import GetNode
from ftray.chaos.faults import Fault
from ftray.chaos.faults import FaultKind as Kind
from ftray.chaos.leaks import in_nodes, waited
from ftray.chaos.target import DRAIN_S, FaultContext
from ftray.cluster_utils import Cluster, NodeProcess

WEIGHTS = {Kind.KILL_NODE: 4, Kind.KILL_WORKER: 3, Kind.DRAIN: 2, Kind.FREEZE_NODE: 1}
DELAYS_MS = (0, 0, 0, 0, 1, 3, 10, 30)
FREEZE_S = 1.4
"""Long enough for a node to become suspect."""
LEFT_S = 15.0


def draw_faults(rng: random.Random, program: Program, most: int) -> list[Fault]:
    """Draws the faults for a program. Without a delay, the program waits for the fault. A target counts modulo the
    number of possible victims."""
    kinds = rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=rng.randint(min(most, 2), most))
    pauses = program.pauses
    return [Fault(x, "pause", rng.choice(pauses), rng.choice(DELAYS_MS), rng.randrange(60)) for x in kinds if pauses]


class Trials:
    """A cluster of this shape, to which this process is connected. After a failure it is of no further use."""

    def __init__(self, shape: Shape) -> None:
        self._shape = shape
        config = {"inline_bytes_max": shape.inline_bytes}
        self._cluster = cluster = Cluster(heads=1, object_store_bytes=shape.store_bytes, config=config, fsync=False)
        try:
            home = cluster.add_node(shape.driver_cpus)
            cluster.connect()
            self._nodes = {slot: self._start(slot) for slot in range(shape.nodes)}
            """The nodes that can be hit; a node that a fault has hit is missing until the fault is over."""
            for node in self._nodes.values():
                node.wait_ready()
        except BaseException:
            cluster.shutdown()
            raise
        self._context = FaultContext(cluster, home, random.Random(0), traced=False)
        self._suspicions = Suspicions(home.session_dir)
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._injected: Counter[Kind] = Counter()
        self._dead: list[str] = []
        self._count = 0

    def close(self) -> None:
        self._context.resume_all()
        self._context.gcs_probe.close()
        self._cluster.shutdown()

    def run(self, program: Program, faults: Sequence[Fault], hang_s: float = HANG_S) -> tuple[FaultSummary, list[str]]:
        """The faults that were made, and what went wrong: violations, a hang, leaks, or exceptions in nodes."""
        self._injected = Counter()
        self._dead = []
        self._count += 1
        timers: list[threading.Timer] = []

        def on_pause(pause: int) -> None:
            for fault in faults:
                if fault.step == pause and fault.delay_ms:
                    timers.append(threading.Timer(fault.delay_ms / 1000, self._inject, (fault,)))
                    timers[-1].start()
                elif fault.step == pause:
                    self._inject(fault)

        probe = Probe(on_pause, path=os.path.join(self._context.folder, f"runs-{self._count}"))
        finished = finishes(program, probe, hang_s)
        for timer in timers:
            timer.cancel()
            timer.join()
        while self._threads:
            self._threads.pop().join()
        if finished:
            problems = waited(lambda: in_driver() or in_nodes(self._context), LEFT_S)
            problems = [f"leaked: {line}" for line in problems]
        else:
            problems = [f"not finished after {hang_s:g} s, {probe.where()}"]
        summary = FaultSummary(
            worker_kills=self._injected[Kind.KILL_WORKER],
            node_deaths=self._injected[Kind.KILL_NODE],
            drains=self._injected[Kind.DRAIN],
            silences=max(self._injected[Kind.FREEZE_NODE], self._suspicions.take()),
            stalls=1,
            drain_deadline_s=DRAIN_S,
            dead_nodes=tuple(self._dead),
        )
        violations = judge(program, probe.outcomes, probe.runs, summary) if finished else []
        return summary, [*map(str, violations), *problems, *self._context.failed, *self._context.logs.exceptions()]

    def _start(self, slot: int) -> NodeProcess:
        return self._cluster.add_node(self._shape.cpus, wait=False, resources=self._shape.resources_of(slot))

    def _inject(self, fault: Fault) -> None:
        """Injects the fault if it has a victim, and starts a thread that ends it."""
        context = self._context
        with self._lock:
            if fault.kind == Kind.KILL_WORKER:
                statuses = [context.ask(node, GetNode()) for node in (context.home, *self._nodes.values())]
                rows = [row for each in statuses if each is not None for row in each["workers"] if row["pid"]]
                pids = sorted(row["pid"] for row in rows if row["actor_id"] or row["lease_id"])
                pids = pids or sorted(row["pid"] for row in rows)  # idle ones may own objects
                self._injected[fault.kind] += bool(pids) and context.kill(pids[fault.target % len(pids)])
            elif self._nodes:
                slot = sorted(self._nodes)[fault.target % len(self._nodes)]
                node = self._nodes.pop(slot)
                self._injected[fault.kind] += 1
                if fault.kind == Kind.KILL_NODE:
                    self._dead.append(node.node_id)
                    context.kill(node.pid)
                elif fault.kind == Kind.FREEZE_NODE:
                    context.stop(node.pid)
                self._threads.append(context.again(lambda: self._restore(fault.kind, slot, node)))

    def _restore(self, kind: Kind, slot: int, node: NodeProcess) -> None:
        if kind == Kind.FREEZE_NODE:
            time.sleep(FREEZE_S)
            self._context.resume(node.pid)
        else:
            old = node
            with self._lock:
                node = self._start(slot)
            if kind == Kind.DRAIN:
                self._context.drain(old)
            else:
                self._cluster.remove_node(old, signal.SIGKILL)
            node.wait_ready()
        with self._lock:
            self._nodes[slot] = node
