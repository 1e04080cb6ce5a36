"""Records of the GCS tables, and the results of `apply`.

Role: pure data. Records are frozen: a change replaces the record, so the change feed, snapshots and readers share them
without copying. The dictionaries and lists inside must not be modified either.

Rejected: in-place updates (each reader would need a copy, and a queued change would show later values).
"""

import enum

import msgspec

from ftray.base.wire.placement import LabelRule, Where
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.namespaces import Namespace


class Table(enum.StrEnum):
    """Names of the tables, as in watches and reads."""

    NODES = "nodes"
    JOBS = "jobs"
    ACTORS = "actors"
    KV = "kv"
    WORKER_FAILURES = "worker_failures"
    PLACEMENT_GROUPS = "placement_groups"


class Code(enum.StrEnum):
    """A command's result code. Empty is success; any other means that nothing changed."""

    OK = ""
    STALE = "stale"
    """The client has had a result for a later sequence number."""
    SESSION_EXPIRED = "session_expired"
    """The session was dropped: the outcome of earlier commands is unknown."""
    INVALID = "invalid"
    """The command can never be valid: the sender's fault."""
    TOO_LARGE = "too_large"
    NOT_FOUND = "not_found"
    EXISTS = "exists"
    """The key, name or id is taken by another."""
    ENDED = "ended"
    """The job or actor is over."""
    OWNER_DIED = "owner_died"
    FENCED = "fenced"
    """The node was declared dead or has a later incarnation: its commands do not count."""
    STALE_INCARNATION = "stale_incarnation"
    """About an earlier incarnation of the actor or node."""
    ILLEGAL = "illegal"
    """The command is not possible in the present state."""
    NOT_LEADER = "not_leader"
    """From the replica, not the state: ask the leader."""
    UNAVAILABLE = "unavailable"
    """From the replica: the command could not be made durable and was not applied. It may be retried unchanged."""
    INTERNAL = "internal"
    """A bug in ftray: please report it. The state is unchanged."""


class NodeState(enum.IntEnum):
    ALIVE = 1
    DEAD = 2


class JobState(enum.IntEnum):
    RUNNING = 1
    FINISHED = 2


class ActorState(enum.IntEnum):
    """See `lifecycle.TRANSITIONS`."""

    PENDING = 1
    """To be placed; has not run, or was not taken by the node."""
    PLACING = 2
    """A node has been chosen and is to start it."""
    ALIVE = 3
    RESTARTING = 4
    """Failed, to be placed again."""
    DEAD = 5


class Parked(enum.IntEnum):
    """Why a durable actor is not started until someone restarts it.

    In the stored format, a parked actor has the `ActorState` RESTARTING and this value beside it.
    """

    NO = 0
    FAILED = 1
    """The actor could not start from its saved state."""
    RESTORING = 2
    """The actor's state is being copied from a backup."""


class Strategy(enum.StrEnum):
    """How a placement group's bundles are distributed."""

    PACK = "PACK"
    """The bundles go to as few nodes as possible."""
    SPREAD = "SPREAD"
    """The bundles go to as many nodes as possible."""
    STRICT_PACK = "STRICT_PACK"
    """All on one node, or not at all."""
    STRICT_SPREAD = "STRICT_SPREAD"
    """Each on another node, or not at all."""


class GroupState(enum.IntEnum):
    """See `groups.TRANSITIONS`."""

    PENDING = 1
    """To be placed; nothing is held for it."""
    PREPARING = 2
    """Nodes are chosen for all unplaced bundles, and must reserve their resources."""
    COMMITTING = 3
    """All nodes have reserved them, so the group is decided: they must offer them."""
    CREATED = 4
    RESCHEDULING = 5
    """Was complete, and has lost bundles that must be placed again; the others stay."""
    REMOVED = 6


class BundleState(enum.IntEnum):
    UNPLACED = 1
    PREPARING = 2
    """The bundle's node must reserve its resources."""
    PREPARED = 3
    """The bundle's node has confirmed the reservation."""
    COMMITTING = 4
    """All nodes have confirmed: its node must offer the resources."""
    COMMITTED = 5


class DeathKind(enum.StrEnum):
    """Why an actor ended, or failed last; why a placement group was removed."""

    NONE = ""
    CREATION_FAILED = "creation_failed"
    WORKER_DIED = "worker_died"
    NODE_DIED = "node_died"
    OWNER_DIED = "owner_died"
    JOB_FINISHED = "job_finished"
    OUT_OF_SCOPE = "out_of_scope"
    KILLED = "killed"
    UNSCHEDULABLE = "unschedulable"
    EXITED = "exited"
    """Exited voluntarily."""
    REMOVED = "removed"
    """A placement group, by request."""
    DRAINED = "drained"
    """The actor's node was drained."""


class NodeRecord(msgspec.Struct, array_like=True, frozen=True, tag=1):
    node_id: bytes
    endpoint: str
    resources: dict[str, float]
    labels: dict[str, str]
    incarnation: int
    hostname: str
    pid: int
    state: NodeState = NodeState.ALIVE
    cause: DeathCauseRecord | None = None
    draining: str = ""
    """The reason for draining, if any: the node is alive but gets no new work."""

    @property
    def condition(self) -> str:
        """The node's state for display."""
        return "DRAINING" if self.draining and self.state is NodeState.ALIVE else self.state.name


