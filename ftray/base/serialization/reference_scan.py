"""Finds the references in a serialized value without building the value.

Role: pickling shell. Every class and function in the pickle is replaced by one that does nothing, so no module is
imported and no user code runs. The scan is therefore safe under the runtime's lock.

Rejected: listing the references in each call's header (all calls would pay for what only a crash needs); `pickletools`
(it takes a microsecond for each opcode).
"""

from __future__ import annotations

import contextlib
from io import BytesIO
from typing import Any

from ftray.base.inert_pickles import Inert, InertUnpickler
from ftray.base.serialization.codec import deserialize, load_ref
from ftray.exceptions import SerializationError

Found = list[tuple[bytes, bytes, str]]
"""The id, the owner and the owner's endpoint of each reference."""


class _Scanner(InertUnpickler):
    found: Found

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == (load_ref.__module__, load_ref.__name__):
            return self._note
        return super().find_class(module, name)

    def _note(self, object_id: object, owner: object, endpoint: object) -> type:
        if isinstance(object_id, bytes) and isinstance(owner, bytes) and isinstance(endpoint, str):
            self.found.append((object_id, owner, endpoint))
        return Inert


def references_in(data: bytes | bytearray) -> Found:
    """The references in a packed value, and in pickles that it has as bytes. Damaged data ends the search."""
    found: Found = []
    left = [data]

    def scan(pickled: bytes, buffers: Any = None) -> None:
        scanner = _Scanner(BytesIO(pickled), buffers=buffers)
        scanner.found = found
        scanner.load()
        memo: dict[int, Any] = scanner.memo.copy()
        left.extend(x for x in memo.values() if isinstance(x, bytes))

    while left:
        if b"load_ref" in (packed := left.pop()):
            with contextlib.suppress(SerializationError):
                deserialize(packed, load=scan)
    return found
