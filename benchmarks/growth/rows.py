"""The rows of the suite `growth`: each one's program, its usual size, and the interfaces through which it runs.

Role: pure data. The interfaces stand in the place of systems, and `ftray` is a driver. So "ftray is" says how many
times more CPU time an interface costs than a driver. A program runs through each interface that has its feature.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from benchmarks.rows import FTRAY, OURS, Row, Suite, System, Target, within

FACTOR = 10
GROWTH_MAX = 15
"""Linear growth, with room for noise and for data that outgrows the processor's caches."""
SUITE = Suite(
    "growth",
    "each feature through each interface, at a usual size and at ten times that",
    "run:measure",
    settings={"store_mb": 1_000},
)


def _interface(name: str) -> System:
    return System(name, OURS, arguments={"interface": name})


TASK, CLIENT, ALIAS, COMMAND, HTTP = map(_interface, ("task", "client", "alias", "command", "http"))
RAY_API = (FTRAY, TASK, CLIENT, ALIAS)
OWN_API = (FTRAY, TASK, CLIENT)
"""For the features that Ray lacks, and that a program under the alias therefore does not use."""
WINDOW = System("window", OURS, arguments={"window": True})
"""A driver that keeps few blocks in flight by itself."""
NODES = {"cluster": {"head_num_cpus": 0}}
"""The settings of a program that adds and removes its own nodes."""
HEAD: Mapping[str, Any] = {"cluster": {}}
SMALL_STORE = {"store_mb": 100}


def _row(
    name: str,
    program: str,
    size: int,
    title: str,
    interfaces: Sequence[System] = RAY_API,
    beside: Sequence[System] = (),
    targets: Sequence[Target] = (),
    settings: Mapping[str, Any] | None = None,
    growth_max: float = GROWTH_MAX,
    **arguments: Any,
) -> Row:
    """`size` is the usual size, and `beside` has the variants with which `targets` compare the driver."""
    figures = ("cpu_growth", "memory_growth")
    bounds = [Target(growth_max, figure=figure, system=each.label) for each in interfaces for figure in figures]
    return Row(
        SUITE,
        name,
        f"{FACTOR * size:,} {title}",
        program,
        unit="CPU s",
        systems=(*interfaces, *beside),
        targets=(*bounds, *targets),
        arguments={"size": size, **arguments},
        settings=settings or {},
        group=program.partition(":")[0],
        timeout_s=120,
    )


_own = partial(_row, interfaces=OWN_API)
_pipeline = partial(_row, beside=[WINDOW], targets=[within(1.2, WINDOW.label, "wall_s")], settings=SMALL_STORE)
_on_nodes = partial(_row, interfaces=(FTRAY, CLIENT), settings=NODES)
_checkpoints = partial(_row, interfaces=[FTRAY], settings=HEAD)
_query = partial(_row, interfaces=(FTRAY, CLIENT, COMMAND, HTTP), settings={"cluster": {"include_dashboard": True}})

