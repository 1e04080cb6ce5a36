"""Messages between the reader or writer of a durable actor's state and a state replica: a raylet that has a copy.

Role: pure data, a part of the union in `messages.py`. They travel on links of `ROLE_STATE_REPLICA`. The replica speaks
first. A link serves one `ReadState`, `WriteState`, `PeekState` or `WatchCandidates`.
"""

from ftray.base.wire.values import Message

PAUSE_MAX_MS = 2_000.0


class ReplicaHello(Message, tag=230):
    """The replica's first message. It is repeated when the node begins to drain."""

    node_id: bytes
    address: str
    has_disk: bool
    leaving: bool


class WatchCandidates(Message, tag=231):
    """Sent to the local raylet. Answered by `ReplicaCandidates`, and again after each change. The writer repeats it
    when `exposed` changes."""

    exposed: str = ""
    """Why no stable node has taken the state, if one was asked."""


class ReplicaCandidates(Message, tag=232):
    """The addresses of some other live nodes that are not draining, best first."""

    addresses: tuple[str, ...]
    stable: tuple[str, ...] = ()
    """If this node is not stable: nodes of which one should have the state."""
    heads: tuple[str, ...] = ()
    """If the heads are replicated: their addresses. A worker hears of a change only when it next uses the GCS."""


class ReadState(Message, tag=233):
    """Fences all writers of a lower rank. Answered by `StateFound`, or with `fetch` by the copy's parts."""

    actor_id: bytes
    rank: bytes
    fetch: bool = False


class PeekState(Message, tag=229):
    """Like `ReadState`, but fences nobody. `fetch` gives the copy as it was when it was described."""

    actor_id: bytes
    fetch: bool = False
    pause: bool = False
    """No later commit is acknowledged until the fetch, the end of the link, or `PAUSE_MAX_MS` from now."""


class StateFound(Message, tag=234):
    """Describes the replica's copy. Without one, `copy_id` is empty and `problem` may say why."""

    copy_id: bytes = b""
    rank: bytes = b""
    serial: int = 0
    number: int = 0
    problem: str = ""


class WriteState(Message, tag=235):
    """The parts that follow replace the replica's copy. `serial` counts the writer's links."""

    actor_id: bytes
    rank: bytes
    serial: int
    to_disk: bool
    size_bytes: int
    """The size of the state, so that a replica without room can refuse it before it arrives."""


class WriteAccepted(Message, tag=236):
    copy_id: bytes


class StatePart(Message, tag=237):
    """Payload: a piece of a snapshot or log entry. A `number` makes all parts since the last one take effect together.

    Without flags, number and payload it only asks for a `StateAck`.
    """

    flags: int
    number: int


class StateAck(Message, tag=238):
    """The replica has all commits up to this one, on disk if it was asked to."""

    number: int


class ReplicaRefusal(Message, tag=239):
    """The replica closes the link. `fenced`: the actor has a later writer, or has ended."""

    reason: str
    fenced: bool = False
    is_full: bool = False
    """The replica has no room for the state."""


StateReplicaMessage = (
    ReplicaHello
    | WatchCandidates
    | ReplicaCandidates
    | ReadState
    | StateFound
    | WriteState
    | WriteAccepted
    | StatePart
    | StateAck
    | ReplicaRefusal
    | PeekState
)
