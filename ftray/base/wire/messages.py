"""All messages, as one tagged union.

Role: pure data. Headers are MessagePack arrays (`array_like`) that start with the tag. Payloads (values, pickled
arguments, GCS commands and records) follow as raw bytes; the header gives their lengths.

A cluster runs one release, so messages may change freely. The exceptions are `PushActorTask` and the structs of
`values.py`: journals and durable logs contain them, so they only grow by trailing fields with defaults.

The heading above each group names sender and receiver. The sender chooses `request`, and the reply echoes it.
"""

from typing import Any

import msgspec

from ftray.base.wire.fence_messages import FenceMessage
from ftray.base.wire.group_messages import GroupMessage
from ftray.base.wire.head_messages import GcsChanges as GcsChanges
from ftray.base.wire.head_messages import GcsCommand as GcsCommand
from ftray.base.wire.head_messages import GcsEndpoints as GcsEndpoints
from ftray.base.wire.head_messages import GcsFollower as GcsFollower
from ftray.base.wire.head_messages import GcsHeads, GcsLoads, GcsPing, RaftPacket
from ftray.base.wire.head_messages import GcsHeartbeat as GcsHeartbeat
from ftray.base.wire.head_messages import GcsHello as GcsHello
from ftray.base.wire.head_messages import GcsRead as GcsRead
from ftray.base.wire.head_messages import GcsResult as GcsResult
from ftray.base.wire.head_messages import GcsUnwatch as GcsUnwatch
from ftray.base.wire.head_messages import GcsWatch as GcsWatch
from ftray.base.wire.lease_messages import BecomeSuccessor as BecomeSuccessor
from ftray.base.wire.lease_messages import KillWorker as KillWorker
from ftray.base.wire.lease_messages import LeaseDemand as LeaseDemand
from ftray.base.wire.lease_messages import LeaseEnvironmentFailed as LeaseEnvironmentFailed
from ftray.base.wire.lease_messages import LeaseGranted as LeaseGranted
from ftray.base.wire.lease_messages import LeaseHeap as LeaseHeap
from ftray.base.wire.lease_messages import LeaseInfeasible as LeaseInfeasible
from ftray.base.wire.lease_messages import LeaseMessage
from ftray.base.wire.lease_messages import LeaseOwnerDied as LeaseOwnerDied
from ftray.base.wire.lease_messages import LeaseReclaim as LeaseReclaim
from ftray.base.wire.lease_messages import PrepareExit as PrepareExit
from ftray.base.wire.lease_messages import ReturnLeases as ReturnLeases
from ftray.base.wire.lease_messages import SuccessorReady as SuccessorReady
from ftray.base.wire.lease_messages import TransferOwnership as TransferOwnership
from ftray.base.wire.lease_messages import WorkerBlocked as WorkerBlocked
from ftray.base.wire.lease_messages import WorkerIdle as WorkerIdle
from ftray.base.wire.lease_messages import WorkerKillAck as WorkerKillAck
from ftray.base.wire.lease_messages import WorkerKillNotice as WorkerKillNotice
from ftray.base.wire.lease_messages import WorkerOwnerOnly as WorkerOwnerOnly
from ftray.base.wire.lease_messages import WorkerOwnsState as WorkerOwnsState
from ftray.base.wire.lease_messages import WorkerUnblocked as WorkerUnblocked
from ftray.base.wire.node_messages import NodeMessage
from ftray.base.wire.owner_messages import OwnerMessage
from ftray.base.wire.peer_messages import AddBorrowers as AddBorrowers
from ftray.base.wire.peer_messages import BorrowersAdded as BorrowersAdded
from ftray.base.wire.peer_messages import ObjectResolved as ObjectResolved
from ftray.base.wire.peer_messages import ObjectsLost as ObjectsLost
from ftray.base.wire.peer_messages import PeerHello as PeerHello
from ftray.base.wire.peer_messages import PeerMessage
from ftray.base.wire.peer_messages import PeerPing as PeerPing
from ftray.base.wire.peer_messages import PeerPong as PeerPong
from ftray.base.wire.peer_messages import PinForever as PinForever
from ftray.base.wire.peer_messages import RemoveBorrowers as RemoveBorrowers
from ftray.base.wire.peer_messages import ResolveObjects as ResolveObjects
from ftray.base.wire.peer_messages import ReturnsHeld as ReturnsHeld
from ftray.base.wire.placement import Where
from ftray.base.wire.state_replica_messages import StateReplicaMessage
from ftray.base.wire.store_messages import AbortObject as AbortObject
from ftray.base.wire.store_messages import CopiesFound as CopiesFound
from ftray.base.wire.store_messages import CreateObject as CreateObject
from ftray.base.wire.store_messages import FileDamaged as FileDamaged
from ftray.base.wire.store_messages import FindCopies as FindCopies
from ftray.base.wire.store_messages import FreeObjects as FreeObjects
from ftray.base.wire.store_messages import ObjectCreated as ObjectCreated
from ftray.base.wire.store_messages import ObjectsMoved as ObjectsMoved
from ftray.base.wire.store_messages import ObjectsMovedAck as ObjectsMovedAck
from ftray.base.wire.store_messages import ObjectsPinned as ObjectsPinned
from ftray.base.wire.store_messages import OpenStore as OpenStore
from ftray.base.wire.store_messages import PinObjects as PinObjects
from ftray.base.wire.store_messages import ReleaseObjects as ReleaseObjects
from ftray.base.wire.store_messages import SealObject as SealObject
from ftray.base.wire.store_messages import StoreMessage
from ftray.base.wire.store_messages import StorePressure as StorePressure
from ftray.base.wire.task_messages import DYNAMIC as DYNAMIC
from ftray.base.wire.task_messages import STREAMING as STREAMING
from ftray.base.wire.task_messages import CallsReturned as CallsReturned
from ftray.base.wire.task_messages import CancelObject as CancelObject
from ftray.base.wire.task_messages import CancelTask as CancelTask
from ftray.base.wire.task_messages import PushActorTask as PushActorTask
from ftray.base.wire.task_messages import PushTask as PushTask
from ftray.base.wire.task_messages import RecallTasks as RecallTasks
from ftray.base.wire.task_messages import StreamRead as StreamRead
from ftray.base.wire.task_messages import TaskDone as TaskDone
from ftray.base.wire.task_messages import TaskFailed as TaskFailed
from ftray.base.wire.task_messages import TaskMessage
from ftray.base.wire.task_messages import TaskReturns as TaskReturns
from ftray.base.wire.task_messages import TasksReturned as TasksReturned
from ftray.base.wire.task_messages import TaskYield as TaskYield
from ftray.base.wire.values import ERROR as ERROR
from ftray.base.wire.values import IN_STORE as IN_STORE
from ftray.base.wire.values import INLINE as INLINE
from ftray.base.wire.values import PARTIAL_MAX as PARTIAL_MAX
from ftray.base.wire.values import UNCOMPARED as UNCOMPARED
from ftray.base.wire.values import ActorCreation as ActorCreation
from ftray.base.wire.values import Dependency as Dependency
from ftray.base.wire.values import Message as Message
from ftray.base.wire.values import Ref as Ref
from ftray.base.wire.values import Value as Value
from ftray.base.wire.wait_messages import WaitMessage

