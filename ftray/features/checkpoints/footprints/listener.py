"""The listener: a process that the kernel tells of each path that a watched process or its descendants use.

Role: shell, and a program of its own, which `kernel_watch.py` starts without `site`. It imports only the standard
library. A watched system call waits until the listener has noted its path and the state of that file, and then goes on
unchanged. The listener exits when no process has the filter any more.

A process can have only one listener. So a worker that descends from a watched process, such as a program that has used
local mode before, attaches to the listener that it has inherited, and gets a recorder of its own there.

A watched process gives commands as the folder's descriptor in a call of `readlinkat`, so they arrive in order with its
other calls. It reads its events from a shared file, whose first byte says whether there are any.

A signal interrupts a call that waits for the listener, unless its handler has `SA_RESTART`. Programs do not expect that
of `stat`: a shell with a background job would take a file for missing. So the listener adds that flag to handlers of
SIGCHLD. Programs send other signals to interrupt calls, so `resumed_calls.py` deals with those.

Rejected: a thread in the worker (native code may open a file while it holds the GIL); one listener for a node (a task
with a million files, or a mount that hangs, would stall all others).
"""

from __future__ import annotations

import _thread
import marshal
import mmap
import os
import select
import signal
import socket
import stat
import sys
from contextlib import suppress
from struct import Struct

with suppress(ImportError):  # A client on Windows imports the constants.
    import fcntl
    import resource

# The operations on a path, as bits.
EXISTS = 1
STAT = 2
LINK = 4
"""The path is a symbolic link, and was not followed."""
READ = 8
LIST = 16
UPDATE = 32
"""The file is opened for writing, and keeps its content."""
WRITE = 64
"""The file or folder is created, truncated or removed."""
MOVE = 128
"""Something is renamed to the path."""
APPEND = 256
CONNECT = 512
UNSEEN = 1024
"""Something cannot be watched, and the event's detail says what."""
OPEN = 2048
"""In the table of calls: the flags decide."""
OPEN_HOW = 4096
"""The same, for flags in a structure."""
ENTER = 8192
"""In the table of calls: the path becomes the current directory."""
ON_SIGCHLD = 16384
"""In the table of calls: a handler for SIGCHLD is installed."""
NEW_LINK = 32768
"""In the table of calls: a symbolic link is created."""

Stat = tuple[int, int, int, int]
"""A file's mode, inode, size and modification time."""
Event = tuple[int, bool, int, bytes, bytes, Stat | None, bytes | int, bytes]
"""The thread; whether it is of the watched process itself; the operation; the absolute path; the current directory if
the path was relative; the file before the call; a detail: a link's target, a folder's names, or a descriptor; and where
the path leads, if it goes through a symbolic link."""
Operand = tuple[int, int, int, int, bool]
"""An operation; the positions of its folder's descriptor, its path and its flags, or -1; whether it follows a link."""

# The commands, which are no valid descriptors.
TAKE = -1001
"""The command to write the events to the shared file."""
SKIP = -1002
"""The command to leave out the thread's next listing or connection."""
ATTACH = -1003
"""The command to begin a recorder. The descriptor of the shared file, which has the settings, is subtracted from it."""
HAS_EVENTS, IS_ATTACHED, EVENTS_AT = 0, 1, 4096
"""Offsets in the shared file."""
EVENTS_MAX = 400_000
NAMES_MAX = 1_000_000
THREADS_MAX = 200
PATH_BYTES_MAX = 4096
TOO_MANY_EVENTS = b"it has used too many files"
MEMORY_SOCKET = "\0ftray-memory-%d"
"""Where a fork server with this pid opens the memory of its descendants (`raylet/workers/process_memory.py`)."""

