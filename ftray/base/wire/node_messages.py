"""Messages between the nodes of a cluster.

Role: pure data, a part of the union in `messages.py`. Two linked nodes dial each other. Each sends requests on its own
link; replies and notifications return on it. A driver or worker sends to another node through its own
(`FromRemoteClient`) and receives the same way (`ToRemoteClient`). These wrap the inner message's header; its payload is
the frame's.
"""

from ftray.base.wire.store_messages import NeededSlices, RemoteLocation
from ftray.base.wire.values import Amounts, Count, Message


class NodeHello(Message, tag=100):
    """The first message on a link between nodes: the sender, and all its drivers and workers with their known leases on
    the receiver. The receiver releases anything that it holds for others.
    """

    node_id: bytes
    leases: dict[bytes, tuple[int, ...]]
    to_node: bytes
    """The intended receiver: another node may have its address by now."""
    to_incarnation: int
    """The incarnation of `to_node`, as the sender knows it."""
    incarnation: int
    """The sender's incarnation."""


class NodeLoad(Message, tag=101):
    """A node's total and available resources. `store_used` is the fraction of its object store that cannot leave
    memory. Sent on connection, on change and periodically.
    """

    total: Amounts
    available: Amounts
    store_used: float = 0.0
    asked: bool = False
    avoided: str = ""
    """Why the node asks for no new work, or ''."""
    awaiting: tuple[tuple[str, str], ...] = ()
    """For status: names of its clients' tasks that wait for the replacement of a lost node, with the reasons."""
    needs_link: bool = True
    """The sender needs its links with the receiver."""
    store_bytes: tuple[int, int] | None = None
    """If `asked`: its object store's capacity and free space."""
    heap_bytes: tuple[Count, Count] | None = None
    """Once it has had tasks with a measured size: its memory for them, now and when those that it runs have ended."""
    acknowledged: int = 0
    """The newest `SequencedMessage` that it has got from the receiver."""


class GetNodeLoad(Message, tag=114):
    """Answered at once by a `NodeLoad`, which follows all earlier messages."""


class CopiesFreed(Message, tag=102):
    """The owner has freed these objects, so their copies can be deleted."""

    owner: bytes
    object_ids: tuple[bytes, ...]
    only_primary: bool = False
    """A move to the receiver has failed. Cached copies stay, there and elsewhere."""
    all_values: bool = False
    """The values of the objects' other attempts are freed too."""


class DropCopies(Message, tag=141):
    """Drops the copies of objects that were freed shortly before the node that tracked their copies died. Primary
    copies stay: they have been reconstructed since.
    """

    object_ids: tuple[bytes, ...]
    needed_slices: NeededSlices = {}
    """Instead: the containers to trim."""


class SequencedMessage(Message, tag=142):
    """A message that is delivered exactly once. It is resent on a new link (`resend_buffer.py`)."""

    number: int
    header: bytes


class ClientDied(Message, tag=103):
    """A driver or worker of the sending node is dead."""

    worker_id: bytes
    has_successor: bool = False
    """A successor replaces it, so its objects stay."""


class CheckOwners(Message, tag=152):
    """To the node of these owners, from a node that stores objects of theirs and may have missed their deaths. Answered
    by a `ClientDied` for each dead one, on the receiver's own link.
    """

    worker_ids: tuple[bytes, ...]


class FromRemoteClient(Message, tag=104):
    worker_id: bytes
    job_id: bytes
    header: bytes


class ToRemoteClient(Message, tag=105):
    worker_id: bytes
    header: bytes


class LeasesEnded(Message, tag=106):
    """To the lease owner's node: these leases have ended with their workers."""

    lease_ids: tuple[int, ...]


class FindObjects(Message, tag=107):
    """Asks whether the receiver has copies of these objects. Answered by `ObjectsFound`."""

    request: int
    object_ids: tuple[bytes, ...]


