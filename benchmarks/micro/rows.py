"""The rows of the suite `micro`, with their limits and targets.

Role: pure data. A limit is in the row's own unit, and depends on the machine. The other targets are ratios to a system
that is measured in the same run.

Rejected: one session for all rows (each would measure the leftovers of the one before).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from benchmarks.rows import DBOS_ENVIRONMENT, FTRAY, PLAIN_RAY, RAY_WITH_DASHBOARD, Row, Suite, System, Target, within

SUITE = Suite("micro", "single operations, beside Ray and the standard library", "driver:measure")

TIMEOUT_S = 120.0
OTHERS_BUDGET_S = 60.0
"""Another system's time for one row. The samples that it has taken by then count."""
RAY_REPEATS_MAX = 3
"""Three samples give a median and show the noise, and Ray takes seconds to start."""
RAY = System("ray", environment=PLAIN_RAY, repeats_max=RAY_REPEATS_MAX, budget_s=OTHERS_BUDGET_S)
RAY_AND_DASHBOARD = replace(RAY, environment=RAY_WITH_DASHBOARD)
EXECUTOR = System("ProcessPoolExecutor")
POOL = System("multiprocessing.Pool")
MEMCPY = System("memcpy")
SOCKET = System("a bare socket")
COPIES = System("eight copies")
DBOS = System("DBOS", environment=DBOS_ENVIRONMENT)

GROWTH = "growth"
"""The group of the rows that measure the cost of one item among more and more."""
MAY_GROW = 1.5
"""The highest ratio between an item's cost at the largest and at the smallest size. It allows for outgrown caches."""
RAY_SIZES = 2
"""The number of sizes that are measured on Ray, for which the largest would take many minutes."""


class Baseline(NamedTuple):
    """A system with a program of its own, and the factor by which ftray should beat it."""

    system: System
    program: str
    factor: float


def _self_started(
    name: str,
    title: str,
    unit: str,
    program: str,
    *,
    limit: float | None = None,
    ray: System | None = RAY,
    over_ray: float | None = None,
    baselines: Sequence[Baseline] = (),
    **fields: Any,
) -> Row:
    """A row whose program starts its own session. `over_ray` is the factor by which ftray should beat Ray."""
    others = [replace(each.system, program=each.program, budget_s=OTHERS_BUDGET_S) for each in baselines]
    targets = [Target(limit)] if limit is not None else []
    targets += [Target(over_ray, RAY.label)] if over_ray is not None else []
    targets += [Target(each.factor, each.system.label) for each in baselines]
    defaults: dict[str, Any] = {
        "more_is_better": unit.endswith("/s"),
        "repeats": 5,
        "fresh": False,
        "timeout_s": TIMEOUT_S,
    }
    systems = [FTRAY, *others, *([ray] if ray else [])]
    return Row(SUITE, name, title, program, unit, systems=systems, targets=targets, **defaults | fields)


_of_ours = partial(_self_started, ray=None)
"""A self-started row for which Ray has no equivalent."""


def _session(resources: Mapping[str, float] | None) -> dict[str, Any]:
    """The settings with which the driver starts a session of two CPUs."""
    return {"session": {"num_cpus": 2, **({"resources": resources} if resources else {})}}


def _on_one_node(
    name: str, title: str, unit: str, program: str, *, resources: Mapping[str, float] | None = None, **options: Any
) -> Row:
    """A row whose program runs in a session of two CPUs."""
    return _self_started(name, title, unit, program, settings=_session(resources), **options)


def _at_size(system: System, size: int, **fields: Any) -> System:
    return replace(system, variant=f"at {size:,}", arguments={"count": size}, **fields)