ROWS = (
    _row("plain", "tasks:plain", 2_000, "tasks"),
    _row("in-turn", "tasks:in_turn", 100, "tasks, one at a time"),
    _own("timeouts", "tasks:plain", 500, "tasks with a timeout", timeout_s=60),
    _row("spread", "tasks:plain", 500, "tasks that are spread", scheduling_strategy="SPREAD"),
    _row(
        "own-amounts",
        "tasks:own_amounts",
        100,
        "tasks with their own amounts of memory",
        beside=[System("equal", OURS, arguments={"equal": True})],
        targets=[within(2, "equal")],
    ),
    _row("own-names", "tasks:own_names", 500, "tasks with their own names"),
    _row("own-functions", "tasks:own_functions", 50, "functions, each called once"),
    _row("own-variables", "tasks:own_variables", 3, "tasks with their own environment variables"),
    _row("chain", "tasks:chain", 300, "tasks in a chain"),
    _row("tree", "tasks:tree", 500, "leaves of a tree of sums"),
    _row("fan", "tasks:fan", 1_000, "tasks between one source and one sink"),
    _row("returns", "tasks:returns", 2_000, "results of one task"),
    _row("nested", "tasks:nested", 200, "tasks that return a subtask's reference"),
    _row(
        "submitters",
        "tasks:submitters",
        4_000,
        "tasks from four actors",
        beside=[System("alone", OURS, program="tasks:plain")],
        targets=[within(2, "alone", "wall_s")],
    ),
    _row("errors", "tasks:errors", 100, "tasks that raise"),
    _row("failed-chain", "tasks:failed_chain", 1_000, "tasks in a chain whose first one raises"),
    _own("retries", "tasks:retries", 100, "tasks that are retried"),
    _row("cancels", "tasks:cancels", 500, "waiting tasks, cancelled"),
    _row("generator", "tasks:generators", 500, "items of one generator"),
    _row("generators", "tasks:generators", 300, "items of generators that yield three", items=3),
    _row("awaited", "tasks:awaited", 500, "tasks, awaited together"),
    _row("futures", "tasks:as_futures", 500, "tasks as futures"),
    _row("printing", "tasks:printing", 500, "tasks that print"),
    _own("progress", "tasks:progress", 50, "keys of saved progress"),
    _row("graph", "tasks:graph", 200, "nodes of a graph"),
    _row("small-puts", "objects:puts", 500, "objects of 80 bytes", size_bytes=80),
    _row("stored-puts", "objects:puts", 100, "objects of 200 KB", size_bytes=200_000),
    _row("spilled-puts", "objects:puts", 20, "spilled objects of 1 MB", settings={"store_mb": 10}, size_bytes=10**6),
    _row("large-array", "objects:large_array", 10_000_000, "bytes to a task and back"),
    _row("records", "objects:records", 2_000, "records to a task and back"),
    _row("arguments", "objects:arguments", 1_000, "arguments of 80 KB", targets=[Target(2, figure="wall_s")]),
    _row("borrowed", "objects:borrowed", 500, "references in one argument"),
    _row("shared", "objects:shared", 200, "tasks that borrow one object"),
    _row("linked", "objects:linked", 500, "objects that contain each other"),
    _row(
        "wait-loop",
        "objects:wait_loop",
        1_000,
        "references in a loop of `wait`",
        beside=[System("copies", OURS, arguments={"only_copies": True})],
        targets=[within(3, "copies")],
        growth_max=FACTOR * GROWTH_MAX,
    ),
    _row("as-completed", "objects:completed", 1_000, "references in `as_completed`"),
    _row("shuffle", "objects:shuffle", 1_000, "pieces of 22 KB, shuffled"),
    _pipeline("updates", "objects:updates", 8, "blocks for `w = update(w, load())`"),
    _pipeline("two-consumers", "objects:two_consumers", 8, "blocks for a fast and a slow consumer"),
    _pipeline(
        "ordered",
        "objects:ordered_after_loss",
        8,
        "blocks read in order, with a lost node",
        (FTRAY, CLIENT),
        settings=NODES | SMALL_STORE,
    ),
    _on_nodes("fetched", "objects:fetched", 200, "results from another node, in one `get`"),
    _on_nodes("lost", "objects:lost", 100, "results on a lost node"),
    _on_nodes("drained", "objects:lost", 100, "results on a drained node", drained=True),
    _row("calls", "actors:calls", 2_000, "calls of an actor"),
    _row("threaded", "actors:calls", 500, "calls of a threaded actor", max_concurrency=8),
    _row("dependent-calls", "actors:dependent_calls", 500, "calls that wait for tasks"),
    _row("waiting-calls", "actors:waiting_calls", 500, "calls at once in an async actor"),
    _row("cancelled-calls", "actors:cancelled_calls", 400, "running calls of an async actor, cancelled"),
    _row("handles", "actors:calls_from_tasks", 30, "tasks that call one actor"),
    _row("named", "actors:named", 4, "named actors"),
    _row("pending", "actors:pending", 100, "waiting actors, killed"),
    _row("restart", "actors:restart", 1_000, "calls behind a crash"),
    _on_nodes(
        "lost-nodes", "actors:lost_nodes", 40, "async calls with two lost nodes", targets=[Target(5, figure="wall_s")]
    ),
    _own("durable-entries", "actors:durable_entries", 300, "entries of a DurableDict, restored"),
    _own("durable-keys", "actors:durable_keys", 200, "idempotency keys, each used twice"),
    _own("durable-handles", "actors:calls_from_tasks", 30, "tasks that call one durable actor", durable=True),
    _own("durable-forwards", "actors:durable_forwards", 100, "calls between durable actors"),
    _row("queued-groups", "actors:queued_groups", 50, "queued placement groups"),
    _row("bundles", "actors:bundles", 30, "bundles of one group"),
    _row("map-unordered", "utilities:mapped", 1_000, "inputs of `map_unordered`"),
    _row("actor-pool", "utilities:actor_pool", 300, "inputs of an actor pool", method="map"),
    _row(
        "actor-pool-unordered",
        "utilities:actor_pool",
        300,
        "inputs of an actor pool, unordered",
        method="map_unordered",
    ),
    _row("queue", "utilities:queue", 100, "items of a queue"),
    _own("durable-queue", "utilities:queue", 50, "items of a durable queue", durable=True),
    _row("queue-waiters", "utilities:queue_waiters", 100, "waiting readers of a queue"),
    _row("pool", "utilities:pool", 500, "calls of `apply_async`, and inputs of `imap`"),
    _own("executor", "utilities:executor", 500, "calls of an executor"),
    _own("joblib", "utilities:joblib_calls", 2_000, "calls of joblib"),
    _own("dask", "utilities:dask_graph", 300, "steps of a Dask graph"),
    _row("key-values", "utilities:key_values", 100, "keys of the key-value store"),
    _checkpoints("checkpoints", "files:checkpointed_tasks", 1_000, "checkpointed tasks, run and reused"),
    _checkpoints("checkpoint-chain", "files:checkpointed_chain", 300, "checkpointed tasks in a chain"),
    _checkpoints("checkpoint-methods", "files:checkpointed_methods", 500, "checkpointed calls of an actor"),
    _checkpoints("checkpoint-reads", "files:checkpointed_reads", 200, "checkpointed tasks that read a file"),
    _checkpoints(
        "checkpoint-files", "files:checkpointed_reads", 500, "files that one checkpointed task reads", calls=1
    ),
    _row("upload", "files:upload", 300, "files of a working directory", (FTRAY, CLIENT), settings=HEAD),
    _query("list-tasks", "queries:list_tasks", 500, "finished tasks, listed"),
    _query("list-waiting", "queries:list_waiting_tasks", 500, "waiting tasks, listed"),
    _query("summary", "queries:summarize_tasks", 500, "tasks, summarized"),
    _query("list-objects", "queries:list_objects", 200, "stored objects, listed"),
    _query("list-actors", "queries:list_actors", 50, "waiting actors, listed"),
    _query("list-groups", "queries:list_groups", 50, "waiting placement groups, listed"),
    _query("timeline", "queries:timeline", 1_000, "tasks in a timeline"),
    _query("log-file", "queries:log_file", 1_500, "lines of a worker's log"),
    _query("job-output", "queries:job_output", 50_000, "lines of a job's output", interfaces=(FTRAY, COMMAND, HTTP)),
    _query("list-jobs", "queries:list_jobs", 20, "waiting jobs, listed", interfaces=(FTRAY, COMMAND, HTTP)),
    _query(
        "metrics",
        "queries:user_metrics",
        200,
        "series of a program's metrics",
        interfaces=[System(OURS, arguments=HTTP.arguments)],
    ),
)
