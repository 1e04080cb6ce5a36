"""Measures how compaction delays a head, in a child of the runner.

Role: shell. One replica on real files takes a small write per loop iteration while its journal is compacted. A blocking
compaction (`compact`) and a restart follow.
"""

from __future__ import annotations

import itertools
import os
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.protocol import Recorder, Request
from benchmarks.rows import VALUE
from ftray.gcs.replica import SingleReplica
from ftray.gcs.state import requests
from ftray.gcs.state.commands import KvPut, encode_command
from ftray.gcs.state.namespaces import Namespace
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import ActorRecord, KvRecord, Record, Result

CLUSTER = b"C" * 16
VALUE_BYTES = 1_000
ACTOR_BYTES = 330
PAUSE_S = 0.001
"""The pause between loop iterations, as in the server."""
WRITES_BEFORE = 500


def record(number: int, actors: bool) -> Record:
    if actors:
        return ActorRecord(
            number.to_bytes(16, "big"),
            b"j" * 16,
            b"w" * 16,
            b"n" * 16,
            "Class",
            "",
            "ns",
            0,
            False,
            {"CPU": 1.0},
            bytes(200),
        )
    return KvRecord(Namespace("n"), b"%d" % number, os.urandom(VALUE_BYTES))


def filled(megabytes: float, actors: bool) -> GcsState:
    state = GcsState(CLUSTER)
    for number in range(round(megabytes * 1e6) // (ACTOR_BYTES if actors else VALUE_BYTES)):
        state.store.load(record(number, actors))
    return state


def writes(replica: SingleReplica) -> Iterator[float]:
    """A client that writes small values and times them."""
    results: list[Result] = []
    for sequence in itertools.count(1):
        command = encode_command(KvPut(Namespace("w"), b"%d" % (sequence % 100), os.urandom(200)))
        began_s = time.perf_counter()
        replica.propose(requests.Request(b"writer", sequence, command), results.append)
        replica.settle()
        assert results.pop().ok
        yield 1000.0 * (time.perf_counter() - began_s)


def memory_mb(what: str) -> float:
    """This process's `VmRSS`, or its `VmHWM`, which is the peak since the last reset."""
    lines = Path("/proc/self/status").read_text(encoding="ascii").splitlines()
    return int(next(line for line in lines if line.startswith(what)).split()[1]) / 1000.0


def latency_figures(period: str, latencies_ms: list[float]) -> dict[str, float]:
    p99_ms = sorted(latencies_ms)[len(latencies_ms) * 99 // 100]
    return {f"write_{period}_ms": statistics.median(latencies_ms), f"write_{period}_p99_ms": p99_ms}


def compact_in_steps(replica: SingleReplica) -> dict[str, float]:
    """The longest loop iteration, the duration, the extra memory, and the latency of writes before and meanwhile."""
    writer = writes(replica)
    before = [next(writer) for _ in range(WRITES_BEFORE)]
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")
    memory = memory_mb("VmRSS")
    began_s = last_s = time.perf_counter()
    replica.compactor.begin()
    meanwhile: list[float] = []
    gaps_ms: list[float] = []
    while replica.compactor.running:
        meanwhile.append(next(writer))
        time.sleep(PAUSE_S)
        now_s = time.perf_counter()
        gaps_ms.append(1000.0 * (now_s - last_s))
        last_s = now_s
    return {
        VALUE: max(gaps_ms),
        "duration_s": last_s - began_s,
        "iterations": len(gaps_ms),
        "extra_memory_mb": memory_mb("VmHWM") - memory,
        **latency_figures("before", before),
        **latency_figures("meanwhile", meanwhile),
    }


def measure(request: Request, recorder: Recorder) -> None:
    directory = os.path.abspath("gcs")
    os.mkdir(directory)
    replica = SingleReplica(directory, CLUSTER, compact_bytes=1 << 50)
    replica.state = filled(request.settings["state_mb"] * request.scale, request.arguments["actors"])
    figures = compact_in_steps(replica)
    began_s = time.perf_counter()
    replica.compactor.run_blocking()
    figures["blocking_compaction_ms"] = 1000.0 * (time.perf_counter() - began_s)
    replica.close()
    began_s = time.perf_counter()
    SingleReplica(directory, CLUSTER).close()
    recorder.sample({**figures, "restart_s": time.perf_counter() - began_s})
