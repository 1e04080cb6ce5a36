"""The structure and display of identifiers.

Role: every id is `bytes` on hot paths and hex for display. Return ids derive from the task id and are the same in every
attempt, because the owner has already handed them out. Ids of puts, child tasks and actors derive from the *attempt*: a
12-byte hash of the task id and attempt number, then a counter. A reference from a failed attempt therefore never shares
an id with an object of the next one.

Stores do not know objects, but their *values*. Each attempt of a task stores its results under ids of its own
(`value_id_of`), so a reader can never get the value of another attempt than the one that its location names.

Rejected: classes for ids (a wrapper costs 60 bytes and 150 ns each, a million times); uuid4 for tasks (not
reproducible); a hash per task (1 us where a concatenation is 0.1 us).
"""

from __future__ import annotations

import builtins
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import ClassVar, NewType, Self

from ftray.base.pickled_names import stable_name

JOB_ID_BYTES = 4
NODE_ID_BYTES = 16
WORKER_ID_BYTES = 16
PREFIX_BYTES = 12
TASK_ID_BYTES = 16
OBJECT_ID_BYTES = 20
ATTEMPT_BYTES = 8

BinaryTaskId = NewType("BinaryTaskId", bytes)
"""The id of a task, an actor call or an actor, for code in which it could be confused with an object id."""

GROUP_ID_BYTES = 16
"""Placement group ids."""

NODE_RESOURCE = "node:"
HEAD_RESOURCE = "node:__internal_head__"

BUNDLE = "bundle"
BUNDLE_PLACES = 1000.0

INDEX0 = bytes(4)
"""Follows a task's id in the id of its first return."""
HANDLE_INDEX = 0xFFFF_FFFD
COMPLETION_INDEX = 0xFFFF_FFFE
"""Return indexes that a stream reserves. `put` uses the next one, and items count from 0."""
PUT_INDEX = b"\xff\xff\xff\xff"
"""The index part of an object made by `put`: no task has that many returns."""

GROUP_READY_SUFFIX = PUT_INDEX * 2
"""Ends the id of a placement group's `ready()`, which is like a `put` except that `cancel` accepts it."""

RETURN_INDEX = tuple(i.to_bytes(4, "little") for i in range(64))
"""The precomputed index parts of the first returns."""

CallKey = NewType("CallKey", bytes)
"""Identifies a call of a durable actor across all its deliveries: the task id of its first submission."""
CallerId = NewType("CallerId", bytes)
"""The worker id of a durable actor's caller, or its actor id if the caller is durable too."""
NO_CALLER = CallerId(b"")


@stable_name
class Id(str):
    """An id in hexadecimal, with the methods of Ray's ids. The nil id is empty.

    `identifier` is the id's bytes or its hexadecimal text. Raises ValueError for other text, TypeError for other types.
    """

    __slots__ = ()
    _BYTES: ClassVar[int] = 16

    def __new__(cls, identifier: str | bytes = "") -> Self:
        if not isinstance(identifier, str | bytes):
            raise TypeError(f"{cls.__name__} takes bytes or hexadecimal text, not {identifier!r:.80}")
        return super().__new__(cls, (identifier if isinstance(identifier, bytes) else from_hex(identifier)).hex())

    @classmethod
    def nil(cls) -> Self:
        """A placeholder that identifies nothing."""
        return cls()

    @classmethod
    def from_hex(cls, hex_id: str | bytes) -> Self:
        """The inverse of `hex`."""
        return cls(from_hex(hex_id))

    @classmethod
    def from_binary(cls, id_bytes: bytes) -> Self:
        """The inverse of `binary`."""
        return cls(id_bytes)

    @classmethod
    def from_random(cls) -> Self:
        """An id that nothing has."""
        from secrets import token_bytes

        return cls(token_bytes(cls._BYTES))

    @classmethod
    def size(cls) -> int:
        """The length of such ids in bytes."""
        return cls._BYTES

    def hex(self) -> str:
        """The id as hexadecimal text."""
        return str(self)

    def binary(self) -> bytes:
        """The id as bytes."""
        return bytes.fromhex(self)

    def is_nil(self) -> bool:
        """True also for Ray's spelling of nil, in which all bits are set."""
        return not self.strip("f")


