"""The *footprint* of a call: the files that it has used, and the actors that it has called.

Role: pure. A footprint is stored in its call's record. Unlike the evidence about code it is not shared by the calls of
a function, so an edit of one input reruns one call. It includes the footprints of the call's subtasks.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec
from xxhash import xxh3_64_digest

FILES_MAX = 100_000
"""The most files and folders in a footprint."""
TOO_MANY_FILES = f"it has used more than {FILES_MAX:,} files"
FOLDER = b"folder"
"""The description of a folder that was tested for."""
USED_NETWORK = "used the network, and what came from there was not checked"


class Kind(enum.IntEnum):
    INPUT = 0
    """A file that the call has read."""
    DATABASE = 1
    """Only in the records of 0.3.0: an input, together with SQLite's write-ahead log."""
    LISTING = 2
    """The names in a folder."""
    TREE = 3
    """Only in the records of 0.3.0: the names and contents of all files below a folder."""
    ABSENT = 4
    """A path at which the call has found nothing, or has left nothing."""
    OUTPUT = 5
    """A file that the call has written from its beginning."""
    UPDATED = 6
    """A file that the call has changed in place. Other calls may change it too (`aftermath.py`)."""
    TESTED = 7
    """A path of which the call knows only what `stat` says. The digest is that description."""
    LINK = 8
    """A symbolic link. The digest is its target."""
    CACHED = 9
    """An input that a download would bring back, so it may be missing."""
    CREATED = 10
    """The names in a folder that the call has created. If it had existed, the call might have cleared it."""
    APPENDED = 11
    """A file to which the call has only appended. It is not checked, and its stamp is its size."""


INPUTS = Kind.INPUT, Kind.DATABASE, Kind.TREE
OUTPUTS = Kind.OUTPUT, Kind.UPDATED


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
    """Only in the records of 0.3.0, for a listing that `glob` has made: only the names that match one of these
    count."""
    own_names: tuple[bytes, ...] = ()
    """For a listing: the entries that the call itself has written, which do not count."""

    def shown(self) -> str:
        is_folder = self.kind in (Kind.LISTING, Kind.TREE, Kind.CREATED) or (self.kind, self.digest) == (
            Kind.TESTED,
            FOLDER,
        )
        noun = "folder" if is_folder else "file"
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
    """The names that the call has written, created or removed. They are not stored with a result."""
    inputs_digest: bytes = b""
    """With a stored result: a hash of its inputs' contents, which is a part of the result's identity."""
    unchecked: str = ""
    """Why `files` may be incomplete. The result is then reused only by the same job, or on the user's word."""
    job: bytes = b""
    """Identifies the job, across its restarts. It is empty in the records of 0.3.0, and in those of saved progress
    that can be checked. The inputs of these may be gone."""


EMPTY = Footprint()
encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Footprint).decode


def decode(content: bytes | None) -> Footprint:
    try:
        return _decode(content) if content else EMPTY
    except msgspec.DecodeError, UnicodeError:
        return Footprint(doubt="the record of its files and actors cannot be decoded")


def for_parent(footprint: Footprint, site: bytes) -> Footprint:
    """A subtask's footprint as a part of its parent's."""
    files = tuple(msgspec.structs.replace(file, site=file.site or site) for file in footprint.files)
    written = footprint.written or tuple(file.name for file in files if file.kind in OUTPUTS)
    return msgspec.structs.replace(footprint, files=files, written=written)


class Union:
    """Joins footprints, within `FILES_MAX`. For a name that some have written, only the last of these counts."""

    def __init__(self) -> None:
        self._files: dict[bytes, dict[File, None]] = {}
        self._actors: dict[Actor, None] = {}
        self._caveats: dict[str, None] = {}
        self._written: dict[bytes, None] = {}
        self._doubt = self._unchecked = ""

    def add(self, footprint: Footprint) -> None:
        own = dict.fromkeys(footprint.written)
        for name in own:
            self._files.pop(name, None)
        for file in footprint.files:
            if len(self._files) >= FILES_MAX:
                self._unchecked = TOO_MANY_FILES
            elif file.name in own or file.name not in self._written:
                self._files.setdefault(file.name, {})[file] = None
        if len(self._written) < FILES_MAX:
            self._written |= own
        if footprint.actors:
            self._actors.update(dict.fromkeys(footprint.actors))
        if footprint.caveats:
            self._caveats.update(dict.fromkeys(footprint.caveats))
        self._doubt = self._doubt or footprint.doubt
        self._unchecked = self._unchecked or footprint.unchecked

    def footprint(self) -> Footprint:
        files = tuple(file for named in self._files.values() for file in named)
        return Footprint(
            files, tuple(self._actors), tuple(self._caveats), self._doubt, tuple(self._written), b"", self._unchecked
        )


def joined(parts: Sequence[Footprint]) -> Footprint:
    if len(parts) == 1:
        return parts[0]
    union = Union()
    for part in parts:
        union.add(part)
    return union.footprint()


def for_record(parts: Sequence[Footprint], job: bytes) -> Footprint:
    """The footprint that is stored with a result."""
    footprint = joined(parts)
    digests = sorted({file.digest for file in footprint.files if file.kind is Kind.INPUT})
    inputs_digest = xxh3_64_digest(b"".join(digests)) if digests else b""
    return msgspec.structs.replace(footprint, written=(), inputs_digest=inputs_digest, job=job)


def why_stale(
    files: Iterable[File], statuses: Mapping[File, Status], is_excused: Callable[[File, Status], bool]
) -> str:
    """Why a call with these files must run again; empty if it need not. A file `is_excused` if it differs only by what
    the call's own job has done afterwards.

    An output that is gone is no reason if the call could not write it again, because an input was cleaned up.
    """
    lost_output = None
    lacks_input = False
    for file in files:
        status = statuses[file]
        if status is Status.SAME or (status is Status.MISSING and file.kind is Kind.CACHED):
            continue
        if is_excused(file, status):
            lacks_input |= file.kind in INPUTS
        elif status is Status.CHANGED:
            return f"{file.shown()} {'was created' if file.kind is Kind.ABSENT else 'changed'}"
        elif file.kind in (*OUTPUTS, Kind.CREATED) or (file.kind is Kind.TESTED and file.digest == FOLDER):
            lost_output = lost_output or file
        else:
            return f"{file.shown()} is {'empty or ' * (file.kind is Kind.LISTING)}gone"
    return "" if lost_output is None or lacks_input else f"{lost_output.shown()} is gone"


def caveats_of(footprint: Footprint) -> list[str]:
    """What the summary says about a call that is skipped."""
    ordinary = dict.fromkeys(actor.shown() for actor in footprint.actors if not actor.durable)
    calls = [f"called the actor {name}, and these calls were not repeated" for name in ordinary]
    unchecked = [f"files that were not checked ({footprint.unchecked})"] if footprint.unchecked else []
    return [*calls, *footprint.caveats, *unchecked]
