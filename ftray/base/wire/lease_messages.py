"""Messages between task owners and a raylet about leased workers.

Role: pure data, a part of the union in `messages.py`, which re-exports these names.
"""

import sys
from typing import Annotated

import msgspec

from ftray.base.wire.placement import AWAITS_ANYTHING, Awaited, Where
from ftray.base.wire.store_messages import RemoteLocation
from ftray.base.wire.values import Count, Message


class LeaseDemand(Message, tag=21):
    """Requests `want` leases of this class in total, replacing the previous demand."""

    class_id: int
    want: int
    resources: dict[str, float] | None = None
    name: str = ""
    environment: str = ""
    """The runtime environment as JSON (`runtime_env.py`), empty for the job's. Sent with `resources`."""
    retriable: bool = True
    """The tasks may be retried if the memory monitor kills their worker. Sent with `resources`."""
    prefer: bytes = b""
    """The node that holds most of their arguments, if that matters."""
    spread: bool = False
    """Spread the tasks across the nodes."""
    arguments: dict[bytes, RemoteLocation] = {}
    """The next task's large arguments, which are fetched before it gets a lease."""
    where: Where | None = None
    """Restricts the nodes that may run the tasks. Sent with `resources`."""
    last: bool = False
    """The demand is zero and this id is never used again, so the class can be deleted."""
    failed_on: tuple[bytes, ...] = ()
    """Nodes to use only while all others are busy."""
    excluded: tuple[bytes, ...] = ()
    """Nodes to use only if no other node can run the class."""
    priority: Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)] = 0.0
    """The priority of the class's next task. A node serves higher ones first."""
    heap_bytes: Count = 0
    """The memory that each task is expected to need, as measured. It is fixed for a class."""
    run_ms: Count = 0
    """The time that each task is expected to need, if a node was found to end earlier. It is fixed too."""
    backlog: Count = 0
    """For the autoscaler: how many further classes, with about these amounts or more, have not asked yet."""


class ReturnLeases(Message, tag=22):
    lease_ids: tuple[int, ...]
    shrunk: dict[int, dict[str, float]] = {}
    """Leases of which only a part is returned, with the amounts that stay."""


class WorkerBlocked(Message, tag=23):
    """The sending worker is blocked in `get`: lend its CPU."""

    awaited: Awaited = AWAITS_ANYTHING
    after_task: bool = True
    """An earlier task that blocked in this worker has ended since the last such message."""


class WorkerUnblocked(Message, tag=24):
    pass


class WorkerOwnsState(Message, tag=39):
    """Whether other processes would lose objects, actors or running tasks if the sending worker exited."""

    owns: bool


class WorkerOwnerOnly(Message, tag=51):
    """The sending worker runs no more tasks and stays alive only as an owner. `spare`: only for objects that are
    pinned out of band, whose borrowers are unknown.
    """

    spare: bool = False


class LeaseOwnerDied(Message, tag=57):
    """To a leased worker: the lease owner is dead, so its tasks are useless. The worker answers `WorkerIdle` once it
    is idle, or asks to be killed.
    """

    owner: bytes


class WorkerIdle(Message, tag=58):
    pass


class PrepareExit(Message, tag=128):
    """To a worker, before the SIGTERM at the end of its job. The node keeps running, so the worker sends
    `TransferOwnership` if other processes still hold its objects.
    """


class TransferOwnership(Message, tag=122):
    """The sending driver or worker is about to exit while others hold its objects, so the node starts a successor.
    Payload: its final records (`succession/logic/record_format.py`).
    """

    borrowers: tuple[bytes, ...] = ()
    needed_for_restart: bool = False
    """Detached actors may need the objects to restart, regardless of the current borrowers."""
    unfinished: bool = False
    """Recorded objects are still pending, and the process owns no actor: better treat its exit as a crash."""


class BecomeSuccessor(Message, tag=123):
    """To a new worker with the id of an exited one: be its successor. Payload as in `TransferOwnership`. Reply:
    `SuccessorReady`."""

    generation: Count = 0
    crashed: bool = False
    """The owner has crashed, so the payload has only the records that it has written ahead."""
    killed: bool = False
    """A user has killed that owner."""
    intact_nodes: tuple[bytes, ...] = ()
    """The nodes that still have what that owner has stored there. It may not have heard of the others' deaths."""
    dead_nodes: dict[bytes, str] = {}
    """The latest deaths of nodes, with the reasons for errors."""


