"""The memory and the files in which a holder has the progress of tasks.

Role: shell around `Budget` in `saved.py`; the methods run in callback threads. The bytes of one save are a
*segment*. A segment on disk is an open file without a name, so no crash of the holder leaves anything behind.

Rejected: the node's object store (progress would take the space of the program's own objects, and each save would wait
for a full store).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from zlib import crc32

from ftray.base import system
from ftray.features.progress.saved import Budget, Limits, Share
from ftray.owner.shell.objects.store_client import StoreClient

StoredPart = Callable[[], bytes]
"""Reads the part. Raises OSError."""


class Segment:
    def __init__(self, share: Share, fd: int | None) -> None:
        self.share = share
        self.fd = fd
        self._size_bytes = 0

    def add(self, data: bytes) -> StoredPart:
        """Stores one part of a saved value. Raises OSError."""
        if self.fd is None:
            return lambda: data
        offset = self._size_bytes
        while (written := self._size_bytes - offset) < len(data):
            self._size_bytes += system.pwrite(self.fd, memoryview(data)[written:], self._size_bytes)
        return partial(_read, self.fd, offset, len(data), crc32(data))


def _read(fd: int, offset: int, size_bytes: int, checksum: int) -> bytes:
    data = system.pread(fd, size_bytes, offset)
    if crc32(data) != checksum:
        raise OSError("its file on the driver's node is damaged")
    return data


class ProgressSpace:
    def __init__(self, store: StoreClient) -> None:
        self._store = store
        self._lock = system.Lock()
        self.budget = Budget()

    def reserve(self, size_bytes: int, replaced: Iterable[Segment]) -> Segment:
        """A segment for a save, after which the caller will release `replaced`. Raises OSError if there is no room."""
        shares = [each.share for each in replaced]
        arena = self._store.arena
        limits = Limits(arena.size_bytes if arena is not None else 0)
        with self._lock:
            why = "progress has used up its share of the memory and the disk there"
            if not self.budget.prefers_memory(size_bytes, shares, limits):
                try:
                    if (segment := self._reserve_file(size_bytes, shares, limits)) is not None:
                        return segment
                except OSError as error:
                    why = f"its spill directory cannot be written ({error.strerror or error})"
            if (share := self.budget.take_memory(size_bytes, shares, limits)) is None:
                raise OSError(why)
            return Segment(share, None)

    def _reserve_file(self, size_bytes: int, replaced: list[Share], limits: Limits) -> Segment | None:
        runtime = self._store.runtime
        session_dir = os.path.dirname(os.path.dirname(runtime.raylet_endpoint.removeprefix("unix:")))
        folder = system.realpath(os.path.join(session_dir, "spill"))
        system.makedirs(folder, 0o700, exist_ok=True)
        kept_free_bytes = int(system.disk_bytes(folder) * runtime.config.spill_free_percent / 100)
        limits = limits._replace(
            free_disk_bytes=system.free_disk_bytes(folder) - kept_free_bytes,
            spill_bytes_max=runtime.config.spill_bytes_max,
            descriptors=system.descriptor_limit(),
        )
        if (share := self.budget.take_disk(size_bytes, replaced, limits)) is None:
            return None
        path = os.path.join(folder, f"progress-{system.urandom(8).hex()}")
        try:
            fd = system.open_fd(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        except OSError:
            self.budget.give_back(share)
            raise
        with suppress(OSError):  # The node removes the folder at its end.
            system.unlink(path)
        return Segment(share, fd)

    def release(self, segment: Segment) -> None:
        if segment.fd is not None:
            with suppress(OSError):
                system.close(segment.fd)
        with self._lock:
            self.budget.give_back(segment.share)
