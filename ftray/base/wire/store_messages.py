"""Messages between drivers or workers and their node about its object store.

Role: pure data, a part of the union in `messages.py`, which re-exports these names. An `object_id` in these
messages is the id of one value of an object (`ids.value_id_of`).
"""

import msgspec

from ftray.base.wire.values import Count, Message, Milliseconds

REFUSED, EXISTS, DISK_FULL, IN_FILE = -1, -2, -3, -4
"""In place of the offset of a new object; see `ObjectCreated`."""
NO_COPY, UNREACHABLE = 0, 1
"""Why a pull failed, besides REFUSED and DISK_FULL of the local store: the source has no copy, or did not answer."""
NO_SLICE = 2
"""A container is there, but lacks a slice."""
SLICE_TRIMMED = "this return value had been freed, and only a rerun of its task can make it again"
"""The reason that a reader reports for a slice which was trimmed from its container. The owner compares the text."""
NeededSlices = dict[bytes, tuple[Count, ...]]
"""By container: the indexes of the slices that are still needed."""
SLICES_BYTES_MAX, SLICES_MAX = 4 << 20, 4096
"""A `ReadSlices` ends with the slice that reaches one of these."""


class OpenStore(Message, tag=99):
    """A driver requests the store's descriptor, on a dedicated connection (`descriptors.py`)."""


class CreateObject(Message, tag=25):
    request: int
    object_id: bytes
    size: Count
    owner: bytes
    waited_ms: Milliseconds = 0.0
    """Time since the first request, if writing its file then failed."""
    owner_node: bytes = b""
    """The owner's node, if it is another one."""
    more: Count = 0
    """Asks for a loan of space for so many more objects of this size (`store/ledger.py`)."""


class SealObject(Message, tag=26):
    object_id: bytes
    checksum: int = 0
    """The checksum of its file, if it was written to one."""


class AbortObject(Message, tag=27):
    object_id: bytes
    error: str = ""
    """Why its file could not be written, if that is the reason."""
    disk_full: bool = False


class ResultsAbandoned(Message, tag=255):
    """The worker has stored these results, but no reply will report them."""

    object_ids: tuple[bytes, ...]


class RemoteLocation(msgspec.Struct, array_like=True, gc=False):
    """The location of an object whose primary copy is on another node."""

    node_id: bytes
    size: Count
    owner: bytes
    owner_node: bytes


class PinObjects(Message, tag=28):
    """Answered once, when all objects are sealed here or known to be missing."""

    request: int
    object_ids: tuple[bytes, ...]
    elsewhere: dict[int, RemoteLocation] = {}
    """By position, the locations of remote objects."""
    arguments: bool = False
    """The objects are the arguments of a task about to run. Pins for a blocked `get` have priority."""
    ahead: tuple[bytes, ...] = ()
    """Arguments of queued tasks, to be pinned as well if that is cheap."""
    in_place: bool = False
    """The client reads only parts, so spilled objects stay in their files."""


class ReadSlices(Message, tag=253):
    """Reads slices of containers on another node, by their indexes. Answered by `SlicesRead`."""

    request: int
    node_id: bytes
    wanted: dict[bytes, tuple[Count, ...]]


class SlicesRead(Message, tag=254):
    """Payload: the slices in the order of the request, unless a container is `lost`."""

    request: int
    sizes: tuple[Count, ...] = ()
    lost: dict[bytes, str] = {}
    code: int = NO_COPY
    """Why the slices are lost."""


class ReleaseObjects(Message, tag=29):
    object_ids: tuple[bytes, ...]
    pressure: int = 0
    """The number of the `StorePressure` that this answers, if it does."""
    loan: int = 0
    """The number of a loan that ends."""


class FileDamaged(Message, tag=116):
    """A client that read a spilled object's file directly found it unusable."""

    object_id: bytes
    why: str


EVERYWHERE = b"*"


class FreeObjects(Message, tag=30):
    """From the owner: the values are not needed any more."""

    object_ids: tuple[bytes, ...]
    nodes: dict[int, bytes] = {}
    """By position, the primary copy's node if it is remote. EVERYWHERE frees all values of the object on all nodes."""
    needed_slices: dict[bytes, NeededSlices] = {}
    """By node: the containers to trim there."""


class LoanTerms(msgspec.Struct, array_like=True, gc=False):
    """A range of the arena, beginning with its ledger. Nothing has been written from offset `fresh_from` on."""

    number: int
    offset: int
    size: Count
    fresh_from: int


class ObjectCreated(Message, tag=44):
    """`offset` is REFUSED or DISK_FULL, with an `error`; EXISTS if there is nothing to write; IN_FILE if memory is full
    and the client must write the object to a new file at `path`.
    """

    request: int
    offset: int
    error: str = ""
    fresh: bool = False
    """Nothing has been written in this part of the arena yet."""
    path: str = ""
    loan: LoanTerms | None = None
    used_share: float = 1.0
    """How full the store is, without the copies that it can evict."""


