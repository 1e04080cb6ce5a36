"""The socket and the shared memory between a program and its process workers.

Role: shell. All workers read one `SOCK_SEQPACKET` socket, so the kernel gives each message to the first idle worker. A
message is whole or absent, so a killed worker leaves no lock and no fragment. Large data travels in `memfd` files,
whose descriptors go with the message.

Each worker has a *slot* in shared memory. The kernel writes a message's number there in the same call that takes the
message, so the program knows what a dead worker had. The worker adds how far it has come, and its small outcomes.

Rejected: a socket for each worker (a batch could wait behind a long one while another worker is idle); the queues of
`multiprocessing` (a worker that dies while it reads or writes blocks all others).
"""

from __future__ import annotations

import marshal
import mmap
import os
import socket
import threading
from array import array
from collections.abc import Iterator, Sequence
from contextlib import suppress
from multiprocessing import reduction
from struct import Struct
from typing import Any

from ftray.store.private_maps import libc

MESSAGE_BYTES_MAX = 128 << 10
FILES_MAX = 253
"""The most descriptors that Linux passes with one message."""
LOG_BYTES = 32 << 10
"""The room for outcomes in a slot."""

NUMBER = Struct("Q")
"""Each message starts with the number of the parcel that it concerns."""
_ENTRY = Struct("HH")
"""An entry of a slot's log has a batch's position and the size of its pickled outcome, which follows."""
_HEAD_BYTES = 64
_SLOT_BYTES = _HEAD_BYTES + LOG_BYTES
PARCEL, STARTED, LOGGED, REVOKED, IS_WANTED, IS_READY = range(6)
"""The words of a slot. The worker writes its parcel's number, how many of its batches have started, the size of the
log, and that its initializer has returned. The program writes the number of a parcel whose other batches must not
start, and whether another worker is idle."""
_MFD_CLOEXEC = 1
_ANCILLARY_BYTES = 64 + 4 * FILES_MAX
# A client on another system than Linux imports this module, but never has process workers.
_RECEIVE, _SEND, NO_WAIT = (int(getattr(socket, f"MSG_{name}", 0)) for name in ("CMSG_CLOEXEC", "NOSIGNAL", "DONTWAIT"))


class File:
    """A descriptor that is closed with this object. A worker that is being started can take it as an argument."""

    __slots__ = ("fd",)

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def __del__(self, close: Any = os.close) -> None:
        close(self.fd)

    def __reduce__(self) -> tuple[Any, ...]:
        return _adopt, (reduction.DupFd(self.fd),)

    def write(self, data: bytes | memoryview, offset: int) -> None:
        view = memoryview(data)
        while view:
            count = os.pwrite(self.fd, view, offset)
            offset += count
            view = view[count:]


def _adopt(passed: Any) -> File:
    fd = passed.detach()
    os.set_inheritable(fd, False)
    return File(fd)


def memory_file() -> File:
    with suppress(AttributeError, OSError):  # A Python that was built with an old C library lacks the function.
        create: Any = getattr(os, "memfd_create", None) or libc().memfd_create
        if (fd := create(b"ftray-pool", _MFD_CLOEXEC)) >= 0:
            return File(fd)
    from ftray.store.arena import memory_file  # It knows the other ways, and takes longer to import.

    return File(memory_file("ftray-pool", 0))


def socket_pair() -> tuple[socket.socket, File]:
    """Returns a connected socket for this process, and the descriptor of the other end."""
    own, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    own.setblocking(True)  # The program may have set a default timeout.
    other.setblocking(True)
    return own, File(other.detach())


def socket_of(file: File) -> socket.socket:
    made = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET, fileno=os.dup(file.fd))
    made.setblocking(True)
    return made


def send(sock: socket.socket, number: int, body: Any, files: Sequence[File] = (), flags: int = 0) -> None:
    """Sends one message, whose body has only built-in types. Raises OSError."""
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [each.fd for each in files]))] if files else ()
    sock.sendmsg((NUMBER.pack(number), marshal.dumps(body)), rights, flags | _SEND)


class Receiver:
    """Reads messages. `head` is the memory that gets their numbers."""

    def __init__(self, sock: socket.socket, head: memoryview | None = None) -> None:
        self._socket = sock
        self._head = memoryview(bytearray(NUMBER.size)) if head is None else head
        self._body = memoryview(bytearray(MESSAGE_BYTES_MAX))

    def receive(self, flags: int = 0) -> tuple[int, Any, list[File]] | None:
        """Returns the next message's number, body and files. None if the other side has ended, or with `NO_WAIT` if no
        message is there."""
        try:
            size, rights, _, _ = self._socket.recvmsg_into((self._head, self._body), _ANCILLARY_BYTES, flags | _RECEIVE)
        except BlockingIOError, ConnectionResetError:
            return None
        if not size:
            return None
        files = [File(fd) for _, _, data in rights for fd in array("i", data)] if rights else []
        return NUMBER.unpack(self._head)[0], marshal.loads(self._body), files


def slots_file(count: int) -> File:
    file = memory_file()
    os.ftruncate(file.fd, count * _SLOT_BYTES)
    return file


def map_slots(file: File) -> memoryview:
    return memoryview(mmap.mmap(file.fd, 0))


class Slot:
    """One worker's part of the shared memory."""

    def __init__(self, slots: memoryview, index: int) -> None:
        own = slots[index * _SLOT_BYTES : (index + 1) * _SLOT_BYTES]
        self.index = index
        self.head = own[: NUMBER.size]
        self.words = own[:_HEAD_BYTES].cast("Q")
        self.log = own[_HEAD_BYTES:]
        self._fence = threading.Lock()
        """Taking it is an atomic instruction, which keeps a later read from overtaking an earlier write."""

    def clear(self) -> None:
        for word in range(len(self.words)):
            self.words[word] = 0

    def start(self, position: int) -> bool:
        """Records that the worker starts a batch. False if it must not, because the program has revoked the parcel."""
        words = self.words
        words[STARTED] = position + 1
        with self._fence:
            return words[REVOKED] != words[PARCEL]

    def revoke(self, number: int) -> int:
        """Stops a parcel at its running batch. Returns how many of its batches may have started."""
        self.words[REVOKED] = number
        with self._fence:
            return self.words[STARTED]

    def append(self, position: int, outcome: bytes) -> bool:
        """Adds a pickled outcome to the log. False if it does not fit."""
        start = self.words[LOGGED]
        end = start + _ENTRY.size + len(outcome)
        if end > LOG_BYTES:
            return False
        self.log[start:end] = _ENTRY.pack(position, len(outcome)) + outcome
        with self._fence:
            self.words[LOGGED] = end
        return True

    def read_log(self, start: int = 0) -> bytes:
        with self._fence:
            end = self.words[LOGGED]
        return bytes(self.log[start:end])


def entries_of(log: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the position and the pickled outcome of each entry of a log."""
    end = 0
    while end < len(log):
        position, size = _ENTRY.unpack_from(log, end)
        end += _ENTRY.size + size
        yield position, log[end - size : end]