class JobRecord(msgspec.Struct, array_like=True, frozen=True, tag=2):
    job_id: bytes
    driver_worker_id: bytes
    driver_pid: int
    node_id: bytes
    entrypoint: str
    namespace: str
    state: JobState = JobState.RUNNING
    cause: DeathCauseRecord | None = None
    """Why the job finished, unless its driver exited gracefully."""


class Leftover(msgspec.Struct, array_like=True, frozen=True):
    """A process of an ended actor incarnation that may still run on a live node, and must be stopped.

    It is cleared when the node reports its death (`ActorDied`, `WorkerDied`) or is declared dead. Until then the actor
    is not placed, so two incarnations never overlap.
    """

    incarnation: int
    node_id: bytes
    worker_id: bytes
    """Empty if the incarnation was never reported alive."""
    graceful: bool
    """The process may finish the calls it has."""


class ActorRecord(msgspec.Struct, array_like=True, frozen=True, tag=3):
    actor_id: bytes
    job_id: bytes
    owner_worker_id: bytes | None
    owner_node_id: bytes
    class_name: str
    name: str
    namespace: str
    max_restarts: int
    detached: bool
    resources: dict[str, float]
    creation: bytes
    """Empty once the actor is dead."""
    state: ActorState = ActorState.PENDING
    incarnation: int = 0
    """The current or next incarnation; raised whenever one ends."""
    restarts: int = 0
    """Restarts spent."""
    node_id: bytes = b""
    """The actor's current node, or its last one if dead; likewise worker, endpoint and pid."""
    worker_id: bytes = b""
    endpoint: str = ""
    pid: int = 0
    kind: DeathKind = DeathKind.NONE
    """Why the last incarnation ended; kept while the next runs, like `cause`."""
    cause: DeathCauseRecord | None = None
    leftover: Leftover | None = None
    where: Where | None = None
    """The actor's placement constraints, if any."""
    failed_loads: int = 0
    """Starts in a row that could not load its saved state."""
    parked: Parked = Parked.NO
    expected_load: int | None = None
    """The incarnation of the last `ExpectLoad`."""

    @property
    def condition(self) -> str:
        """The actor's state for display."""
        return "PARKED" if self.parked else self.state.name

    def death(self, reason: str) -> DeathCauseRecord:
        """The cause to record when the GCS itself ends the current incarnation."""
        return DeathCauseRecord(self.node_id.hex(), self.pid, self.worker_id.hex(), what=self.class_name, reason=reason)


class KvRecord(msgspec.Struct, array_like=True, frozen=True, tag=4):
    namespace: Namespace
    key: bytes
    value: bytes


class WorkerFailureRecord(msgspec.Struct, array_like=True, frozen=True, tag=5):
    worker_id: bytes
    node_id: bytes
    cause: DeathCauseRecord


class Bundle(msgspec.Struct, array_like=True, frozen=True):
    """Resources of a placement group on one node."""

    resources: dict[str, float]
    state: BundleState = BundleState.UNPLACED
    node_id: bytes = b""
    attempt: int = 0
    """The attempt that placed it there; messages about other attempts are ignored."""
    where: tuple[LabelRule, ...] = ()
    """The label rules for its node."""


class Reservation(msgspec.Struct, array_like=True, frozen=True):
    """Resources that a live node may still hold for abandoned bundles, and must return.

    It is cleared when the node reports that it holds nothing of the attempt (`BundlesReturned`, `BundlesRefused`) or is
    declared dead. Until then the group is not placed, so two reservations of one bundle never overlap.
    """

    node_id: bytes
    attempt: int
    indices: list[int]
    """Which bundles."""


class GroupRecord(msgspec.Struct, array_like=True, frozen=True, tag=6):
    group_id: bytes
    job_id: bytes
    owner_worker_id: bytes | None
    """The creating driver or worker, which the group may outlive; None if it is detached."""
    owner_node_id: bytes
    name: str
    namespace: str
    strategy: Strategy
    detached: bool
    bundles: list[Bundle]
    state: GroupState = GroupState.PENDING
    attempt: int = 0
    """The current or next placement attempt; raised whenever bundles are given up or lost."""
    made: bool = False
    """All bundles were prepared once. Until then placement is all or nothing; later only lost ones are placed."""
    kind: DeathKind = DeathKind.NONE
    cause: DeathCauseRecord | None = None
    """Why the last attempt failed, bundles were lost, or it was removed."""
    missing: str = ""
    """Why no set of live nodes could hold it; it waits for other nodes."""
    leftovers: list[Reservation] = []
    owner_actor_id: bytes = b""
    """The actor that created it. If that outlives the job, the group ends with it."""


type Record = NodeRecord | JobRecord | ActorRecord | KvRecord | WorkerFailureRecord | GroupRecord


class Change(msgspec.Struct, array_like=True, frozen=True):
    """A record's new value (None: deleted) at `revision`. One command's changes share a revision."""

    revision: int
    table: Table
    key: bytes
    record: Record | None


class Result(msgspec.Struct, array_like=True, frozen=True):
    """A command's result. `revision` is that of the state after it."""

    code: Code
    message: str
    revision: int
    value: bytes | int | None = None

    @property
    def ok(self) -> bool:
        return self.code is Code.OK


def kv_key(namespace: Namespace, key: bytes) -> bytes:
    """The key of an entry in the key-value table. Namespaces contain no NUL, so no two entries share one."""
    return namespace.encode() + b"\0" + key
