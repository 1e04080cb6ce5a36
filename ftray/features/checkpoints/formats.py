"""The names and contents of checkpoint files; docs/internals/checkpoints.md describes them.

Role: pure. No input makes a reader raise anything but `FormatError`, and a damaged record hides no other record.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from struct import Struct
from typing import Any, NamedTuple
from zlib import crc32

import msgspec
from xxhash import xxh3_64_intdigest, xxh3_128

VERSION = 1
LOG_MAGIC = b"FTRAYLOG"
VALUE_MAGIC = b"FTRAYVAL"
PROGRESS_MAGIC = b"FTRAYPRO"
RUN_MAGIC = b"FTRAYRUN"
HEADER_BYTES = 64
"""The magic, the version, and zeros. A value after it is aligned as in the object store."""
KEY_BYTES = 16
TITLE_KEY = bytes(KEY_BYTES)
AUXILIARY_PREFIX = bytes(4)
"""Starts the keys of records that are no results of calls, such as the evidence that many results share."""
FRAME_BYTES_MAX = 256 << 20
READ_BYTES = 1 << 20
GROWING = -1
"""The marker in the title of a log that its job still appends to."""
SEQUENCE_MAX = (1 << 64) - 1

_FRAME_MAGIC = b"\xf7REC"
_FRAME = Struct("<4sIIQ")
"""The magic, the body's length, the CRC-32 of that length, and the XXH3-64 of the body."""
CONTENT_AT = _FRAME.size + KEY_BYTES
_NAME = re.compile(r"ftray-([0-9a-f]{16})-[0-9a-f]{32}\.(log|value|progress)(\.[0-9a-f]{16}\.tmp)?")
_RUN_NAME = re.compile(r"ftray-[0-9a-f]{32}\.run(\.[0-9a-f]{16}\.tmp)?")


class FormatError(ValueError):
    """A file or record cannot be used. The message continues the sentence "It ..."."""


class FileName(NamedTuple):
    group: str
    kind: str
    """`log`, `value` or `progress`, or `tmp` for one whose writer has not finished it."""


class Title(msgspec.Struct, omit_defaults=True):
    """The first record of a log. In a merged log, one also precedes the records of each original log."""

    function: str
    created_s: float
    size_bytes: int | None = None
    """The size of all that follows the first title, or `GROWING`. None in the logs of earlier releases."""
    origin: bytes = b""
    """In a merged log: the id of the log that the following records come from."""


class Large(msgspec.Struct, array_like=True):
    """A value that has a file of its own."""

    digest: bytes
    """The XXH3-128 of the value."""
    size: int
    stamp: int = 0
    """The file's modification time in nanoseconds when the record was written; 0 if the storage has none."""


class Record(msgspec.Struct, array_like=True):
    """The results of one call."""

    values: list[bytes | Large]
    classes: dict[str, str] = {}
    """The ids of the classes that the values contain by value, and their names as `module:qualname`."""
    evidence: bytes = b""
    """Names what the results were computed with; opaque to the store. Empty in records of earlier releases."""
    footprint: bytes | None = None
    """The call's files and actors (`footprints/records.py`); empty if it had none. None in earlier releases."""
    code_tags: bytes = b""
    """The code that the call's key contains (`runs.py`). Empty in records of earlier releases."""


Frame = tuple[int, bytes, bytes]
"""A frame's offset, its key, and all its bytes."""


_encode = msgspec.msgpack.Encoder().encode
_records = msgspec.msgpack.Decoder(Record)
_titles = msgspec.msgpack.Decoder(Title)
_DECODING_ERRORS = (msgspec.DecodeError, UnicodeError, RecursionError)


def digest_of(chunks: Iterable[Any]) -> bytes:
    """The XXH3-128 of some buffers, one behind the other."""
    digest = xxh3_128()
    for chunk in chunks:
        digest.update(chunk)
    return digest.digest()


def group_of(function: str) -> str:
    """The part of a file's name that says whose results it has."""
    return blake2b(function.encode(), digest_size=8).hexdigest()


def log_name(group: str, sequence: int, unique: bytes) -> str:
    return f"ftray-{group}-{min(sequence, SEQUENCE_MAX):016x}{unique[:8].hex()}.log"


def log_name_of(group: str, log_id: bytes) -> str:
    return f"ftray-{group}-{log_id.hex()}.log"


def log_id(name: str) -> bytes:
    """The sequence number and the random part of a log's name. The records of a greater id are newer."""
    return bytes.fromhex(name[-36:-4])


def sequence_of(name: str) -> int:
    return int(name[-36:-20], 16)


def next_sequence(newest: int, now_s: float) -> int:
    """For a log that is newer than all up to `newest`, whatever the clock says. The clock orders only the logs of jobs
    that have not seen each other's."""
    return max(newest + 1, int(now_s * 1e6))


def value_name(group: str, digest: bytes) -> str:
    return f"ftray-{group}-{digest.hex()}.value"


def progress_name(group: str, key: bytes) -> str:
    return f"ftray-{group}-{key.hex()}.progress"


def run_name(unique: bytes) -> str:
    return f"ftray-{unique.hex()}.run"


def is_run_name(name: str) -> bool:
    """Whether a file describes a run, or is such a file that its writer has not finished."""
    return _RUN_NAME.fullmatch(name) is not None


