"""The *footprint* of a call: the files that it has used, and the actors that it has called.

Role: pure. A footprint is stored in its call's record. Unlike the evidence about code it is not shared by the calls of
a function, so an edit of one input reruns one call. It includes the footprints of the call's subtasks.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping

import msgspec
from xxhash import xxh3_64_digest

FILES_MAX = 50_000
"""The most files and folders in a footprint."""
TOO_MANY_FILES = f"used more than {FILES_MAX:,} files, and the further ones were not checked"


class Kind(enum.IntEnum):
    INPUT = 0
    DATABASE = 1
    """An SQLite file, together with its write-ahead log."""
    LISTING = 2
    """The names in a folder."""
    TREE = 3
    """The names and contents of all files below a folder."""
    ABSENT = 4
    """A file that the call tried to read, and that did not exist."""
    OUTPUT = 5
    """A file that the call has written, and whose path it has returned."""


class Status(enum.IntEnum):
    """How a node finds a recorded file. Of several nodes' answers the greatest counts."""

    MISSING = 0
    CHANGED = 1
    SAME = 2


class File(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file or folder, as a call has found it."""

    kind: Kind
    name: bytes
    """The path. Unless it is absolute, it starts at `root`, or at the working directory if that is empty."""
    root: bytes
    stamp: int
    """A hash of the inode, size and times, which saves reading an untouched file; 0 if these prove nothing."""
    digest: bytes
    """A hash of the content; empty if the file changed before it could be hashed."""
    site: bytes = b""
    """The site of the subtask that has used the file; empty for the call itself."""
    patterns: tuple[str, ...] = ()
    """For a listing that `glob` has made: only the names that match one of these count."""
    own_names: tuple[bytes, ...] = ()
    """For a listing: the entries that the call itself has written, which do not count."""

    def shown(self) -> str:
        noun = "folder" if self.kind in (Kind.LISTING, Kind.TREE) else "file"
        return f"the {noun} {self.name.decode(errors='replace')}"


class Actor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A durable actor to which a call has written, or an ordinary actor that it has called."""

    actor_id: bytes
    class_name: str
    durable: bool
    name: str = ""
    namespace: str = ""
    """Empty for the job's own namespace."""
    detached: bool = False
    driver: bytes = b""
    """The job's driver, if the actor ends with it."""
    restore: bytes = b""
    """Identifies the restore of a backup from which the actor has its state; empty if there was none."""

    def shown(self) -> str:
        return repr(self.name) if self.name else self.class_name


class Footprint(msgspec.Struct, array_like=True, gc=False):
    files: tuple[File, ...] = ()
    actors: tuple[Actor, ...] = ()
    caveats: tuple[str, ...] = ()
    """What a job that reuses the result is told. Each continues the sentence "The skipped tasks had ..."."""
    doubt: str = ""
    """Why the result must not be reused."""
    written: tuple[bytes, ...] = ()
    """The names of the files that the call has written. They are not stored with a result."""
    inputs_digest: bytes = b""
    """With a stored result: a hash of its inputs' contents, which is a part of the result's identity."""


EMPTY = Footprint()
encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Footprint).decode


def decode(content: bytes | None) -> Footprint:
    try:
        return _decode(content) if content else EMPTY
    except (msgspec.DecodeError, UnicodeError):
        return Footprint(doubt="the record of its files and actors cannot be decoded")


def for_parent(footprint: Footprint, site: bytes) -> Footprint:
    """A subtask's footprint as a part of its parent's, which need not return the paths that the subtask returns."""
    inputs = [file for file in footprint.files if file.kind is not Kind.OUTPUT]
    outputs = [file.name for file in footprint.files if file.kind is Kind.OUTPUT]
    return msgspec.structs.replace(
        footprint,
        files=tuple(msgspec.structs.replace(file, site=file.site or site) for file in inputs),
        written=(*footprint.written, *outputs),
    )


class Union:
    """Joins footprints in any order, within `FILES_MAX`. A file that one of them has written is no input."""

    def __init__(self) -> None:
        self._files: dict[File, None] = {}
        self._actors: dict[Actor, None] = {}
        self._caveats: dict[str, None] = {}
        self._written: dict[bytes, None] = {}
        self._doubt = ""

    def add(self, footprint: Footprint) -> None:
        for file in footprint.files:
            if len(self._files) < FILES_MAX:
                self._files[file] = None
            elif file not in self._files:
                self._caveats[TOO_MANY_FILES] = None
        if footprint.written and len(self._written) < FILES_MAX:
            self._written.update(dict.fromkeys(footprint.written))
        if footprint.actors:
            self._actors.update(dict.fromkeys(footprint.actors))
        if footprint.caveats:
            self._caveats.update(dict.fromkeys(footprint.caveats))
        self._doubt = self._doubt or footprint.doubt

    def footprint(self) -> Footprint:
        files = tuple(self._files)
        if self._written:
            files = tuple(file for file in files if file.kind is Kind.OUTPUT or file.name not in self._written)
        return Footprint(files, tuple(self._actors), tuple(self._caveats), self._doubt, tuple(self._written))


def for_record(parts: Iterable[Footprint]) -> Footprint:
    """The footprint that is stored with a result."""
    union = Union()
    for part in parts:
        union.add(part)
    footprint = union.footprint()
    footprint.written = ()
    if digests := sorted({file.digest for file in footprint.files if file.kind is not Kind.OUTPUT}):
        footprint.inputs_digest = xxh3_64_digest(b"".join(digests))
    return footprint


def why_stale(files: Iterable[File], statuses: Mapping[File, Status]) -> str:
    """Why a call with these files must run again; empty if it need not.

    An input that is gone is no reason. A returned file that is gone is one, unless the call could not write it again
    because an input is gone too.
    """
    lost_output = None
    lacks_input = False
    for file in files:
        status = statuses[file]
        if status is Status.CHANGED:
            return f"{file.shown()} {'was created' if file.kind is Kind.ABSENT else 'changed'}"
        if status is Status.MISSING:
            if file.kind is Kind.OUTPUT:
                lost_output = lost_output or file
            elif file.kind is not Kind.ABSENT:
                lacks_input = True
    if lost_output is None or lacks_input:
        return ""
    return f"{lost_output.shown()}, whose path was returned, is gone"


def caveats_of(footprint: Footprint) -> list[str]:
    """What the summary says about a call that is skipped."""
    ordinary = dict.fromkeys(actor.shown() for actor in footprint.actors if not actor.durable)
    return [*(f"called the actor {name}, and these calls were not repeated" for name in ordinary), *footprint.caveats]