_RECEIVE = 0xC0502100
_SEND = 0xC0182101
_SET_FLAGS = 0x40082104
_SYNC_WAKE_UP = 1
_CONTINUE = 1
_NOTIFICATION = Struct("=QI4xiI8x6q")
_RESPONSE = Struct("=QqiI")
_CREDENTIALS = Struct("3i")
_AT_FDCWD = -100
_AT_SYMLINK_NOFOLLOW = 0x100
_RLIMIT_LOCKS = 10
_FLAGS_AT = 8
_SA_RESTART = 0x10000000
_OWN_DIRECTORY = b"/proc/self/cwd/"
_OF_PYTHON = (b"/site-packages/", b"/dist-packages/", b"/__pycache__/")


def is_ignored(path: bytes, prefixes: tuple[bytes, ...]) -> bool:
    path += b"/"
    return path.startswith(prefixes) or _OF_PYTHON[0] in path or _OF_PYTHON[1] in path or _OF_PYTHON[2] in path


def listed_name(entry: os.DirEntry[bytes]) -> bytes:
    """A listing also tells which entries are folders."""
    return entry.name + b"/" if entry.is_dir(follow_symlinks=False) else entry.name


def operation_of_open(flags: int) -> int:
    if flags & (os.O_PATH | os.O_DIRECTORY):
        return STAT
    if flags & os.O_TRUNC or flags & (os.O_CREAT | os.O_EXCL) == os.O_CREAT | os.O_EXCL:
        return WRITE
    if flags & os.O_APPEND and flags & os.O_WRONLY:
        return APPEND
    return UPDATE if flags & (os.O_ACCMODE | os.O_CREAT) else READ


