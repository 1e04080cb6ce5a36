"""All messages, one tagged union.

Role: pure data. Headers are MessagePack arrays (`array_like`), first element the tag; fields are only ever appended,
with defaults, so that a newer peer can talk to an older one within a protocol version. Payloads (values, pickled
arguments, GCS commands and records) follow the header as raw bytes and are described by lengths in it.

Who sends what to whom is the heading above each group. `request` numbers are the sender's, echoed in the answer.
"""

from __future__ import annotations

from typing import Any

import msgspec

from ftray.wire.group_messages import GroupMessage
from ftray.wire.head_messages import GcsChanges as GcsChanges
from ftray.wire.head_messages import GcsCommand as GcsCommand
from ftray.wire.head_messages import GcsEndpoints as GcsEndpoints
from ftray.wire.head_messages import GcsFollower as GcsFollower
from ftray.wire.head_messages import GcsHeads, GcsPing, RaftPacket
from ftray.wire.head_messages import GcsHeartbeat as GcsHeartbeat
from ftray.wire.head_messages import GcsHello as GcsHello
from ftray.wire.head_messages import GcsRead as GcsRead
from ftray.wire.head_messages import GcsResult as GcsResult
from ftray.wire.head_messages import GcsUnwatch as GcsUnwatch
from ftray.wire.head_messages import GcsWatch as GcsWatch
from ftray.wire.lease_messages import Bequeath as Bequeath
from ftray.wire.lease_messages import DoomedSeen as DoomedSeen
from ftray.wire.lease_messages import EndInOrder as EndInOrder
from ftray.wire.lease_messages import Inherit as Inherit
from ftray.wire.lease_messages import Inherited as Inherited
from ftray.wire.lease_messages import KillWorker as KillWorker
from ftray.wire.lease_messages import LeaseDemand as LeaseDemand
from ftray.wire.lease_messages import LeaseEnvironmentFailed as LeaseEnvironmentFailed
from ftray.wire.lease_messages import LeaseGranted as LeaseGranted
from ftray.wire.lease_messages import LeaseInfeasible as LeaseInfeasible
from ftray.wire.lease_messages import LeaseMessage
from ftray.wire.lease_messages import LeaseReclaim as LeaseReclaim
from ftray.wire.lease_messages import OwnerGone as OwnerGone
from ftray.wire.lease_messages import ReturnLeases as ReturnLeases
from ftray.wire.lease_messages import WorkerBlocked as WorkerBlocked
from ftray.wire.lease_messages import WorkerDoomed as WorkerDoomed
from ftray.wire.lease_messages import WorkerFree as WorkerFree
from ftray.wire.lease_messages import WorkerKeeps as WorkerKeeps
from ftray.wire.lease_messages import WorkerOwns as WorkerOwns
from ftray.wire.lease_messages import WorkerUnblocked as WorkerUnblocked
from ftray.wire.life_messages import AskLife as AskLife
from ftray.wire.life_messages import LifeKnown as LifeKnown
from ftray.wire.life_messages import LifeMessage
from ftray.wire.node_messages import NodeMessage
from ftray.wire.peer_messages import AddBorrowers as AddBorrowers
from ftray.wire.peer_messages import BorrowersAdded as BorrowersAdded
from ftray.wire.peer_messages import ObjectResolved as ObjectResolved
from ftray.wire.peer_messages import ObjectsLost as ObjectsLost
from ftray.wire.peer_messages import PeerHello as PeerHello
from ftray.wire.peer_messages import PeerMessage
from ftray.wire.peer_messages import PeerPing as PeerPing
from ftray.wire.peer_messages import PeerPong as PeerPong
from ftray.wire.peer_messages import PinForever as PinForever
from ftray.wire.peer_messages import RemoveBorrowers as RemoveBorrowers
from ftray.wire.peer_messages import ResolveObjects as ResolveObjects
from ftray.wire.peer_messages import ReturnsHeld as ReturnsHeld
from ftray.wire.store_messages import AbortObject as AbortObject
from ftray.wire.store_messages import CopiesFound as CopiesFound
from ftray.wire.store_messages import CreateObject as CreateObject
from ftray.wire.store_messages import FileDamaged as FileDamaged
from ftray.wire.store_messages import FindCopies as FindCopies
from ftray.wire.store_messages import FreeObjects as FreeObjects
from ftray.wire.store_messages import MoveSeen as MoveSeen
from ftray.wire.store_messages import ObjectCreated as ObjectCreated
from ftray.wire.store_messages import ObjectsMoved as ObjectsMoved
from ftray.wire.store_messages import ObjectsPinned as ObjectsPinned
from ftray.wire.store_messages import OpenStore as OpenStore
from ftray.wire.store_messages import PinObjects as PinObjects
from ftray.wire.store_messages import ReleaseObjects as ReleaseObjects
from ftray.wire.store_messages import SealObject as SealObject
from ftray.wire.store_messages import StoreMessage
from ftray.wire.store_messages import StorePressure as StorePressure
from ftray.wire.task_messages import DYNAMIC as DYNAMIC
from ftray.wire.task_messages import STREAMING as STREAMING
from ftray.wire.task_messages import CallsReturned as CallsReturned
from ftray.wire.task_messages import CancelObject as CancelObject
from ftray.wire.task_messages import CancelTask as CancelTask
from ftray.wire.task_messages import PushActorTask as PushActorTask
from ftray.wire.task_messages import PushTask as PushTask
from ftray.wire.task_messages import RecallTasks as RecallTasks
from ftray.wire.task_messages import StreamRead as StreamRead
from ftray.wire.task_messages import TaskDone as TaskDone
from ftray.wire.task_messages import TaskFailed as TaskFailed
from ftray.wire.task_messages import TaskMessage
from ftray.wire.task_messages import TaskReturns as TaskReturns
from ftray.wire.task_messages import TasksReturned as TasksReturned
from ftray.wire.task_messages import TaskYield as TaskYield
from ftray.wire.values import ERROR as ERROR
from ftray.wire.values import IN_STORE as IN_STORE
from ftray.wire.values import INLINE as INLINE
from ftray.wire.values import MISSING as MISSING
from ftray.wire.values import ActorCreation as ActorCreation
from ftray.wire.values import Dependency as Dependency
from ftray.wire.values import Message as Message
from ftray.wire.values import Ref as Ref
from ftray.wire.values import Value as Value
from ftray.wire.where import Where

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
    """A driver wants to be told what is done for it (`TraceEvents`)."""
    wants_peer_states: bool = False
    """False from releases that cannot decode `PeerStates`."""


