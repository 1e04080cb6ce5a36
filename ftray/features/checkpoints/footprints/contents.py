"""Hashes files and folders, and compares them with what a footprint has recorded.

Role: shell; it reads the real file system. Only regular files are opened, so a device or a FIFO loses no data and
blocks nobody. The work for one file or tree is bounded.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import islice
from struct import Struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest, xxh3_128, xxh3_128_digest

from ftray.base import system
from ftray.features.checkpoints.footprints.descriptors import identity_of
from ftray.features.checkpoints.footprints.paths import Roots, is_bookkeeping
from ftray.features.checkpoints.footprints.records import File, Kind, Status
from ftray.features.checkpoints.footprints.sqlite_logs import log_of, merged_pages, read_commits

with suppress(ImportError):  # A client on Windows imports this module too.
    import fcntl

HASHED_BYTES_MAX = 1 << 30
"""What one task hashes of large files. Further ones count by size, modification time and samples."""
TREE_ENTRIES_MAX = 10_000
LISTED_ENTRIES_MAX = 1_000_000
CHUNK_BYTES = 1 << 20
SAMPLES = 16
SAMPLE_BYTES = 4096
SAMPLED = b"sampled:"
"""Starts a digest that does not cover the whole content."""
ANY_CONTENT = b"any"
"""The digest of a file that only has to exist."""
TICK_NS = 20_000_000
"""The longest time for which a file system with fractions of seconds gives all changes the same time."""
COARSE_TICK_NS = 2_000_000_000

_STAMP = Struct("<QQqq")
_FLOCK = Struct("hhqqi4x")
_F_OFD_GETLK = 36
"""Unlike F_GETLK, it also reports this process's locks. Some builds of Python lack the name."""


class TooLargeError(OSError):
    """A folder has too many entries to be hashed."""


class State(NamedTuple):
    """What `stat` says of a regular file or a folder."""

    stamp: int
    size: int
    modified_ns: int
    changed_ns: int
    is_folder: bool
    is_settled: bool
    """The last change is so long ago that the next one will give another stamp."""

    @property
    def proof(self) -> int:
        """The stamp for a `File`."""
        return self.stamp if self.is_settled else 0


def stamp_of(found: os.stat_result) -> int:
    """A program can set a file's modification time back, but not its change time."""
    return xxh3_64_intdigest(_STAMP.pack(found.st_ino, found.st_size, found.st_mtime_ns % 2**63, found.st_ctime_ns))


def state_of(path: bytes, kind: Kind = Kind.INPUT) -> State | None:
    """None if there is neither a regular file nor a folder."""
    now_ns = int(system.wall_time() * 1e9)
    try:
        found = os.stat(path)
    except OSError:
        return None
    is_folder = stat.S_ISDIR(found.st_mode)
    if not is_folder and not stat.S_ISREG(found.st_mode):
        return None
    is_settled = now_ns - found.st_ctime_ns > (TICK_NS if found.st_ctime_ns % 10**9 else COARSE_TICK_NS)
    state = State(stamp_of(found), found.st_size, found.st_mtime_ns, found.st_ctime_ns, is_folder, is_settled)
    if kind is Kind.DATABASE and (log := state_of(log_of(path))) is not None and log.size:
        return joined([state, log])
    return state


def joined(states: Sequence[State]) -> State:
    """The state of several files that count as one."""
    return State(
        stamp=xxh3_64_intdigest(ascii([each.stamp for each in states]).encode()),
        size=sum(each.size for each in states),
        modified_ns=max(each.modified_ns for each in states),
        changed_ns=max(each.changed_ns for each in states),
        is_folder=False,
        is_settled=all(each.is_settled for each in states),
    )


# --- files ------------------------------------------------------------------------------------------------------------

_locked: dict[tuple[int, int], list[int]] = {}
"""The descriptors of locked files, by device and inode."""


class _Opened:
    """Closing any descriptor of a file releases all POSIX locks that the process has on it, such as SQLite's. So the
    descriptor of a locked file stays open, until a later call finds the file unlocked."""

    __slots__ = ("_descriptors",)

    def __init__(self, path: bytes) -> None:
        kept = _locked.pop(identity_of(path), None) if _locked else None
        self._descriptors = kept or [os.open(path, os.O_RDONLY | os.O_NONBLOCK)]

    def __enter__(self) -> int:
        return self._descriptors[0]

    def __exit__(self, *_: object) -> None:
        _close_unless_locked(self._descriptors)
        for oldest in list(_locked)[:2]:
            _close_unless_locked(_locked.pop(oldest, []))


def _close_unless_locked(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        try:
            lock = _FLOCK.unpack(fcntl.fcntl(descriptor, _F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0)))[0]
        except OSError:  # The file system has no locks.
            lock = fcntl.F_UNLCK
        if lock == fcntl.F_UNLCK:
            os.close(descriptor)
        else:
            _locked.setdefault(identity_of(descriptor), []).append(descriptor)


def file_digest(path: bytes, kind: Kind, state: State, sampled: bool) -> bytes:
    """The hash of a file that has just been found in this state. Raises OSError."""
    return (_remembered_hash if state.is_settled else _hash)(path, kind, state, sampled)


