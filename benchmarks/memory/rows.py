"""The rows of the suite `memory`: each one's program, the systems that it runs on, and its targets.

Role: pure data. Each measurement has two cores, leaves out start-up and imports, and checks its result. The driver's
memory is its peak private memory; with Dask's cluster that includes the scheduler.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from benchmarks.rows import COMPARISONS, DASK, FTRAY, OTHER, OURS, RAY, Row, Suite, System, Target, within

SUITE = Suite(
    "memory",
    "work that is larger than the object store, beside Ray and Dask",
    "run:measure",
    COMPARISONS,
    # `tables` is the absolute path of the folder that keeps the TPC-H tables. By default it is in the user's cache.
    # With `whole`, the time includes the imports and the system's start.
    settings={"store_mb": 400, "tables": "", "whole": False},
    mean_targets={DASK.label: 1.5},
)
QUERIES = (1, 3, 4, 5, 6, 10, 12, 14)
SORT_BYTES = 2_000_000_000
WINDOW = System("window", OURS, arguments={"window": True})
"""ftray, with a window of three chains that the program keeps itself."""
NODES = replace(FTRAY, runs_on="nodes")
"""ftray as a cluster with a node for each CPU."""

_row = partial(Row, SUITE)
_on_dask = partial(_row, systems=(FTRAY, DASK), targets=[Target(1, DASK.label)])
_TASK_TIME = within(1.03, OTHER)
_task_overhead = partial(_row, group="tasks", targets=[_TASK_TIME])
_waiting_tasks = partial(_task_overhead, targets=[_TASK_TIME, within(1.03, OTHER, "driver_bytes")])


def _pipeline(function: str, title: str, **session: Any) -> Row:
    """A pipeline that needs no disk. `session` has arguments of `init`."""
    return _row(
        function.replace("_", "-"),
        title,
        f"pipelines:{function}",
        systems=(FTRAY, WINDOW, RAY),
        targets=[Target(0, figure="spilled_bytes"), within(1.2, WINDOW.label)],
        settings={"session": session},
        group="pipelines",
    )


def _scheduling(function: str, title: str, *targets: Target, system: System = FTRAY, **session: Any) -> Row:
    """A program that the scheduler must not stall. By default it should be about as fast as on the other commit."""
    return _row(
        function.replace("_", "-"),
        title,
        f"scheduling:{function}",
        systems=[system],
        targets=targets or [within(1.1, OTHER)],
        settings={"session": session},
        group="scheduling",
    )


def _sort(side: int) -> Row:
    return _row(
        f"sort-{side}",
        f"2 GB in {side} by {side} pieces",
        "sort:sort",
        systems=(FTRAY, RAY),
        targets=[Target(4, RAY.label), Target(1.2, figure="spilled_share"), Target(200e6, figure="driver_bytes")],
        arguments={"side": side, "size_bytes": SORT_BYTES},
        group="sorts",
    )


def _sort_beside_files(side: int) -> Row:
    files = System("files", "plain", program="sort:sort_with_files")
    return replace(
        _sort(side),
        name=f"sort-{side}-files",
        systems=(FTRAY, files),
        targets=[within(1.3, files.label)],
        group="files",
        default=False,
    )


def _large_sort(side: int, large_side: int) -> Row:
    tenth = System("tenth", OURS, arguments=_sort(side).arguments)
    return _row(
        f"sort-{side}-x10",
        f"20 GB in {large_side} by {large_side} pieces",
        "sort:sort",
        systems=(FTRAY, tenth),
        targets=[within(13, tenth.label)],
        arguments={"side": large_side, "size_bytes": 10 * SORT_BYTES},
        group="x10",
        default=False,
    )


def _collection(function: str, title: str) -> Row:
    return _on_dask(function, title, f"dask_collections:{function}", group="collections")


def _series(name: str, function: str, title: str, **shape: int) -> Row:
    return replace(_collection(function, title), name=name, arguments=shape, group="series", default=False)


def _query(number: int) -> Row:
    return _on_dask(
        f"q{number}",
        f"query {number}",
        "tpch:query",
        arguments={"number": number},
        group="tpch",
        prepare="tpch_tables:prepare",
    )


def _query_with_node_killed(number: int) -> Row:
    return replace(
        _query(number),
        name=f"kill-q{number}",
        title=f"query {number}, with a node killed",
        program="tpch:query_with_node_killed",
        systems=[NODES],
        targets=[],
        group="kill",
    )


ROWS = (
    _pipeline("stages", "three stages over 4 GB"),
    _pipeline("pairs", "two lists, combined in pairs"),
    _pipeline("actor", "loads for a slow actor"),
    _pipeline("generator", "a generator's blocks for slow tasks", object_store_memory=100_000_000),
    _pipeline("actor_source", "an actor's blocks for slow tasks", object_store_memory=100_000_000),
    _pipeline("wait_loop", "loads for a slow driver", object_store_memory=100_000_000),
    _scheduling(
        "large_input",
        "small calls beside one with a large heap",
        num_cpus=4,
        _system_config={"memory_limit_bytes": 1_000_000_000},
    ),
    _scheduling("long_reader", "calls while an actor pins the store", num_cpus=4, object_store_memory=100_000_000),
    _scheduling("actors_in_turn", "six actors that get blocks in turn", num_cpus=4, object_store_memory=25_000_000),
    _scheduling("beside_chains", "plain tasks beside four chains"),
    _scheduling("beside_blocked", "a task behind 24 blocked ones"),
    # The limit is the time of two tasks, and 0.3 s.
    _scheduling("lost_result", "a lost result behind 10,000 tasks", Target(0.5), system=NODES),
    _scheduling("two_jobs", "the shares of two busy jobs", Target(0.55, figure="larger_share"), num_cpus=8),
    _sort(40),
    _sort(300),
    _sort_beside_files(40),
    _sort_beside_files(300),
    _large_sort(40, 400),  # The blocks keep their size, because each of 40 would be larger than the store.
    _large_sort(300, 300),
    _collection("halves", "halves of a 3.2 GB array, compared"),
    _collection("rechunk", "rechunk of a 1.2 GB array"),
    _collection("groupby", "groupby, 40 partitions"),
    _collection("shuffle", "shuffle, 40 partitions"),
    _collection("series_shuffle", "shuffle of time series, 200 partitions"),
    _collection("join", "join, 40 partitions"),
    _collection("series_join", "join of time series, 200 partitions"),
    _series("series-index-join", "series_index_join", "join of time series on their index, 200 partitions"),
    _series("series-shuffle-30", "series_shuffle", "shuffle of time series, 30 partitions", days=30),
    _series("series-shuffle-400", "series_shuffle", "shuffle of 400 partitions of 1,440 rows", days=400, step_s=60),
    *map(_query, QUERIES),
    *map(_query_with_node_killed, QUERIES),
    _task_overhead("in-flight", "200,000 empty tasks", "overheads:in_flight"),
    _task_overhead("chain", "a chain of 2,000 tasks over 1 MB", "overheads:chain"),
    _waiting_tasks(
        "million-queued", "a million tasks that wait for a CPU", "overheads:waiting", arguments={"dependent": False}
    ),
    _waiting_tasks(
        "million-dependent",
        "a million tasks that wait for an argument",
        "overheads:waiting",
        arguments={"dependent": True},
    ),
    _row("put", "put of 100 MB", "overheads:put", systems=(FTRAY, RAY), targets=[Target(1, RAY.label)], group="store"),
)