class TraceEvents(Message, tag=115):
    """Lines of an event log: from a worker to its node, and from a node to the driver."""

    lines: bytes


class AskDeathCause(Message, tag=31):
    """Answered when the cause is known (the template has reaped the process) or after a bounded wait."""

    request: int
    worker_id: bytes
    lease_id: int = 0
    """The lease that the sender has lost with it. If its node cannot report that, the sender's raylet replaces it."""


class ActorReady(Message, tag=33):
    """The constructor returned (payload empty) or raised (payload: the packed exception)."""

    actor_id: bytes
    incarnation: int
    ok: bool
    waits: bool = False
    """The constructor has not run, because an argument is being reconstructed. The worker ends when that is over."""


class Unregister(Message, tag=35):
    """A driver or worker says goodbye; what follows is a clean exit, not a death. `reason` for the record. With a
    `code` that is not 0 it is a death all the same, which is known before the process has ended."""

    reason: str = ""
    code: int = 0


class ClientAnswer(Message, tag=36):
    """The answer to `AskClient`. Payload: JSON."""

    request: int
    error: str = ""


class EnvironmentReady(Message, tag=37):
    """A worker has applied its runtime environment, or could not: `error` says why."""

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
    gcs_away: bool = False
    """Why there is an `error`: nobody answers for the GCS."""
    endpoint: str = ""
    """Where others reach the client (`places.py`)."""


class DeathCauseKnown(Message, tag=46):
    request: int
    cause: dict[str, Any] | None
    node_lost: bool = False
    """The worker's node is dead, stopping or unreachable, so the task is not to blame."""