@stable_name
class JobID(Id):
    __slots__ = ()
    _BYTES = JOB_ID_BYTES

    @classmethod
    def from_int(cls, value: builtins.int) -> Self:
        """The inverse of `int`."""
        return cls(value.to_bytes(JOB_ID_BYTES, "little"))

    def int(self) -> builtins.int:
        """The id as a number."""
        return int.from_bytes(self.binary(), "little")


@stable_name
class NodeID(Id):
    __slots__ = ()


@stable_name
class WorkerID(Id):
    __slots__ = ()


@stable_name
class TaskID(Id):
    __slots__ = ()


@stable_name
class ActorID(Id):
    __slots__ = ()


@stable_name
class PlacementGroupID(Id):
    __slots__ = ()


@stable_name
class FunctionID(Id):
    __slots__ = ()


@stable_name
class ActorClassID(Id):
    __slots__ = ()


UniqueID = Id


def from_hex(text: str | bytes) -> bytes:
    """The bytes of an id that a user gives in hexadecimal. Raises TypeError or ValueError."""
    if not isinstance(text, str | bytes):
        raise TypeError(f"an id in hexadecimal is a string, not {text!r:.80}")
    try:
        return bytes.fromhex(text if isinstance(text, str) else text.decode())
    except ValueError:
        raise ValueError(f"{text!r:.80} is not an id in hexadecimal") from None


def host_of(endpoint: str) -> str:
    """The host at which others reach the node with this endpoint. Loopback for a node that no other can join."""
    return endpoint[4:].rpartition(":")[0].strip("[]") if endpoint.startswith("tcp:") else "127.0.0.1"


def address_resources(endpoint: str, head: bool) -> dict[str, float]:
    """The resources that every node offers so that work can name it: `node:<host>`, and one that marks heads."""
    return {NODE_RESOURCE + host_of(endpoint): 1.0, **({HEAD_RESOURCE: 1.0} if head else {})}


def is_address_resource(name: str, host: str = "") -> bool:
    """Whether a resource of the node at `host` is one of `address_resources`, not a user's such as `node:big`."""
    if not name.startswith(NODE_RESOURCE):
        return False
    return name in (HEAD_RESOURCE, "node:localhost", NODE_RESOURCE + host) or "." in name or name.count(":") > 2


def without_addresses(amounts: Mapping[str, float], host: str = "") -> dict[str, float]:
    """The amounts to list for the node at `host`. With a name for each node, the others would be hard to find."""
    return {name: amount for name, amount in amounts.items() if not is_address_resource(name, host)}


def children_prefix(task_id: bytes, attempt: int) -> bytes:
    """The 12-byte prefix of all tasks, actors and puts created by one attempt of the task `task_id`.

    `attempt` counts from 0; for an actor's constructor it is the incarnation.
    """
    return blake2b(task_id + attempt.to_bytes(8, "little"), digest_size=PREFIX_BYTES).digest()


def driver_prefix(job_id: bytes, worker_id: bytes) -> bytes:
    """The prefix of the ids that a driver's main program creates."""
    return blake2b(job_id + worker_id, digest_size=PREFIX_BYTES, person=b"ftray-driver").digest()


def creator_tag(actor_id: bytes) -> bytes:
    """The 6 bytes that stand for an actor in the ids of the placement groups that it creates."""
    return blake2b(actor_id, digest_size=6, person=b"ftray-group").digest()


def actor_group_id(drawn: bytes, actor_id: bytes, incarnation: int) -> bytes:
    """The id of a placement group that ends when this incarnation of an actor is replaced by the next one: 6 random
    bytes from `drawn`, the actor's tag and the incarnation."""
    return drawn[:6] + creator_tag(actor_id) + incarnation.to_bytes(4, "little")


TASK_TAG = b"a task"


def task_group_id(drawn: bytes) -> bytes:
    """The id of a placement group that ends with its worker, unless the task that creates it has ended before."""
    return drawn[:6] + TASK_TAG + drawn[12:]


def creator_of_group(group_id: bytes) -> tuple[bytes, int]:
    """The tag and incarnation in an `actor_group_id`. The tag of any other group matches no actor."""
    return group_id[6:12], int.from_bytes(group_id[12:], "little")


def group_ready_id(prefix: bytes, counter: int) -> bytes:
    """The object id for one call of a placement group's `ready()`."""
    return children_prefix(prefix, counter) + GROUP_READY_SUFFIX


