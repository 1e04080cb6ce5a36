"""The table of all benchmarks, with their limits and targets.

Role: definitions; `measures.py` has the measurements. A limit is in the benchmark's own unit, and depends on the
machine. A target is a ratio to another system measured in the same run.

Rejected: one session for all benchmarks (each would measure the previous one's leftovers).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from ftray.perf.figures import Limit
from ftray.perf.micro import (
    autoscaling,
    broadcasts,
    checkpoints,
    cluster_size,
    dashboard,
    drains,
    durable,
    gcs,
    jobs,
    listing,
    machines,
    nodes,
    owners,
    shapes,
    tls,
)
from ftray.perf.micro import measures as m

EXECUTOR = "ProcessPoolExecutor"
POOL = "multiprocessing.Pool"
MEMCPY = "memcpy"
SOCKET = "a bare socket"
COPIES = "eight copies"
"""Systems that need no installation, see `pools.py`."""


@dataclass(frozen=True, slots=True)
class Benchmark:
    """One benchmark. `session` has the arguments of `init`; None if the benchmark starts its own."""

    name: str
    title: str
    unit: str
    measure: m.Measure
    more_is_better: bool = True
    limit_value: float | None = None
    targets: Mapping[str, float] = field(default_factory=dict)
    """System -> the factor by which ftray should beat it."""
    rounds: int = 5
    session: Mapping[str, Any] | None = field(default_factory=lambda: {"num_cpus": 2})
    fresh: bool = False
    """Each measurement in a process of its own."""
    timeout_s: float = 120.0
    needs: str = ""
    """A required module. Without it the benchmark is skipped, unless requested by name."""
    ours_alone: bool = False
    """It is not run on other systems."""
    namespaces: bool = False
    """It is skipped without network namespaces, unless requested by name."""
    dashboard: bool = False
    """Ray needs its dashboard for it."""

    @property
    def limit(self) -> Limit | None:
        return None if self.limit_value is None else Limit(self.limit_value, self.more_is_better)


def ray(least: float, **others: float) -> dict[str, float]:
    """Targets, with `least` as the factor over Ray."""
    return {"ray": least, **others}


of_nodes = partial(Benchmark, session=None)
"""A benchmark that starts its own multi-node cluster, on each system."""
of_ours = partial(Benchmark, session=None, ours_alone=True)
"""A benchmark that starts its own session, heads or cluster. No other system has an equivalent."""

BENCHMARKS: tuple[Benchmark, ...] = (
    Benchmark("import", "import", "ms", m.import_time, False, 150, session=None),
    Benchmark("init", "init() to the first result", "ms", m.start, False, 400, ray(10), session=None),
    Benchmark("shutdown", "shutdown()", "ms", m.stop, False, None, ray(10), session=None),
    Benchmark("idle", "idle session, of a core", "%", m.idle, False, 1.0, rounds=3),
    Benchmark("tasks-sync", "tasks, one by one", "/s", m.tasks_sync, True, 4_000, ray(8, **{EXECUTOR: 1, POOL: 1})),
    Benchmark(
        "tasks-1000",
        "tasks, 1,000 in flight",
        "/s",
        m.tasks_in_flight,
        True,
        20_000,
        ray(20, **{EXECUTOR: 1, POOL: 1}),
    ),
    Benchmark("tasks-actors", "tasks of four submitting actors", "/s", m.tasks_of_actors, True, None, ray(10)),
    Benchmark("mixed", "1 s and 1 ms tasks mixed, of the ideal", "×", m.mixed, False, 1.1, rounds=3),
    Benchmark(
        "executor-1",
        "executor with one worker, 1,000 in flight",
        "/s",
        m.executor_of_one,
        True,
        None,
        {EXECUTOR: 2.5},
        ours_alone=True,
    ),
    Benchmark("threads-waiting", "1,000 threads in get, of a core", "%", m.waiting_threads, False, 2.0, rounds=3),
    Benchmark("calls-sync", "actor calls, one by one", "/s", m.calls_sync, True, 4_000, ray(4)),
    Benchmark("calls-1000", "actor calls, 1,000 in flight", "/s", m.calls_in_flight, True, 20_000, ray(8)),
    Benchmark("calls-put", "n:n actor calls with a put argument", "/s", m.calls_with_put, True, None, ray(8)),
    Benchmark("async-calls-sync", "async calls, one by one", "/s", m.async_calls_sync, True, None, ray(4)),
    Benchmark("async-calls-1000", "async calls, 1,000 in flight", "/s", m.async_calls_in_flight, True, None, ray(10)),
    Benchmark("put-small", "put of a small value", "/s", m.put_small, True, None, ray(50)),
    Benchmark("get-small", "get of a small value", "/s", m.get_small, True, None, ray(20)),
    Benchmark(
        "put-100mb-first", "put of 100 MB, fresh store", "GB/s", m.put_first, True, None, ray(1), rounds=3, fresh=True
    ),
    Benchmark("put-100mb", "put of 100 MB, warm", "GB/s", m.put_large, True, None, {MEMCPY: 0.6}),
    Benchmark("get-80mb", "get of 80 MB", "ms", m.get_large, False, None, ray(1)),
    Benchmark("tensor-80mb", "80 MB tensor as argument", "ms", m.tensor_argument, False, None, ray(8), needs="torch"),
    Benchmark("wait-1000", "wait for 1,000 refs, one by one", "/s", m.wait_one_by_one, True, None, ray(20)),
    Benchmark("wait-500-done", "wait for 500 finished tasks, one by one", "ms", m.wait_finished, False, None, ray(20)),
    Benchmark("refs-inside", "get of an object with 10,000 refs", "/s", m.get_refs_inside, True, None, ray(4)),
    Benchmark("args-10000", "task with 10,000 object arguments", "ms", m.many_arguments, False, None, ray(20)),
    Benchmark("returns-3000", "task with 3,000 returns", "ms", m.many_returns, False, None, ray(5)),
    Benchmark("get-10000", "get of 10,000 objects", "ms", m.get_many, False, None, ray(10)),
    Benchmark(
        "get-arrays", "get of 10,000 small numpy arrays", "ms", m.get_arrays, False, None, ray(10), needs="numpy"
    ),
    Benchmark(
        "array-tasks",
        "1,500 tasks that take and return 200 KB, by value",
        "ms",
        shapes.arrays_by_value,
        False,
        None,
        ray(8),
        needs="numpy",
    ),
    Benchmark(
        "array-tasks-first",
        "1,500 tasks with 200 KB, by value, in a fresh session",
        "ms",
        shapes.arrays_first,
        False,
        None,
        ray(8),
        rounds=3,
        fresh=True,
        needs="numpy",
    ),
    Benchmark(
        "array-tasks-ref",
        "1,500 tasks with 200 KB, by reference",
        "ms",
        shapes.arrays_by_reference,
        False,
        None,
        ray(8),
        needs="numpy",
    ),
    Benchmark("array-chain", "chain of 500 tasks over 1 MB", "ms", shapes.chain, False, None, ray(8), needs="numpy"),
    Benchmark("memory-shapes", "300 tasks, each with other `memory`", "ms", shapes.amounts, False, None, ray(8)),
    of_ours(
        "returned-refs",
        "tasks that return a reference, of the rate with fate sharing",
        "×",
        owners.returned_references,
        True,
        0.8,
    ),
    of_ours(
        "nodes-returned-refs",
        "the same over two nodes, 200 in flight",
        "×",
        owners.returned_references_on_nodes,
        True,
        0.8,
        rounds=3,
    ),
    Benchmark("retry", "task's retry after SIGKILL", "ms", m.retry, False, 30, rounds=30),
    Benchmark("restart", "actor's restart after SIGKILL", "ms", m.restart, False, 50, rounds=30),
    Benchmark("actors-20", "20 actors made and called", "ms", m.actors_made, False, None, ray(20)),
    Benchmark(
        "bytes-per-ref",
        "memory per waiting task",
        "bytes",
        m.bytes_per_ref,
        False,
        1_024,
        rounds=2,
        session={"num_cpus": 2, "resources": {"gate": 1}},
        fresh=True,
    ),
    Benchmark(
        "job-first-output",
        "job's submission to its first output",
        "ms",
        jobs.first_output,
        False,
        1_000,
        ray(3),
        session=None,
        dashboard=True,
    ),
    Benchmark(
        "list-tasks", "listing of 10,000 tasks", "ms", listing.list_tasks, False, 300, session=None, dashboard=True
    ),
    of_ours(
        "checkpoint-sync",
        "checkpointed tasks, one by one",
        "/s",
        checkpoints.one_by_one,
        True,
        None,
        {checkpoints.DBOS: 1},
    ),
    of_ours("checkpoint-1000", "checkpointed tasks, 1,000 in flight", "/s", checkpoints.in_flight, True, 5_000),
    of_ours("checkpoint-resume", "100,000 finished tasks resumed", "s", checkpoints.resume, False, 10, rounds=3),
    of_ours(
        "checkpoint-memory",
        "driver's growth over a million checkpointed tasks",
        "MB",
        checkpoints.memory,
        False,
        20,
        rounds=1,
        fresh=True,
        timeout_s=600.0,
    ),
    of_nodes("nodes-tasks", "tasks over four nodes", "/s", nodes.tasks, True, None, ray(10)),
    of_nodes(
        "nodes-balanced",
        "10,000 tasks of 1 to 100 ms over four nodes, of the ideal",
        "×",
        nodes.balanced,
        False,
        1.1,
        rounds=2,
    ),
    of_nodes("nodes-calls", "calls to another node, one by one", "/s", nodes.calls, True, None, ray(8)),
    of_nodes(
        "durable-sync",
        "durable calls, one by one (Ray: an ordinary actor)",
        "/s",
        durable.calls_sync,
        True,
        2_000,
        ray(1),
    ),
    of_nodes(
        "durable-1000",
        "durable calls, 1,000 in flight (Ray: an ordinary actor)",
        "/s",
        durable.calls_in_flight,
        True,
        15_000,
        ray(1),
    ),
    of_ours(
        "durable-read",
        "read-only durable call, a million entries, against an ordinary actor",
        "×",
        durable.read_only_call,
        False,
        2,
    ),
    of_ours(
        "durable-large",
        "durable call that returns 50 MB, against an ordinary actor",
        "×",
        durable.large_result,
        False,
        2,
    ),
    of_ours("durable-failover", "durable actor's answer after its node's SIGKILL", "ms", durable.failover, False, 300),
    of_nodes(
        "nodes-transfer",
        "100 MB to a node on the same machine, by memory copy",
        "GB/s",
        nodes.transfer,
        True,
        None,
        ray(3, **{SOCKET: 0.6}),
    ),
    of_nodes(
        "nodes-broadcast",
        "100 MB to eight nodes",
        "ms",
        broadcasts.broadcast,
        False,
        None,
        ray(3, **{COPIES: 0.67}),
        timeout_s=180,
    ),
    of_nodes("nodes-shuffle", "200 MB shuffled, 8 × 8", "ms", nodes.shuffle, False, None, ray(2)),
    of_nodes("nodes-lost", "10 MB back after its node's SIGKILL", "ms", nodes.lost, False, 200, ray(10), timeout_s=180),
    of_nodes("nodes-groups", "placement groups made, ready and removed", "/s", nodes.groups, True, None, ray(10)),
    Benchmark(
        "groups-100",
        "100 small placement groups made at once, then removed",
        "/s",
        m.groups_at_once,
        session={"num_cpus": 2, "resources": {"custom": 100}},
    ),
    of_ours("nodes-drain", "node with 1 GB of results drained", "ms", drains.drain, False, rounds=3, timeout_s=240.0),
    of_ours("autoscaler-launch", "demand to launch request", "ms", autoscaling.launch, False, 1_000),
    of_ours(
        "autoscaler-result",
        "zero nodes to the first result, local processes",
        "ms",
        autoscaling.first_result,
        False,
        3_000,
    ),
    of_ours(
        "size-task",
        "raylet and head CPU per task at 60 nodes, of that at 6",
        "×",
        cluster_size.per_task,
        False,
        1.3,
        rounds=3,
        timeout_s=300.0,
    ),
    of_ours(
        "size-idle",
        "idle CPU per node at 60 nodes, of that at 6",
        "×",
        cluster_size.idle,
        False,
        1.3,
        rounds=3,
        timeout_s=300.0,
    ),
    of_ours("size-leader", "leader of 1,000 idle members, of a core", "%", cluster_size.leader, False, 50, rounds=3),
    of_nodes(
        "machines-transfer",
        "100 MB over TCP, between network namespaces",
        "GB/s",
        machines.transfer,
        True,
        None,
        {SOCKET: 0.9},
        namespaces=True,
    ),
    of_ours("machines-retry", "task's retry after a power loss", "ms", machines.retry, False, 2_000, namespaces=True),
    of_ours("machines-lost", "10 MB back after a power loss", "ms", machines.lost, False, 2_000, namespaces=True),
    *(
        of_ours(
            f"tls-{name}",
            f"{title} between network namespaces with TLS, of the rate without",
            "×",
            measure,
            True,
            rounds=3,
            timeout_s=300.0,
            namespaces=True,
        )
        for name, title, measure in (
            ("tasks", "tasks", tls.tasks),
            ("calls", "calls", tls.calls),
            ("transfer", "100 MB", tls.transfer),
        )
    ),
    of_ours("gcs-write", "write to three heads, one by one", "ms", gcs.write_latency, False, 1.5),
    of_ours(
        "gcs-writes",
        "writes to three heads, 64 in flight",
        "/s",
        gcs.writes_in_flight,
        True,
        5_000,
    ),
    of_ours("gcs-reads", "fresh reads from three heads", "/s", gcs.reads_in_flight, True, 10_000),
    of_ours(
        "gcs-failover",
        "write after the leader's SIGKILL",
        "ms",
        gcs.failover,
        False,
        50,
        rounds=20,
    ),
    of_ours(
        "gcs-frozen",
        "write after the leader's SIGSTOP",
        "ms",
        partial(gcs.failover, frozen=True),
        False,
        600,
    ),
    of_ours(
        "gcs-restart",
        "restart of a head with 100,000 entries",
        "ms",
        gcs.head_restarted,
        False,
        2_000,
    ),
    of_ours("gcs-idle-leader", "idle head that leads, of a core", "%", partial(gcs.idle, leads=True), False, 2.5),
    of_ours("gcs-idle", "idle head that follows, of a core", "%", gcs.idle, False, 1.5),
    of_ours("dashboard-idle", "unwatched dashboard, of a core", "%", dashboard.idle, False, 0.5, rounds=3),
    of_ours(
        "dashboard-memory",
        "dashboard's memory over 1,000 jobs",
        "MB",
        dashboard.memory,
        False,
        80,
        rounds=4,
        timeout_s=600.0,
    ),
)
"""In the order in which they are run and shown."""
