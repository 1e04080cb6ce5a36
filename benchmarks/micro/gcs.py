"""Benchmarks of the replicated GCS: three head processes with fsync, and clients in this process.

Role: as `measures.py`, for ftray only. The clients share one manually driven reactor, so no background thread affects
the measurement.

Rules: before each kill the cluster is complete and idle: the previously killed head has restarted and caught up.
"""

from __future__ import annotations

import itertools
import os
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from benchmarks.micro.measures import SETTLE_S, SLICE_S, WARM_UP_S, Samples
from benchmarks.processes import cpu_percent
from ftray.base.config import Config
from ftray.base.wire.handshake import cluster_id_of
from ftray.base.wire.reactor import Reactor
from ftray.cluster_utils import Cluster
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import Namespace
from ftray.gcs.state.tables import Table, kv_key
from ftray.raylet.session import signals

NAMESPACE = Namespace("benchmark")
HEADS = 3
WRITES = 200
"""The writes per latency sample, which is their median."""
WRITERS = 64
READS_IN_FLIGHT = 64
LIMIT_S = 20.0
ENTRIES = 100_000
LOAD_LIMIT_S = 120.0
IDLE_S = 4.0
IDLE_WARM_UP_S = 1.0


class Clients:
    """Clients of the cluster in this process."""

    def __init__(self, cluster: Cluster) -> None:
        token = bytes.fromhex(cluster.token)
        self.cluster = cluster
        self.reactor = Reactor(Config(), token, cluster_id_of(token), name="benchmark", tls_dir=cluster.tls_dir)
        self.written = 0

    def client(self) -> GcsClient:
        return GcsClient(self.reactor, self.cluster.endpoints, os.urandom(16))

    def until(self, condition: Callable[[], Any], limit_s: float = LIMIT_S) -> None:
        """Drives the reactor until the condition holds. Raises TimeoutError."""
        deadline = time.monotonic() + limit_s
        reactor = self.reactor
        with reactor.reader:
            with reactor.lock:
                reactor.flush_dirty()
            while not condition():
                if time.monotonic() > deadline:
                    raise TimeoutError(f"not within {limit_s:g} s")
                reactor.poll(min(1.0, reactor.next_timer_s()))

    def run_for(self, length_s: float) -> None:
        end_s = time.perf_counter() + length_s
        self.until(lambda: time.perf_counter() >= end_s)

    def pid_of(self, index: int) -> int:
        head = self.cluster.heads[index]
        assert head is not None
        return head.pid

    def begin_write(self, client: GcsClient, done: Callable[[Any], None]) -> None:
        self.written += 1
        client.command(KvPut(NAMESPACE, b"%d" % (self.written % 1000), b"v" * 100), done)

    def write(self, client: GcsClient) -> float:
        """One write; returns its milliseconds."""
        results: list[Any] = []
        started = time.perf_counter()
        self.begin_write(client, results.append)
        self.until(lambda: results)
        if not results[0].ok:
            raise RuntimeError(results[0].message)
        return (time.perf_counter() - started) * 1e3


@contextmanager
def started_heads(fsync: bool = True) -> Iterator[Clients]:
    with Cluster(heads=HEADS, fsync=fsync) as cluster:
        clients = Clients(cluster)
        try:
            yield clients
        finally:
            clients.reactor.close()


def write_latency(system: Any) -> Samples:
    """Milliseconds of a write, one by one."""
    with started_heads() as clients:
        client = clients.client()
        for _ in range(WRITES):
            clients.write(client)
        while True:
            yield statistics.median(clients.write(client) for _ in range(WRITES))


def _rates(clients: Clients, start: Callable[[Callable[[Any], None]], None], in_flight: int) -> Samples:
    """Operations per second with `in_flight` outstanding. `start(done)` begins one."""
    count = 0

    def done(_: Any = None) -> None:
        nonlocal count
        count += 1
        start(done)

    for _ in range(in_flight):
        start(done)
    clients.run_for(WARM_UP_S)
    while True:
        begun = time.perf_counter()
        before = count
        clients.run_for(SLICE_S)
        yield (count - before) / (time.perf_counter() - begun)


def writes_in_flight(system: Any) -> Samples:
    """Writes per second from many clients, each with one in flight."""
    with started_heads() as clients:
        writers = itertools.cycle([clients.client() for _ in range(WRITERS)])
        yield from _rates(clients, lambda done: clients.begin_write(next(writers), done), WRITERS)


def reads_in_flight(system: Any) -> Samples:
    """Fresh reads per second."""
    with started_heads() as clients:
        client = clients.client()
        clients.write(client)
        key = kv_key(NAMESPACE, b"1")
        yield from _rates(clients, lambda done: client.read(Table.KV, key, done), READS_IN_FLIGHT)  # type: ignore[arg-type]


def failover(system: Any, frozen: bool = False) -> Samples:
    """Milliseconds from the leader's SIGKILL, or SIGSTOP if `frozen`, to the next acknowledged write."""
    with started_heads() as clients:
        cluster = clients.cluster
        client = clients.client()
        while True:
            clients.write(client)
            pid = clients.pid_of(leader := cluster.leader())
            started = time.perf_counter()
            if frozen:
                signals.stop(pid, cluster.session_root)
            else:
                signals.kill(pid)
            clients.write(client)
            yield (time.perf_counter() - started) * 1e3
            if frozen:
                signals.resume(pid)
            else:
                cluster.kill_head(leader)
                cluster.restart_head(leader)
            _catch_up(clients, client)


def _catch_up(clients: Clients, client: GcsClient) -> None:
    """Waits until all heads run and have caught up."""
    cluster = clients.cluster
    deadline = time.monotonic() + LIMIT_S
    while True:
        clients.write(client)
        statuses = [cluster.ask_head(index) for index in range(HEADS)]
        newest = max(status["commit_index"] for status in statuses)
        linked = all(len(status["connected"]) == HEADS - 1 for status in statuses)
        if linked and all(newest - status["applied_index"] <= 1 for status in statuses):
            time.sleep(SETTLE_S)
            return
        if time.monotonic() > deadline:
            raise TimeoutError("the heads did not catch up")


def head_restarted(system: Any) -> Samples:
    """Milliseconds from a killed head's restart until it has applied all `ENTRIES` entries."""
    with started_heads() as clients:
        writers = [clients.client() for _ in range(WRITERS)]
        cluster = clients.cluster
        left = [ENTRIES]
        answered = [0]

        def write(client: GcsClient, _: Any = None) -> None:
            answered[0] += _ is not None
            if left[0] > 0:
                left[0] -= 1
                clients.begin_write(client, partial(write, client))

        for writer in writers:
            write(writer)
        clients.until(lambda: answered[0] >= ENTRIES, limit_s=LOAD_LIMIT_S)
        while True:
            index = (cluster.leader() + 1) % HEADS
            cluster.kill_head(index)
            started = time.perf_counter()
            cluster.restart_head(index)
            while cluster.ask_head(index)["applied_index"] < ENTRIES:
                pass
            yield (time.perf_counter() - started) * 1e3
            _catch_up(clients, writers[0])


def idle(system: Any, leads: bool = False) -> Samples:
    """An idle head's CPU use, in percent of a core: the leader's, or the followers' mean."""
    with Cluster(heads=HEADS) as cluster:
        time.sleep(IDLE_WARM_UP_S)
        while True:
            leader = cluster.leader()
            pids = [head.pid for index, head in enumerate(cluster.heads) if head and (index == leader) is leads]
            used = cpu_percent(pids, lambda: time.sleep(IDLE_S))
            if cluster.leader() == leader:  # skip samples with an election
                yield used / len(pids)