class ObjectsFound(Message, tag=108):
    """The objects that have a complete copy."""

    request: int
    object_ids: tuple[bytes, ...]
    sizes: tuple[int, ...] = ()
    """The sizes of the objects, in the same order."""


class PromoteCopies(Message, tag=113):
    """Promotes these copies to primary copies."""

    object_ids: tuple[bytes, ...]


class TakeObjects(Message, tag=117):
    """Fetch these objects as primary copies. Answered by one or more `ObjectsTaken`."""

    objects: dict[bytes, RemoteLocation]
    value: int = 0
    """The request's number, which the answer repeats. Its sign gives the purpose (`raylet/objects/mover.py`)."""
    may_refuse: bool = False
    """The sender can do without these copies (`store/intake.py`)."""


class ObjectsTaken(Message, tag=118):
    """Reports the copies that are now primary. `failed` has the reason for each failure."""

    object_ids: tuple[bytes, ...]
    failed: dict[bytes, str] = {}
    value: int = 0


class StartSuccessor(Message, tag=125):
    """The sender is draining: start this process's successor. Payload as in `TransferOwnership`. Answered by
    `SuccessorStarted` once all nodes know the successor's location.
    """

    worker_id: bytes
    job_id: bytes
    generation: Count = 0
    crashed: bool = False
    killed: bool = False
    """`generation`, `crashed` and `killed` have the meanings that they have in `BecomeSuccessor`."""
    moves: Count = 0
    """The value of `SuccessorLocation.moves` before this move."""


class SuccessorStarted(Message, tag=126):
    worker_id: bytes
    moves: Count = 0
    """The field of this name in `SuccessorLocation`. The sender waits for `OwnerReleased`."""


class OwnerReleased(Message, tag=129):
    """The draining node has read `SuccessorStarted`, and will never start that owner again."""

    worker_id: bytes
    moves: int


class SuccessorLocation(Message, tag=127):
    """The successor of a process that exited elsewhere runs on the sending node."""

    worker_id: bytes
    endpoint: str
    moves: Count = 0
    """Rises each time that the owner changes its node, so that a late announcement is recognized."""


class LeaseUnreachable(Message, tag=143):
    """From a node to a local driver or worker: this lease's node is alive but has long been unreachable."""

    lease_id: int


class NodeRemoved(Message, tag=109):
    """From a node to its drivers and workers: another node is dead, with all its processes except those that have
    successors elsewhere.
    """

    node_id: bytes
    why: str
    routine: bool = False
    """The node was drained or had no CPUs, so the driver warns only if it lost something."""
    is_spot: bool = False
    is_requested: bool = False
    """An operator has killed it."""


class PeerStates(Message, tag=150):
    """From a raylet to its drivers and workers: the cluster has other nodes, of which these are suspect."""

    suspects: tuple[bytes, ...]
    incarnations: dict[bytes, int] = {}
    """The incarnations of the live nodes that have rejoined."""
    lifetime_s: float = 0.0
    """How long a node that is not stable is expected to live; 0 if no loss is expected."""
    has_losses: bool = False
    """`lifetime_s` rests on observed losses, not only on labels."""


class AvoidNode(Message, tag=151):
    """From an owner, through its raylet, to a node that fails tasks which succeed elsewhere."""

    node_id: bytes
    reason: str


NodeMessage = (
    NodeHello
    | NodeLoad
    | GetNodeLoad
    | CopiesFreed
    | ClientDied
    | FromRemoteClient
    | ToRemoteClient
    | LeasesEnded
    | FindObjects
    | ObjectsFound
    | PromoteCopies
    | NodeRemoved
    | TakeObjects
    | ObjectsTaken
    | StartSuccessor
    | SuccessorStarted
    | OwnerReleased
    | SuccessorLocation
    | DropCopies
    | SequencedMessage
    | LeaseUnreachable
    | PeerStates
    | AvoidNode
    | CheckOwners
)
