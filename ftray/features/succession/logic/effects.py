"""What a node's succession logic reads from the rest of its node, and the effects that it queues.

Role: pure. Effects must be carried out in order. A callback in an effect is an event of the logic.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Protocol

from msgspec import Struct

from ftray.base.wire.messages import Message
from ftray.gcs.state.commands import AnyCommand
from ftray.gcs.state.namespaces import Namespace


class NodeView(Protocol):
    node_id: bytes

    def is_draining(self) -> bool: ...
    def is_stopping(self) -> bool: ...

    def processes(self) -> Mapping[bytes, bytes]:
        """The job of each connected driver and worker."""

    def is_connected(self, worker_id: bytes) -> bool: ...

    def has_process(self, worker_id: bytes) -> bool:
        """Whether a worker with this id was forked and is not yet reaped."""

    def is_left_over(self, worker_id: bytes) -> bool:
        """Whether a worker is about to end with its job."""

    def endpoint_for(self, worker_id: bytes) -> str:
        """Where a successor on this node would listen."""

    def peers(self) -> Collection[bytes]:
        """The other nodes that are not known to be dead."""

    def incarnation_of(self, node_id: bytes) -> int: ...
    def is_linked(self, node_id: bytes) -> bool: ...
    def is_suspect(self, node_id: bytes) -> bool: ...

    def knows_us(self, node_id: bytes) -> bool:
        """Whether the peer has dialled this node, and so knows that it is a member."""

    def stays(self, node_id: bytes) -> bool:
        """Whether the peer is not draining, and does not end with a driver."""

    def best_host(self, is_eligible: Callable[[bytes], bool]) -> bytes:
        """The first eligible peer in the order of `store/copy_placement.py` that is linked, stays and is not
        suspect; empty if there is none."""

    def is_exposed(self, replica: bytes) -> bool:
        """Whether records here and on that node should also be on a stable one."""

    def stable_peer(self, is_avoided: Callable[[bytes], bool]) -> bytes:
        """The best stable peer that stays and is neither suspect nor avoided, linked or not; empty if there is none."""


class After(Struct):
    delay_ms: float
    event: Callable[[], None]


class Connect(Struct):
    node_id: bytes


class Send(Struct):
    """On this node's link to a peer. It is lost if that is closed."""

    node_id: bytes
    message: Message
    payload: bytes = b""


class Deliver(Struct):
    """Like `Send`, but exactly once, unless the peer dies."""

    node_id: bytes
    message: Message


class Reply(Struct):
    """On the link that the peer has opened, if there is one."""

    node_id: bytes
    message: Message


class Broadcast(Struct):
    """To the peers with open links."""

    message: Message


class ToProcess(Struct):
    worker_id: bytes
    message: Message


class Commit(Struct):
    """`then` learns whether the GCS has accepted the command."""

    command: AnyCommand
    then: Callable[[bool], None]


class Read(Struct):
    """Read a value from the GCS's key-value table."""

    namespace: Namespace
    key: bytes
    then: Callable[[bytes | None], None]
    on_error: Callable[[], None]


class ReadIncarnation(Struct):
    """Read which incarnation of this node the GCS lists as alive; 0 if none."""

    then: Callable[[int], None]
    on_error: Callable[[], None]


class Fork(Struct):
    """Start a worker with this id. Report with `Owners.on_reaped` if it ends or fails to start."""

    worker_id: bytes


class Located(Struct):
    """The owner's objects now belong to that node."""

    worker_id: bytes
    node_id: bytes


class Ready(Struct):
    """A successor serves at this endpoint, on any node."""

    worker_id: bytes
    endpoint: str


class Confirm(Struct):
    """Send `SuccessorStarted` to the requester once all nodes have read this node's earlier messages."""

    worker_id: bytes
    requester: bytes
    moves: int
    """Tells the request from a later one."""


class Disown(Struct):
    """Kill the owner's successor here, if there is one, and free its objects here."""

    worker_id: bytes


class GiveUp(Struct):
    """Declare the owner dead to the GCS and all peers, and free its objects."""

    worker_id: bytes


class Abandoned(Struct):
    """A pending successor will never start."""

    worker_id: bytes


class ReportObjects(Struct):
    """Tell these owners which of their objects are stored here."""

    owners: Collection[bytes]


Effect = (
    After
    | Connect
    | Send
    | Deliver
    | Reply
    | Broadcast
    | ToProcess
    | Commit
    | Read
    | ReadIncarnation
    | Fork
    | Located
    | Ready
    | Confirm
    | Disown
    | GiveUp
    | Abandoned
    | ReportObjects
)
Emit = Callable[[Effect], None]
