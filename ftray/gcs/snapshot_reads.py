"""Lets a client read a consistent snapshot of the whole state, for backups.

Role: logic. The snapshot appears as keys of the namespace `SNAPSHOT`, so that these reads are fresh and follow the
leader like any other. A key is an offset. Reading offset 0 captures the state for that link, and each further read
encodes one chunk, so the head serves others in between.

Rule: any read but the next one finds nothing, as after a change of the leader, and the client starts again.
"""

from __future__ import annotations

import zlib

from ftray.gcs.state.namespaces import SNAPSHOT
from ftray.gcs.state.snapshot import StateSnapshot
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import KvRecord, kv_key

PREFIX = kv_key(SNAPSHOT, b"")
CHUNK_BYTES = 512 << 10
BODY, HEADER = b"B", b"H"
"""The first byte of a value. The header comes last, because it has the body's checksum."""


def key_at(offset: int) -> bytes:
    return offset.to_bytes(8, "big")


class SnapshotReader:
    """One link's progress."""

    __slots__ = ("_crc", "_offset", "_snapshot")

    def __init__(self) -> None:
        self._snapshot: StateSnapshot | None = None
        self._offset = self._crc = 0

    def read(self, state: GcsState, key: bytes) -> KvRecord | None:
        if key == key_at(0):
            self._snapshot = state.capture()
            self._offset = 0
            self._crc = 0
        snapshot = self._snapshot
        if snapshot is None or key != key_at(self._offset):
            return None
        if chunk := snapshot.read(CHUNK_BYTES):
            self._offset, self._crc = self._offset + len(chunk), zlib.crc32(chunk, self._crc)
            return KvRecord(SNAPSHOT, key, BODY + chunk)
        self._snapshot = None
        return KvRecord(SNAPSHOT, key, HEADER + snapshot.head(self._offset, self._crc))
