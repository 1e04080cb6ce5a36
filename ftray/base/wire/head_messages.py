"""Messages between GCS clients and heads, and among heads.

Role: pure data, a part of the union in `messages.py`.

`seen` is the newest revision that a client has received from any head. It accompanies every request that a head may
answer alone. A head that is behind waits, so a client never reads older state than it has seen.
"""

from ftray.base.wire.placement import RoomWanted
from ftray.base.wire.values import Amounts, Message

# --- any client <-> GCS ---------------------------------------------------------------------------------------------


class GcsHello(Message, tag=60):
    """First on a GCS link. `node_id` only from a raylet. One of several heads answers `GcsHeads` or `GcsFollower`."""

    client_id: bytes
    node_id: bytes = b""


class GcsCommand(Message, tag=61):
    """Payload: an encoded command of `gcs/state/commands.py`. Retried with the same sequence number."""

    request: int
    sequence: int


class GcsRead(Message, tag=62):
    """Reads a record (by key, or a live actor by namespace and name) or a whole table. `wait`: until the key exists.

    With `all`, `key` is a prefix. With `cached`, any head answers from its local state once that has reached `seen`
    (-1: any revision).
    """

    request: int
    table: str
    key: bytes = b""
    all: bool = False
    wait: bool = False
    named: tuple[str, str] | None = None
    cached: bool = False
    seen: int = -1


class GcsWatch(Message, tag=63):
    """Subscribes to changes of these tables and keys since a revision; -1 requests a snapshot first.

    Any head serves it once it has reached `seen`. The whole message is answered together.
    """

    tables: tuple[str, ...]
    since_revision: int = -1
    keys: tuple[tuple[str, bytes], ...] = ()
    seen: int = -1


class GcsUnwatch(Message, tag=89):
    """Unsubscribes from these keys. Changes in flight may still arrive."""

    keys: tuple[tuple[str, bytes], ...]
    seen: int = -1


class GcsResult(Message, tag=64):
    """Payload: the encoded record(s), if any. `code` is empty on success."""

    request: int
    revision: int
    code: str = ""
    message: str = ""
    leader_hint: str = ""


class GcsChanges(Message, tag=65):
    """Payload: encoded list of changes up to and including `revision`."""

    revision: int
    snapshot: bool = False


class GcsHeartbeat(Message, tag=66):
    node_id: bytes
    available: Amounts
    avoided: bool = False
    """The node asks for no new work that other nodes can take."""


# --- which head leads -----------------------------------------------------------------------------------------------


class GcsHeads(Message, tag=67):
    """To a client: this head is the leader, and these are all heads. Sent again when the endpoints change."""

    endpoints: tuple[str, ...]


class GcsFollower(Message, tag=68):
    """To a client: this head is not the leader. It serves watches and cached reads, and drops other requests. Sent
    again when the leader changes or is lost.
    """

    leader: str
    """The leader's endpoint; empty if unknown."""
    reason: str
    """Without a leader: the heads that do and do not respond."""
    revision: int
    """This head's revision; -1 if it cannot serve clients now."""
    endpoints: tuple[str, ...]
    """The endpoints of all heads known to this one."""


class GcsEndpoints(Message, tag=56):
    """From a raylet to its drivers and workers: the leader reported new head endpoints. A client that has long been
    idle has no link to a head from which to learn them.
    """

    endpoints: tuple[str, ...]


class GcsPing(Message, tag=69):
    """A liveness probe from a client, echoed by the head. A frozen process keeps its connections open."""

    wanted: tuple[RoomWanted, ...] | None = None
    """If set, a leader answers with `GcsLoads` instead."""


class GcsLoads(Message, tag=153):
    """To a raylet: what the leader knows from heartbeats. Also sent unasked, when the suspects change."""

    with_room: tuple[bytes, ...] | None
    """Nodes that have room for the work; None if no work was named."""
    suspects: tuple[bytes, ...] = ()
    avoided: tuple[bytes, ...] = ()
    """Both only if no work was named."""


# --- head <-> head --------------------------------------------------------------------------------------------------


class RaftPacket(Message, tag=90):
    """Head to head. Payload: a message of `gcs/raft/messages.py`."""
