"""What the nodes of a cluster say to each other.

Role: pure data, a part of the union in `messages.py`. Each node dials each other one, and asks on its own link; answers
and news come back on it. What a driver or worker has to say to another node goes by way of its own (`ClientSays`), and
so does what it is told (`ClientTold`): the header of the message is inside, its payload is that of the frame.
"""

from __future__ import annotations

from ftray.wire.store_messages import Whereabouts
from ftray.wire.values import Message


class NodeHello(Message, tag=100):
    """The first message on a link between nodes: who asks, and all drivers and workers there, with the leases that each
    knows to have here. What the other node holds for any others is over."""

    node_id: bytes
    leases: dict[bytes, tuple[int, ...]]
    to_node: bytes = b""
    """Who is meant: another node may have its address by now."""


class NodeLoad(Message, tag=101):
    """What the answering node has, and what of it is free; `store_used` is the share of its object store that can't
    leave memory. Said at the beginning, when it changes, and from time to time."""

    total: dict[str, float]
    available: dict[str, float]
    store_used: float = 0.0
    asked: bool = False
    avoided: str | None = None
    """Why the node asks for no new work, or ''. None from releases that do not know `AvoidNode`."""
    awaiting: tuple[tuple[str, str], ...] = ()
    """For status: names of its clients' tasks that wait for the replacement of a lost node, with the reasons."""


class AskLoad(Message, tag=114):
    """Answered at once by a `NodeLoad`, after all that was said before."""


class CopiesFreed(Message, tag=102):
    """The owner of these objects has freed them: copies are of no use any more."""

    owner: bytes
    object_ids: tuple[bytes, ...]
    attempt: int = -1
    """As in `FreeObjects`."""


class DropCopies(Message, tag=141):
    """These were freed, and the node that knew who has copies died soon after. Primary ones stay: they have been made
    again since."""

    object_ids: tuple[bytes, ...]


class Numbered(Message, tag=142):
    """A message that must arrive, once: it is said again on a new link (`recent.py`)."""

    number: int
    header: bytes


class ClientGone(Message, tag=103):
    """A driver or worker of the asking node is dead."""

    worker_id: bytes
    heir: bool = False
    """Another process goes on in its place: what it owns stays."""


class ClientSays(Message, tag=104):
    worker_id: bytes
    job_id: bytes
    header: bytes


class ClientTold(Message, tag=105):
    worker_id: bytes
    header: bytes


class LeasesOver(Message, tag=106):
    """To the node of their owner: these leases have ended with their workers."""

    lease_ids: tuple[int, ...]


class FindObjects(Message, tag=107):
    """Has the other node copies of these? Answered by `ObjectsFound`."""

    request: int
    object_ids: tuple[bytes, ...]


class ObjectsFound(Message, tag=108):
    """Those that are there, whole."""

    request: int
    object_ids: tuple[bytes, ...]
    sizes: tuple[int, ...] = ()
    """In the same order. Empty from the previous release."""


class KeepCopies(Message, tag=113):
    """These copies are the primary ones from now on."""

    object_ids: tuple[bytes, ...]


class TakeObjects(Message, tag=117):
    """The asking node is to end: fetch these, and have the primary copies from now on. Answered by `ObjectsTaken`, in
    any number of parts."""

    objects: dict[bytes, Whereabouts]


class ObjectsTaken(Message, tag=118):
    """These copies are the primary ones now; or why not, by object."""

    object_ids: tuple[bytes, ...]
    failed: dict[bytes, str] = {}


class HostOwner(Message, tag=125):
    """The asking node is to end: start the heir of this process. Payload as of `Bequeath`. Answered by `OwnerHosted`,
    when all nodes know where that is."""

    worker_id: bytes
    job_id: bytes


class OwnerHosted(Message, tag=126):
    worker_id: bytes


class OwnerHere(Message, tag=127):
    """The heir of a process that has ended elsewhere is on the asking node."""

    worker_id: bytes
    endpoint: str


class LeaseCutOff(Message, tag=143):
    """From a node to a driver or worker of its own: the node of this lease lives, and has long been out of reach."""

    lease_id: int


class NodeGone(Message, tag=109):
    """From a node to its own drivers and workers: another node is dead, and with it all processes there, but for those
    whose heirs are elsewhere by now."""

    node_id: bytes
    why: str
    heirs: dict[bytes, str] = {}
    """Their endpoints."""
    routine: bool = False
    """It was drained or had no CPUs, so the driver warns only if it lost something."""


class PeerStates(Message, tag=150):
    """From a raylet to its drivers and workers: the cluster has other nodes, of which these are suspect."""

    suspects: tuple[bytes, ...]


class AvoidNode(Message, tag=151):
    """From an owner, by way of its raylet, to a node: it fails tasks that succeed elsewhere."""

    node_id: bytes
    reason: str


NodeMessage = (
    NodeHello | NodeLoad | AskLoad | CopiesFreed | ClientGone | ClientSays | ClientTold | LeasesOver | FindObjects
    | ObjectsFound | KeepCopies | NodeGone | TakeObjects | ObjectsTaken | HostOwner | OwnerHosted
    | OwnerHere | DropCopies | Numbered | LeaseCutOff | PeerStates | AvoidNode
)  # fmt: skip