class Memories:
    """Reads the memory of watched threads. `server` is the pid of their fork server, or 0."""

    def __init__(self, watched: int, server: int) -> None:
        self._watched = watched
        self._server = server
        self._threads: dict[int, tuple[int, bool]] = {}

    def of(self, thread: int) -> tuple[int, bool]:
        """The descriptor of a thread's memory, and whether it is the watched process's. Raises OSError."""
        if (known := self._threads.get(thread)) is None:
            if len(self._threads) >= THREADS_MAX:
                self.forget()
            try:
                descriptor = os.open(b"/proc/%d/mem" % thread, os.O_RDWR)
            except PermissionError:
                descriptor = self._from_server(thread)
            known = self._threads[thread] = descriptor, os.path.exists(b"/proc/%d/task/%d" % (self._watched, thread))
        return known

    def _from_server(self, thread: int) -> int:
        """Under Yama's `ptrace_scope=1`, which is Ubuntu's default, only an ancestor may open a process's memory."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
            server.connect(MEMORY_SOCKET % self._server)
            if _CREDENTIALS.unpack(server.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0] == self._server:
                server.send(b"%d" % thread)
                for descriptor in socket.recv_fds(server, 1, 1)[1]:
                    return descriptor
        raise PermissionError

    def forget(self, but: int = 0) -> None:
        """A descriptor stays with the old memory after `execve`, and the ids of threads are reused."""
        for thread in self._threads.keys() - {but}:
            os.close(self._threads.pop(thread)[0])


class Recorder:
    """Collects the events of one watched process and its descendants. `shared` has its settings."""

    def __init__(self, shared: int) -> None:
        self._shared = shared
        settings = marshal.loads(os.pread(shared, os.fstat(shared).st_size, EVENTS_AT))
        self.watched, server, lifeline, self._ignored = settings
        self.mark = resource.prlimit(self.watched, _RLIMIT_LOCKS)[0]
        self._lifeline = os.open(b"/proc/%d/fd/%d" % (self.watched, lifeline), os.O_WRONLY)
        self._header = mmap.mmap(shared, EVENTS_AT)
        self._header[IS_ATTACHED] = 1
        self.memories = Memories(self.watched, server)
        self._events: dict[tuple[int, int, bytes | int], Event] = {}
        self._folders: dict[tuple[int, int], tuple[bytes, bytes]] = {}
        """How folders were spelled, by device and inode. The kernel's path would not follow a changed link."""
        self._skips: dict[int, bool] = {}
        """By thread: whether the listing that is left out has begun."""
        self._real_folders: dict[bytes, bytes] = {}
        self._links_made = 0
        """A path that is used again after a new link may lead elsewhere."""

    def close(self) -> None:
        self.memories.forget()
        os.close(self._lifeline)
        os.close(self._shared)

    def record(self, thread: int, operands: tuple[Operand, ...], arguments: list[int]) -> None:
        try:
            for operand in operands:
                self._on_call(thread, operand, arguments)
            if not operands:
                self._add_unseen(thread, b"it has used io_uring, or a program for another processor")
        except PermissionError, ConnectionError:
            self._add_unseen(thread, b"the memory of one of its processes could not be read")
        except OSError, OverflowError:  # The caller has died, or its call is about to fail.
            pass

    def _on_call(self, thread: int, operand: Operand, arguments: list[int]) -> None:
        operation, folder_at, path_at, flags_at, follows = operand
        memory, is_own = self.memories.of(thread)
        folder = _AT_FDCWD if folder_at < 0 else _as_int(arguments[folder_at])
        if folder == SKIP:
            self._skips[thread] = False
        elif folder == TAKE and is_own:
            self._hand_over()
        if folder <= TAKE:
            return
        if operation == LIST:
            self._on_listing(thread, is_own, arguments[0])
            return
        if operation == ON_SIGCHLD:
            if arguments[1]:
                flags = int.from_bytes(os.pread(memory, 4, arguments[1] + _FLAGS_AT), sys.byteorder)
                os.pwrite(memory, (flags | _SA_RESTART).to_bytes(4, sys.byteorder), arguments[1] + _FLAGS_AT)
            return
        if operation == CONNECT:
            family = int.from_bytes(os.pread(memory, 2, arguments[1]), sys.byteorder)
            if self._skips.pop(thread, True) and family in (socket.AF_INET, socket.AF_INET6):
                event = thread, is_own, CONNECT, b"", b"", None, arguments[0], b""
                self._add((thread, CONNECT, arguments[0]), event)
            return
        path, end, _ = os.pread(memory, 256, arguments[path_at]).partition(b"\0")
        if not end:
            if not path:  # That memory is gone, so another process has the thread's id now.
                self.memories.forget()
                memory, is_own = self.memories.of(thread)
            path = os.pread(memory, PATH_BYTES_MAX, arguments[path_at]).partition(b"\0")[0]
        if path:
            if flags_at >= 0:
                flags = arguments[flags_at]
                if operation == OPEN_HOW:
                    operation = operation_of_open(int.from_bytes(os.pread(memory, 8, flags), sys.byteorder))
                elif operation == OPEN:
                    operation = operation_of_open(flags)
                else:
                    follows = not flags & _AT_SYMLINK_NOFOLLOW
            if thread in self._skips and self._skips.pop(thread) is False and operation == STAT:
                self._skips[thread] = True  # This call opens the folder.
                return
            self._on_spelled(thread, is_own, operation, folder, path, follows)

    def _on_spelled(self, thread: int, is_own: bool, operation: int, folder: int, path: bytes, follows: bool) -> None:
        if path.startswith(_OWN_DIRECTORY):
            folder, path = _AT_FDCWD, path[len(_OWN_DIRECTORY) :]
        directory = b""
        if not path.startswith(b"/"):
            if folder == _AT_FDCWD:
                start = directory = os.readlink(b"/proc/%d/cwd" % thread)
            else:
                start, directory = self._folder(thread, folder)
            path = start.rstrip(b"/") + b"/" + path
        if b"/." in path or b"//" in path or path.endswith(b"/"):
            before, parent, rest = (path + b"/").rpartition(b"/../")
            if parent:
                self._on_links(thread, is_own, before, directory)
                path = os.path.realpath(before + parent) + b"/" + rest
            path = b"/" + os.path.normpath(path).lstrip(b"/")
        if operation == ENTER:
            self._on_links(thread, is_own, path, directory)
            operation = EXISTS
        elif operation == NEW_LINK:
            self._links_made += 1
            self._real_folders.clear()
            operation = WRITE
        self._on_path(thread, is_own, operation, path, directory, follows)

    def _on_links(self, thread: int, is_own: bool, path: bytes, directory: bytes) -> None:
        """Notes the links in a path, since only what it resolves to will be seen."""
        while path:
            if os.path.islink(path):
                self._on_path(thread, is_own, EXISTS, path, directory, follows=False)
            path = path.rpartition(b"/")[0]

    def _folder(self, thread: int, descriptor: int) -> tuple[bytes, bytes]:
        link = b"/proc/%d/fd/%d" % (thread, descriptor)
        found = os.stat(link)
        with suppress(KeyError, OSError):  # It may have been renamed since.
            spelled = self._folders[found.st_dev, found.st_ino]
            if os.path.samestat(os.stat(spelled[0]), found):
                return spelled
        return os.readlink(link), b""

    def _on_path(self, thread: int, is_own: bool, operation: int, path: bytes, directory: bytes, follows: bool) -> None:
        key = thread, (self._links_made * NEW_LINK + operation) << 1 | follows, path
        if key in self._events or is_ignored(path, self._ignored):
            return
        detail = b""
        folder, _, name = path.rpartition(b"/")
        real = b"" if (real_folder := self._real_folder(folder)) == folder else real_folder + b"/" + name
        try:
            found = os.lstat(path)
            if follows and stat.S_ISLNK(found.st_mode):
                real = os.path.realpath(path)
                found = os.stat(path)
        except OSError:
            self._add(key, (thread, is_own, operation, path, directory, None, detail, real))
            return
        mode = found.st_mode
        if stat.S_ISREG(mode):
            if not os.major(found.st_dev) and operation & (READ | UPDATE):
                found = _refreshed(path, found)
        elif stat.S_ISDIR(mode):
            if len(self._folders) < EVENTS_MAX:
                self._folders[found.st_dev, found.st_ino] = path, directory
        elif stat.S_ISLNK(mode) and operation & (EXISTS | STAT):
            operation, detail = LINK, os.readlink(path)
        before = mode, found.st_ino, found.st_size, found.st_mtime_ns
        self._add(key, (thread, is_own, operation, path, directory, before, detail, real))

    def _real_folder(self, folder: bytes) -> bytes:
        if folder not in self._real_folders:
            try:
                descriptor = os.open(folder, os.O_PATH)
            except OSError:
                return folder
            self._real_folders[folder] = os.readlink(b"/proc/self/fd/%d" % descriptor)
            os.close(descriptor)
        return self._real_folders[folder]

    def _on_listing(self, thread: int, is_own: bool, descriptor: int) -> None:
        if self._skips.get(thread):
            return
        path, directory = self._folder(thread, descriptor)
        key = thread, (self._links_made * NEW_LINK + LIST) << 1, path
        if key not in self._events and not is_ignored(path, self._ignored):
            with os.scandir(path) as entries:
                names = [listed_name(entry) for entry, _ in zip(entries, range(NAMES_MAX + 1))]
            if len(names) > NAMES_MAX:
                self._add_unseen(thread, b"it has listed a folder with too many entries")
            else:
                real = b"" if self._real_folder(path) == path else self._real_folder(path)
                before = stat.S_IFDIR, 0, 0, 0
                self._add(key, (thread, is_own, LIST, path, directory, before, b"\0".join(names), real))

    def _add(self, key: tuple[int, int, bytes | int], event: Event) -> None:
        if len(self._events) < EVENTS_MAX:
            self._events[key] = event
            self._header[HAS_EVENTS] = 1
        else:
            self._add_unseen(0, TOO_MANY_EVENTS)

    def _add_unseen(self, thread: int, why: bytes) -> None:
        self._events[thread, 0, why] = thread, False, UNSEEN, b"", b"", None, why, b""
        self._header[HAS_EVENTS] = 1

    def _hand_over(self) -> None:
        content = marshal.dumps(list(self._events.values()))
        os.ftruncate(self._shared, EVENTS_AT)
        os.pwrite(self._shared, content, EVENTS_AT)
        self._header[HAS_EVENTS] = 0
        self._events.clear()
        self._real_folders.clear()
        self._skips = {thread: has_begun for thread, has_begun in self._skips.items() if not has_begun}
        self.memories.forget(but=self.watched)
        if len(self._folders) >= EVENTS_MAX:
            self._folders.clear()


