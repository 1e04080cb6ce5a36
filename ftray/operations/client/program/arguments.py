"""Uploads a large argument once, although a program passes it by value to many calls.

Role: shell. A driver compares an argument with the stored one (`owner/shell/objects/repeats.py`). A client has no store
to look into, so it compares hashes, which are much faster than its connection. It does not know when calls end either,
so it holds each of the latest arguments for a moment after its last use.
"""

from __future__ import annotations

from typing import Any

from ftray.base.serialization.codec import Serialized
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.objects.repeats import RepeatedArguments

KEPT_MS = 1_000.0
KEPT_MAX = 8


class ClientArguments(RepeatedArguments):
    def __init__(self, objects: ObjectAccess) -> None:
        super().__init__(objects)
        self._kept: dict[bytes, ObjectRef[Any]] = {}
        """The arguments by hash, from the least to the most recently used."""
        self._uploads = 0
        self._used_ms = 0.0

    def put(self, value: Serialized) -> bytes:
        runtime = self._runtime
        if value.refs or not runtime.config.share_arguments:
            return self._objects.put(value)
        runtime.check_entry()
        with runtime.lock:
            self._uploads += 1
        try:
            key = _hash(value)
            ref = self._kept.get(key) or ObjectRef(self._objects.put(value), self._objects)
        finally:
            with runtime.lock:
                self._uploads -= 1
                self._used_ms = runtime.reactor.now_ms()
        with runtime.lock:
            runtime.table.add_local(ref._id)
            self._kept.pop(key, None)
            self._kept[key] = ref
            if len(self._kept) > KEPT_MAX:
                del self._kept[next(iter(self._kept))]
        return ref._id

    def tick(self) -> None:
        """Drops the arguments when the program has stopped passing any. Under the lock."""
        if self._kept and not self._uploads and self._runtime.reactor.now_ms() > self._used_ms + KEPT_MS:
            self._kept.clear()
            self._runtime.process_releases()


def _hash(value: Serialized) -> bytes:
    from xxhash import xxh3_128  # Few programs need it.

    state = xxh3_128()
    for chunk in value.chunks():
        state.update(chunk)
    return state.digest()
