"""The building blocks of messages: values, references and the actor creation spec.

Role: pure data. Import these names from `messages.py`, which re-exports them.

Rule: a field whose range matters says so in its type. The decoder then refuses a wrong value, which closes the sender's
link before a handler has changed anything, and costs no Python call.
"""

from typing import Annotated, NewType

import msgspec

Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
"""A size, position or serial number. Adding to it leaves an integer that can be encoded."""
Digest = Annotated[int, msgspec.Meta(ge=0)]
"""A hash of a serialized value (`serialization/digests.py`); 0 if none was computed."""
UNCOMPARED = 1
"""The digest of a value whose bytes are expected to differ in each attempt, such as an item of Ray Data."""
PARTIAL_MAX = 1 << 32
"""A digest up to this one leaves out its value's references. It can prove a difference, but no equality."""
Milliseconds = Annotated[float, msgspec.Meta(ge=0)]
Amounts = dict[str, Annotated[float, msgspec.Meta(ge=-(2.0**62), le=2.0**62)]]
"""A node's resources. Free ones may be negative."""


class Message(msgspec.Struct, array_like=True, gc=False):
    """Base of all messages."""


ValueKind = NewType("ValueKind", int)
"""How a value is sent. A process's local state of an object is another type, `ownership.objects.ObjectState`."""
INLINE = ValueKind(0)
"""The value's bytes are in the payload."""
IN_STORE = ValueKind(1)
"""The value is in the arena of the node `node_id`."""
ERROR = ValueKind(2)
"""The payload is a packed exception (`serialization/errors.py`)."""
MISSING = ValueKind(3)
"""The owner does not know the object (freed)."""
SLICE = ValueKind(4)
"""In a task's reply: the value is in the container that is its last return (`store/containers.py`)."""


class Ref(Message, omit_defaults=True):
    """A reference inside a value or an argument: the object, its owner and the owner's endpoint."""

    object_id: bytes
    owner: bytes
    endpoint: str
    value: bytes = b""
    """In a reply: the small value, which the receiver keeps for a successor of the owner."""


class Envelope(Message):
    """A stored result without its *bulk*, which is its large buffers and the middle of a long pickle. With an equal
    bulk from another attempt it gives that result again."""

    digest: Digest
    head: bytes
    middle_bytes: Count
    middle_hash: Digest
    tail: bytes
    """The pickle is `head`, the middle and `tail`."""
    buffers: tuple[bytes | int, ...]
    """Each small buffer, and the hash of each large one."""
    inner_ids: tuple[bytes, ...]
    """The objects that the pickle refers to."""


class Value(Message, omit_defaults=True):
    """A return value, dependency or owner's reply. It takes `size` bytes of the payload unless it is in the store."""

    kind: ValueKind
    size: Count
    node_id: bytes = b""
    refs: tuple[Ref, ...] = ()
    attempt: Count = 0
    """The attempt in the id of a stored value (`ids.value_id_of`)."""
    digest: Digest = 0
    envelope: Envelope | None = None
    is_restored: bool = False
    """Whether the worker has stored the value of an envelope instead of its own, which differs."""


class Dependency(Message, omit_defaults=True):
    """A top-level argument that was a reference: at `position` (or keyword), with its value."""

    position: int | str
    object_id: bytes
    owner: bytes
    endpoint: str
    value: Value
    container: Value | None = None
    """If the value is a pointer into this object (`serialization/pointers.py`): where that is stored."""


class ActorCreation(msgspec.Struct, array_like=True):
    """The creation spec of an actor. The GCS stores it as opaque bytes, and the actor's worker unpacks it."""

    task_id: bytes
    class_id: bytes
    class_name: str
    args: bytes
    deps: tuple[Dependency, ...]
    inline: tuple[bytes, ...]
    max_concurrency: int
    max_task_retries: int
    asynchronous: str
    """'' for a plain class, 'asyncio' or 'trio' when it has coroutine methods."""
    owner: bytes
    owner_endpoint: str
    max_restarts: int = 0
    name: str = ""
    concurrency_groups: dict[str, int] = {}
    out_of_order: bool = False
    """Calls may start before earlier ones whose arguments are not ready."""
    environment: str = ""
    place: bytes = b""
    """The field of this name in `PushTask`."""
    durable: bool = False
    checkpoint_every: int = 0
    adopted: bool = False
    """`owner` counts its handles, but the GCS has another owner for it (`api/calls/adoption.py`)."""
    ends_with_node: bool = False
    """Unused. It keeps the place of the next field in stored actors."""
    max_idempotency_keys: int = 0
    """0 selects the default."""
    directory: str = ""
    """The field of this name in `PushTask`."""
    ancestry: bytes = b""
    """That of the creator (`ancestry.py`), unless the actor outlives it."""
    settings: bytes = b""
    """The field of this name in `PushTask`."""