def _hash(path: bytes, kind: Kind, state: State, sampled: bool) -> bytes:
    digest = xxh3_128()
    with _Opened(path) as descriptor:
        if sampled:
            digest.update(b"%d %d" % (state.size, state.modified_ns))
            for index in range(SAMPLES + 1):
                digest.update(os.pread(descriptor, SAMPLE_BYTES, max(0, state.size - SAMPLE_BYTES) * index // SAMPLES))
            return SAMPLED + digest.digest()
        has_log = kind is Kind.DATABASE and os.path.isfile(log_of(path))
        for chunk in _chunks_with_log(descriptor, log_of(path)) if has_log else _chunks(descriptor, state.size):
            digest.update(chunk)
    return digest.digest()


_remembered_hash = lru_cache(maxsize=TREE_ENTRIES_MAX)(_hash)


def _chunks(descriptor: int, size: int) -> Iterator[bytes]:
    for offset in range(0, size, CHUNK_BYTES):
        yield os.pread(descriptor, min(CHUNK_BYTES, size - offset), offset)


def _chunks_with_log(database: int, log_path: bytes) -> Iterator[bytes]:
    with _Opened(log_path) as log:
        if (commits := read_commits(log)) is None:
            yield from _chunks(database, os.fstat(database).st_size)
        else:
            yield from merged_pages(database, log, commits)


# --- folders ----------------------------------------------------------------------------------------------------------


def names_in(folder: bytes, patterns: Sequence[str]) -> set[bytes]:
    """The entries that match one of the patterns, or all if there are none. Raises OSError."""
    names = set()
    with os.scandir(folder) as entries:
        for entry in islice(entries, LISTED_ENTRIES_MAX):
            if not is_bookkeeping(entry.name) and (not patterns or any(_matches(entry, each) for each in patterns)):
                names.add(entry.name)
        if next(entries, None) is not None:
            raise TooLargeError
    return names


def _matches(entry: os.DirEntry[bytes], pattern: str) -> bool:
    """A pattern that ends with a slash matches only folders."""
    return fnmatchcase(os.fsdecode(entry.name), pattern.rstrip("/")) and (pattern[-1] != "/" or entry.is_dir())


def names_digest(names: Iterable[bytes]) -> bytes:
    return xxh3_128_digest(b"/".join(sorted(names)))


def files_below(folder: bytes) -> dict[bytes, State]:
    """The files in a tree that are not hidden, sorted by path. Raises OSError."""
    files = {}
    count = 0
    ahead = [folder]
    for each in ahead:
        with os.scandir(each) as entries:
            for entry in entries:
                count += 1
                if count > TREE_ENTRIES_MAX:
                    raise TooLargeError
                if entry.name.startswith(b".") or is_bookkeeping(entry.name):
                    continue
                if entry.is_dir():
                    ahead.append(entry.path)
                elif (state := state_of(entry.path)) is not None:
                    files[entry.path] = state
    return dict(sorted(files.items()))


def tree_digest(folder: bytes, files: dict[bytes, State], sampled: bool) -> bytes:
    """The hash of what `files_below` has found. Raises OSError."""
    digest = xxh3_128()
    for path, state in files.items():
        content = b"%d %d" % (state.size, state.modified_ns) if sampled else file_digest(path, Kind.INPUT, state, False)
        digest.update(path[len(folder) :] + b"\0" + content)
    return (SAMPLED if sampled else b"") + digest.digest()


# --- comparing --------------------------------------------------------------------------------------------------------


def is_untouched(file: File, path: bytes) -> bool:
    """Whether one `stat` shows that this is the very file that was recorded, and that nobody has written it since."""
    if file.kind is Kind.DATABASE:
        state = state_of(path, Kind.DATABASE)
        return state is not None and state.stamp == file.stamp
    try:
        return stamp_of(os.stat(path)) == file.stamp
    except (OSError, ValueError):
        return False


def status_of(file: File, roots: Roots) -> Status:
    found = [_status_at(file, path) for path in roots.candidates(file)]
    if file.kind is Kind.OUTPUT:  # The stored result has the recorded path, wherever the job is now.
        return found[0]
    return Status.CHANGED if Status.CHANGED in found else max(found)


def _status_at(file: File, path: bytes) -> Status:
    state = state_of(path, file.kind)
    if state is None:
        return Status.MISSING
    if state.stamp == file.stamp or file.digest == ANY_CONTENT:
        return Status.SAME
    if not file.digest:
        return Status.CHANGED
    try:
        digest = _present_digest(file, path, state)
    except OSError:
        return Status.CHANGED
    if digest == file.digest:
        return Status.SAME
    return Status.MISSING if digest == names_digest(()) and state.is_folder else Status.CHANGED  # It was cleaned up.


def _present_digest(file: File, path: bytes, state: State) -> bytes:
    sampled = file.digest.startswith(SAMPLED)
    if file.kind is Kind.LISTING:
        return names_digest(names_in(path, file.patterns).difference(file.own_names))
    if file.kind is not Kind.TREE:
        return file_digest(path, file.kind, state, sampled or state.size > HASHED_BYTES_MAX)
    if not (files := files_below(path)):
        return names_digest(())
    return tree_digest(path, files, sampled or sum(each.size for each in files.values()) > HASHED_BYTES_MAX)
