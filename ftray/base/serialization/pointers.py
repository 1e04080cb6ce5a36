"""A *pointer*: the small value that an owner keeps for a return whose data is a slice of a container.

Role: pure in effect. It is a pickle of `deserialize(get(container)[index])`, so any code that loads it gets the right
value, and the reference inside keeps the container. The runtime recognises it, and reads only the slice
(`store/containers.py`). Pointers are stored in durable actors' logs, so the names in them must stay importable.
"""

from __future__ import annotations

from functools import lru_cache
from struct import Struct
from typing import Final, NamedTuple

from ftray.base.ids import OBJECT_ID_BYTES

START: Final = (
    b"\x80\x04cftray.serialization.codec\ndeserialize\nc_operator\ngetitem\ncftray\nget\n"
    b"cftray.worker.pickler\nload_ref\nC" + bytes([OBJECT_ID_BYTES])
)
HEADS_MAX: Final = 2_048
"""Each reader of a shuffle needs a pointer into each container, so their heads are cached."""
_OWNER_AT: Final = len(START) + OBJECT_ID_BYTES + 2
_TAIL = Struct("<cI5sI2s")
_PLACE = Struct("<xI5xI2x")
"""The index and the size in `_TAIL`."""
_CONTAINER = Struct(f"{len(START)}x{OBJECT_ID_BYTES}s")


class Slice(NamedTuple):
    container_id: bytes
    index: int  # type: ignore[assignment]
    size: int


@lru_cache(maxsize=HEADS_MAX)
def head_of(container_id: bytes, owner: bytes, endpoint: str) -> bytes:
    """What all pointers into one container begin with."""
    text = endpoint.encode()
    fields = container_id, b"C", bytes([len(owner)]), owner, b"X", len(text).to_bytes(4, "little"), text
    return b"".join((START, *fields, b"\x87R\x85R"))


def pointer(head: bytes, index: int, size: int) -> bytes:
    return head + _TAIL.pack(b"J", index, b"\x86R\x85RJ", size, b"0.")


def is_pointer(data: bytes | bytearray | memoryview) -> bool:
    return data[: len(START)] == START


def slice_in(data: bytes | bytearray | memoryview) -> Slice:
    return Slice._make(_CONTAINER.unpack_from(data) + place_in(data))


def place_in(data: bytes | bytearray | memoryview) -> tuple[int, int]:
    """The slice's index and size."""
    return _PLACE.unpack_from(data, -_PLACE.size)


def owner_in(data: bytes | bytearray | memoryview) -> tuple[bytes, str]:
    """The container's owner, and its endpoint."""
    end = _OWNER_AT + data[_OWNER_AT - 1]
    return bytes(data[_OWNER_AT:end]), bytes(data[end + 5 : -_TAIL.size - 4]).decode()
