"""The rows of `make bench-memory`: each one's program, the systems that it runs on, and its targets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any

SYSTEMS = {
    "ftray": "the ftray that this program imports",
    "window": "ftray, with a window of three chains written by hand",
    "tenth": "ftray, with a tenth of the data",
    "other": "the ftray of another checkout",
    "ray": "Ray",
    "dask": "Dask's own cluster",
}
QUERIES = (1, 3, 4, 5, 6, 10, 12, 14)
SORT_BYTES = 2_000_000_000


@dataclass(frozen=True)
class Target:
    """A bound on one of ftray's figures, or on its ratio to the same figure of the system `against`."""

    text: str
    figure: str
    at_most: float
    against: str | None = None


@dataclass(frozen=True)
class Row:
    name: str
    group: str
    program: str
    """`module:function` in this package. It is called with a `Run` and `arguments`."""
    rivals: Mapping[str, Mapping[str, Any]]
    """The systems beside ftray, each with the arguments that differ for it."""
    targets: Sequence[Target] = ()
    arguments: Mapping[str, Any] = field(default_factory=dict)
    default: bool = True
    session: Mapping[str, Any] = field(default_factory=dict)
    """Arguments of `init` that replace the usual ones."""
    on_nodes: bool = False
    """It runs on a cluster with a node for each CPU."""


_PIPELINE = (Target("nothing spilled", "spilled_bytes", 0), Target("time ≤ 1.2× window", "seconds", 1.2, "window"))
_SORT = (
    Target("≥ 4× as fast as Ray", "seconds", 1 / 4, "ray"),
    Target("spilled ≤ 1.2× the data", "spilled_share", 1.2),
    Target("driver ≤ 200 MB", "driver_bytes", 200e6),
)
_GROWTH = (Target("time ≤ 13× tenth", "seconds", 13, "tenth"),)
_DASK = (Target("no slower than Dask", "seconds", 1, "dask"),)
_TASKS = (Target("time ≤ 1.03× other", "seconds", 1.03, "other"),)
_WAITING = (*_TASKS, Target("driver ≤ 1.03× other", "driver_bytes", 1.03, "other"))
_PUT = (Target("no slower than Ray", "seconds", 1, "ray"),)
_UNSTALLED = (Target("time ≤ 1.1× other", "seconds", 1.1, "other"),)
_REBUILT = (Target("back within two tasks + 0.3 s", "seconds", 0.5),)
_SHARED = (Target("each job ≥ 45 %", "larger_share", 0.55),)
DASK_MEAN_MIN = 1.5
"""The target for the geometric mean of Dask's times over ftray's."""


def _sort(side: int) -> Row:
    return Row(f"sort-{side}", "sorts", "sort:sort", {"ray": {}}, _SORT, {"side": side, "size_bytes": SORT_BYTES})


def _large_sort(side: int, large_side: int) -> Row:
    large = {"side": large_side, "size_bytes": 10 * SORT_BYTES}
    return Row(f"sort-{side}-x10", "x10", "sort:sort", {"tenth": _sort(side).arguments}, _GROWTH, large, default=False)


def _pipeline(name: str, **session: Any) -> Row:
    rivals = {"window": {"window": True}, "ray": {}}
    return Row(name.replace("_", "-"), "pipelines", f"pipelines:{name}", rivals, _PIPELINE, session=session)


def _unstalled(name: str, **session: Any) -> Row:
    return Row(name.replace("_", "-"), "scheduling", f"scheduling:{name}", {"other": {}}, _UNSTALLED, session=session)


ROWS = (
    *map(_pipeline, ("stages", "pairs", "actor")),
    *(_pipeline(name, object_store_memory=100_000_000) for name in ("generator", "actor_source", "wait_loop")),
    _unstalled("large_input", num_cpus=4, _system_config={"memory_limit_bytes": 1_000_000_000}),
    _unstalled("long_reader", num_cpus=4, object_store_memory=100_000_000),
    _unstalled("actors_in_turn", num_cpus=4, object_store_memory=25_000_000),
    _unstalled("beside_chains"),
    _unstalled("beside_blocked"),
    Row("lost-result", "scheduling", "scheduling:lost_result", {}, _REBUILT, on_nodes=True),
    Row("two-jobs", "scheduling", "scheduling:two_jobs", {}, _SHARED, session={"num_cpus": 8}),
    _sort(40),
    _sort(300),
    _large_sort(40, 400),  # blocks of the same size: 40 blocks would each be larger than the store
    _large_sort(300, 300),
    *(
        Row(name, "collections", f"dask_collections:{name}", {"dask": {}}, _DASK)
        for name in ("halves", "rechunk", "shuffle", "join", "groupby", "series_shuffle", "series_join")
    ),
    *(Row(f"q{n}", "tpch", "tpch:query", {"dask": {}}, _DASK, {"number": n}) for n in QUERIES),
    *(Row(f"kill-q{n}", "kill", "tpch:query_with_node_killed", {}, (), {"number": n}, on_nodes=True) for n in QUERIES),
    Row("in-flight", "tasks", "overheads:in_flight", {"other": {}}, _TASKS),
    Row("chain", "tasks", "overheads:chain", {"other": {}}, _TASKS),
    Row("million-queued", "tasks", "overheads:waiting", {"other": {}}, _WAITING, {"dependent": False}),
    Row("million-dependent", "tasks", "overheads:waiting", {"other": {}}, _WAITING, {"dependent": True}),
    Row("put", "store", "overheads:put", {"ray": {}}, _PUT),
)


def select(patterns: Sequence[str]) -> list[Row]:
    """The rows whose name or group matches a pattern; without any, the default rows. Raises ValueError."""
    chosen: dict[str, Row] = {}
    for pattern in patterns:
        found = {row.name: row for row in ROWS if fnmatchcase(row.name, pattern) or row.group == pattern}
        if not found:
            raise ValueError(f"no row or group is named {pattern}: --help lists them")
        chosen |= found
    return list(chosen.values()) or [row for row in ROWS if row.default]