class Listener:
    """`calls` has the operands of each watched call, by its architecture and number."""

    def __init__(self, first: Recorder, calls: dict[tuple[int, int], tuple[Operand, ...]], executing: set[int]) -> None:
        self._first = first
        self._calls = calls
        self._executing = executing
        self._attached: list[Recorder] = []

    def serve(self, notifications: int) -> None:
        with suppress(OSError):  # Since Linux 6.6, the caller and this process can take turns on one CPU.
            fcntl.ioctl(notifications, _SET_FLAGS, _SYNC_WAKE_UP)
        empty = bytes(_NOTIFICATION.size)
        while True:
            try:
                received = fcntl.ioctl(notifications, _RECEIVE, empty)
                cookie, thread, number, architecture, *arguments = _NOTIFICATION.unpack(received)
                operands = self._calls.get((architecture, number), ())
                self._first.record(thread, operands, arguments)
                if self._attached or (operands and operands[0][:2] == (EXISTS, 0)):
                    self._tell_attached(thread, operands, arguments)
                if number in self._executing:
                    for recorder in (self._first, *self._attached):
                        recorder.memories.forget()
                fcntl.ioctl(notifications, _SEND, _RESPONSE.pack(cookie, 0, 0, _CONTINUE))
            except FileNotFoundError, InterruptedError:  # The caller was killed, or got a signal.
                continue

    def _tell_attached(self, thread: int, operands: tuple[Operand, ...], arguments: list[int]) -> None:
        """The descendants of a worker inherit its mark."""
        with suppress(OSError):
            if operands and operands[0][:2] == (EXISTS, 0) and (shared := ATTACH - _as_int(arguments[0])) >= 0:
                for ended in [each for each in self._attached if not os.path.exists(f"/proc/{each.watched}")]:
                    self._attached.remove(ended)
                    ended.close()
                self._attached.append(Recorder(os.open(f"/proc/{thread}/fd/{shared}", os.O_RDWR)))
            elif self._attached:
                mark = resource.prlimit(thread, _RLIMIT_LOCKS)[0]
                for recorder in self._attached:
                    if recorder.mark == mark:
                        recorder.record(thread, operands, arguments)