def is_mutable(name: str) -> bool:
    """Whether a file may be written again with other content."""
    return name.endswith((".progress", ".run")) or name == PRUNING_NAME


def temporary_name(name: str, unique: bytes) -> str:
    return f"{name}.{unique[:8].hex()}.tmp"


PROBE_NAME = temporary_name(log_name(group_of(""), 0, bytes(8)), bytes(8))
"""The empty file with which a job tests the directory. It is the same for all, so refused deletes leave only one."""
PRUNING_NAME = temporary_name(run_name(bytes(16)), bytes(8))
"""The file that describes a prune, from before it deletes values until no record names them."""


def is_own_name(name: str) -> bool:
    """Whether a file in a checkpoint directory is ftray's."""
    return bool(_NAME.fullmatch(name) or _RUN_NAME.fullmatch(name))


def parse_name(name: str) -> FileName | None:
    """None for a file that belongs to no checkpointed function."""
    match = _NAME.fullmatch(name)
    return None if match is None else FileName(match[1], "tmp" if match[3] else match[2])


def header(magic: bytes, version: int = VERSION) -> bytes:
    return (magic + version.to_bytes(4, "little")).ljust(HEADER_BYTES, b"\0")


def check_header(data: bytes, magic: bytes) -> None:
    """Raises FormatError."""
    if len(data) < HEADER_BYTES or not data.startswith(magic):
        raise FormatError("is not a checkpoint file, or its start is damaged")
    version = int.from_bytes(data[len(magic) : len(magic) + 4], "little")
    if version != VERSION:
        raise FormatError(f"has format version {version}, but this release of ftray reads only version {VERSION}")


def log_start(title: Title) -> bytes:
    return header(LOG_MAGIC) + title_frame(title)


def title_frame(title: Title) -> bytes:
    return frame(TITLE_KEY, _encode(title))


def frame(key: bytes, content: bytes) -> bytes:
    body = key + content
    return _FRAME.pack(_FRAME_MAGIC, len(body), _length_check(len(body)), xxh3_64_intdigest(body)) + body


@lru_cache(maxsize=1024)
def _length_check(length: int) -> int:
    return crc32(length.to_bytes(4, "little"))


def encode_record(record: Record) -> bytes:
    return _encode(record)


def decode_record(content: bytes) -> Record:
    """Raises FormatError."""
    try:
        record = _records.decode(content)
    except _DECODING_ERRORS:
        raise FormatError("has a record that cannot be decoded") from None
    for value in record.values:
        if not value or (isinstance(value, Large) and (len(value.digest) != 16 or value.size <= 0)):
            raise FormatError("has a record with an invalid value")
    return record


def decode_title(content: bytes) -> Title:
    """Raises FormatError."""
    try:
        return _titles.decode(content)
    except _DECODING_ERRORS:
        raise FormatError("has a title that cannot be decoded") from None


def content_of(data: bytes, key: bytes) -> bytes:
    """What `frame(key, content)` was given. Raises FormatError."""
    content = data[CONTENT_AT:]
    if frame(key, content) != data:
        raise FormatError("has a damaged record")
    return content


class LogReader:
    """Iterates over the intact frames of a log of `size` bytes, which `read(offset, count)` supplies in pieces. Raises
    FormatError if it is no log of this version."""

    def __init__(self, read: Callable[[int, int], bytes], size: int, read_bytes: int = READ_BYTES) -> None:
        self._read = read
        self._size = size
        self._read_bytes = read_bytes
        self._start = 0
        self._window = b""
        self.damaged_bytes = 0
        """What has been skipped, apart from a last frame that is cut short: its writer was killed, or is at work."""

    def _at(self, offset: int, count: int) -> bytes:
        at = offset - self._start
        if 0 <= at <= len(self._window) - count:
            return self._window[at : at + count]
        end = min(offset + count, self._size)
        if end > self._start + len(self._window) or offset < self._start:
            self._start = offset
            self._window = self._read(offset, min(max(count, self._read_bytes), self._size - offset))
        return self._window[offset - self._start : end - self._start]

    def __iter__(self) -> Iterator[Frame]:
        check_header(self._at(0, HEADER_BYTES), LOG_MAGIC)
        offset = HEADER_BYTES
        while len(head := self._at(offset, _FRAME.size)) == _FRAME.size:
            magic, length, check, checksum = _FRAME.unpack(head)
            if magic == _FRAME_MAGIC and KEY_BYTES <= length <= FRAME_BYTES_MAX and check == _length_check(length):
                data = self._at(offset, _FRAME.size + length)
                if len(data) < _FRAME.size + length:
                    return
                if xxh3_64_intdigest(data[_FRAME.size :]) == checksum:
                    yield offset, data[_FRAME.size : CONTENT_AT], data
                else:
                    self.damaged_bytes += len(data)
                offset += len(data)
            else:
                ahead = self._at(offset + 1, 4096)
                found = ahead.find(_FRAME_MAGIC)
                skipped = 1 + (found if found >= 0 else max(0, len(ahead) - len(_FRAME_MAGIC)))
                self.damaged_bytes += skipped
                offset += skipped


def reader_of(log: bytes) -> LogReader:
    return LogReader(lambda offset, count: log[offset : offset + count], len(log), len(log))
