"""The arena: a node's shared memory, as its processes map it.

Role: shell. A `memfd` has no name, so nothing is ever left in `/dev/shm`. Workers inherit its descriptor, and a driver
receives it (`wire/descriptors.py`). Its size is sealed, because truncating it would kill the processes that map it. If
the system refuses a memfd, an unlinked file in `/dev/shm` or the temporary directory is used. That file is reserved in
full, because touching a page without backing space kills the process.

In each process, writers share one read-write map of the whole arena, and readers one read-only map. Each reader gets a
*window* on it: an object that exports a buffer. Every view (memoryview, slice, numpy array) keeps the window alive
through the buffer protocol, so its finalizer runs exactly when the last view is gone. Pages stay mapped, so reading
reused memory costs no page faults. Tensors and Polars frames use a second map (`private_maps.py`).

For a large object, the window is a map of its own, whose pages leave the process's resident size
with the last view. A map costs 6 us and an entry in the kernel's table (65,530 per process by default). Above a limit,
or when the system refuses a map, the reader gets a copy instead. Values are immutable, so only the zero-copy saving is
lost.

A client `enter`s the arena. Before it forks or leaves, it locks the objects of its live windows (`arena_locks.py`), so
that views stay valid without pins. A process that cannot have locks reads copies.

Rejected: `multiprocessing.shared_memory` (named files, a tracker process); plain slices of the read-only map (no signal
when an object's last view is gone); `weakref.finalize` (a registry entry and a closure per view; `__del__` is free).
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import re
from collections.abc import Callable
from functools import cache
from typing import Any, Final
from weakref import WeakSet

from ftray.base import system
from ftray.base.portability.platforms import IS_LINUX
from ftray.store.arena_locks import FileLock, Reading, lock_readings, presence_range, unlocked_ranges
from ftray.store.private_maps import PrivateMap, map_privately, totals

if IS_LINUX:  # Clients on other systems import this module, and never reach these calls.
    import fcntl

# These constants are missing in a Python that was built with an old C library, whatever the system has.
MFD_CLOEXEC = 1
MFD_ALLOW_SEALING = 2
MFD_NOEXEC_SEAL = 8
F_ADD_SEALS = 1033
F_SEAL_SEAL = 1
F_SEAL_SHRINK = 2
F_SEAL_GROW = 4
MADV_POPULATE_WRITE = 23
POPULATE_BYTES: Final = 1 << 20
FAULT_AROUND_BYTES: Final = 64 * 1024
"""How much the kernel maps for one read of an existing page. A write maps only its own page."""
SHARED_BYTES_MAX: Final = 16 << 20
"""Larger objects get a map of their own."""

MAPS_MAX: Final = 16_384
"""Live maps of objects in one process: a quarter of what the kernel allows by default."""


def memory_file(name: str, size_bytes: int = 0) -> int:
    """Creates an unlinked in-memory file and returns its descriptor. `/proc` shows the name of a memfd.

    `size_bytes` is reserved if the space could run out later. Raises OSError that says what was refused.
    """
    try:
        return _memfd(name)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
            raise
        return _unnamed_file(name, size_bytes, error)


def _memfd(name: str) -> int:
    flags = MFD_CLOEXEC | MFD_ALLOW_SEALING
    try:
        # Hardened systems require the file to be non-executable (`vm.memfd_noexec`).
        return _memfd_create(name, flags | MFD_NOEXEC_SEAL)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    return _memfd_create(name, flags)  # before Linux 6.3


def _memfd_create(name: str, flags: int) -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    import ctypes

    libc = ctypes.CDLL(None, use_errno=True)
    create: Callable[[bytes, int], int] | None = getattr(libc, "memfd_create", None)
    if create is None:
        raise OSError(errno.ENOSYS, "this Python and its C library do not have it")
    fd = create(name.encode(), flags)
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd


def _unnamed_file(name: str, size_bytes: int, refusal: OSError) -> int:
    import tempfile

    reasons = [f"memfd_create: {refusal.strerror}"]
    for folder in ("/dev/shm", ""):
        try:
            folder = folder or tempfile.gettempdir()
            about = os.statvfs(folder)
            free = about.f_bavail * about.f_frsize
            if free < size_bytes:
                reasons.append(f"{folder} has only {free:,} bytes free")
                continue
            # With O_TMPFILE it never has a name, which a process that is killed would leave behind.
            with tempfile.TemporaryFile(prefix=f"{name}-", dir=folder) as file:
                if size_bytes:
                    os.posix_fallocate(file.fileno(), 0, size_bytes)
                return os.dup(file.fileno())
        except OSError as error:
            reasons.append(f"{folder or 'TMPDIR'}: {error.strerror}")
    raise OSError(
        f"can't allocate {size_bytes:,} bytes of shared memory ({'; '.join(reasons)}): allow the system call "
        "memfd_create, enlarge /dev/shm, or lower object_store_memory"
    )


def identity_of(fd: int) -> bytes:
    """The 16 random bytes in the name of the arena behind a descriptor; empty if it cannot be shown to be an arena."""
    try:
        found = re.search("ftray-arena-([0-9a-f]{32})", os.readlink(f"/proc/self/fd/{fd}"))
    except OSError:
        return b""
    return bytes.fromhex(found[1]) if found else b""


class _ReadMap(mmap.mmap):
    """The map of one object; alive as long as any view of it is."""

    __slots__ = ("arena", "offset", "reading")

    arena: Arena
    offset: int
    """Where in the arena it starts. Unpickling reads both attributes to ask for a `private_map`."""
    reading: Reading

    def __del__(self) -> None:
        # May run in any thread, in the garbage collector, or with locks held. Each step is atomic.
        try:
            reading = self.reading
        except AttributeError:
            return  # the constructor failed
        del self.arena.own_maps[reading]
        totals.unmapped_bytes += 0 if self.closed else len(self)
        self.arena.readings.pop(reading, None)
        reading.on_release()


@cache
def _window_type(size_bytes: int) -> Any:
    import ctypes

    class Window(ctypes.Array):  # type: ignore[type-arg]
        """All of an arena, for one reader; alive as long as any of its views is."""

        __slots__ = ("arena", "memory", "reading")
        _type_ = ctypes.c_ubyte
        _length_ = size_bytes
        offset = 0
        """The window's offset in `arena`, as in `_ReadMap`."""
        arena: Arena
        reading: Reading

        def __del__(self) -> None:
            self.arena.readings.pop(self.reading, None)
            self.reading.on_release()

    return Window


