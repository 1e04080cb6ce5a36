"""Hashes files and folders, and compares them with what a footprint has recorded.

Role: shell; it reads the real file system. Only regular files and folders are opened, so a device or a FIFO loses no
data and blocks nobody. The work for one file or tree is bounded.

Rule: on NFS, `stat` may answer from a cache that is a minute old, and so may a lookup that has failed before. Opening
the file, or its folder, asks the server.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Container, Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import islice
from struct import Struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest, xxh3_128, xxh3_128_digest

from ftray.base import system
from ftray.base.unwatched import UNWATCHED
from ftray.features.checkpoints.footprints.listener import NAMES_MAX, Stat, listed_name
from ftray.features.checkpoints.footprints.paths import Roots, is_bookkeeping
from ftray.features.checkpoints.footprints.records import FOLDER, OUTPUTS, File, Kind, Status

with suppress(ImportError):  # A client on Windows imports this module too.
    import fcntl

HASHED_BYTES_MAX = 1 << 30
"""What one task hashes of large files. Further ones count by size, modification time and samples."""
SMALL_BYTES = 1 << 20
REMEMBERED_MAX = 10_000
TREE_ENTRIES_MAX = 10_000
CHUNK_BYTES = 256 << 10
SAMPLES = 16
SAMPLE_BYTES = 4096
SAMPLED = b"sampled:"
"""Starts a digest that does not cover the whole content."""
ANY_CONTENT = b"any"
"""In the records of 0.3.0: the digest of a file that only has to exist."""
SOME_FILE, SOME_PROGRAM = EXISTING = b"file", b"program"
"""The descriptions of a regular file of which a call knows only that it exists, and whether it may be executed."""
TYPED = b"typed:"
"""Starts the digest of a listing that tells folders from files. Those of 0.3.0 do not."""
TICK_NS = 20_000_000
"""The longest time for which a file system with fractions of seconds gives all changes the same time."""
COARSE_TICK_NS = 2_000_000_000
RACY_BYTES = 64 << 10
"""A larger file is not expected to be written twice within a tick, with one size."""

_DATABASE = Kind.DATABASE
_MAJOR_BITS = 0xFFFFF000_000FFF00
_STAMP = Struct("<QQqq")
_FLOCK = Struct("hhqqi4x")
_F_OFD_GETLK = 36
"""Unlike F_GETLK, it also reports this process's locks. Some builds of Python lack the name."""


class State(NamedTuple):
    """What `stat` says of a path."""

    stat: Stat
    stamp: int
    changed_ns: int
    is_settled: bool
    """The last change is so long ago that the next one will give another stamp."""

    @property
    def size(self) -> int:
        return self.stat[2]

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.stat[0])

    @property
    def is_folder(self) -> bool:
        return stat.S_ISDIR(self.stat[0])

    @property
    def proof(self) -> int:
        """The stamp for a `File`."""
        return self.stamp if self.is_settled else 0


def stamp_of(found: os.stat_result) -> int:
    """A program can set a file's modification time back, but not its change time."""
    return xxh3_64_intdigest(_STAMP.pack(found.st_ino, found.st_size, found.st_mtime_ns % 2**63, found.st_ctime_ns))


def state_of(path: bytes, follows: bool = True) -> State | None:
    """None if there is nothing. This causes no event."""
    now_ns = int(system.wall_time() * 1e9)
    if (found := _stat(path, follows)) is None:
        return None
    tick_ns = COARSE_TICK_NS if not found.st_ctime_ns % 10**9 else TICK_NS
    is_large = found.st_size > RACY_BYTES and tick_ns == TICK_NS and stat.S_ISREG(found.st_mode)
    is_settled = is_large or now_ns - found.st_ctime_ns > tick_ns
    described = found.st_mode, found.st_ino, found.st_size, found.st_mtime_ns
    return State(described, stamp_of(found), found.st_ctime_ns, is_settled)


def _stat(path: bytes, follows: bool) -> os.stat_result | None:
    flags = os.O_PATH if follows else os.O_PATH | os.O_NOFOLLOW
    found = _stat_opened(path, flags)
    if found is None:
        folder = os.path.dirname(path)
        while (around := _stat_opened(folder, os.O_DIRECTORY)) is None and len(folder) > 1:
            folder = os.path.dirname(folder)
        found = _stat_opened(path, flags) if around is None or _may_be_remote(around) else None
    if found is not None and _may_be_remote(found) and (stat.S_ISREG(found.st_mode) or stat.S_ISDIR(found.st_mode)):
        with suppress(OSError), _Opened(path) as descriptor:
            return os.fstat(descriptor)
    return found


