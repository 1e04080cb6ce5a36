"""What drivers and workers say to their node about its object store, and what it answers.

Role: pure data, a part of the union in `messages.py`, which gives these names on.
"""

from __future__ import annotations

import msgspec

from ftray.wire.values import Message

REFUSED, EXISTS, DISK_FULL, IN_FILE = -1, -2, -3, -4
"""In place of the offset of a new object; see `ObjectCreated`."""
NO_COPY, UNREACHABLE = 0, 1
"""Why a pull failed, besides REFUSED and DISK_FULL of the local store: the source has no copy, or did not answer."""


class OpenStore(Message, tag=99):
    """A driver wants to map the store, on a connection for that alone: answered by its descriptor
    (`descriptors.py`)."""


class CreateObject(Message, tag=25):
    request: int
    object_id: bytes
    size: int
    owner: bytes
    attempt: int = 0
    """Which run of its task makes it: a later one's value takes the place of an earlier one's."""
    waited_ms: float = 0.0
    """It was asked for so long ago, and then its file could not be written."""
    owner_node: bytes = b""
    """Where the owner is, if not here."""


class SealObject(Message, tag=26):
    object_id: bytes
    checksum: int = 0
    """Of its file, if it has been written to one."""


class AbortObject(Message, tag=27):
    object_id: bytes
    error: str = ""
    """Why its file could not be written, if that is the reason."""
    disk_full: bool = False


class Whereabouts(msgspec.Struct, array_like=True, gc=False):
    """Of an object whose primary copy is on another node."""

    node_id: bytes
    size: int
    owner: bytes
    owner_node: bytes


class PinObjects(Message, tag=28):
    """Answered once with all of them, when all are sealed here (or known to be missing)."""

    request: int
    object_ids: tuple[bytes, ...]
    elsewhere: dict[int, Whereabouts] = {}
    """By position, where copies can be fetched that are not here."""
    arguments: bool = False
    """They are for a task that is about to run; others for a `get` that waits, which comes first."""


class ReleaseObjects(Message, tag=29):
    object_ids: tuple[bytes, ...]
    pressure: int = 0
    """The number of the `StorePressure` that this answers, if it does."""


class FileDamaged(Message, tag=116):
    """Who has read the file of a spilled object itself has found that it is of no use."""

    object_id: bytes
    why: str


EVERYWHERE = b"*"


class FreeObjects(Message, tag=30):
    """From the owner: the values are not needed any more."""

    object_ids: tuple[bytes, ...]
    nodes: dict[int, bytes] = {}
    """By position, the node with the primary copy, where that is another one; or EVERYWHERE, if there may be copies
    that nobody has told of."""
    attempt: int = -1
    """If it is said: only what this run of the task has made on these nodes. The values of another one stay."""


class ObjectCreated(Message, tag=44):
    """`offset` is REFUSED or, if a full disk is to blame, DISK_FULL, with an `error`; EXISTS when there is nothing to
    write; IN_FILE when there is no room in memory: then the object is to be written to a new file at `path`."""

    request: int
    offset: int
    error: str = ""
    fresh: bool = False
    """Nothing has been written in this part of the arena yet."""
    path: str = ""


class ObjectsPinned(Message, tag=45):
    """In the order asked for: `(offset, size)`, `(-1, 0)` for an object that this node has not, or `(-2, size)` for one
    that is pinned too, but is to be read from its file, since there is no room for it in memory."""

    request: int
    places: tuple[tuple[int, int], ...]
    files: dict[int, tuple[str, int]] = {}
    """By position, path and checksum of what is to be read from a file."""
    lost: dict[int, str] = {}
    """By position, why an object is not here, where there is more to say than that."""
    codes: dict[int, int] = {}
    """By position, why its pull failed; see `NO_COPY`."""


class StorePressure(Message, tag=55):
    """To who holds pins: room is needed. Answered by a `ReleaseObjects` of all that nothing here looks into, which may
    be empty."""

    request: int


class FindCopies(Message, tag=110):
    """From the owner: these can't be read where they were. Answered by `CopiesFound`."""

    request: int
    object_ids: tuple[bytes, ...]
    origins: tuple[bytes, ...] = ()
    """The nodes that had their primary copies."""


class CopiesFound(Message, tag=111):
    """By position, a node that has a copy, which is the primary one from now on."""

    request: int
    nodes: dict[int, bytes]
    unanswered: tuple[bytes, ...] = ()
    """Nodes that are not known to be dead, did not answer, and may have a copy."""
    sizes: dict[int, int] = {}
    """By position, the size of the copy if it is known. One from another attempt of the task may differ."""


class ObjectsMoved(Message, tag=119):
    """To their owner: primary copies have moved off a draining node. Answered by `MoveSeen`. Without a `from_node`,
    a worker stored them and exited, and may not have reported them."""

    from_node: bytes
    to_node: bytes
    object_ids: tuple[bytes, ...]


class MoveSeen(Message, tag=120):
    """To the node that has told."""

    from_node: bytes
    object_ids: tuple[bytes, ...]


class PrefetchObjects(Message, tag=130):
    """These are to be on a node ahead of need. Answered by `ObjectsPrefetched` when it has them, or can't."""

    request: int
    objects: dict[bytes, Whereabouts]
    node_id: bytes


class ObjectsPrefetched(Message, tag=131):
    request: int
    lost: dict[bytes, str] = {}
    """Those that could not be fetched, and why."""
    gone: str = ""
    """Why the node is dead, if it is."""
    unreachable: tuple[bytes, ...] = ()
    """The objects in `lost` whose source did not answer."""


class SpareCopies(Message, tag=140):
    """From their owner: its node is to have copies of these, as far as there is room to spare. Not answered."""

    objects: dict[bytes, Whereabouts]


StoreMessage = (
    CreateObject | SealObject | AbortObject | PinObjects | ReleaseObjects | FreeObjects | ObjectCreated
    | ObjectsPinned | StorePressure | FindCopies | CopiesFound | FileDamaged | OpenStore | ObjectsMoved | MoveSeen
    | PrefetchObjects | ObjectsPrefetched | SpareCopies
)  # fmt: skip
