"""The messages between a client and its proxy, and their frames in the stream.

Role: pure. Both ends have the same version of ftray, so these may change with any release. The proxy handles a client's
messages in order. That is why a client need not hold a task's arguments: its `Release` follows its `Submit`.
"""

from __future__ import annotations

import enum
from mmap import ACCESS_COPY, mmap
from struct import Struct as Layout
from typing import Any

import msgspec
from msgspec import Struct

from ftray.base.config import Config
from ftray.base.wire.messages import LogLines
from ftray.base.wire.placement import Where
from ftray.base.wire.task_messages import TaskOptions
from ftray.exceptions import ProtocolError

type Payload = bytes | memoryview
PREFIX = Layout("<IQ")
"""The lengths of a frame's message and payload."""
MAPPED_BYTES_MIN = 256 << 10
"""A payload of this size gets memory of its own, which is aligned for arrays and is only taken as it fills."""
IDS_MAX = 10_000
"""Longer lists of ids are split into several messages."""
TEMPLATES_MAX = 1_024


class Message(Struct, array_like=True, gc=False):
    """The base of all messages."""


# --- from the client --------------------------------------------------------------------------------------------------


class SchedulingClass(Struct, array_like=True):
    """The fields of a `ClassQueue` that the API sets."""

    class_id: int
    resources: dict[str, float]
    retriable: bool
    environment: str
    spread: bool
    where: Where | None
    group: bytes
    want_max: int
    workers_max: int
    lists_workers: bool
    shares_leases: bool | None
    """None for a class that has no siblings."""


class Callee(Struct, array_like=True):
    """The fields of an `ActorCalls` that a handle sets."""

    actor_id: bytes
    class_name: str
    out_of_order: bool
    pending_max: int
    inflight_max: int
    is_durable: bool


class Template(Message, tag=1):
    """What the calls of one function or method with the same options share. It replaces the one in its `slot`."""

    slot: int
    function_id: bytes
    variant: int
    """Tasks of one function with the same variant share their estimates of time and memory."""
    own_name: str
    name: str
    method: str
    options: TaskOptions
    num_returns: int
    retries: int
    node_retries: int | None
    solo: bool
    slices: int
    first_site: str
    scheduling: SchedulingClass | None
    callee: Callee | None


class Submit(Message, tag=2):
    """Payload: the arguments. The client holds the returns. With a `request` it waits for a `Reply`."""

    slot: int
    task_id: bytes
    pinned_ids: tuple[bytes, ...]
    deps: tuple[tuple[int | str, bytes], ...]
    idempotency_key: str
    request: int


class Put(Message, tag=3):
    """Payload: the value. Without a `request`, a failure becomes the object's error."""

    object_id: bytes
    inner_ids: list[bytes]
    request: int


class Export(Message, tag=4):
    """Payload: a function or class. If it is `droppable`, a `DropCode` follows when the client has no use for it."""

    function_id: bytes
    name: str
    droppable: bool


class DropCode(Message, tag=5):
    """Undoes one `Export` of each function, and clears all templates."""

    function_ids: list[bytes]


class Hold(Message, tag=6):
    """The client has found a reference in the value of `outer_id`, or out of band."""

    object_id: bytes
    owner: bytes
    endpoint: str
    outer_id: bytes | None


class Release(Message, tag=7):
    object_ids: list[bytes]


class Await(Message, tag=8):
    """The client waits for these objects. If it `reads` them, their values are sent whatever their size."""

    object_ids: list[bytes]
    reads: bool


class Fetch(Message, tag=9):
    """Asks for the value of an object that was reported as `Stored`."""

    object_id: bytes


class ItemsRead(Message, tag=10):
    task_id: bytes
    count: int


class Mode(enum.IntEnum):
    """How the proxy runs the function of a `Call`."""

    IN_ORDER = 0
    """Before the next message, and without a reply. If it returns a reference, the client holds that."""
    CALLBACK = 1
    """Before the next message, under the runtime's lock. Its last argument is a callback for the result."""
    IN_THREAD = 2
    """In a thread, since it may block. The references in its result are held until `Loaded`."""


class Call(Message, tag=11):
    """Payload: one of ftray's own functions and its arguments, pickled."""

    mode: Mode
    request: int = 0


class Loaded(Message, tag=12):
    request: int


class Leave(Message, tag=13):
    """The program has called `shutdown`."""


# --- from the proxy ---------------------------------------------------------------------------------------------------


class Opened(Message, tag=20):
    """The proxy's identity, which the client adopts. `node` is the description of its node."""

    worker_id: bytes
    endpoint: str
    job_id: bytes
    namespace: str
    config: Config
    node: dict[str, Any]