def return_id(task_id: bytes, index: int) -> bytes:
    """The object id of the `index`-th return (from 0) of a task."""
    return task_id + (RETURN_INDEX[index] if index < 64 else index.to_bytes(4, "little"))


def task_id_of(object_id: bytes) -> BinaryTaskId:
    """The id of the task that returns an object. For an actor's handle, that is the actor's id."""
    return BinaryTaskId(object_id[:TASK_ID_BYTES])


def value_id_of(object_id: bytes, attempt: int) -> bytes:
    """The id under which stores have the value that one attempt has made. For attempt 0 it is the object's own id."""
    return object_id + attempt.to_bytes(ATTEMPT_BYTES, "little") if attempt else object_id


def object_id_of(value_id: bytes) -> bytes:
    return value_id[:OBJECT_ID_BYTES]


def attempt_of(value_id: bytes) -> int:
    return int.from_bytes(value_id[OBJECT_ID_BYTES:], "little")


class LaterValues(dict[bytes, list[bytes]]):
    """An index for a table whose keys are value ids: each object's values that are not those of attempt 0."""

    def add(self, value_id: bytes) -> None:
        if len(value_id) > OBJECT_ID_BYTES:
            value_ids = self.setdefault(object_id_of(value_id), [])
            if value_id not in value_ids:
                value_ids.append(value_id)

    def discard(self, value_id: bytes) -> None:
        value_ids = self.get(object_id_of(value_id), [])
        if value_id in value_ids:
            value_ids.remove(value_id)
            if not value_ids:
                del self[object_id_of(value_id)]

    def all_of(self, object_id: bytes) -> tuple[bytes, ...]:
        """The ids of all values that the table may have of an object."""
        return (object_id, *self.get(object_id, ()))


_indices = list(RETURN_INDEX)
"""Grows to the largest number of returns seen in this process."""


def return_ids(task_id: bytes, count: int) -> list[bytes]:
    """The object ids of the first `count` returns of a task."""
    if count > len(_indices):
        # One assignment, since another thread may be growing the list too.
        _indices[:count] = [index.to_bytes(4, "little") for index in range(count)]
    return [task_id + index for index in _indices[:count]]


def content_hash(data: bytes) -> bytes:
    """The 16-byte id under which a function or class is exported: equal bytes, equal id."""
    return blake2b(data, digest_size=16).digest()


def lease_base(node_id: bytes) -> int:
    """A node's first lease id, chosen so that the ids of different nodes differ."""
    return (int.from_bytes(node_id[:4], "big") >> 1) << 32


def group_resource(name: str, group_id: bytes, index: int | None = None) -> str:
    """The name of a resource inside one bundle of a placement group, or inside any of its bundles."""
    return f"{name}_group_{group_id.hex()}" if index is None else f"{name}_group_{index}_{group_id.hex()}"


def group_of_resource(name: str) -> bytes | None:
    """The placement group in a name from `group_resource`; None for other names."""
    before, inside, rest = name.rpartition("_group_")
    try:
        return bytes.fromhex(rest.rpartition("_")[2]) if inside and before else None
    except ValueError:
        return None


def plain_resource(name: str) -> str:
    """The name of a resource outside placement groups."""
    return name.rpartition("_group_")[0] if group_of_resource(name) else name


def group_among(resources: Iterable[str]) -> bytes | None:
    """The placement group that a request for these resources runs in, if any."""
    for name in resources:
        if "_group_" in name and (group_id := group_of_resource(name)) is not None:
            return group_id
    return None


def bundle_resources(group_id: bytes, index: int, resources: Mapping[str, float]) -> dict[str, float]:
    """The resources of a committed bundle, under its own names and its group's. Includes `bundle` slots for work that
    needs no resources but must run in it.
    """
    offered: dict[str, float] = {}
    for name, amount in (*resources.items(), (BUNDLE, BUNDLE_PLACES)):
        if amount:
            offered[group_resource(name, group_id, index)] = amount
            offered[group_resource(name, group_id)] = amount
    return offered


def short(identifier: bytes) -> str:
    """An id for messages: the first 12 hex digits."""
    return identifier.hex()[:12]


def short_object(identifier: bytes | str) -> str:
    """An object or task id for messages. The part that distinguishes it from its siblings is shown in full."""
    text = identifier if isinstance(identifier, str) else identifier.hex()
    return f"{text[:6]}..{text[2 * PREFIX_BYTES : 2 * OBJECT_ID_BYTES]}"
