"""Measures how compaction delays a head: `python -m ftray.perf.compaction.programs [megabytes] [--actors]`.

Role: shell. One replica on real files takes a small write per loop iteration while its journal is compacted. A blocking
compaction (`compact`) and a restart follow.

Prints: the duration, the longest gap between iterations, write latency before and during, the extra memory, and the
pause of the blocking compaction.
"""

from __future__ import annotations

import argparse
import itertools
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from ftray.gcs.replica import SingleReplica
from ftray.gcs.state.commands import KvPut, encode_command
from ftray.gcs.state.namespaces import Namespace
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import ActorRecord, KvRecord, Record

CLUSTER = b"C" * 16
VALUE_BYTES = 1_000
ACTOR_BYTES = 330
PAUSE_S = 0.001
"""Between loop iterations, as in the server."""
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


def filled(megabytes: int, actors: bool) -> GcsState:
    state = GcsState(CLUSTER)
    for number in range(megabytes * 1_000_000 // (ACTOR_BYTES if actors else VALUE_BYTES)):
        state.store.load(record(number, actors))
    return state


def writes(replica: SingleReplica) -> Iterator[float]:
    """A client that writes small values and times them."""
    for sequence in itertools.count(1):
        command = encode_command(KvPut(Namespace("w"), b"%d" % (sequence % 100), os.urandom(200)))
        began_s = time.perf_counter()
        assert replica.submit(b"writer", sequence, command).ok
        yield 1000.0 * (time.perf_counter() - began_s)


def memory_mb(what: str) -> float:
    """VmRSS, or VmHWM: the peak since the last reset."""
    lines = Path("/proc/self/status").read_text(encoding="ascii").splitlines()
    return int(next(line for line in lines if line.startswith(what)).split()[1]) / 1000.0


def shown(latencies_ms: list[float]) -> str:
    ordered = sorted(latencies_ms)
    return f"median {ordered[len(ordered) // 2]:.2f} ms, p99 {ordered[len(ordered) * 99 // 100]:.2f} ms"


def measure(state: GcsState, directory: str) -> None:
    replica = SingleReplica(directory, CLUSTER, compact_bytes=1 << 50)
    replica.state = state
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
    print(f"took {last_s - began_s:.2f} s in {len(gaps_ms)} loop iterations; the longest was {max(gaps_ms):.1f} ms")
    print(f"memory: {memory_mb('VmHWM') - memory:.0f} MB more at most")
    print(f"writes before: {shown(before)}; meanwhile: {shown(meanwhile)}")
    began_s = time.perf_counter()
    replica.compact()
    print(f"blocking compaction: {1000.0 * (time.perf_counter() - began_s):.0f} ms")
    replica.close()
    began_s = time.perf_counter()
    SingleReplica(directory, CLUSTER).close()
    print(f"restart: {time.perf_counter() - began_s:.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("megabytes", nargs="?", type=int, default=200)
    parser.add_argument("--actors", action="store_true", help="actors in place of values of 1 KB")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=".") as directory:
        measure(filled(options.megabytes, options.actors), directory)


if __name__ == "__main__":
    main()
