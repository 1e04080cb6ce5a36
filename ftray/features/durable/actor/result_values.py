"""Hashes the values of the results that a durable actor passes on to another.

Role: shell, under the runtime's lock. A value counts by its bytes, because the actor may only pass it on, without the
modules to load it. Stored values are read in a callback thread. An error, or a value that cannot be read, has no hash.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from ftray.exceptions import FtrayError
from ftray.features.durable.value_digests import DIGEST_BYTES
from ftray.owner.references.objects import INLINE, PENDING, location_of
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.objects.store_client import UnreadableError
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Callback

STORED_BYTES_MAX = 16 << 20
"""The limit on the stored values that are fetched for one call."""


class ResultValues:
    def __init__(self, runtime: Runtime, objects: ObjectAccess) -> None:
        self._runtime = runtime
        self._objects = objects

    def inline(self, object_ids: list[bytes]) -> dict[bytes, bytes]:
        """The hashes of the objects whose values are in this process."""
        entries = ((x, self._runtime.entries.get(x)) for x in object_ids)
        return {x: _hash(entry.value) for x, entry in entries if entry is not None and entry.state is INLINE}

    def stored(self, object_ids: list[bytes]) -> list[bytes]:
        """The stored objects that `read` would fetch."""
        sizes = {x: found.size for x in object_ids if (found := location_of(self._runtime.entries.get(x))) is not None}
        return list(sizes) if sum(sizes.values()) <= STORED_BYTES_MAX else []

    def when_ready(self, object_ids: list[bytes], then: Callable[[], None]) -> None:
        """Calls back when each of the objects has been ready. It empties the list."""
        while object_ids:
            object_id = object_ids.pop()
            if (entry := self._runtime.entries.get(object_id)) is not None and entry.state is PENDING:
                self._objects.add_waiter(object_id, entry, Callback(lambda *_: self.when_ready(object_ids, then)))
                return
        then()

    def read(self, object_ids: list[bytes], then: Callable[[dict[bytes, bytes]], None]) -> None:
        """Calls back with the hashes of the objects that are ready, at once if none of them is stored."""
        hashes = self.inline(object_ids)
        refs: list[ObjectRef[object]] = []
        for object_id in self.stored(object_ids):
            self._runtime.table.add_local(object_id)
            refs.append(ObjectRef(object_id, self._objects))

        def read_stored() -> None:
            while refs:
                try:
                    hashes[refs[-1].binary()] = _hash(self._objects.views_of([refs[-1].binary()])[0])
                except FtrayError, UnreadableError:
                    pass
                refs.pop()
            with self._runtime.lock:
                then(hashes)
                self._runtime.flush()

        if refs:
            self._objects.callbacks.submit(read_stored)
        else:
            then(hashes)


def _hash(data: bytes | memoryview) -> bytes:
    return blake2b(data, digest_size=DIGEST_BYTES).digest()