class LogLines(Message, tag=47):
    """Output of a worker: `(stream, name, pid, text)`; stream 1 is stdout, 2 is stderr. A line that has no end yet has
    a negative stream, and comes again when it has changed or ended."""

    lines: tuple[tuple[int, str, int, str], ...]
    dropped: int = 0
    host: str = ""
    """Where they were printed, if not on the driver's node."""


class WorkerAssigned(Message, tag=48):
    """To a worker: it belongs to this job from now on."""

    job_id: bytes
    sys_path: tuple[str, ...] = ()
    cwd: str = ""
    namespace: str = ""
    environment: str = ""
    """JSON of what the runtime environment means on this node; answered by `EnvironmentReady`."""
    num_cpus: float = 0.0
    """Of the first lease: how many threads numerical libraries may start."""
    gpu_variables: dict[str, str] = {}
    """What shows it the GPUs that it has and no others; nothing on a node without any."""
    gpu_ids: tuple[int | str, ...] = ()
    """Those that it has, for good: it gets no lease with others."""
    trace: bool = False
    """It is to tell what it does (`TraceEvents`)."""


class CreateActor(Message, tag=49):
    """To a worker: become this actor. Payload: the creation spec (`ActorCreation`)."""

    actor_id: bytes
    incarnation: int
    job_id: bytes
    owner: bytes = b""


class ExitWorker(Message, tag=50):
    """To a worker: finish what has been pushed, then exit with code 0."""

    reason: str
    moves: bool = False
    """To an actor, which begins again on another node: finish what has begun, and hand the other calls back."""
    now: bool = False
    """Interrupt what runs, and exit without finishing anything. With or without `moves`."""


class AskClient(Message, tag=54):
    """A question that only the process itself can answer. Of tools, through the raylet: `what` is references, stack,
    pending, events, running. Of a worker to its driver: import paths; to the submitter of its task: function,
    whose answer is the serialized function."""

    request: int
    what: str
    arguments: dict[str, Any] = {}


# --- GCS -> raylet (its actor manager's effects) --------------------------------------------------------------------


class StartActor(Message, tag=70):
    """Start this incarnation, unless it is there. Payload: the creation spec. Answers: the commands ActorAlive,
    ActorDied or ActorUnplaced."""

    actor_id: bytes
    incarnation: int
    job_id: bytes
    resources: dict[str, float]
    class_name: str
    owner: bytes = b""
    """Empty for a detached actor."""
    restartable: bool = False
    """Whether it will be started again if it dies."""
    where: Where | None = None
    """The nodes that may host it, if not all."""


class StopActor(Message, tag=71):
    """Stop this incarnation, and answer with the command ActorDied once nothing runs of it, also if nothing ever
    did."""

    actor_id: bytes
    incarnation: int
    graceful: bool
    """Let it finish the calls it has."""
    reason: str


class JobEnded(Message, tag=72):
    """The job is over: what serves it here is not needed."""

    job_id: bytes


class NodeFenced(Message, tag=73):
    """You were declared dead: exit."""

    reason: str


# --- command-line tools <-> raylet ----------------------------------------------------------------------------------


class ToolQuery(Message, tag=80):
    request: int
    what: str
    arguments: dict[str, Any] = {}


class ToolReply(Message, tag=81):
    """Payload: JSON."""

    request: int
    error: str = ""


ANY_MESSAGE = (
    RegisterClient | AskDeathCause | ActorReady | Unregister | ClientAnswer | EnvironmentReady
    | Registered | DeathCauseKnown | LogLines | WorkerAssigned | CreateActor | ExitWorker | AskClient | GcsHello
    | GcsCommand | GcsRead | GcsWatch | GcsResult | GcsChanges | GcsHeartbeat | StartActor | StopActor | JobEnded
    | NodeFenced | GcsHeads | GcsFollower | GcsPing | RaftPacket | ToolQuery | ToolReply | GroupMessage
    | GcsUnwatch | GcsEndpoints | PeerMessage | TaskMessage | StoreMessage | LeaseMessage
    | LifeMessage | NodeMessage | TraceEvents
)  # fmt: skip

encode = msgspec.msgpack.Encoder().encode
"""Message -> header bytes."""

decode = msgspec.msgpack.Decoder(ANY_MESSAGE).decode
"""Header bytes -> message. Raises msgspec.DecodeError or msgspec.ValidationError."""
