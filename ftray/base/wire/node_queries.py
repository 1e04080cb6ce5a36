"""The queries that a raylet answers, for the CLI, the dashboard, drivers and other nodes.

Role: pure data. `queries.py` has the rules, `query_answers.py` the types of the plain answers, and
`raylet/raylet.py` registers the handlers. The queries about waits are in `wait_queries.py`.

A node imports this module for its first query, not when it starts. The types of answers are imported where they are
decoded.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta, Struct, field, json

from ftray.base.wire.filters import LIMIT_MAX
from ftray.base.wire.profiles import DURATION_MAX_S, PROCESSES_MAX, RATE_MAX_HZ
from ftray.base.wire.queries import ROWS_DEFAULT, Count, HexId, NodeQuery, Position, StructQuery
from ftray.base.wire.task_records import Copy, Pace
from ftray.base.wire.task_reports import AttemptRow, CountRows, ProcessTasks, TaskQuery, TaskRow
from ftray.base.wire.usage import Launchable, NodeUsage

if TYPE_CHECKING:
    from ftray.base.wire import query_answers as answers
    from ftray.base.wire.archive import LogCopy, SampleCopy, Update
    from ftray.base.wire.task_stream import NodeStream

GLOB_CHARS_MAX = 255

Glob = Annotated[str, Meta(max_length=GLOB_CHARS_MAX)]
UsageSort = Literal["cpu_percent", "private_memory_bytes"]
Ranges = list[tuple[int, int]]
"""The start and the end of each part of a log."""


# --- the state of a node and its cluster ------------------------------------------------------------------------------


class GetNode(NodeQuery["answers.NodeState"]):
    """The node's own state, at once."""

    what = "node"


class GetStatus(NodeQuery["answers.Status"]):
    """The node's state after it has reclaimed the resources of finished work, and a summary of the GCS's tables."""

    what = "status"
    gcs: bool = True
    """False leaves out that summary."""


class GetResources(NodeQuery["answers.Resources"]):
    """The cluster's total and free resources, after those of finished work have been reclaimed."""

    what = "resources"
    asker: HexId = ""
    """A client of the node, whose earlier messages are handled first."""
    per_node: bool = False


class GetPeers(NodeQuery["answers.Peers"]):
    """What the node knows about the other nodes beyond their GCS records."""

    what = "peers"


class GetStartTimes(NodeQuery[dict[str, int]]):
    """When the node, its processes and its actors' current incarnations started, in Unix ms by hexadecimal id."""

    what = "start_times"


class GetStoreSizes(NodeQuery["answers.StoreSizes"]):
    """The last known capacity and free space of each live node's object store."""

    what = "stores"
    ask: list[HexId] = []
    """The nodes that are asked for new figures first."""


class GetObjectCopies(NodeQuery["answers.ObjectCopies"]):
    what = "object_copies"
    object_ids: list[bytes]


class ListRuntimeEnvs(NodeQuery["answers.RuntimeEnvs"]):
    what = "runtime_envs"


class ListActorStates(NodeQuery["answers.ActorStates"]):
    """The copies of durable actors' states that the node holds."""

    what = "actor_states"


class GetMetrics(NodeQuery["answers.Metrics"]):
    what = "metrics"


class GetUtilization(NodeQuery["answers.Utilization"]):
    """The samples of the last `window_s`, and a new one."""

    what = "utilization"
    window_s: float
    stride: int = 1
    """Only one in so many samples is sent."""


class GetAutoscalerStatus(NodeQuery[dict[str, Any]]):
    """`autoscaler.status.Status` as plain data. Only the leading head answers."""

    what = "autoscaler"


class FollowUsage(StructQuery[NodeUsage]):
    """The autoscaler's subscription. The node answers again after each change, until the link closes."""

    what = "usage"
    changes_node = True
    uses_msgpack = True
    node_types: tuple[Launchable, ...]


class Relay(NodeQuery[Any]):
    """Passes a query to another live node, and returns its answer undecoded."""

    what = "relay"
    endpoint: str
    relayed: str = field(name="what")
    arguments: dict[str, Any]
    timeout_s: float
    connect_timeout_s: float

    @classmethod
    def of(cls, endpoint: str, query: NodeQuery[Any], timeout_s: float, connect_timeout_s: float) -> Relay:
        return cls(endpoint, query.what, query.wire_arguments(), timeout_s, connect_timeout_s)


# --- drivers, workers and their tasks ---------------------------------------------------------------------------------


class GetMemory(NodeQuery["answers.Memory"]):
    """The objects in the node's store, and each process's answer to `process_queries.ListReferences`."""

    what = "memory"
    limit: Count = ROWS_DEFAULT
    prefix: str = ""
    inline: bool = True
    pid: int | None = None
    """Only this process is asked, here and in the following queries."""


class GetPending(NodeQuery["answers.Processes"]):
    """Each process's answer to `process_queries.ListPending`."""

    what = "pending"
    limit: Count = ROWS_DEFAULT
    pid: int | None = None


class GetTimeline(NodeQuery["answers.Timeline"]):
    """The recent task events of live and ended workers."""

    what = "timeline"
    limit: Count = ROWS_DEFAULT
    pid: int | None = None


