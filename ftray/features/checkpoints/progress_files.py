"""Keeps the progress of checkpointed calls in the checkpoint directory, for the job's next run.

Role: shell, in the driver. A user call has one file with all its keys, which each save replaces. As with results, a
file that cannot be read is a miss, and one that cannot be written is no error: the value is still safe while the job
runs. A file is read a part at a time, so it needs no room at the holder. Where the storage limits the rate of
writes to one file, the file may lag behind the last save by that interval.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from xxhash import xxh3_128

from ftray.base.wire.progress_queries import PART_BYTES, Checkpoint
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.deadlines import ANSWER_S
from ftray.features.checkpoints.directory import Directory, cause_of
from ftray.features.checkpoints.formats import HEADER_BYTES, PROGRESS_MAGIC, FormatError, digest_of
from ftray.features.checkpoints.pacing import PacedChanges
from ftray.features.progress.values import KEYED

DIGEST_BYTES = 16
KEYED_HEADER = formats.header(PROGRESS_MAGIC, 2)
"""Progress without keys is still written as version 1."""


def _name(checkpoint: Checkpoint, call: str) -> str:
    function, key = checkpoint
    if call:
        key = digest_of((key, call.encode()))
    return formats.progress_name(formats.group_of(function), key)


class ProgressFiles:
    def __init__(self, directory: Directory) -> None:
        self._storage = directory.bounded
        self._warn = directory.warn
        self._changes = PacedChanges(directory.storage.rewrite_interval_s)

    def close(self) -> None:
        self._changes.finish(ANSWER_S)

    def write(self, checkpoint: Checkpoint, call: str, parts: Sequence[bytes]) -> None:
        self._changes.submit(_name(checkpoint, call), partial(self._write, checkpoint, call, parts))

    def _write(self, checkpoint: Checkpoint, call: str, parts: Sequence[bytes]) -> None:
        header = KEYED_HEADER if parts[0].startswith(KEYED) else formats.header(PROGRESS_MAGIC)
        try:
            self._storage.write(_name(checkpoint, call), (header, digest_of(parts), *parts))
        except OSError as error:
            text = f"the progress of {checkpoint[0]} cannot be written to the checkpoint directory: {cause_of(error)}"
            self._warn(checkpoint[0], "save_progress", f"{text}. This run keeps it, but a later one may start earlier")

    def read(self, checkpoint: Checkpoint, call: str) -> list[Callable[[], bytes]]:
        """Checks the file, and returns a function for each part that reads it or raises OSError."""
        name = _name(checkpoint, call)
        start = HEADER_BYTES + DIGEST_BYTES
        parts: list[Callable[[], bytes]] = []
        try:
            size = self._storage.stat(name).size
            head = self._storage.read(name, 0, start)
            if not head.startswith(KEYED_HEADER):
                formats.check_header(head, PROGRESS_MAGIC)
            digest = xxh3_128()
            for offset in range(start, size, PART_BYTES):
                data = self._storage.read(name, offset, PART_BYTES)
                digest.update(data)
                parts.append(partial(self._read_part, name, offset, digest_of([data])))
            if digest.digest() != head[HEADER_BYTES:]:
                raise FormatError("is damaged")
        except FileNotFoundError:
            return []
        except (OSError, FormatError) as error:
            why = str(error) if isinstance(error, FormatError) else f"cannot be read: {cause_of(error)}"
            self._warn(checkpoint[0], "load_progress", f"{checkpoint[0]} starts from its beginning: {name} {why}")
            return []
        return parts

    def _read_part(self, name: str, offset: int, digest: bytes) -> bytes:
        data = self._storage.read(name, offset, PART_BYTES)
        if digest_of([data]) != digest:
            raise OSError(f"{name} has changed while it was read")
        return data

    def delete(self, checkpoint: Checkpoint, call: str) -> None:
        name = _name(checkpoint, call)
        self._changes.submit(name, partial(self._delete, name))

    def _delete(self, name: str) -> None:
        with suppress(OSError):
            self._storage.delete(name)