class SuccessorReady(Message, tag=124):
    pass


class KillWorker(Message, tag=34):
    """An owner asks to SIGKILL a worker it has leased, or a worker itself (forced cancel)."""

    worker_id: bytes
    reason: str
    crashed: bool = False
    """The worker has closed its channel, so it has probably died already."""
    grace_ms: int = 0
    """If set, SIGTERM comes first, by this long."""


class LeaseGranted(Message, tag=41):
    class_id: int
    lease_id: int
    worker_id: bytes
    endpoint: str
    node_id: bytes
    pid: int
    once: bool = False
    """Valid for one task: the next one goes to another node, or is admitted by its size again."""
    left_ms: float | None = None
    """How long its node will last, if that is known."""
    fenceable: bool = False
    """The owner must send `LeaseBegins` before the first push."""
    backfill_ms: float = 0.0
    """If not 0, its CPUs are reserved for others. The owner returns it unless its next task should take no longer."""
    awaited: bool = False
    """Other requests wait, so a `LeaseReclaim` that has come before applies to it."""


class LeaseInfeasible(Message, tag=42):
    """No node can grant this class. An empty `missing` means that a suitable node has joined."""

    class_id: int
    missing: str
    never: bool = False
    """No node ever will: the class requires a node that is dead."""
    waits: bool = False
    """A lost node could run it: the tasks wait for a replacement."""


class LeaseReclaim(Message, tag=43):
    """Other requests wait: return each lease once it is idle, and `lease_id` (if not 0) after its running tasks."""

    lease_id: int = 0
    heap_bytes: Count = 0
    """If not 0, the reason is that the lease's worker has grown by so much since the grant."""


class LeaseHeap(Message, tag=59):
    """To the owner of a lease of a class with `heap_bytes`: how much its worker has grown at most since the grant, or
    0 if that is too little to matter. The first follows the grant, and the one with `ended` follows the lease's end.
    """

    lease_id: int
    heap_bytes: Count
    ended: bool = False


class LeaseEnvironmentFailed(Message, tag=53):
    """The runtime environment of this class could not be set up here."""

    class_id: int
    error: str
    is_nodes_fault: bool = False
    """The node is sick, so a healthy one is worth waiting for."""
    lacks_workers: bool = False
    """The node starts no workers, whatever their environment."""


class WorkerKillNotice(Message, tag=52):
    """To the lease owner: the worker is about to be killed because the node is low on memory. Answered by
    `WorkerKillAck`, so that the exit is not mistaken for a crash.
    """

    worker_id: bytes
    reason: str
    drained: bool = False
    """The cause is a node drain: the tasks run elsewhere without using a retry."""
    heap_bytes: Count = 0
    """The field of this name in `LeaseHeap`."""


class WorkerKillAck(Message, tag=38):
    """The owner knows that this worker is about to be killed."""

    worker_id: bytes


class LibrariesImported(Message, tag=165):
    """From a worker: its code imports these modules, which could be preloaded."""

    modules: tuple[str, ...]
    done: bool
    """False if the import has only begun."""
    problem: str = ""
    """Why the code must not get preloaded workers."""
    is_stale: bool = False
    """The problem is that files have changed, which is no fault of the code's."""
    in_method: bool = False
    """An actor's method made the import, so other actors of the class may never make it."""


class PreloadMismatch(Message, tag=166):
    """From a worker to its own raylet: its libraries do not suit its work, of which no code has run."""

    request: int
    problem: str
    is_stale: bool
    """The libraries have changed on disk, which is no fault of the code's."""
    missing: tuple[str, ...] = ()
    """From an ordinary worker: the libraries that its actor imports when it starts."""


class PreloadVerdict(Message, tag=167):
    """The reply, unless the raylet kills the worker to start its actor elsewhere."""

    request: int
    returns_task: bool


LeaseMessage = (
    LeaseDemand
    | ReturnLeases
    | WorkerBlocked
    | WorkerUnblocked
    | KillWorker
    | LeaseGranted
    | LeaseInfeasible
    | LeaseReclaim
    | LeaseEnvironmentFailed
    | WorkerKillNotice
    | WorkerKillAck
    | WorkerOwnsState
    | WorkerOwnerOnly
    | LeaseOwnerDied
    | WorkerIdle
    | PrepareExit
    | TransferOwnership
    | BecomeSuccessor
    | SuccessorReady
    | LeaseHeap
    | LibrariesImported
    | PreloadMismatch
    | PreloadVerdict
)