def _growth(name: str, title: str, program: str, sizes: Sequence[int]) -> Row:
    """A row that compares ftray at the largest size with itself at the smaller ones, which are cheap to repeat."""
    *smaller, largest = sizes
    systems = [
        *(_at_size(FTRAY, size) for size in smaller),
        replace(FTRAY, arguments={"count": largest}, repeats_max=1),
        *(_at_size(RAY, size, repeats_max=1) for size in sizes[:RAY_SIZES]),
    ]
    return Row(
        SUITE,
        name,
        title,
        program,
        "us each",
        systems=systems,
        targets=[within(MAY_GROW, systems[0].label)],
        settings=_session({"gate": 2}),
        group=GROWTH,
        repeats=3,
        timeout_s=TIMEOUT_S,
    )


ROWS: tuple[Row, ...] = (
    _self_started("import", "import", "ms", "measures:import_time", limit=150),
    _self_started("init", "init() to the first result", "ms", "measures:start", limit=400, over_ray=10),
    _self_started("shutdown", "shutdown()", "ms", "measures:stop", over_ray=10),
    _on_one_node("idle", "idle session, of a core", "%", "measures:idle", limit=1.0, repeats=3),
    _on_one_node(
        "tasks-sync",
        "tasks, one by one",
        "/s",
        "measures:tasks_sync",
        limit=4_000,
        over_ray=8,
        baselines=[Baseline(EXECUTOR, "baselines:executor_sync", 1), Baseline(POOL, "baselines:pool_sync", 1)],
    ),
    _on_one_node(
        "tasks-1000",
        "tasks, 1,000 in flight",
        "/s",
        "measures:tasks_in_flight",
        limit=20_000,
        over_ray=20,
        baselines=[
            Baseline(EXECUTOR, "baselines:executor_in_flight", 1),
            Baseline(POOL, "baselines:pool_in_flight", 1),
        ],
    ),
    _on_one_node("tasks-actors", "tasks of four submitting actors", "/s", "measures:tasks_of_actors", over_ray=10),
    _on_one_node("mixed", "1 s and 1 ms tasks mixed, of the ideal", "×", "measures:mixed", limit=1.1, repeats=3),
    _on_one_node(
        "executor-1",
        "executor with one worker, 1,000 in flight",
        "/s",
        "measures:executor_of_one",
        baselines=[Baseline(EXECUTOR, "baselines:executor_of_one", 2.5)],
        ray=None,
    ),
    _on_one_node(
        "threads-waiting", "1,000 threads in get, of a core", "%", "measures:waiting_threads", limit=2.0, repeats=3
    ),
    _on_one_node("calls-sync", "actor calls, one by one", "/s", "measures:calls_sync", limit=4_000, over_ray=4),
    _on_one_node(
        "calls-1000", "actor calls, 1,000 in flight", "/s", "measures:calls_in_flight", limit=20_000, over_ray=8
    ),
    _on_one_node("calls-put", "n:n actor calls with a put argument", "/s", "measures:calls_with_put", over_ray=8),
    _on_one_node("async-calls-sync", "async calls, one by one", "/s", "measures:async_calls_sync", over_ray=4),
    _on_one_node(
        "async-calls-1000", "async calls, 1,000 in flight", "/s", "measures:async_calls_in_flight", over_ray=10
    ),
    _on_one_node("put-small", "put of a small value", "/s", "measures:put_small", over_ray=50),
    _on_one_node("get-small", "get of a small value", "/s", "measures:get_small", over_ray=20),
    _on_one_node(
        "put-100mb-first", "put of 100 MB, fresh store", "GB/s", "measures:put_first", over_ray=1, repeats=3, fresh=True
    ),
    _on_one_node(
        "put-100mb",
        "put of 100 MB, warm",
        "GB/s",
        "measures:put_large",
        baselines=[Baseline(MEMCPY, "baselines:copy_warm", 0.6)],
    ),
    _on_one_node("get-80mb", "get of 80 MB", "ms", "measures:get_large", over_ray=1),
    _on_one_node(
        "tensor-80mb", "80 MB tensor as argument", "ms", "measures:tensor_argument", over_ray=8, needs="torch"
    ),
    _on_one_node("wait-1000", "wait for 1,000 refs, one by one", "/s", "measures:wait_one_by_one", over_ray=20),
    _on_one_node(
        "wait-500-done", "wait for 500 finished tasks, one by one", "ms", "measures:wait_finished", over_ray=20
    ),
    _on_one_node("refs-inside", "get of an object with 10,000 refs", "/s", "measures:get_refs_inside", over_ray=4),
    _on_one_node("args-10000", "task with 10,000 object arguments", "ms", "measures:many_arguments", over_ray=20),
    _on_one_node("returns-3000", "task with 3,000 returns", "ms", "measures:many_returns", over_ray=5),
    _on_one_node("get-10000", "get of 10,000 objects", "ms", "measures:get_many", over_ray=10),
    _on_one_node(
        "get-arrays", "get of 10,000 small numpy arrays", "ms", "measures:get_arrays", over_ray=10, needs="numpy"
    ),
    _on_one_node(
        "array-tasks",
        "1,500 tasks that take and return 200 KB, by value",
        "ms",
        "shapes:arrays_by_value",
        over_ray=8,
        needs="numpy",
    ),
    _on_one_node(
        "array-tasks-first",
        "1,500 tasks with 200 KB, by value, in a fresh session",
        "ms",
        "shapes:arrays_first",
        over_ray=8,
        repeats=3,
        fresh=True,
        needs="numpy",
    ),
    _on_one_node(
        "array-tasks-ref",
        "1,500 tasks with 200 KB, by reference",
        "ms",
        "shapes:arrays_by_reference",
        over_ray=8,
        needs="numpy",
    ),
    _on_one_node("array-chain", "chain of 500 tasks over 1 MB", "ms", "shapes:chain", over_ray=8, needs="numpy"),
    _on_one_node("memory-shapes", "300 tasks, each with other `memory`", "ms", "shapes:amounts", over_ray=8),
    _of_ours(
        "returned-refs",
        "tasks that return a reference, of the rate with fate sharing",
        "×",
        "owners:returned_references",
        more_is_better=True,
        limit=0.8,
    ),
    _of_ours(
        "nodes-returned-refs",
        "the same over two nodes, 200 in flight",
        "×",
        "owners:returned_references_on_nodes",
        more_is_better=True,
        limit=0.8,
        repeats=3,
    ),
    _on_one_node("retry", "task's retry after SIGKILL", "ms", "measures:retry", limit=30, repeats=30),
    _on_one_node("restart", "actor's restart after SIGKILL", "ms", "measures:restart", limit=50, repeats=30),
    _on_one_node("actors-20", "20 actors made and called", "ms", "measures:actors_made", over_ray=20),
    _on_one_node(
        "bytes-per-ref",
        "memory per waiting task",
        "bytes",
        "measures:bytes_per_ref",
        limit=1_024,
        resources={"gate": 1},
        repeats=2,
        fresh=True,
    ),
    _self_started(
        "job-first-output",
        "job's submission to its first output",
        "ms",
        "jobs:first_output",
        limit=1_000,
        over_ray=3,
        ray=RAY_AND_DASHBOARD,
    ),
    _self_started(
        "list-tasks", "listing of 10,000 tasks", "ms", "listing:list_tasks", limit=300, ray=RAY_AND_DASHBOARD
    ),
    _of_ours(
        "checkpoint-sync",
        "checkpointed tasks, one by one",
        "/s",
        "checkpoints:one_by_one",
        baselines=[Baseline(DBOS, "checkpoints:dbos_steps", 1)],
    ),
    _of_ours("checkpoint-1000", "checkpointed tasks, 1,000 in flight", "/s", "checkpoints:in_flight", limit=5_000),
    _of_ours("checkpoint-resume", "100,000 finished tasks resumed", "s", "checkpoints:resume", limit=10, repeats=3),
    _of_ours(
        "checkpoint-resume-files",
        "100,000 finished tasks resumed, each with an input file",
        "s",
        "checkpoints:resume_with_files",
        limit=10,
        repeats=3,
    ),
    _of_ours("checkpoint-open", "a watched open", "µs", "checkpoints:watched_open", limit=30),
    _of_ours(
        "checkpoint-parquet",
        "2,000 Parquet files aggregated, watched",
        "s",
        "checkpoints:parquet_pipeline",
        repeats=3,
        needs="pandas",
    ),
    _of_ours(
        "checkpoint-parquet-unwatched",
        "2,000 Parquet files aggregated, with watch_checkpoint_files=0",
        "s",
        "checkpoints:unwatched_parquet_pipeline",
        repeats=3,
        needs="pandas",
    ),
    _of_ours(
        "checkpoint-memory",
        "driver's growth over a million checkpointed tasks",
        "MB",
        "checkpoints:memory",
        limit=20,
        repeats=1,
        fresh=True,
        timeout_s=600,
    ),
    _self_started("nodes-tasks", "tasks over four nodes", "/s", "nodes:tasks", over_ray=10),
    _self_started(
        "nodes-balanced",
        "10,000 tasks of 1 to 100 ms over four nodes, of the ideal",
        "×",
        "nodes:balanced",
        limit=1.1,
        repeats=2,
    ),
    _self_started("nodes-calls", "calls to another node, one by one", "/s", "nodes:calls", over_ray=8),
    _self_started(
        "durable-sync",
        "durable calls, one by one (Ray: an ordinary actor)",
        "/s",
        "durable:calls_sync",
        limit=2_000,
        over_ray=1,
    ),
    _self_started(
        "durable-1000",
        "durable calls, 1,000 in flight (Ray: an ordinary actor)",
        "/s",
        "durable:calls_in_flight",
        limit=15_000,
        over_ray=1,
    ),
    _of_ours(
        "durable-read",
        "read-only durable call, a million entries, against an ordinary actor",
        "×",
        "durable:read_only_call",
        limit=2,
    ),
    _of_ours(
        "durable-large",
        "durable call that returns 50 MB, against an ordinary actor",
        "×",
        "durable:large_result",
        limit=2,
    ),
    _of_ours(
        "durable-keyed",
        "durable call with an idempotency key, a million keys, against one without",
        "×",
        "durable:keyed_call",
        limit=1.2,
    ),
    _of_ours(
        "durable-journal",
        "durable call from a task, against one that is not journaled",
        "×",
        "durable:journaled_call",
        limit=1.25,
    ),
    _of_ours(
        "durable-dict",
        "small write to a DurableDict of 100 MB, against an empty one",
        "×",
        "durable:small_write",
        repeats=1,
        limit=2,
    ),
    _of_ours(
        "durable-failover", "durable actor's answer after its node's SIGKILL", "ms", "durable:failover", limit=300
    ),
    _self_started(
        "nodes-transfer",
        "100 MB to a node on the same machine, by memory copy",
        "GB/s",
        "nodes:transfer",
        over_ray=3,
        baselines=[Baseline(SOCKET, "nodes:bare_socket", 0.6)],
    ),
    _self_started(
        "nodes-broadcast",
        "100 MB to eight nodes",
        "ms",
        "broadcasts:broadcast",
        over_ray=3,
        baselines=[Baseline(COPIES, "broadcasts:copies", 0.67)],
        timeout_s=180,
    ),
    _self_started("nodes-shuffle", "200 MB shuffled, 8 × 8", "ms", "nodes:shuffle", over_ray=2),
    _self_started(
        "nodes-lost", "10 MB back after its node's SIGKILL", "ms", "nodes:lost", limit=200, over_ray=10, timeout_s=180
    ),
    _self_started("nodes-groups", "placement groups made, ready and removed", "/s", "nodes:groups", over_ray=10),
    _on_one_node(
        "groups-100",
        "100 small placement groups made at once, then removed",
        "/s",
        "measures:groups_at_once",
        resources={"custom": 100},
    ),
    _of_ours("nodes-drain", "node with 1 GB of results drained", "ms", "drains:drain", repeats=3, timeout_s=240),
    _of_ours("autoscaler-launch", "demand to launch request", "ms", "autoscaling:launch", limit=1_000),
    _of_ours(
        "autoscaler-result",
        "zero nodes to the first result, local processes",
        "ms",
        "autoscaling:first_result",
        limit=3_000,
    ),
    _of_ours(
        "size-task",
        "raylet and head CPU per task at 60 nodes, of that at 6",
        "×",
        "cluster_size:per_task",
        limit=1.3,
        repeats=3,
        timeout_s=300,
    ),
    _of_ours(
        "size-idle",
        "idle CPU per node at 60 nodes, of that at 6",
        "×",
        "cluster_size:idle",
        limit=1.3,
        repeats=3,
        timeout_s=300,
    ),
    _of_ours("size-leader", "leader of 1,000 idle members, of a core", "%", "cluster_size:leader", limit=50, repeats=3),
    _self_started(
        "machines-transfer",
        "100 MB over TCP, between network namespaces",
        "GB/s",
        "machines:transfer",
        baselines=[Baseline(SOCKET, "machines:bare_socket", 0.9)],
        namespaces=True,
    ),
    _of_ours("machines-retry", "task's retry after a power loss", "ms", "machines:retry", limit=2_000, namespaces=True),
    _of_ours("machines-lost", "10 MB back after a power loss", "ms", "machines:lost", limit=2_000, namespaces=True),
    _of_ours(
        "tls-tasks",
        "tasks between network namespaces with TLS, of the rate without",
        "×",
        "tls:tasks",
        more_is_better=True,
        repeats=3,
        timeout_s=300,
        namespaces=True,
    ),
    _of_ours(
        "tls-calls",
        "calls between network namespaces with TLS, of the rate without",
        "×",
        "tls:calls",
        more_is_better=True,
        repeats=3,
        timeout_s=300,
        namespaces=True,
    ),
    _of_ours(
        "tls-transfer",
        "100 MB over TLS, between network namespaces",
        "GB/s",
        "tls:transfer",
        baselines=[Baseline(SOCKET, "tls:bare_socket", 0.85)],
        namespaces=True,
    ),
    _of_ours("gcs-write", "write to three heads, one by one", "ms", "gcs:write_latency", limit=1.5),
    _of_ours("gcs-writes", "writes to three heads, 64 in flight", "/s", "gcs:writes_in_flight", limit=5_000),
    _of_ours("gcs-reads", "fresh reads from three heads", "/s", "gcs:reads_in_flight", limit=10_000),
    _of_ours("gcs-failover", "write after the leader's SIGKILL", "ms", "gcs:failover", limit=50, repeats=20),
    _of_ours(
        "gcs-frozen", "write after the leader's SIGSTOP", "ms", "gcs:failover", limit=600, arguments={"frozen": True}
    ),
    _of_ours("gcs-restart", "restart of a head with 100,000 entries", "ms", "gcs:head_restarted", limit=2_000),
    _of_ours(
        "gcs-idle-leader", "idle head that leads, of a core", "%", "gcs:idle", limit=2.5, arguments={"leads": True}
    ),
    _of_ours("gcs-idle", "idle head that follows, of a core", "%", "gcs:idle", limit=1.5),
    _of_ours("dashboard-idle", "unwatched dashboard, of a core", "%", "dashboard:idle", limit=0.5, repeats=3),
    _of_ours(
        "dashboard-memory",
        "dashboard's memory over 1,000 jobs",
        "MB",
        "dashboard:memory",
        limit=80,
        repeats=4,
        timeout_s=600,
    ),
    _growth("growth-tasks", "tasks that wait, then run", "growth:tasks", (10_000, 100_000, 1_000_000)),
    _growth("growth-objects", "small objects put, read, released", "growth:objects", (10_000, 100_000, 1_000_000)),
    _growth("growth-actors", "actors made and called", "growth:actors", (10, 100, 1_000)),
)
"""The rows, in the order in which they are run and shown."""