# --- driver or worker -> raylet -------------------------------------------------------------------------------------


class RegisterClient(Message, tag=20):
    worker_id: bytes
    pid: int
    endpoint: str
    driver: bool
    job_id: bytes = b""
    entrypoint: str = ""
    namespace: str = ""
    log_to_driver: bool = True
    sys_path: tuple[str, ...] = ()
    cwd: str = ""
    trace: bool = False
    """The driver wants its job's `TraceEvents`."""
    argv: tuple[bytes, ...] = ()


class CollectGarbage(Message, tag=164):
    """Work waits for resources, or for store space, that unreachable objects may hold. From a driver or worker to its
    raylet, and from each raylet to its clients. There is no answer."""

    space: bool = False
    only_if_idle: bool = False
    """The wait is still short, so the raylet ignores the request while tasks run on its node."""


class TraceEvents(Message, tag=115):
    """Lines of an event log: from a worker to its node, and from a node to the driver."""

    lines: bytes


class GetDeathCause(Message, tag=31):
    """Answered when the cause is known (the fork server has reaped the process) or after a bounded wait."""

    request: int
    worker_id: bytes
    lease_id: int = 0
    """The lease lost with the worker. If the worker's node cannot report that, the sender's raylet replaces it."""
    node_id: bytes = b""
    """For the worker of an actor on another node: that node."""


