"""Open files of the simulated kernel, and waiting for them: pipes, event counters, files, `epoll` and `poll`.

Role: part of the simulated kernel. A `Description` is what descriptors refer to; it is closed with its last descriptor.
Polling is level-triggered.
"""

from __future__ import annotations

import errno
import io
import os
from select import EPOLLONESHOT, POLLERR, POLLHUP, POLLIN, POLLNVAL, POLLOUT
from typing import TYPE_CHECKING, Any

from ftray.sim.kernel.scheduler import WaitQueue, count_spin, running, sleep, wait

if TYPE_CHECKING:
    from ftray.sim.kernel.disk import ReliableDisk

ALWAYS_REPORTED = POLLERR | POLLHUP
CACHED_BYTES = 4096
"""Smaller reads and writes of files do not wait for the disk."""


def os_error(code: int) -> OSError:
    return OSError(code, os.strerror(code))


class Description:
    """An open file."""

    def __init__(self) -> None:
        self.references = 0
        self.waiters: WaitQueue = {}
        self.watchers: dict[EpollSet, None] = {}
        self.blocking = True

    def events(self) -> int:
        """The `POLL*` events that are true now."""
        return POLLIN | POLLOUT

    def changed(self) -> None:
        """Notifies whatever waits that new events may be true."""
        for thread in self.waiters:
            thread.wake()
        for watcher in self.watchers:
            watcher.check(self)

    def release(self) -> None:
        self.references -= 1
        if not self.references:
            for watcher in list(self.watchers):
                watcher.remove(self)
            self.on_close()

    def on_close(self) -> None:
        """The last descriptor was closed."""

    def await_events(self, mask: int, timeout_s: float | None = None) -> None:
        """Blocks until one of the events is true. Raises BlockingIOError in non-blocking mode, or TimeoutError."""
        mask |= ALWAYS_REPORTED
        if not self.events() & mask:
            if not self.blocking:
                raise os_error(errno.EAGAIN)
            if not wait(lambda: self.events() & mask, (self.waiters,), timeout_s):
                raise TimeoutError("timed out")

    def read(self, count: int) -> bytes:
        raise os_error(errno.EINVAL)

    def write(self, data: bytes) -> int:
        raise os_error(errno.EINVAL)


class NullDevice(Description):
    def read(self, count: int) -> bytes:
        return b""

    def write(self, data: bytes) -> int:
        return len(data)


class EventCounter(Description):
    """An eventfd."""

    def __init__(self) -> None:
        super().__init__()
        self.blocking = False
        self._value = 0

    def events(self) -> int:
        return POLLOUT | (POLLIN if self._value else 0)

    def add(self, value: int) -> None:
        self._value += value
        self.changed()

    def take(self) -> int:
        self.await_events(POLLIN)
        value, self._value = self._value, 0
        return value


class PipeReader(Description):
    """The read end of a pipe, which never gets full."""

    def __init__(self) -> None:
        super().__init__()
        self.buffer = bytearray()
        self.ended = False
        self.writer: PipeWriter | None = None

    def events(self) -> int:
        return (POLLIN if self.buffer else 0) | (POLLHUP if self.ended else 0)

    def read(self, count: int) -> bytes:
        self.await_events(POLLIN)
        data = bytes(self.buffer[:count])
        del self.buffer[:count]
        return data

    def on_close(self) -> None:
        if self.writer is not None:
            self.writer.changed()


class PipeWriter(Description):
    def __init__(self, reader: PipeReader) -> None:
        super().__init__()
        self._reader = reader
        reader.writer = self

    def events(self) -> int:
        return POLLOUT | (0 if self._reader.references else POLLERR)

    def write(self, data: bytes) -> int:
        if not self._reader.references:
            raise os_error(errno.EPIPE)
        self._reader.buffer += data
        self._reader.changed()
        return len(data)

    def on_close(self) -> None:
        self._reader.ended = True
        self._reader.changed()


class Inode(bytearray):
    """The contents of a file."""

    synced = b""
    """What a power loss leaves of them."""


class File(Description):
    """A regular file. `write` appends."""

    def __init__(self, data: Inode, disk: ReliableDisk) -> None:
        super().__init__()
        self.data = data
        self._disk = disk
        self._position = len(data)

    def reserve(self, size: int) -> None:
        if size > len(self.data):
            if self._disk.full:
                raise os_error(errno.ENOSPC)
            self.data.extend(bytes(size - len(self.data)))

    def write(self, data: bytes) -> int:
        self._position += self.write_at(data, self._position)
        return len(data)

    def write_at(self, data: bytes, offset: int) -> int:
        self._wait_for_disk(len(data))
        self.reserve(offset + len(data))
        self.data[offset : offset + len(data)] = data
        return len(data)

    def read_at(self, count: int, offset: int) -> bytes:
        self._wait_for_disk(count)
        return bytes(self.data[offset : offset + count])

    def _wait_for_disk(self, size: int) -> None:
        if size > CACHED_BYTES:
            sleep(self._disk.draw_sync_ms() / 1000.0)


