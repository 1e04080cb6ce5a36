"""Messages between workers and drivers about the objects that they own and borrow.

Role: pure data, a part of the union in `messages.py`, which re-exports these names.
"""

from typing import ClassVar

import msgspec

from ftray.base.wire.values import Count, Message, Value


class PeerHello(Message, tag=1, omit_defaults=True):
    worker_id: bytes
    node_id: bytes
    job_id: bytes
    endpoint: str
    pid: int
    generation: Count = 0
    """See `succession/logic/records.py`."""
    is_driver: bool = False


class AddBorrowers(Message, tag=10, omit_defaults=True):
    """The sender borrows these objects from the receiver. Answered by `BorrowersAdded`."""

    object_ids: tuple[bytes, ...]
    detached: bool = False
    """The sender is a detached actor."""


class BorrowersAdded(Message, tag=11):
    object_ids: tuple[bytes, ...]
    missing: tuple[bytes, ...] = ()


class RemoveBorrowers(Message, tag=12):
    object_ids: tuple[bytes, ...]


ALL_INDEXES = -1


class ReturnsHeld(Message, tag=13):
    """The receiver of a reply has registered with the owners of all refs in it."""

    task_id: bytes
    attempt: int
    index: int
    """The return index, or `ALL_INDEXES` for all that the attempt has returned or yielded so far."""
    declined: bool = False
    """Instead: its channel is closed, and the reply is unread. This may overtake the call."""


class ResolveObjects(Message, tag=14):
    """A borrower requests the values. Each is answered by an `ObjectResolved` when it is ready."""

    object_ids: tuple[bytes, ...]
    task_id: bytes = b""
    """The task that asks, if known. Its reply takes another link, and may overtake this message."""


class ObjectResolved(Message, tag=15):
    object_id: bytes
    value: Value


class ObjectsLost(Message, tag=112):
    """A borrower cannot read these objects from their reported node."""

    object_ids: tuple[bytes, ...]
    node_id: bytes
    why: str


class PeerPing(Message, tag=83):
    """Answered at once by a `PeerPong`, which therefore follows every reply that was ready."""

    number: int
    object_id: bytes = b""
    """An object of the receiver that the sender waits for."""


class PeerPong(Message, tag=84):
    number: int
    running: bool = False
    """The task that produces that object has been sent to a worker, and is not blocked."""


class PinForever(Message, tag=18):
    """The sender has serialized refs to the receiver's objects out of band, so they are pinned permanently."""

    object_ids: tuple[bytes, ...]


class PeerQuery(msgspec.Struct):
    """Base of the requests that a feature defines and serves (`Peers.serve`). One travels as a `ClientQuery`, with its
    fields by name. A peer refuses a query that it does not serve.
    """

    what: ClassVar[str]


class Barrier(PeerQuery):
    """Answered at once, so the reply follows all that was ready for earlier messages."""

    what = "running"


PeerMessage = (
    PeerHello
    | AddBorrowers
    | BorrowersAdded
    | RemoveBorrowers
    | ReturnsHeld
    | ResolveObjects
    | ObjectResolved
    | PeerPing
    | PeerPong
    | PinForever
    | ObjectsLost
)