class GetStacks(NodeQuery["answers.Processes"]):
    what = "stack"
    pid: int | None = None
    ids: list[str] | None = None
    """If given, only the processes with these worker ids or of `job_ids` are asked."""
    job_ids: list[str] = []


class CancelAtOwner(NodeQuery["answers.Processes"]):
    """Each process's answer to `process_queries.CancelOwnedTask`."""

    what = "cancel"
    task_id: HexId
    force: bool = False
    pid: int | None = None


class TakeProfile(NodeQuery["answers.Profile"]):
    what = "profile"
    ids: Annotated[list[str], Meta(max_length=PROCESSES_MAX)]
    """The worker ids of the workers and drivers to sample."""
    duration_s: Annotated[int, Meta(ge=1, le=DURATION_MAX_S)]
    rate_hz: Annotated[int, Meta(ge=1, le=RATE_MAX_HZ)]
    idle: bool

    @classmethod
    def encode_answer(cls, answer: answers.Profile) -> bytes:
        return json.encode(answer)  # The results are JSON already.


class GetProcessUsage(NodeQuery["answers.ProcessUsage"]):
    """The CPU and memory of the node's processes, tasks and functions."""

    what = "process_usage"
    job_ids: list[HexId] = []
    kind: str = ""
    ids: list[HexId] | None = None
    """If given, only the processes with these worker ids are listed."""
    task_ids: list[HexId] = []
    """The ended tasks to look up."""
    reporters: list[HexId] = []
    """The workers that have run those tasks."""
    limit: Annotated[int, Meta(ge=0, le=LIMIT_MAX)] = 0
    sort: UsageSort = "private_memory_bytes"
    functions: bool = False


class OwnerTasks(Struct):
    """A driver or worker in `NodeTasks`."""

    pid: int
    kind: str
    worker_id: str
    job_id: str
    error: str
    answer: ProcessTasks | None


class NodeTasks(Struct):
    """A raylet's tasks. `rows` and `total` are ended tasks; `counts` are those of owners that gave no answer.
    Only a query for no rows gets `counts` and `paces`."""

    processes: list[OwnerTasks]
    rows: list[TaskRow]
    total: int
    counts: CountRows
    paces: dict[str, Pace]
    now_s: float
    """The node's clock, by which its workers have noted their tasks' starts."""
    cut_short: list[tuple[str, float]] = []
    """The nodes that died while they had owners, each with the time at which the copy of its part ends."""


class ListTasks(TaskQuery, StructQuery[NodeTasks]):
    what = "tasks"
    job_ids: list[str] = []
    """If given, only the ended tasks of these jobs are listed and counted."""
    copies: list[Copy] = []
    """If given, here and in the next two queries, a head answers from these copies, and not for its own node."""


class ListAttempts(StructQuery[list[AttemptRow]]):
    what = "task_attempts"
    task_id: HexId
    copies: list[Copy] = []


class GetTaskStream(StructQuery["NodeStream"]):
    what = "task_stream"
    window_s: float
    period: tuple[float, float] | None = None
    """A start and an end in Unix time, in place of the last `window_s`."""
    job_ids: list[str] = []
    copies: list[Copy] = []
    redone: list[str] = []
    """The jobs whose work a later start has done again."""

    def times(self, now_s: float) -> tuple[float, float]:
        return self.period or (now_s - self.window_s, inf)

    @classmethod
    def answer_type(cls) -> type[NodeStream]:
        from ftray.base.wire.task_stream import NodeStream

        return NodeStream


class ListTaskCopies(NodeQuery[list[tuple[str, str, int]]]):
    """A head's copies of parts of records, newest first: the job, the node, and the length of the logs so far."""

    what = "task_copies"
    job_ids: list[str]
    answered: list[str]
    """The nodes that answer for themselves."""
    with_dropped: bool
    """Their parts are listed too, if they have dropped rows."""


# --- jobs -------------------------------------------------------------------------------------------------------------


class StopJobs(NodeQuery["answers.StoppedDrivers"]):
    """Gives the workers of these jobs their grace time."""

    what = "stop_job"
    job_ids: list[HexId]
    grace_s: float
    drivers: bool = False
    """The node also stops the drivers that are connected to it."""
    submitted: bool = False
    """The jobs' supervisor stops their drivers."""


class GetJobCost(NodeQuery[dict[str, float] | None]):
    """The stored cost of a job, for its driver when it leaves."""

    what = "job_cost"
    job_id: HexId


class AddToHistory(NodeQuery[None]):
    """Records the events of a driver that has left its session."""

    what = "record_history"
    changes_node = True
    batch: bytes


class WriteJobLog(NodeQuery[None]):
    what = "job_log_write"
    name: str
    offset: Count
    data: bytes


class ReadJobLog(NodeQuery["answers.JobLogPiece"]):
    """The first data at or after `offset`, which counts from the end if it is negative."""

    what = "job_log_read"
    name: str
    offset: int


class DeleteJobLogs(NodeQuery[None]):
    what = "job_log_delete"
    names: list[str]


