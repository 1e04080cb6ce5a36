"""How the history is stored in the key-value table, and how much of it.

Role: pure. A value is a `Batch` of one *stream*. Each stream has its own limits, so that crashing
workers never push out the death of a node. Writers only add batches, and whichever head leads deletes the oldest.

Rejected: a store outside Raft on each head (it needs its own replication, catch-up and backup, for a few writes a
minute); a record for each event (writes in proportion to the failures).
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from ftray.base.ids import content_hash
from ftray.gcs.history.events import JOB_KINDS, Event, FailedTask

VERSION = 1
"""Raised only if old readers would misread a batch. They then skip it."""

NODES = b"n"
PROCESSES = b"p"
JOBS = b"j"
TASKS = b"t"
"""The failed tasks that releases up to 0.3.0 have stored. They are only read."""
COSTS = b"c"
"""The stream whose values are the accounts of `costs.py`."""
VALUES = b"v"
"""The stream whose records list values of `env_vars`, which are hidden from viewers (`masking.py`)."""
EVENT_STREAMS = (NODES, PROCESSES, JOBS)


class Limits(NamedTuple):
    batches: int
    size_bytes: int


LIMITS = {
    NODES: Limits(2_000, 1 << 20),
    PROCESSES: Limits(1_000, 1 << 20),
    JOBS: Limits(3_000, 3 << 20),
    TASKS: Limits(1_000, 2 << 20),
    COSTS: Limits(10_000, 2 << 20),
    VALUES: Limits(10_000, 4 << 20),
}


class Header(msgspec.Struct, omit_defaults=True):
    """The part of a batch that heads read."""

    version: int
    revision: int = 0
    """The revision up to which this stream's events that follow from the tables are stored. Only a leader sets it."""
    suspects: tuple[bytes, ...] = ()
    """The nodes that the leader has reported as silent, and has not heard from since. Only a leader sets it."""


class Batch(Header, omit_defaults=True):
    events: list[Event] = []
    tasks: list[FailedTask] = []


encode_batch = msgspec.msgpack.Encoder().encode
_batches = msgspec.msgpack.Decoder(Batch)
_headers = msgspec.msgpack.Decoder(Header)


def decode_batch(value: bytes | bytearray) -> Batch:
    """An unreadable batch is empty."""
    try:
        batch = _batches.decode(value)
    except msgspec.DecodeError, UnicodeDecodeError:
        return Batch(VERSION)
    return batch if batch.version == VERSION else Batch(VERSION)


def decode_header(value: bytes) -> Header:
    try:
        return _headers.decode(value)
    except msgspec.DecodeError, UnicodeDecodeError:
        return Header(VERSION)


def stream_of(event: Event) -> bytes:
    if event.kind in JOB_KINDS:
        return JOBS
    return NODES if event.fault.startswith("node:") else PROCESSES


def key_of(stream: bytes, time_s: float, writer_id: bytes, sequence: int) -> bytes:
    """A stream's keys sort by time."""
    return stream + max(0, int(time_s * 1000)).to_bytes(8) + writer_id[:8] + sequence.to_bytes(6)


def values_key(time_s: float, record: bytes) -> bytes:
    """Equal records of one day share a key, however many nodes write them."""
    return VALUES + max(0, int(time_s // 86_400)).to_bytes(4) + content_hash(record)


class Retention:
    """The stored batches in the order of their arrival, which a writer's wrong clock cannot disturb."""

    def __init__(self) -> None:
        self._sizes: dict[bytes, dict[bytes, int]] = {stream: {} for stream in LIMITS}
        self._totals = dict.fromkeys(LIMITS, 0)

    def on_key(self, key: bytes, size_bytes: int | None) -> None:
        """A key was written, or deleted (None)."""
        stream = key[:1] if key[:1] in LIMITS else PROCESSES  # A key that is not ours must expire too.
        sizes = self._sizes[stream]
        self._totals[stream] += (size_bytes or 0) - sizes.pop(key, 0)
        if size_bytes is not None:
            sizes[key] = size_bytes

    def excess(self) -> list[bytes]:
        """The keys to delete."""
        keys = []
        for stream, sizes in self._sizes.items():
            count = len(sizes)
            total = self._totals[stream]
            limits = LIMITS[stream]
            for key, size_bytes in sizes.items():
                if count <= limits.batches and total <= limits.size_bytes:
                    break
                keys.append(key)
                count -= 1
                total -= size_bytes
        return keys