class _SharedMap:
    """The read-only map of a whole arena. Raises OSError, or ImportError in a Python without `ctypes`."""

    __slots__ = ("_memory", "address", "window_at")

    def __init__(self, fd: int, size_bytes: int) -> None:
        import ctypes

        # `ctypes` tells only the address of a writable buffer, so the protection comes afterwards.
        self._memory = mmap.mmap(fd, size_bytes, mmap.MAP_SHARED, mmap.PROT_READ | mmap.PROT_WRITE)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self._memory))
        if ctypes.CDLL(None).mprotect(ctypes.c_void_p(self.address), ctypes.c_size_t(size_bytes), mmap.PROT_READ):
            raise OSError("the map cannot be made read-only")
        self.window_at = _window_type(size_bytes).from_address


class Arena:
    """One process's access to a node's shared memory. Sizes and offsets are in bytes."""

    __slots__ = (
        "__weakref__", "fd", "size_bytes", "maps_max", "own_maps", "presence", "shared_bytes_max", "_has_left",
        "_mapped_bytes", "readings", "_shared", "_write_map",
    )  # fmt: skip

    def __init__(self, fd: int, size_bytes: int) -> None:
        """Takes ownership of the descriptor. Raises ValueError if its file is too small, OSError if it is invalid."""
        actual = os.fstat(fd).st_size
        if size_bytes <= 0 or actual < size_bytes:
            raise ValueError(f"an arena of {size_bytes} bytes was announced, descriptor {fd} has {actual}")
        self.fd = fd
        """The descriptor; -1 when closed."""
        self.size_bytes = size_bytes
        self.maps_max = MAPS_MAX
        self.readings: dict[Reading, None] = {}
        """One for each live window."""
        self.own_maps: dict[Reading, None] = {}
        """The readings whose windows are maps of their own."""
        self.presence: FileLock | None = None
        """A thread refers to this lock while it copies, in case another thread leaves meanwhile."""
        self._has_left = False
        self._write_map: mmap.mmap | None = None
        self._mapped_bytes = 0
        """The highest offset that this process has populated in its write map."""
        self.shared_bytes_max = SHARED_BYTES_MAX
        self._shared: _SharedMap | None = None

    @classmethod
    def create(cls, size_bytes: int, extra_bytes: int = 0) -> Arena:
        """A new arena, rounded up to whole pages; memory is used when it is first written to.

        The file has `extra_bytes` more, for other uses.
        Raises ValueError for a size that is not positive, OSError when the system has no such memory or descriptor.
        """
        if size_bytes <= 0:
            raise ValueError(f"an arena can't have {size_bytes} bytes")
        size_bytes = -(-size_bytes // mmap.PAGESIZE) * mmap.PAGESIZE
        fd = memory_file(f"ftray-arena-{os.urandom(16).hex()}", size_bytes)
        try:
            os.ftruncate(fd, size_bytes + extra_bytes)
            with contextlib.suppress(OSError):  # not a memfd
                fcntl.fcntl(fd, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL)
            return cls(fd, size_bytes)
        except BaseException:
            os.close(fd)
            raise

    def enter(self, worker_id: bytes) -> None:
        """Takes a client's presence lock."""
        try:
            self.presence = FileLock(self.fd, [presence_range(worker_id, system.getpid())])
        except OSError, ImportError:
            self.shared_bytes_max = self.maps_max = 0
        _entered.add(self)

    def leave(self) -> None:
        """Ends all access but that of the live views, which stay valid; idempotent."""
        if not self._has_left:
            self._has_left = True
            self.lock_views()
            self.presence = None

    def lock_views(self) -> None:
        """Makes the live views independent of their pins."""
        if (presence := self.presence) is not None:
            self._lock(list(self.readings), presence)

    def _lock(self, readings: list[Reading], presence: FileLock) -> None:
        try:
            lock_readings(self.fd, readings)
        except OSError:  # Without free descriptors or maps, the views keep the pins and the presence instead.
            for reading in readings:
                if reading.lock is None:
                    reading.on_release = lambda: None
                    reading.lock = presence

    def close_in_child(self) -> None:
        """Leaves only the inherited views to a forked child."""
        presence, self.presence = self.presence, None
        if presence is not None and not any(reading.lock is presence for reading in list(self.readings)):
            presence.close()  # The frame of a thread that does not exist here may refer to it.
        self.close()

    def write_view(self, offset: int, size: int, fresh: bool = False) -> memoryview:
        """A writable view, for the creator of an object until it is sealed. Raises ValueError outside of the arena.

        `fresh`: the range is untouched, and most of it will be written by `write_at`.
        """
        self._check(offset, size)
        if self._write_map is None:
            self._write_map = mmap.mmap(self.fd, self.size_bytes, mmap.MAP_SHARED, mmap.PROT_READ | mmap.PROT_WRITE)
        view = memoryview(self._write_map)[offset : offset + size]
        if not fresh and size >= FAULT_AROUND_BYTES:
            # Reads map the pages that other processes have used, in a quarter of the time that the writes would take.
            view[::FAULT_AROUND_BYTES].tobytes()
            view[-1:].tobytes()
            if size >= POPULATE_BYTES and offset + size > self._mapped_bytes:
                self._populate(offset, size)
        return view

    def _populate(self, offset: int, size: int) -> None:
        """Maps the other pages in bulk, which takes a third less time than one page fault each."""
        begin = max(offset, self._mapped_bytes) // mmap.PAGESIZE * mmap.PAGESIZE
        self._mapped_bytes = offset + size
        assert self._write_map is not None
        try:
            self._write_map.madvise(MADV_POPULATE_WRITE, begin, offset + size - begin)
        except OSError, ValueError:
            pass  # before Linux 5.14: then each page is mapped when it is written

    def write_at(self, offset: int, data: bytes | memoryview) -> None:
        """Writes through the file instead of a map: half the time for untouched memory, many times as long for warm
        memory. Raises ValueError outside of the arena, OSError.
        """
        left = memoryview(data).cast("B")
        self._check(offset, left.nbytes)
        while left.nbytes:
            try:
                written = os.pwrite(self.fd, left, offset)
            except OSError as error:
                if error.errno != errno.EFBIG:
                    raise
                # The file size limit (`ulimit -f`) does not apply to maps.
                self.write_view(offset, left.nbytes)[:] = left
                return
            offset += written
            left = left[written:]

    def read_view(self, offset: int, size: int, on_release: Callable[[], None]) -> memoryview:
        """A read-only view of an object. Raises ValueError outside of the arena.

        `on_release` is called once, when the last view is gone. It may run anywhere, including the garbage collector,
        so it may only append to a deque. For an empty object or a copy, it is called before this returns.
        """
        presence = self.presence
        if self._has_left or not 0 <= offset <= offset + size <= self.size_bytes:
            self._check(offset, size)
        reading = Reading(offset, size, on_release)
        if 0 < size <= self.shared_bytes_max and (shared := self._shared or self._map_all()) is not None:
            window = shared.window_at(shared.address)
            window.arena = self
            window.memory = shared
            window.reading = reading
            view = memoryview(window).cast("B")[offset : offset + size].toreadonly()
        elif size and (own := self._map_one(reading)) is not None:
            view = own
        else:
            view = memoryview(bytes(self.write_view(offset, size)) if size else b"")
            on_release()
            return view
        self.readings[reading] = None
        if (_forks or self._has_left) and presence is not None:  # Another thread has just locked the other views.
            self._lock([reading], presence)
        return view

    def _map_all(self) -> _SharedMap | None:
        try:
            self._shared = _SharedMap(self.fd, self.size_bytes)
        except OSError, ImportError:
            self.shared_bytes_max = 0
        return self._shared

    def _map_one(self, reading: Reading) -> memoryview | None:
        """A view on a map of its own. None if the process has no maps left."""
        if len(self.own_maps) >= self.maps_max:
            return None
        before = reading.offset % mmap.ALLOCATIONGRANULARITY
        offset = reading.offset - before
        try:
            mapped = _ReadMap(
                self.fd, before + reading.size, mmap.MAP_SHARED, mmap.PROT_READ, offset=offset, trackfd=False
            )
        except OSError:
            return None
        self.own_maps[reading] = None
        mapped.arena = self
        mapped.offset = offset
        mapped.reading = reading
        return memoryview(mapped)[before:]

    def private_map(self, offset: int, size: int, pin: object) -> PrivateMap | None:
        """A copy-on-write map of a part of an object that `pin` keeps. None if no map can be had."""
        return None if self.fd < 0 else map_privately(self.fd, offset, size, pin)

    def discard_unlocked(self) -> None:
        """Frees the memory that no process may use, when the node ends. One view would otherwise keep all of it."""
        with contextlib.suppress(OSError), mmap.mmap(self.fd, self.size_bytes) as memory:
            for start, end in unlocked_ranges(self.fd, self.size_bytes):
                memory.madvise(mmap.MADV_REMOVE, start, end - start)

    def close(self) -> None:
        """Leaves, and closes the descriptor; idempotent. Live views stay valid and still call `on_release`."""
        self.leave()
        if self.fd >= 0:
            write_map, self._write_map, self._shared = self._write_map, None, None
            if write_map is not None:
                with contextlib.suppress(BufferError):  # a write view is alive: the map closes with it
                    write_map.close()
            os.close(self.fd)
            self.fd = -1

    def _check(self, offset: int, size: int) -> None:
        if self._has_left:
            raise ValueError("the arena is closed")
        if offset < 0 or size < 0 or offset + size > self.size_bytes:
            raise ValueError(f"{size} bytes at {offset} are outside of an arena of {self.size_bytes} bytes")


# --- forks ------------------------------------------------------------------------------------------------------------

_entered: WeakSet[Arena] = WeakSet()
_forks: list[None] = []
"""One item for each thread that is forking."""


def _before_fork() -> None:
    _forks.append(None)
    for arena in list(_entered):
        arena.lock_views()


def _after_fork_in_child() -> None:
    _forks.clear()
    for arena in list(_entered):
        arena.close_in_child()


def _after_fork_in_parent() -> None:
    del _forks[-1:]


system.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