def _as_int(register: int) -> int:
    return (register + 0x80000000 & 0xFFFFFFFF) - 0x80000000


def _refreshed(path: bytes, found: os.stat_result) -> os.stat_result:
    """On NFS, `stat` may answer from a cache, and only `open` asks the server."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return found
    try:
        return os.fstat(descriptor)
    finally:
        os.close(descriptor)


def _exit_when_unused(notifications: int) -> None:
    waiting = select.poll()
    waiting.register(notifications, select.POLLHUP)
    waiting.poll()
    os._exit(0)


def main(channel_fd: int, shared: int) -> None:
    """Leaves its parent, whose own code may wait for children, and its mark, by which the node would kill it."""
    if os.fork():
        os._exit(0)
    resource.setrlimit(_RLIMIT_LOCKS, (resource.getrlimit(_RLIMIT_LOCKS)[1],) * 2)
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    with suppress(OSError), open("/proc/self/comm", "w") as name:
        name.write("ftray:files")
    with socket.socket(fileno=channel_fd) as channel:
        listener = Listener(Recorder(shared), *marshal.loads(channel.recv(1 << 16)))
        channel.send(b"%d" % os.getpid())
        descriptors = socket.recv_fds(channel, 1, 1)[1]
    for notifications in descriptors:
        _thread.start_new_thread(_exit_when_unused, (notifications,))
        listener.serve(notifications)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