class DeleteTaskCopies(NodeQuery[None]):
    what = "task_copies_delete"
    job_ids: list[str]


class OfferJobLogs(StructQuery[dict[str, Ranges]]):
    """A draining node offers parts of logs to a head, which answers with those that it lacks."""

    what = "job_log_offer"
    logs: dict[str, Ranges]


# --- the files that jobs have written (`raylet/runtime_envs/job_folders.py`) ------------------------------------------


class ListJobFiles(NodeQuery["answers.JobFileList"]):
    what = "job_files"
    owners: list[HexId]
    paths: tuple[str, ...] = ()
    """The files and folders to list. Empty means all."""
    origins: tuple[HexId, ...] = ()
    """The nodes on which the job has run. After a restore, they are those of another cluster."""


class ReadJobFile(StructQuery[tuple[bytes, int, int]]):
    """The answer has data from `offset`, the file's size, and its modification time in nanoseconds."""

    what = "job_file_read"
    uses_msgpack = True
    owner: HexId
    origin: HexId
    copy: HexId
    path: str
    offset: Position


class DeleteJobFiles(NodeQuery[None]):
    what = "job_files_delete"
    changes_node = True
    owners: list[HexId]


class TakeJobFiles(NodeQuery[None]):
    """One step of the transfer in which a draining node hands over a job's folder."""

    what = "job_files_take"
    transfer: HexId
    owner: HexId
    origin: HexId
    expires_s: float
    pieces: list[tuple[HexId, str, Position, bytes]]
    """The copy, encoded path, offset and data of each piece of a file."""
    size_bytes: Count | None = None
    """The size of all files. Only the first step has it."""
    is_last: bool = False


# --- log files, and the heads' copies of them (`archive.py`) ----------------------------------------------------------


class ListLogs(NodeQuery["answers.LogFiles"]):
    what = "logs"
    glob: Glob = "*"


class ReadLog(NodeQuery["answers.LogChunk | None"]):
    """The arguments are those of `session.log_folder.read_chunk`. The answer is None if there is no such file."""

    what = "log_read"
    file: str
    lines: int | None = None
    offset: int = 0
    cursor: str | None = None
    size_bytes_max: int | None = None


class FollowArchive(StructQuery["Update"]):
    """A head's subscription to a node's new samples, log lines and tasks. The arguments say how far its copy goes."""

    what = "archive_feed"
    uses_msgpack = True
    samples: Position = 0
    logs: dict[str, Position] = {}
    with_logs: bool = True
    node_id: str = ""
    """The node that is meant. Another one may have its address by now."""

    @classmethod
    def answer_type(cls) -> type[Update]:
        from ftray.base.wire.archive import Update

        return Update


class ListArchivedLogs(StructQuery["list[LogCopy]"]):
    """The matching files without their data, starting with the nodes that were heard from last."""

    what = "archive_files"
    uses_msgpack = True
    node_ids: list[str]
    glob: Glob = "*"

    @classmethod
    def answer_type(cls) -> type[list[LogCopy]]:
        from ftray.base.wire.archive import LogCopy

        return list[LogCopy]


class ReadArchivedLog(StructQuery["tuple[float, LogCopy | None]"]):
    """When the head last heard from the node, and the file if the head has it."""

    what = "archive_read"
    uses_msgpack = True
    node_id: str
    file: str

    @classmethod
    def answer_type(cls) -> type[tuple[float, LogCopy | None]]:
        from ftray.base.wire.archive import LogCopy

        return tuple[float, LogCopy | None]


class ReadArchivedSamples(StructQuery["list[SampleCopy]"]):
    what = "archive_samples"
    uses_msgpack = True
    node_ids: list[str]
    window_s: float
    stride: int

    @classmethod
    def answer_type(cls) -> type[list[SampleCopy]]:
        from ftray.base.wire.archive import SampleCopy

        return list[SampleCopy]


# --- draining, stopping and replicating a node ------------------------------------------------------------------------


class StartDrain(NodeQuery["answers.DrainState"]):
    """Starts a drain, or gives the running one a new deadline."""

    what = "drain"
    changes_node = True
    deadline_s: Annotated[float, Meta(ge=0)]
    reason: str = "by request"
    only_lossless: bool = False


class WatchDrain(NodeQuery["answers.DrainState"]):
    """A long poll for the drain's progress."""

    what = "drain_watch"
    changes_node = True


class GetDrainDeadline(NodeQuery["answers.DrainDeadline"]):
    what = "drain_deadline"
    changes_node = True


class StopNode(NodeQuery["answers.Stopping"]):
    what = "stop"
    changes_node = True


class AnnounceStop(NodeQuery[dict[str, Any]]):
    """All heads are about to stop for good. The head tells its nodes, which end their drivers' sessions."""

    what = "announce_stop"


class Replicate(NodeQuery["answers.Replicated"]):
    """A new head is about to join, so a sole head becomes the first member of a Raft group."""

    what = "replicate"
    changes_node = True


class TakeTokenStep(NodeQuery["answers.TokenStep"]):
    """The node takes a committed step of a rotation, unless it has already. Without a record it only answers."""

    what = "token_step"
    changes_node = True
    record: bytes = b""
