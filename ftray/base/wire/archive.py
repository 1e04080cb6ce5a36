"""The archive: the copies that heads keep of each node's utilization samples, the ends of its logs, and its tasks.

Role: pure data. A head sends `FollowArchive` to a node once, and gets an `Update` whenever there is something new.
Readers send the other queries of the archive (`node_queries.py`) to the heads. All replies are MessagePack.

Rejected: nodes that push (each would have to learn which heads exist); the GCS's log (each line of output would
be synced to the heads' disks).
"""

from __future__ import annotations

import re
from typing import Annotated

import msgspec

from ftray.base.wire.queries import Position
from ftray.base.wire.task_records import Piece as TaskPiece

FILE_BYTES_MAX = 256 << 10
FILES_MAX = 256
NODE_BYTES_MAX = 2 << 20
TOTAL_BYTES_MAX = 256 << 20
DEAD_NODES_MAX = 1_000
LOG_NAME = re.compile(r"raylet\.log|dashboard\.log|worker-[0-9]{1,10}\.(out|err)")
"""The files that are copied. A name is only ever a key, never a path on the head."""


class Piece(msgspec.Struct, array_like=True):
    """`offset` counts the bytes of a log across its rotations."""

    name: str
    offset: Position
    data: bytes


class Update(msgspec.Struct, array_like=True):
    now_s: Annotated[float, msgspec.Meta(ge=0, le=1e12)]
    samples: bytes
    """Packed (`metrics.PACKED`), oldest first."""
    samples_end: Position
    """How many samples the node had taken with the last of these."""
    pieces: list[Piece]
    tasks: list[TaskPiece] = []


class LogCopy(msgspec.Struct, array_like=True):
    """A file in the answers to `ListArchivedLogs`, without its data, and to `ReadArchivedLog`."""

    node_id: str
    name: str
    size_bytes: int
    end: int
    """The offset in the log at which the copy ends."""
    changed_s: float
    copied_s: float
    """When the head last heard from the node."""
    data: bytes = b""


class SampleCopy(msgspec.Struct, array_like=True):
    """A node in the answer to `ReadArchivedSamples`."""

    node_id: str
    age_s: float
    """How long ago its last sample was taken. Clocks differ, so only this relates the samples' times to the present."""
    samples: bytes