class CheckLiveness(Message, tag=86):
    """From a client whose connection to this process broke or failed: is it dead? Answered at once and, if the process
    is alive, again when it dies.
    """

    worker_id: bytes
    endpoint: str


class ActorReady(Message, tag=33):
    """The constructor returned (payload empty) or raised (payload: the packed exception)."""

    actor_id: bytes
    incarnation: int
    ok: bool
    waits: bool = False
    """The constructor has not run, because an argument is being reconstructed. The worker exits after that."""
    stateless: bool = False
    """A durable actor's constructor has raised. State replicas may have its calls to others, but no state to keep."""


class Unregister(Message, tag=35):
    """A driver or worker is exiting gracefully; `reason` is recorded. A nonzero `code` counts as a death, reported
    before the process has exited.
    """

    reason: str = ""
    code: int = 0


class RecordHistory(Message, tag=176):
    """Payload: a batch of `history/storage.py`."""


class ReportMetrics(Message, tag=160):
    """Payload: the changed series (`metrics.py`)."""


class ReportTasks(Message, tag=161):
    """Payload: a `TaskReport` (`task_reports.py`)."""


class ReportTimeline(Message, tag=162):
    """Sent by an exiting worker. Payload: a JSON list of its task events."""


class TaskUsage(msgspec.Struct, array_like=True, gc=False):
    """What a worker has charged to a function at one reading. Times are those of the machine's monotonic clock."""

    name: str
    task_id: bytes
    """Empty if the reading covers more than one task."""
    cpu_s: float
    growth_bytes: int = 0
    start_s: float = 0.0
    end_s: float = 0.0
    base_bytes: int = 0
    """The worker's size before the task; 0 if it had subprocesses then."""


class ReportUsage(Message, tag=190):
    """A worker's readings since its last report, and its totals at the latest one."""

    tasks: list[TaskUsage]
    at_s: float
    cpu_s: float
    private_bytes: int
    has_children: bool
    pauses: list[tuple[str, float, float, str, str]] = []
    """The worker's waits and fetches since then, for the task stream."""


class ClientReply(Message, tag=36):
    """The answer to `ClientQuery` or `FlushMetrics`. For a raylet's query the payload is JSON."""

    request: int
    error: str = ""


class EnvironmentReady(Message, tag=37):
    """A worker has applied its runtime environment, or failed with `error`."""

    error: str = ""


# --- raylet -> driver or worker -------------------------------------------------------------------------------------


class Registered(Message, tag=40):
    """Payload: the session's `Config` as MessagePack."""

    node_id: bytes
    job_id: bytes
    cluster_id: bytes
    arena_bytes: int
    gcs_endpoints: tuple[str, ...]
    session_dir: str
    resources: dict[str, float]
    namespace: str = ""
    error: str = ""
    gcs_unavailable: bool = False
    """The cause of `error` is that the GCS does not respond."""
    endpoint: str = ""
    """The endpoint at which other processes reach the client (`process_endpoints.py`)."""