class Resolved(Message, tag=21):
    """Payload: the small value or the error of an object that has become ready."""

    object_id: bytes
    is_error: bool
    mean_us: float
    """The mean run time of its function, by which an executor paces itself; negative if that is unknown."""


class Stored(Message, tag=22):
    """An object has become ready, and its value stays on the cluster. If it `is_coming`, a `Fetched` follows."""

    object_id: bytes
    size_bytes: int
    is_coming: bool
    mean_us: float


class Fetched(Message, tag=23):
    """Payload: the value of a stored object, or the error of reading it."""

    object_id: bytes
    is_error: bool


class Items(Message, tag=24):
    """A generator has yielded items of these sizes, from the index `first` on. The client holds them."""

    task_id: bytes
    first: int
    sizes: list[int]
    is_over: bool


class Reply(Message, tag=25):
    """Payload: the result of a request, or its error."""

    request: int
    is_error: bool = False
    has_references: bool = False


class Output(Message, tag=26):
    lines: LogLines


class Logged(Message, tag=27):
    """A record of one of ftray's loggers in the proxy."""

    logger: str
    level: int
    text: str


class Ended(Message, tag=28):
    """The last message. If the proxy could not join its cluster, the payload is that error."""

    reason: str


class Rotated(Message, tag=29):
    """The cluster has a new token. The record (`gcs/token_steps.py`) has it encrypted with the client's last one."""

    record: bytes


type FromClient = (
    Template | Submit | Put | Export | DropCode | Hold | Release | Await | Fetch | ItemsRead | Call | Loaded | Leave
)
type FromProxy = Opened | Resolved | Stored | Fetched | Items | Reply | Output | Logged | Ended | Rotated
type Frame = tuple[Any, Payload]

_encode = msgspec.msgpack.Encoder().encode


def frame_start(message: Message, payload_bytes: int) -> bytes:
    """The frame up to its payload."""
    encoded = _encode(message)
    return PREFIX.pack(len(encoded), payload_bytes) + encoded


def value_bytes_max(config: Config) -> int:
    """The size of the largest value that a client may send. Its proxy holds all of it for a moment."""
    return config.client_memory_bytes_max // 2


class FrameReader:
    """Splits a stream into the messages of one direction."""

    def __init__(self, messages: Any, part_bytes_max: int) -> None:
        self.complete_bytes = 0
        """The size of all frames that `feed` has returned."""
        self._decode = msgspec.msgpack.Decoder(messages).decode
        self._part_bytes_max = part_bytes_max
        self._buffer = bytearray()
        self._large: tuple[Any, memoryview] | None = None
        self._filled = 0

    def feed(self, data: memoryview) -> list[Frame]:
        """Returns the frames that these bytes complete. Raises ProtocolError, or OSError if memory runs out."""
        frames: list[Frame] = []
        while data:
            data = self._split(data, frames) if self._large is None else self._fill(self._large, data, frames)
        return frames

    def _fill(self, large: tuple[Any, memoryview], data: memoryview, frames: list[Frame]) -> memoryview:
        message, payload = large
        count = min(len(data), len(payload) - self._filled)
        payload[self._filled : self._filled + count] = data[:count]
        self._filled += count
        if self._filled == len(payload):
            frames.append((message, payload.toreadonly()))
            self.complete_bytes += len(payload)
            self._large = None
        return data[count:]

    def _split(self, data: memoryview, frames: list[Frame]) -> memoryview:
        """Reads up to the start of a large payload, and returns the rest."""
        buffer = self._buffer
        buffer += data
        position = 0
        while self._large is None and len(buffer) - position >= PREFIX.size:
            message_bytes, payload_bytes = PREFIX.unpack_from(buffer, position)
            if (size := max(message_bytes, payload_bytes)) > self._part_bytes_max:
                raise ProtocolError(f"a message has {size:,} bytes, over the limit of {self._part_bytes_max:,}")
            is_large = payload_bytes >= MAPPED_BYTES_MIN
            body = position + PREFIX.size + message_bytes
            end = body if is_large else body + payload_bytes
            if end > len(buffer):
                break
            try:
                message = self._decode(buffer[position + PREFIX.size : body])
            except Exception as error:  # Besides msgspec's errors there are invalid UTF-8 and excessive nesting.
                raise ProtocolError(f"a message cannot be decoded: {error}") from None
            if is_large:
                self._large = message, memoryview(mmap(-1, payload_bytes, access=ACCESS_COPY))
                self._filled = 0
            else:
                frames.append((message, bytes(buffer[body:end])))
            position = end
        self.complete_bytes += position
        del buffer[:position]
        if self._large is None:
            return memoryview(b"")
        self._buffer = bytearray()
        return memoryview(buffer)