def _stat_opened(path: bytes, flags: int) -> os.stat_result | None:
    try:
        descriptor = os.open(path, flags | UNWATCHED)
    except OSError, ValueError:
        return None
    try:
        return os.fstat(descriptor)
    finally:
        os.close(descriptor)


def _may_be_remote(found: os.stat_result) -> bool:
    """A file system without a block device has the major number 0."""
    return not found.st_dev & _MAJOR_BITS


def description_of(found: Stat, path: bytes | None) -> bytes:
    """What a test says. With its `path`, a file's size, time and mode count too."""
    mode, _, size, modified_ns = found
    if not stat.S_ISREG(mode):
        return FOLDER if stat.S_ISDIR(mode) else b"special"
    if path is None:
        return SOME_PROGRAM if mode & stat.S_IXUSR else SOME_FILE
    return b"%d %x %d %o" % (size, xxh3_64_intdigest(path), modified_ns, mode)


# --- files ------------------------------------------------------------------------------------------------------------

_locked: dict[tuple[int, int], list[int]] = {}
"""The descriptors of locked files, by device and inode."""


class _Opened:
    """Closing any descriptor of a file releases all POSIX locks that the process has on it, such as SQLite's. So the
    descriptor of a locked file stays open, until a later call finds the file unlocked."""

    __slots__ = ("_descriptors",)

    def __init__(self, path: bytes) -> None:
        found = _stat_opened(path, os.O_PATH) if _locked else None
        kept = None if found is None else _locked.pop((found.st_dev, found.st_ino), None)
        self._descriptors = kept or [os.open(path, os.O_RDONLY | UNWATCHED)]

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
            found = os.fstat(descriptor)
            _locked.setdefault((found.st_dev, found.st_ino), []).append(descriptor)


def file_digest(path: bytes, state: State, sampled: bool) -> bytes:
    """The hash of a file that has just been found in this state. Raises OSError."""
    return (_remembered_hash if state.is_settled else _hash)(path, state, sampled)