class DeathCauseReply(Message, tag=46):
    request: int
    cause: dict[str, Any] | None
    node_lost: bool = False
    """The worker's node is dead, stopping or unreachable, so the task is not to blame."""
    start_marks: dict[int, int] | None = None
    """The start marks of an actor whose process has ended (`store/start_marks.py`)."""


class LivenessReply(Message, tag=87):
    """`state` is a state from `base/wire/failure_detector.py`; `why` is the cause of death."""

    worker_id: bytes
    state: int
    why: str = ""
    endpoint: str = ""
    """The current endpoint of a live process; its successor may be elsewhere. Empty while that is pending."""


class LogLines(Message, tag=47):
    """Output of a worker: `(stream, name, pid, text)`; stream 1 is stdout, 2 is stderr. An unterminated line has a
    negative stream, and is sent again when it changes or ends.
    """

    lines: tuple[tuple[int, str, int, str], ...]
    dropped: int = 0
    host: str = ""
    """The worker's host, if it is not on the driver's node."""


class FilesKept(Message, tag=85):
    """To an exiting driver, before its last output: where a node keeps the files that its job has written there."""

    path: str
    host: str


class TasksLeft(Message, tag=185):
    """To an exiting driver, before its last output: unfinished tasks of one name that a worker has submitted."""

    name: str
    origin: str
    """The name of their function or class."""
    outlive_job: bool
    count: int


class WorkerAssigned(Message, tag=48):
    """To a worker: it belongs to this job from now on."""

    job_id: bytes
    sys_path: tuple[str, ...] = ()
    cwd: str = ""
    namespace: str = ""
    environment: str = ""
    """The runtime environment as resolved on this node, in JSON. Answered by `EnvironmentReady`."""
    num_cpus: float = 0.0
    """The CPUs of the first lease, which set the threads of numerical libraries. Later leases have as many."""
    gpu_variables: dict[str, str] = {}
    """Variables that expose only this worker's GPUs; empty on a node without GPUs."""
    gpu_ids: tuple[int | str, ...] = ()
    """The worker's GPUs for its lifetime: it never gets a lease with others."""
    trace: bool = False
    """The worker must send `TraceEvents`."""
    argv: tuple[bytes, ...] = ()
    """The driver's command line, which a module may parse when the worker imports it."""
    accelerators: dict[str, tuple[tuple[str, ...], dict[str, str]]] = {}
    """For each other kind of accelerator on this node: the worker's ids, and the variables that expose only those."""


class CreateActor(Message, tag=49):
    """To a worker: become this actor. Payload: the creation spec (`ActorCreation`)."""

    actor_id: bytes
    incarnation: int
    job_id: bytes
    owner: bytes = b""
    may_wait: bool = False
    """A library server may have what the actor imports. The worker then names that in a `PreloadMismatch`."""
    has_scoreboard: bool = False
    """The raylet reads its start marks when it has ended."""
    is_restart: bool = False


DEVICES_WANTED = "other work waits for its accelerators"
"""The reason in `ExitWorker` for a worker that exits as soon as a successor can take over what it owns."""


class ExitWorker(Message, tag=50):
    """To a worker: finish the pushed tasks, then exit with code 0."""

    reason: str
    moves: bool = False
    """The actor migrates to another node: finish the started calls and return the others."""
    now: bool = False
    """Interrupt running work and exit without finishing it. Independent of `moves`."""
    only_lossless: bool = False
    """With `moves`: an actor that would lose state stays. Its first call may have come after the decision."""


class ClientQuery(Message, tag=54):
    """A query that only the process itself can answer: from its raylet one of `worker/diagnostics/introspection.py`,
    and from another process the name and fields of a `PeerQuery`.
    """

    request: int
    what: str
    arguments: dict[str, Any] = {}


class HasExitReports(Message, tag=183):
    """From a worker to its raylet, once: it owns tasks, which may fail or stay unfinished."""


class ReportAtExit(Message, tag=184):
    """To such a worker when its driver exits: log the errors that nobody has read, then send a `ClientReply`, whose
    payload is a list of `TasksLeft`."""

    request: int


