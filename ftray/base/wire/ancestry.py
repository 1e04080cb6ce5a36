"""The attempts below which some work runs. A durable actor tells from them whether a call is a repetition.

Role: pure data. An *ancestry* is an encoded `Level`, which contains its parent's. Tasks and actors get that of their
submitter, and a call of a durable actor carries a `Caller`. Durable logs store both, so they grow only by trailing
fields.

Rejected: a name for each task that is the same in all attempts of its parent (every submission would hash its
arguments); asking the owners for their parents (they may be dead by then).
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ftray.base.ids import PREFIX_BYTES, TASK_ID_BYTES
from ftray.base.pickled_names import stable_name

DIGEST_BYTES = 8
MARK_BYTES = DIGEST_BYTES + 1
"""A call's *mark* follows its `Caller`: the digest of the call, and a byte that says whether it is a cleanup."""
ANCESTRY_BYTES_MAX = 16 << 10
LEVELS_KEPT = 16
"""A longer ancestry keeps this many levels at each of its ends."""

Skip = tuple[bytes, int, int]
"""The calls and tasks of a run that saved progress has made unnecessary: the run, and a range of their numbers."""


class Kind(enum.IntEnum):
    """What a level stands for, and who knows whether it may run again. The numbers are stored."""

    TASK = 0
    """A task or an actor call. Its owner knows. An owner without an endpoint is a durable actor."""
    METHOD = 1
    """Like a task, for a durable actor's method, which may reuse the results of its subtasks instead of their runs."""
    STAND_IN = 2
    """Like a task, and gives its id to the task below it, which a durable actor may submit again under another."""
    ITEM = 3
    """The blocks that have taken an item of a queue. The owner is the consumer, whose death does not end it."""
    JOB = 4
    """The starts of a submitted job. The owner is the actor that restarts it."""
    CHECKPOINT = 5
    """A checkpointed call, which the levels above it may skip. The owner is the key of its series, and the endpoint
    its function."""
    ONCE = 6
    """Work that is never repeated by itself."""


class Level(msgspec.Struct, array_like=True, frozen=True, gc=False):
    parent: bytes
    id: bytes
    """The same in all attempts."""
    run: bytes
    """The prefix of the ids that this attempt creates."""
    kind: Kind = Kind.ONCE
    owner: bytes = b""
    endpoint: str = ""
    is_repeated: bool = False
    accepts_differences: bool = False
    skips: tuple[Skip, ...] = ()
    is_cleanup: bool = False
    """Whether this attempt was handling an exception when it submitted the level below."""


class Caller(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The attempt that makes a call. The other fields say which earlier caller it most likely repeats."""

    ancestry: bytes
    function: str = ""
    arguments: bytes = b""
    """A hash of its pickled arguments."""


@stable_name
class Series(NamedTuple):
    """The runs of a program on a checkpoint directory, up to one that finishes. They repeat each other's checkpointed
    calls."""

    key: bytes = b""
    id: bytes = b""
    is_resumed: bool = False


encode = msgspec.msgpack.Encoder().encode
last_level = msgspec.msgpack.Decoder(Level).decode
decode_caller = msgspec.msgpack.Decoder(Caller).decode


def ancestry_of(level: Level) -> bytes:
    if len(level.parent) < ANCESTRY_BYTES_MAX:
        return encode(level)
    levels = [*levels_of(level.parent), level]
    ancestry = b""
    for each in levels[:LEVELS_KEPT] + levels[LEVELS_KEPT:][-LEVELS_KEPT:]:
        ancestry = encode(replace(each, parent=ancestry))
    return ancestry


def in_cleanup(ancestry: bytes) -> bytes:
    return encode(replace(last_level(ancestry), is_cleanup=True))


def levels_of(ancestry: bytes) -> list[Level]:
    """The levels from the outermost, each without its `parent`."""
    levels = []
    while ancestry:
        level = last_level(ancestry)
        ancestry = level.parent
        levels.append(replace(level, parent=b""))
    return levels[::-1]


def up_to(ancestry: bytes, run: bytes) -> bytes:
    """The part of an ancestry that ends with this run; empty if it has no such level."""
    while ancestry and (level := last_level(ancestry)).run != run:
        ancestry = level.parent
    return ancestry


position_of_call: Callable[[bytes], tuple[bytes, int]] = struct.Struct(f"<{PREFIX_BYTES}sI").unpack_from
"""The run that has created a task or call, and the number that it has given it."""


def position_of(created_id: bytes) -> tuple[bytes, int]:
    """Like `position_of_call`, for the id of any level."""
    return position_of_call(created_id.ljust(TASK_ID_BYTES, b"\0"))