def _hash(path: bytes, state: State, sampled: bool) -> bytes:
    digest = xxh3_128()
    _, _, size, modified_ns = state.stat
    with _Opened(path) as descriptor:
        if sampled:
            digest.update(b"%d %d" % (size, modified_ns))
            for index in range(SAMPLES + 1):
                digest.update(os.pread(descriptor, SAMPLE_BYTES, max(0, size - SAMPLE_BYTES) * index // SAMPLES))
        else:
            for offset in range(0, size, CHUNK_BYTES):
                digest.update(os.pread(descriptor, min(CHUNK_BYTES, size - offset), offset))
        if stamp_of(os.fstat(descriptor)) != state.stamp:
            raise OSError("the file has changed meanwhile")
    return SAMPLED * sampled + digest.digest()


_remembered_hash = lru_cache(maxsize=REMEMBERED_MAX)(_hash)


def first_open_for_writing(paths: Iterable[bytes]) -> bytes | None:
    """One of the paths, if this process has its regular file open for writing."""
    found = {(x.st_dev, x.st_ino): path for path in paths if (x := _stat_opened(path, os.O_PATH)) is not None}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            opened = os.fstat(descriptor)
            if stat.S_ISREG(opened.st_mode) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE:
                if (path := found.get((opened.st_dev, opened.st_ino))) is not None:
                    return path
    return None


class Budget:
    """Bounds how much of large files is hashed whole."""

    __slots__ = ("_spent_bytes",)

    def __init__(self) -> None:
        self._spent_bytes = 0

    def digest(self, path: bytes, state: State) -> bytes:
        """The hash of a file; empty if it cannot be read, or is no longer in that state."""
        is_small = state.size <= SMALL_BYTES
        is_whole = is_small or self._spent_bytes + state.size <= HASHED_BYTES_MAX
        self._spent_bytes += state.size if is_whole and not is_small else 0
        try:
            return file_digest(path, state, not is_whole)
        except OSError:
            return b""


# --- folders ----------------------------------------------------------------------------------------------------------


def _listing_digest(folder: bytes, state: State, file: File) -> bytes:
    """Raises OSError."""
    is_typed = file.digest.startswith(TYPED)
    with os.scandir(folder) as entries:
        listed = islice(entries, NAMES_MAX + 1)
        matching = [x for x in listed if not file.patterns or any(_matches(x, each) for each in file.patterns)]
        names = [listed_name(entry) if is_typed else entry.name for entry in matching]
    return names_digest(names, set(file.own_names), is_typed)


_remembered_listing = lru_cache(maxsize=REMEMBERED_MAX)(_listing_digest)


def folder_digest(folder: bytes) -> bytes:
    """The hash of all names in a folder; empty if it cannot be read."""
    try:
        with os.scandir(folder) as entries:
            return names_digest(map(listed_name, islice(entries, NAMES_MAX + 1)))
    except OSError:
        return b""


def _matches(entry: os.DirEntry[bytes], pattern: str) -> bool:
    """A pattern that ends with a slash matches only folders."""
    return fnmatchcase(os.fsdecode(entry.name), pattern.rstrip("/")) and (pattern[-1] != "/" or entry.is_dir())


def names_digest(names: Iterable[bytes], own: Container[bytes] = (), is_typed: bool = True) -> bytes:
    """All empty listings have one digest."""
    counted = [name for name in names if (bare := name.rstrip(b"/")) and bare not in own and not is_bookkeeping(bare)]
    prefix, separator = (TYPED, b"\0") if is_typed and counted else (b"", b"/")
    return prefix + xxh3_128_digest(separator.join(sorted(counted)))


def _tree_digest(folder: bytes, sampled: bool) -> bytes:
    """The hash of the files in a tree that are not hidden, as 0.3.0 has recorded it. Raises OSError."""
    files: dict[bytes, State] = {}
    ahead = [folder]
    for each in ahead:
        with os.scandir(each) as entries:
            for entry in entries:
                if len(ahead) + len(files) > TREE_ENTRIES_MAX:
                    raise OSError("the folder has too many entries")
                if entry.name.startswith(b".") or is_bookkeeping(entry.name):
                    continue
                if entry.is_dir():
                    ahead.append(entry.path)
                elif (state := state_of(entry.path)) is not None and state.is_file:
                    files[entry.path] = state
    sampled = sampled or sum(state.size for state in files.values()) > HASHED_BYTES_MAX
    digest = xxh3_128()
    for path, state in sorted(files.items()):
        content = b"%d %d" % state.stat[2:] if sampled else file_digest(path, state, False)
        digest.update(path[len(folder) :] + b"\0" + content)
    return (SAMPLED if sampled else b"") + digest.digest()


# --- comparing --------------------------------------------------------------------------------------------------------


def is_untouched(file: File, path: bytes) -> bool:
    """Whether this is the very file that was recorded, and nobody has written it since."""
    if not file.stamp or (file.kind is _DATABASE and _has_log(file, path)):
        return False
    try:
        found: os.stat_result | None = os.stat(path)
    except OSError, ValueError:
        return False
    if found is not None and _may_be_remote(found):
        found = _stat(path, follows=True)
    return found is not None and stamp_of(found) == file.stamp


def _has_log(file: File, path: bytes) -> bool:
    log = state_of(os.path.realpath(path) + b"-wal") if file.kind is Kind.DATABASE else None
    return log is not None and log.size > 0


def status_of(file: File, roots: Roots, is_quick: bool = False) -> Status:
    """With `is_quick`, a file counts as changed if much would have to be read to tell."""
    found = [_status_at(file, path, is_quick) for path in roots.candidates(file)]
    if Status.CHANGED in found:
        return Status.CHANGED
    return min(found) if file.kind in OUTPUTS else max(found)


def _status_at(file: File, path: bytes, is_quick: bool) -> Status:
    state = state_of(path, follows=file.kind is not Kind.LINK)
    if state is None:
        return Status.SAME if file.kind is Kind.ABSENT else Status.MISSING
    if file.digest == ANY_CONTENT or (state.stamp == file.stamp and not _has_log(file, path)):
        return Status.SAME
    try:
        digest = _present_digest(file, path, state, is_quick) if file.digest else None
    except OSError:
        return Status.CHANGED
    if digest == file.digest:
        return Status.SAME
    return Status.MISSING if state.is_folder and digest == names_digest(()) else Status.CHANGED


def _present_digest(file: File, path: bytes, state: State, is_quick: bool) -> bytes | None:
    """Raises OSError."""
    if file.kind is Kind.TESTED:
        now = description_of(state.stat, None if file.digest in EXISTING else path)
        recorded, found = file.digest.split(), now.split()
        is_copy = len(found) == len(recorded) > 1 and found[0] == recorded[0] and found[1] != recorded[1]
        return file.digest if is_copy else now  # A job in another folder has its files from another time.
    if file.kind is Kind.LINK:
        return os.readlink(path)
    if file.kind in (Kind.LISTING, Kind.CREATED):
        listing = _remembered_listing if state.is_settled else _listing_digest
        return listing(path, state, file)
    sampled = file.digest.startswith(SAMPLED)
    if file.kind is Kind.TREE:
        return None if is_quick else _tree_digest(path, sampled)
    if not state.is_file or _has_log(file, path) or (is_quick and state.size > SMALL_BYTES):
        return None
    return file_digest(path, state, sampled or state.size > HASHED_BYTES_MAX)