class FlushMetrics(Message, tag=163):
    """To a process that has reported metrics: report the latest changes, then send a `ClientReply`."""

    request: int


# --- GCS -> raylet (its actor manager's effects) --------------------------------------------------------------------


class StartActor(Message, tag=70):
    """Starts this incarnation unless it exists. Payload: the creation spec. Answered by the command ActorAlive,
    ActorDied or ActorUnplaced.
    """

    actor_id: bytes
    incarnation: int
    job_id: bytes
    resources: dict[str, float]
    class_name: str
    owner: bytes = b""
    """Empty for a detached actor."""
    restartable: bool = False
    """Whether the actor is restarted if it dies."""
    where: Where | None = None
    """Restricts the nodes that may host it."""
    has_alternative: bool = False
    """Another node could host it, so a sick one gives it back instead of failing it."""
    is_restart: bool = False
    """An earlier incarnation may have run. One that a sick node gave back has not."""


class StopActor(Message, tag=71):
    """Stops this incarnation. Answered by the command ActorDied once it is not running, even if it never started."""

    actor_id: bytes
    incarnation: int
    graceful: bool
    """Let it finish its pending calls."""
    reason: str
    restarts: bool = False
    """A next incarnation follows. With `graceful`, this one finishes only the started calls."""
    killed: bool = False
    """A user has killed it."""


class JobEnded(Message, tag=72):
    """The job has ended, so its workers on this node are not needed."""

    job_id: bytes


class NodeFenced(Message, tag=73):
    """The receiving node was declared dead and must exit."""

    reason: str
    cluster_stops: bool = False
    """The node was not declared dead: its whole cluster stops for good."""


# --- command-line tools <-> raylet ----------------------------------------------------------------------------------


class ToolQuery(Message, tag=80):
    request: int
    what: str
    arguments: dict[str, Any] = {}
    for_viewer: bool = False
    """A node relays the query for a viewer."""


class ToolReply(Message, tag=81):
    """Payload: JSON."""

    request: int
    error: str = ""
    code: str = ""
    """Classifies a head's `error`: a `Code` of the GCS, or `NO_CANDIDATE`."""


NO_CANDIDATE = "no_candidate"
"""No head at the given endpoint has asked to be added yet."""

ANY_MESSAGE = (
    RegisterClient
    | GetDeathCause
    | ActorReady
    | Unregister
    | ClientReply
    | EnvironmentReady
    | Registered
    | DeathCauseReply
    | LogLines
    | FilesKept
    | TasksLeft
    | WorkerAssigned
    | CreateActor
    | ExitWorker
    | ClientQuery
    | GcsHello
    | GcsCommand
    | GcsRead
    | GcsWatch
    | GcsResult
    | GcsChanges
    | GcsHeartbeat
    | StartActor
    | StopActor
    | JobEnded
    | NodeFenced
    | GcsHeads
    | GcsFollower
    | GcsPing
    | GcsLoads
    | RaftPacket
    | ToolQuery
    | ToolReply
    | GroupMessage
    | GcsUnwatch
    | GcsEndpoints
    | PeerMessage
    | TaskMessage
    | StoreMessage
    | LeaseMessage
    | WaitMessage
    | FenceMessage
    | ReportUsage
    | HasExitReports
    | ReportAtExit
    | RecordHistory
    | ReportMetrics
    | ReportTasks
    | ReportTimeline
    | FlushMetrics
    | StateReplicaMessage
    | OwnerMessage
    | CheckLiveness
    | LivenessReply
    | NodeMessage
    | TraceEvents
    | CollectGarbage
)

encode = msgspec.msgpack.Encoder().encode
"""Message -> header bytes."""

decode = msgspec.msgpack.Decoder(ANY_MESSAGE).decode
"""Header bytes -> message. Raises msgspec.DecodeError or msgspec.ValidationError."""