class RawOutput(io.RawIOBase):
    """Writes to a descriptor of the running process."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        process = running.thread.process
        if self._fd == 2:
            process.machine.on_stderr(process, bytes(data))
        return process.lookup(self._fd).write(bytes(data))


class EpollSet(Description):
    """What an epoll descriptor refers to."""

    def __init__(self) -> None:
        super().__init__()
        self.interest: dict[Description, tuple[int, int]] = {}
        """The descriptor and the event mask of each file."""
        self._candidates: dict[Description, None] = {}
        """Files that had an event when they were last looked at."""

    def watch(self, description: Description, fd: int, mask: int) -> None:
        self.interest[description] = fd, mask | ALWAYS_REPORTED
        description.watchers[self] = None
        self.check(description)

    def remove(self, description: Description) -> None:
        del self.interest[description], description.watchers[self]
        self._candidates.pop(description, None)

    def check(self, description: Description) -> None:
        if description.events() & self.interest[description][1]:
            self.add_candidate(description)

    def add_candidate(self, description: Description) -> None:
        """Does what `changed` does. This set is now readable, so the sets that watch it need not look into it."""
        self._candidates[description] = None
        for thread in self.waiters:
            thread.wake()
        for watcher in self.watchers:
            if watcher.interest[self][1] & POLLIN:
                watcher.add_candidate(self)

    def events(self) -> int:
        interest = self.interest
        for description in self._candidates:
            if description.events() & interest[description][1]:
                return POLLIN
        return 0

    def collect(self) -> list[tuple[int, int]]:
        found = []
        for description in list(self._candidates):
            fd, mask = self.interest[description]
            if events := description.events() & mask:
                found.append((fd, events))
                if mask & EPOLLONESHOT:
                    self.interest[description] = fd, 0
            else:
                del self._candidates[description]
        return found

    def on_close(self) -> None:
        for description in list(self.interest):
            self.remove(description)


class Epoll:
    """A simulated `select.epoll`."""

    def __init__(self) -> None:
        self._process = running.thread.process
        self._set = EpollSet()
        self._fd = self._process.install(self._set)

    def fileno(self) -> int:
        if self._fd < 0:
            raise ValueError("I/O operation on closed epoll object")
        return self._fd

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._process.close(fd)

    def _find(self, fd: Any, registered: bool) -> Description:
        self.fileno()
        description = self._process.lookup(fd)
        if (description in self._set.interest) != registered:
            raise os_error(errno.ENOENT if registered else errno.EEXIST)
        return description

    def register(self, fd: Any, mask: int) -> None:
        self._set.watch(self._find(fd, False), fd if isinstance(fd, int) else fd.fileno(), mask)

    def modify(self, fd: Any, mask: int) -> None:
        self._set.watch(self._find(fd, True), fd if isinstance(fd, int) else fd.fileno(), mask)

    def unregister(self, fd: Any) -> None:
        self._set.remove(self._find(fd, True))

    def poll(self, timeout: float | None = None, maxevents: int = -1) -> list[tuple[int, int]]:
        """Returns all events, however many there are."""
        self.fileno()
        count_spin()
        if timeout == 0 and not running.thread.process.pending_signals:
            return self._set.collect()
        return wait(self._set.collect, (self._set.waiters,), None if timeout is None or timeout < 0 else timeout)


class Poll:
    """A simulated `select.poll`."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def register(self, fd: Any, mask: int = POLLIN | POLLOUT) -> None:
        self._masks[fd if isinstance(fd, int) else fd.fileno()] = mask | ALWAYS_REPORTED

    def unregister(self, fd: Any) -> None:
        del self._masks[fd if isinstance(fd, int) else fd.fileno()]

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        count_spin()
        fds = running.thread.process.fds
        files = []
        queues = []
        for fd, mask in self._masks.items():
            file = fds.get(fd)
            files.append((fd, file, mask))
            if file is not None:
                queues.append(file.waiters)

        def collect() -> list[tuple[int, int]]:
            found = []
            for fd, file, mask in files:
                if events := POLLNVAL if file is None else file.events() & mask:
                    found.append((fd, events))
            return found

        return wait(collect, queues, None if timeout_ms is None or timeout_ms < 0 else timeout_ms / 1000.0)
