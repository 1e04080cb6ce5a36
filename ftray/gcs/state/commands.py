"""The commands that change the GCS state, and their encoding.

Role: pure data. A command is one byte of format version and a MessagePack array that starts with the command's tag. A
retired tag is never reused. Tags 50 to 59 are for placement groups.

Rules: journals contain commands, so a command never changes its fields or its meaning. Unknown fields are rejected, not
skipped. Reads are not commands. A command carries no randomness, and no clock reading that decides anything.

Rejected: pickle (executes its input); names instead of integer tags (each actor and each export writes commands to
disk); one struct with optional fields (it would not show which belong together).
"""

from typing import Any

import msgspec

from ftray.base.wire.placement import LabelRule, Where
from ftray.gcs.state.errors import CommandError, CommandVersionError, UnknownCommandError
from ftray.gcs.state.namespaces import Namespace

COMMAND_VERSION = 1


class DeathCauseRecord(msgspec.Struct, array_like=True, frozen=True):
    """Why a process or node died. The wire and disk form of the cause that exceptions carry."""

    node_id: str = ""
    """Hexadecimal, empty if unknown, like `worker_id`."""
    pid: int = 0
    worker_id: str = ""
    exit_code: int | None = None
    signal: int | None = None
    what: str = ""
    """What the process was or ran: an actor's class, a task's name, 'node'."""
    stderr_tail: list[str] = []
    """The last lines that it wrote to stderr, oldest first."""
    reason: str = ""
    """A human-readable clause: 'killed by signal 9 (SIGKILL)'."""


