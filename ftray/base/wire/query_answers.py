"""The types of the answers to queries that are plain data (`node_queries.py`, `process_queries.py`).

Role: pure data, for mypy. No process imports this module when it starts. A key is `NotRequired` if it depends on the
query's arguments or on the state of the process that answers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict

Row = dict[str, Any]
"""An item of a listing. The commands print its keys as they are."""
Amounts = dict[str, float]
Span = tuple[str, float, float, str, str]
"""Kind, start, end, name and task id."""


# --- answers of nodes -------------------------------------------------------------------------------------------------


class NodeState(TypedDict):
    node: Row
    resources: dict[str, Amounts]
    """`total` and `available`."""
    bundles: list[Row]
    workers: list[Row]
    drivers: list[Row]
    leases: list[Row]
    demands: list[Row]
    infeasible: list[Row]
    waiting_tasks: list[Row]
    actors: list[Row]
    exposed: list[str]
    store: dict[str, int]
    transfers: dict[str, int]


class Status(NodeState):
    gcs: Row | None
    """None if it was not asked for, or if the node has reached no leader."""


class Resources(TypedDict):
    total: Amounts
    available: Amounts
    available_addresses: Amounts
    per_node: NotRequired[dict[str, Amounts]]
    """The free resources of each node."""


class Peers(TypedDict):
    node_id: str
    suspects: list[str]
    avoided: dict[str, str]
    """By node id, why the node gets no work."""


class StoreSizes(TypedDict):
    stores: dict[str, list[int]]
    """By node id: the capacity and the free space, in bytes."""


class ObjectCopies(TypedDict):
    copies: list[tuple[bool, bool, list[str]]]
    """For each object: whether it is on the node, whether it is spilled, and the nodes that have fetched it there."""


class RuntimeEnvs(TypedDict):
    runtime_envs: list[Row]


class ActorStates(TypedDict):
    actor_states: list[Row]


class Metrics(TypedDict):
    resources_total: Amounts
    resources_available: Amounts
    store: dict[str, int]
    transfers: dict[str, int]
    workers: dict[str, int]
    drivers: int
    oom_kills: int
    certificate: Row
    runtime: list[Any]
    """The series of the runtime's counters."""
    application: list[Any]
    """The series of the applications' metrics."""
    utilization: Row


class Utilization(TypedDict):
    packed: str
    """Base64 of `metrics.PACKED` values."""


class Processes(TypedDict):
    node_id: str
    processes: list[Row]
    """Each has the process's own `answer`, or None and an `error`."""


class Memory(Processes):
    store: dict[str, int]
    objects: list[Row]
    monitor: Row


class EndedWorkers(TypedDict):
    left: list[Row]
    """The task events of ended workers."""
    ended: list[Row]
    now_us: int
    node_pid: int


class Timeline(Processes, EndedWorkers):
    pass


class Profile(TypedDict):
    processes: list[Row]
    results: Any
    """The output of py-spy's helper: one item for each of `processes`."""
    refused: dict[str, str]
    """By worker id, why a process was not sampled."""


class ProcessUsage(TypedDict):
    processes: list[Row]
    total: int
    functions: Mapping[str, tuple[float, int]]
    """By name: the CPU time, and the peak growth of memory in bytes."""
    tasks: Mapping[str, tuple[float, int]]
    """The CPU time and the peak growth of memory, by task id."""


class StoppedDrivers(TypedDict):
    drivers: int


class JobLogPiece(TypedDict):
    offset: int
    data: str
    """Base64."""
    size_bytes: int


class JobFileList(TypedDict):
    folders: list[tuple[str, str, list[tuple[str, str, int]]]]
    """The owner and origin of each folder, with the copy, encoded path and size of each file."""
    expired: list[tuple[str, str]]
    """The owners and origins of folders that the node has removed because of their age."""


class LogFiles(TypedDict):
    directory: str
    files: list[Row]


class LogChunk(TypedDict):
    """`session.log_folder.LogChunk`, with its data in Base64."""

    data: str
    offset: int
    cursor: str
    more: bool
    skipped: bool
    copied_s: float


class DrainState(TypedDict):
    """`raylet.drain.draining.DrainProgress`."""

    left: dict[str, int]
    lost: dict[str, int] | None
    reason: str
    staying: list[str]
    not_moved: list[str]
    again: NotRequired[bool]
    """In the answer to `StartDrain`: the node was draining already."""


class DrainDeadline(TypedDict):
    left_ms: float | None
    """The time that running tasks have left. None without a drain or a deadline."""
    reason: str
    """Empty without a drain."""


class Stopping(TypedDict):
    stopping: bool
    pid: int


class Replicated(TypedDict):
    cluster_id: str
    new_directory: str
    """Where the head keeps its state from now on, if it had no directory."""


# --- answers of drivers and workers -----------------------------------------------------------------------------------


class Activity(TypedDict, total=False):
    """A part of each answer."""

    running: str
    """The name of the task that a worker runs."""


class References(Activity):
    totals: dict[str, int]
    rows: list[Row]
    stored: list[str]
    pinned: list[str]
    expected: list[str]


class Pending(Activity):
    rows: list[Row]
    total: int
    blocked: list[Row]


class Cancellation(Activity, total=False):
    cancelled: bool
    """The process owns the task."""
    refused: str


class Threads(Activity):
    threads: list[Row]


class Events(Activity):
    events: list[Row]


class Spans(Activity):
    spans: list[Span]


class Running(Activity):
    idle: bool


class Idleness(Activity, total=False):
    """Empty from a driver."""

    since_s: float | None
    lossless: bool
    """A restart of the actor would lose no state."""


class LoneTask(Activity, total=False):
    """The task that runs alone in a worker, if any."""

    function: str
    task_id: str


class TokenStep(TypedDict):
    step: int
