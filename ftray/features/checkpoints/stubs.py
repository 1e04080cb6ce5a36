"""The small pickle that stands for a large checkpointed value, and reads it when it is unpickled.

Role: data. The object's value in the cluster is the stub, so it is ready without being loaded, and no node's death can
lose it. `large_values.py` reads the file.

Rejected: an object in the store whose lineage loads the file (each first read would search all nodes for a copy).
"""

from __future__ import annotations

import io
import pickle
from typing import Any

import msgspec

from ftray.base.serialization.reductions import PROTOCOL
from ftray.features.checkpoints.formats import Large
from ftray.features.checkpoints.requests import Address, Job

LOADER = "ftray.checkpoints.session", "load_stub"
LOADER_NAME = LOADER[1].encode()
"""This name occurs in every stub's pickle."""
_START = pickle.PROTO + bytes((PROTOCOL,)) + pickle.FRAME
_NAMES = b"".join(pickle.SHORT_BINUNICODE + bytes((len(each),)) + each.encode() + pickle.MEMOIZE for each in LOADER)
_NAMES_AT = len(_START) + 8


class Stub(msgspec.Struct, array_like=True):
    job: Job
    function: str
    large: Large
    class_ids: dict[str, str]
    """The ids of classes in the file, and their replacements."""
    owner: Address | None = None
    """Who can compute the value again."""
    object_id: bytes = b""
    copy_id: bytes = b""
    """The owner's object with the same bytes as the file, if there is one (`store_copies.py`)."""
    copy_node: bytes = b""
    """The node that has the store copy. Only the owner is told."""
    substitute: bytes = b""
    """The owner's object that is read instead of the file: a recomputed value that could not be stored."""

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.Unpickler(io.BytesIO()).find_class(*LOADER), (msgspec.msgpack.encode(self),)

    def payload(self) -> bytes:
        return pickle.dumps(self, PROTOCOL)


def decode_stub(data: bytes) -> Stub:
    return msgspec.msgpack.decode(data, type=Stub)


class _WithoutLoading(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return decode_stub


def is_stub(payload: bytes | bytearray | memoryview) -> bool:
    return payload[_NAMES_AT : _NAMES_AT + len(_NAMES)] == _NAMES and payload[: len(_START)] == _START


def stub_in(payload: bytes) -> Stub | None:
    """The stub that a serialized value is, if it is one."""
    if not is_stub(payload):
        return None
    stub: Stub = _WithoutLoading(io.BytesIO(payload)).load()
    return stub