class Command(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Base of all commands."""


class RegisterNode(Command, frozen=True, tag=1):
    """A node joins, restarts with a higher incarnation, or retries. On `fenced` it must exit."""

    node_id: bytes
    endpoint: str
    resources: dict[str, float]
    labels: dict[str, str]
    incarnation: int
    hostname: str
    pid: int


class MarkNodeDead(Command, frozen=True, tag=2):
    """The node is dead: its actors fail over, the actors its workers owned end, and its drivers' jobs finish."""

    node_id: bytes
    incarnation: int
    cause: DeathCauseRecord


class DrainNode(Command, frozen=True, tag=3):
    """Starts draining the node: it transfers its work and gets no new work. Idempotent."""

    node_id: bytes
    incarnation: int
    reason: str
    heads: tuple[str, ...] = ()
    """If the node hosts one of several heads: the endpoints of all voters. A majority must remain."""


class AddJob(Command, frozen=True, tag=10):
    """A driver starts a job. On `exists`, another driver has that job id: draw a new one."""

    job_id: bytes
    driver_worker_id: bytes
    driver_pid: int
    node_id: bytes
    entrypoint: str
    namespace: str


class FinishJob(Command, frozen=True, tag=11):
    """The job is over: its actors end, except detached actors and those that they own."""

    job_id: bytes
    cause: DeathCauseRecord | None = None


class KvPut(Command, frozen=True, tag=20):
    """Result: 1 for a new key, 0 for a replaced one; `exists` if the key exists and `overwrite` is false."""

    namespace: Namespace
    key: bytes
    value: bytes
    overwrite: bool = True


class KvDelete(Command, frozen=True, tag=21):
    """Deletes a key, or all keys with that prefix. Result: the number deleted."""

    namespace: Namespace
    key: bytes
    prefix: bool = False


class JobKvPut(Command, frozen=True, tag=22):
    """Works like `KvPut`, but the key is deleted with the last job that put it. `ended` if the job is over."""

    job_id: bytes
    namespace: Namespace
    key: bytes
    value: bytes
    overwrite: bool = True


class HoldKey(Command, frozen=True, tag=23):
    """Works like `JobKvPut`, but the job needs the key only until the process `holder` releases it."""

    job_id: bytes
    namespace: Namespace
    key: bytes
    value: bytes
    holder: bytes


class ReleaseKeys(Command, frozen=True, tag=24):
    """Undoes the holder's `HoldKey`s, and deletes the keys that nothing else needs. Result: the number deleted."""

    job_id: bytes
    namespace: Namespace
    keys: tuple[bytes, ...]
    holder: bytes


class RegisterActor(Command, frozen=True, tag=30):
    """Result: the actor's id, or with `get_if_exists` the id of the live actor with that name.

    The same owner may retry. A different owner for the same id is a retry of the creating task: the earlier actor ends,
    and it starts again with a higher incarnation.
    """

    actor_id: bytes
    job_id: bytes
    owner_worker_id: bytes | None
    """None for a detached actor."""
    owner_node_id: bytes
    class_name: str
    name: str = ""
    namespace: str = ""
    max_restarts: int = 0
    """-1: unlimited."""
    detached: bool = False
    resources: dict[str, float] = {}
    creation: bytes = b""
    """Opaque here; kept while the actor may be started again."""
    get_if_exists: bool = False


class RegisterActorWhere(RegisterActor, frozen=True, tag=38):
    """`RegisterActor` with placement constraints."""

    where: Where = Where()


class ActorPlacing(Command, frozen=True, tag=31):
    """The leader has chosen a node for this incarnation. The node is asked to start it only after the commit."""

    actor_id: bytes
    incarnation: int
    node_id: bytes


class ActorAlive(Command, frozen=True, tag=32):
    """The constructor has returned. On any error this incarnation is unwanted: stop the worker."""

    actor_id: bytes
    incarnation: int
    worker_id: bytes
    endpoint: str
    node_id: bytes
    pid: int


class ActorDied(Command, frozen=True, tag=33):
    """This incarnation has no process any more. Also the reply to each stop request.

    `may_restart` is false if the constructor raised or the actor exited voluntarily.
    """

    actor_id: bytes
    incarnation: int
    cause: DeathCauseRecord
    may_restart: bool = True


class ActorOutOfScope(Command, frozen=True, tag=34):
    """No handle is left: the actor finishes its calls and ends. With `owner_worker_id`, only if that owns it."""

    actor_id: bytes
    owner_worker_id: bytes | None = None


OUT_OF_SCOPE = "all handles to it went out of scope"
"""The reason of the one `KillActor` that no user has asked for."""


class KillActor(Command, frozen=True, tag=35):
    """End the actor now; without `no_restart` it is restarted if restarts are left."""

    actor_id: bytes
    no_restart: bool
    reason: str


class ActorUnplaced(Command, frozen=True, tag=36):
    """The node rejected the actor (full, draining): another is chosen, and no restart is spent."""

    actor_id: bytes
    incarnation: int
    node_id: bytes
    reason: str


class ActorMoved(Command, frozen=True, tag=39):
    """This incarnation has stopped because its node is draining.

    The actor restarts elsewhere without spending a restart. One with no restarts left ends, unless it is detached.
    """

    actor_id: bytes
    incarnation: int
    cause: DeathCauseRecord


class ActorUnschedulable(Command, frozen=True, tag=37):
    """No node could ever host this incarnation, and none has joined in time: the actor ends."""

    actor_id: bytes
    incarnation: int
    missing: str


class ActorLoadFailed(Command, frozen=True, tag=42):
    """This incarnation of a durable actor could not load its saved state, and has ended.

    No restart is spent. The actor starts again, or is parked after `lifecycle.LOADS_MAX` such failures in a row.
    """

    actor_id: bytes
    incarnation: int
    cause: DeathCauseRecord


class ExpectLoad(Command, frozen=True, tag=46):
    """This incarnation loads a saved state on a node that does not know `ActorLoadFailed`.

    An `ActorDied` before it is alive counts as that. Only journals of earlier releases contain this command.
    """

    actor_id: bytes
    incarnation: int


class ParkUnschedulable(ActorUnschedulable, frozen=True, tag=43):
    """`ActorUnschedulable` for a durable actor with a saved state: it is parked instead."""


class NewCode(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What replaces the code of a durable actor."""

    job_id: bytes
    """The running job that has exported the class. A detached actor moves to it; any other must belong to it."""
    class_name: str
    creation: bytes
    handle: bytes
    """The metadata for handles that are obtained by name."""


class RestartActor(Command, frozen=True, tag=44):
    """Starts a new incarnation of a durable actor, also a parked one, without spending a restart. Result: its number.

    A live incarnation first finishes its running call.
    """

    actor_id: bytes
    code: NewCode | None = None
    restored: bool = False
    """The actor's state has been copied from a backup. The command then does nothing unless the actor waits for
    that."""


class RegisterRestoredActor(RegisterActor, frozen=True, tag=45):
    """`RegisterActor` for a durable actor of a backup. It is parked until its state has been copied."""

    where: Where | None = None


class RegisterLateActor(RegisterActor, frozen=True, tag=47):
    """The `RegisterActor` that programs send. A job that has finished may still create a detached actor with it, as
    long as it has live actors."""

    where: Where | None = None


class WorkerDied(Command, frozen=True, tag=40):
    """A worker or driver has died: its actor fails over, the actors it owned end, and a driver's job finishes."""

    worker_id: bytes
    node_id: bytes
    cause: DeathCauseRecord


class OwnerMoved(Command, frozen=True, tag=41):
    """A successor on this node has replaced the worker, and keeps the actors that it owns alive."""

    worker_id: bytes
    node_id: bytes


class CreateGroup(Command, frozen=True, tag=50):
    """Creates a placement group. Result: its id. The same owner may retry.

    Unless detached, it ends with its job, or with the actor that created it if that outlives the job.
    """

    group_id: bytes
    job_id: bytes
    owner_worker_id: bytes | None
    """The creating driver or worker; None for a detached group."""
    owner_node_id: bytes
    bundles: list[dict[str, float]]
    strategy: str = "PACK"
    name: str = ""
    namespace: str = ""
    detached: bool = False


class CreateGroupWhere(CreateGroup, frozen=True, tag=58):
    """`CreateGroup` with placement constraints."""

    where: list[tuple[LabelRule, ...]] = []
    """For each bundle, the label rules for its node."""


class CreateLateGroup(CreateGroupWhere, frozen=True, tag=59):
    """The `CreateGroup` that programs send. It is accepted like `RegisterLateActor`."""


class GroupPlacing(Command, frozen=True, tag=51):
    """The leader has chosen nodes for all unplaced bundles. They are asked only after the commit.

    `nodes` is keyed by bundle index.
    """

    group_id: bytes
    attempt: int
    nodes: dict[int, bytes]


class BundlesPrepared(Command, frozen=True, tag=52):
    """The node has reserved the resources of all its bundles of this attempt.

    On any error they are unwanted, and the node returns them.
    """

    group_id: bytes
    attempt: int
    node_id: bytes


class BundlesRefused(Command, frozen=True, tag=53):
    """The node can't reserve its bundles, and holds nothing of this attempt: other nodes are chosen."""

    group_id: bytes
    attempt: int
    node_id: bytes
    reason: str


class BundlesCommitted(Command, frozen=True, tag=54):
    """The node offers its bundles of this attempt. On any error they are unwanted, and it returns them."""

    group_id: bytes
    attempt: int
    node_id: bytes


class BundlesReturned(Command, frozen=True, tag=55):
    """The node holds nothing of this attempt any more. Also the reply to each request to return bundles."""

    group_id: bytes
    attempt: int
    node_id: bytes
    reason: str


class RemoveGroup(Command, frozen=True, tag=56):
    """Removes the group, and ends the work in its bundles."""

    group_id: bytes
    reason: str = ""


class GroupInfeasible(Command, frozen=True, tag=57):
    """No set of live nodes could hold the group. It keeps waiting, and its record gives the reason."""

    group_id: bytes
    attempt: int
    missing: str


class ForgetClients(Command, frozen=True, tag=90):
    """Forgets clients that will never retry: their last results are dropped, and their later commands rejected."""

    client_ids: list[bytes]


AnyCommand = (
    RegisterNode
    | MarkNodeDead
    | DrainNode
    | AddJob
    | FinishJob
    | KvPut
    | KvDelete
    | JobKvPut
    | RegisterActor
    | RegisterActorWhere
    | ActorPlacing
    | ActorAlive
    | ActorDied
    | ActorOutOfScope
    | KillActor
    | ActorUnplaced
    | ActorMoved
    | ActorUnschedulable
    | WorkerDied
    | OwnerMoved
    | CreateGroup
    | CreateGroupWhere
    | GroupPlacing
    | BundlesPrepared
    | BundlesRefused
    | BundlesCommitted
    | BundlesReturned
    | RemoveGroup
    | GroupInfeasible
    | ForgetClients
    | ActorLoadFailed
    | ParkUnschedulable
    | RestartActor
    | RegisterRestoredActor
    | ExpectLoad
    | HoldKey
    | ReleaseKeys
    | RegisterLateActor
    | CreateLateGroup
)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(AnyCommand).decode
_VERSION = bytes([COMMAND_VERSION])


def encode_command(command: AnyCommand) -> bytes:
    """The command as bytes, for the wire and the journal."""
    return _VERSION + _encode(command)


def decode_command(data: bytes | memoryview) -> AnyCommand:
    """Decodes a command and checks the types of all fields.

    Raises CommandVersionError for another format version, UnknownCommandError for an unknown type, and CommandError for
    any other invalid input.
    """
    view = memoryview(data)
    if not view:
        raise CommandError("an empty command: the sender must send what encode_command returns")
    if view[0] != COMMAND_VERSION:
        raise CommandVersionError(
            f"a command in version {view[0]} of the format, but this release reads {COMMAND_VERSION}"
        )
    try:
        command: AnyCommand = _decode(view[1:])
    except UnicodeDecodeError as error:
        raise CommandError(f"a malformed command (a text in it is not UTF-8: {error})") from None
    except (msgspec.DecodeError, RecursionError) as error:
        raise _explained(view[1:], error) from None
    return command


def _explained(body: memoryview, error: Exception) -> CommandError:
    try:
        plain: Any = msgspec.msgpack.decode(body)
    except msgspec.DecodeError, ValueError, RecursionError:
        return CommandError(f"a command that is not valid MessagePack ({error})")
    tag = plain[0] if isinstance(plain, list) and plain else None
    if isinstance(tag, int) and tag not in COMMAND_NAMES:
        return UnknownCommandError(f"a command of the unknown type {tag}")
    name = COMMAND_NAMES.get(tag, "?") if isinstance(tag, int) else "?"
    return CommandError(f"a malformed command ({name}: {error})")


COMMAND_NAMES: dict[int, str] = {kind.__struct_config__.tag: kind.__name__ for kind in AnyCommand.__args__}
"""Tag -> name, for messages and tests."""