class ObjectsPinned(Message, tag=45):
    """In request order: `(offset, size)`; `(-1, 0)` for an object that is not on this node; or `(-2, size)` for one
    that is pinned but must be read from its file because memory is full.
    """

    request: int
    places: tuple[tuple[int, int], ...]
    files: dict[int, tuple[str, int]] = {}
    """By position, the path and checksum of objects to read from files."""
    lost: dict[int, str] = {}
    """By position, why an object is missing, if that is known."""
    codes: dict[int, int] = {}
    """By position, why its pull failed; see `NO_COPY`."""
    ahead: dict[bytes, tuple[int, int]] = {}
    """Offset and size of those of `PinObjects.ahead` that are pinned."""


class StorePressure(Message, tag=55):
    """To clients with pins: the store needs space. Answered by a possibly empty `ReleaseObjects` of all unused pins."""

    request: int


class TasksThrottled(Message, tag=252):
    """From an owner, for status: the functions whose tasks it holds back (`tasks/backpressure.py`)."""

    names: tuple[str, ...]


class FindCopies(Message, tag=110):
    """From the owner: these objects cannot be read at their known location. Answered by `CopiesFound`."""

    request: int
    object_ids: tuple[bytes, ...]
    origins: tuple[bytes, ...] = ()
    """The nodes that had their primary copies."""


class CopiesFound(Message, tag=111):
    """By position, a node with a copy, which becomes the primary copy."""

    request: int
    nodes: dict[int, bytes]
    unanswered: tuple[bytes, ...] = ()
    """Nodes that are not known to be dead, did not answer, and may have a copy."""
    sizes: dict[int, int] = {}
    """By position, the size of the copy. That of a container depends on how far it is trimmed."""


class ObjectsMoved(Message, tag=119):
    """To their owner: primary copies have moved off a draining node. Answered by `ObjectsMovedAck`. Without a
    `from_node`, a worker stored or moved them there, and may never report them."""

    from_node: bytes
    to_node: bytes
    object_ids: tuple[bytes, ...]
    trimmed: dict[bytes, Count] = {}
    """The new sizes of containers that `to_node` has trimmed."""


class ObjectsMovedAck(Message, tag=120):
    from_node: bytes
    object_ids: tuple[bytes, ...]


class PrefetchObjects(Message, tag=130):
    """Prefetches objects to a node. Answered by `ObjectsPrefetched` on completion or failure."""

    request: int
    objects: dict[bytes, RemoteLocation]
    node_id: bytes


class ObjectsPrefetched(Message, tag=131):
    request: int
    lost: dict[bytes, str] = {}
    """The objects that could not be fetched, with reasons."""
    gone: str = ""
    """Why the node is dead, if it is."""
    unreachable: tuple[bytes, ...] = ()
    """The objects in `lost` whose source did not answer."""


class ReplicateObjects(Message, tag=140):
    """From the owner: keep copies of these objects on its node, if there is spare space. No reply."""

    objects: dict[bytes, RemoteLocation]


class KeepCopies(Message, tag=210):
    """From the owner: keep `count` pinned copies of an object, which is on `nodes`. Answered by `CopiesKept`."""

    request: int
    object_id: bytes
    size: Count
    count: Count
    nodes: tuple[bytes, ...]
    wait_ms: Milliseconds
    """How long the answer may wait for nodes that are unreachable or refuse."""
    is_new: bool = False
    """The value has just been written, so no copy that is known under its id counts."""
    verify: bool = False
    """Some of the known copies may be gone."""
    drained_from: bytes = b""
    """A draining node that has given its copy to `nodes`."""


class CopiesKept(Message, tag=211):
    """Where an object's copies are. It is sent again when that changes, with the number of the latest request."""

    object_id: bytes
    request: int
    nodes: tuple[bytes, ...]
    settled: bool
    """The copies exist, or there is no point in waiting for them."""
    missing: str
    """Why there are too few, if there are."""
    is_safe: bool = False
    """One of them is on a stable node."""
    timed_out: bool = False
    """The wait has ended by its deadline, while other nodes might still take a copy."""


class CountNodes(Message, tag=212):
    """Asks how many nodes can take copies. Answered by `NodesCounted`."""

    request: int


class NodesCounted(Message, tag=213):
    request: int
    count: Count


class MoveResult(Message, tag=250):
    """From a durable actor: give a result that it has stored here to its owner's node. Answered by `ResultMoved`."""

    request: int
    object_id: bytes
    size: Count
    owner: bytes
    node_id: bytes


class ResultMoved(Message, tag=251):
    request: int
    moved: bool


StoreMessage = (
    CreateObject
    | SealObject
    | AbortObject
    | PinObjects
    | ReleaseObjects
    | FreeObjects
    | ObjectCreated
    | ObjectsPinned
    | StorePressure
    | FindCopies
    | CopiesFound
    | FileDamaged
    | OpenStore
    | ObjectsMoved
    | ObjectsMovedAck
    | ResultsAbandoned
    | PrefetchObjects
    | ObjectsPrefetched
    | ReplicateObjects
    | KeepCopies
    | CopiesKept
    | CountNodes
    | NodesCounted
    | MoveResult
    | ResultMoved
    | TasksThrottled
    | ReadSlices
    | SlicesRead
)
