"""The operating system as raylets, workers and drivers use it: clocks, threads, sockets, files, processes and signals.

Role: shell, and the seam for fault injection. In production most names are the standard library's objects, so a call
through this module costs the same as a direct call. The simulator replaces all of them with `bind`, and then runs many
processes in one interpreter. The chaos layer replaces a few with `override`, to inject faults into real processes.
The module can be imported on any system: `portability/` has the stand-ins that a client needs there.

Rules: write `system.monotonic()`, never `from ftray.base.system import monotonic`. Constants and exceptions still come
from the standard library. State that belongs to one process is declared with `process_local`. Changes to the
interpreter as a whole (import hooks, log handlers, the garbage collector) are made only if `owns_interpreter` is true.
`tests/unit/project/test_system_seam.py` enforces the first two rules.

Rejected: a host object passed to every constructor (an extra attribute lookup on each hot path, and finalizers and
unpicklers have no constructor); simulating the reactor (it would replace the thread handoff that most needs testing).
"""

from __future__ import annotations

import _thread
import atexit
import errno
import gc
import os
import queue
import select
import signal
import socket
import sys
import threading
import time
import typing
from collections.abc import Callable, Collection, Mapping
from functools import cache
from typing import Any, NoReturn

from ftray.base.portability import clocks, platforms

if platforms.IS_LINUX:
    import resource

if typing.TYPE_CHECKING or platforms.IS_LINUX:
    _os = os
    _signal = signal
    _socket = socket
else:
    _os, _signal, _socket = map(platforms.WithStandIns, (os, signal, socket))


owns_interpreter = True
"""False if this process shares its interpreter with other simulated processes."""
busy_polls = 150
"""How often a waiting thread polls before it blocks: about 60 us, enough for a worker to answer a small task."""

# --- clocks and randomness --------------------------------------------------------------------------------------------

monotonic = clocks.monotonic
perf_counter = clocks.monotonic
thread_time = time.thread_time
wall_time = clocks.wall_time
sleep = clocks.sleep
urandom = os.urandom

# --- threads ----------------------------------------------------------------------------------------------------------

Thread = threading.Thread
Timer = threading.Timer
Lock = threading.Lock
RLock = threading.RLock
Event = threading.Event
SimpleQueue = queue.SimpleQueue
get_ident = threading.get_ident
current_thread = threading.current_thread
main_thread = threading.main_thread
start_new_thread = _thread.start_new_thread

# --- sockets and descriptors ------------------------------------------------------------------------------------------

Socket = socket.socket
socketpair = socket.socketpair
send_fds = _socket.send_fds
if typing.TYPE_CHECKING or hasattr(select, "epoll"):
    epoll = select.epoll
    poll = select.poll
else:
    from ftray.base.portability import pollers

    epoll = pollers.Epoll
    poll = pollers.Poll
    busy_polls = 0
pipe2 = _os.pipe2
eventfd_read: Any = getattr(os, "eventfd_read", None)
eventfd_write: Any = getattr(os, "eventfd_write", None)
read = os.read
write = os.write
close = os.close
dup2 = os.dup2
set_blocking = _os.set_blocking
sendfile = _os.sendfile


def eventfd() -> int:
    """A non-blocking event counter. Raises OSError, or AttributeError if this Python has none."""
    return os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)


def descriptor_limit() -> int:
    """How many descriptors this process may have; negative if no limit is known."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0] if platforms.IS_LINUX else -1


def close_all_but(fds: tuple[int, ...]) -> None:
    """Closes every descriptor above 2 that is not one of these."""
    # Up to the last one that is open: the limit may be a billion, and some builds of Python close one by one.
    end = max(map(int, os.listdir("/proc/self/fd"))) + 1
    start = 3
    for fd in sorted(fds):
        os.closerange(start, fd)
        start = max(start, fd + 1)
    os.closerange(start, end)


def raw_output(fd: int) -> Any:
    """An unbuffered binary file that writes to a descriptor and does not close it."""
    return open(fd, "wb", buffering=0, closefd=False)


def interface_addresses() -> list[str]:
    """The addresses of all network interfaces, IPv4 first."""
    import psutil

    found = [each for addresses in psutil.net_if_addrs().values() for each in addresses]
    return [each.address for family in (socket.AF_INET, socket.AF_INET6) for each in found if each.family == family]


def hostname() -> str:
    return socket.gethostname()


def disk_bytes(path: str) -> int:
    """The size of the file system."""
    about = os.statvfs(path)
    return about.f_blocks * about.f_frsize


def free_disk_bytes(path: str) -> int:
    about = os.statvfs(path)
    return about.f_bavail * about.f_frsize


# --- files ------------------------------------------------------------------------------------------------------------

open_fd = os.open
pread = _os.pread
preadv = _os.preadv
pwrite = _os.pwrite
posix_fallocate = _os.posix_fallocate
fsync = os.fsync
makedirs = os.makedirs
listdir = os.listdir
replace = os.replace
unlink = os.unlink
exists = os.path.exists
realpath = os.path.realpath


@cache
def _native_getcwd() -> Callable[[], bytes | None]:
    import ctypes

    function = ctypes.PyDLL(None).getcwd
    function.restype = ctypes.c_char_p
    buffer = ctypes.create_string_buffer(4096)
    size = ctypes.c_size_t(len(buffer))
    return lambda: function(buffer, size)


_PATH_ENCODING = sys.getfilesystemencoding()


def getcwd() -> str:
    """Like `os.getcwd`, but keeps the GIL. Handing it to the service thread costs a submission ten times the call."""
    path = _native_getcwd()() if platforms.IS_LINUX else None
    return os.getcwd() if path is None else path.decode(_PATH_ENCODING, "surrogateescape")


def chdir(path: str) -> None:
    os.chdir(path)  # A reference to the function would avoid `portability/chdir_calls.py`.


def file_size(fd: int) -> int:
    return os.fstat(fd).st_size


def file_stamp(path: str) -> tuple[int, int]:
    """A file's size, and its modification time in nanoseconds."""
    found = os.stat(path)
    return found.st_size, found.st_mtime_ns


def sync_directory(path: str) -> None:
    """Makes the names in a directory durable, if its file system can sync directories."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS):
            raise
    finally:
        os.close(fd)


def import_path() -> list[str]:
    """`sys.path` of this process."""
    return sys.path


# --- processes and signals --------------------------------------------------------------------------------------------

getpid = os.getpid
getppid = os.getppid
exit_now = os._exit
kill = os.kill
killpg = _os.killpg
setpgid = _os.setpgid
waitpid = os.waitpid
register_at_fork: Callable[..., None] = getattr(os, "register_at_fork", lambda **handlers: None)
pthread_kill = _signal.pthread_kill
pthread_sigmask = _signal.pthread_sigmask
set_wakeup_fd = signal.set_wakeup_fd
at_exit = atexit.register
cancel_at_exit = atexit.unregister
close_with_process: Callable[[Any], None] = lambda resource: None  # noqa: E731
"""Tells the simulator of a real resource that the kernel would close when the calling process ends."""
run_exit_functions = atexit._run_exitfuncs
collect_garbage = gc.collect

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36


def set_signal_handler(signum: int, handler: Any) -> Any:
    """`signal.signal`, looked up on each call because a session wraps it (`owner/shell/runtime/interrupts.py`)."""
    return signal.signal(signum, handler)


def get_signal_handler(signum: int) -> Any:
    return signal.getsignal(signum)


def fork(child: Callable[[], NoReturn]) -> int:
    """Runs `child` in a forked process, and returns its pid. Raises OSError."""
    pid = os.fork()
    if pid == 0:
        child()
    return pid


def exited_child() -> int:
    """The pid of a child that has exited, or 0. It is not reaped, so its pid and process group stay reserved."""
    try:
        found = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return 0
    return 0 if found is None else found.si_pid


def has_children() -> bool:
    """Whether this process has a child that it has not reaped."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


@cache
def _prctl() -> Any:
    import ctypes

    return ctypes.CDLL(None, use_errno=True).prctl


def set_parent_death_signal(signum: int) -> None:
    _prctl()(_PR_SET_PDEATHSIG, signum, 0, 0, 0)


def adopt_orphans() -> None:
    """Makes this process the parent of descendants whose own parent exits."""
    _prctl()(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def set_process_name(name: str) -> None:
    """Sets the name in `ps` and `top` (15 characters). Call it in the main thread."""
    _prctl()(_PR_SET_NAME, name.encode(), 0, 0, 0)


_RLIMIT_LOCKS = 10
"""Linux no longer enforces this limit, so its value is free to be a mark."""


def mark_process(mark: int) -> None:
    """Sets a number that all descendants inherit, whatever their session, parent or environment. Does nothing where the
    system forbids it."""
    try:
        resource.setrlimit(_RLIMIT_LOCKS, (mark, resource.getrlimit(_RLIMIT_LOCKS)[1]))
    except OSError, ValueError:
        return


def marked_processes(marks: Collection[int]) -> dict[int, int]:
    """The mark of each process of this user that has one of these, by pid."""
    found = {}
    try:
        pids = [int(name) for name in os.listdir("/proc") if name.isdecimal()]
    except OSError:
        return {}
    for pid in pids:
        try:
            if (mark := resource.prlimit(pid, _RLIMIT_LOCKS)[0]) in marks:
                found[pid] = mark
        except OSError, AttributeError:  # It has exited, or is another user's; or this Python lacks the call.
            continue
    return found


def process_name(pid: int) -> str:
    """The name of a process; empty if it is gone."""
    try:
        with open(f"/proc/{pid}/comm") as file:
            return file.read().strip()
    except OSError:
        return ""


def trim_heap() -> None:
    """Returns the free pages of the C heap to the system, if the C library can."""
    import ctypes

    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)


def read_kernel_file(path: str) -> str | None:
    """Reads a kernel file; None if missing or forbidden. Raises OSError if this process cannot open files now."""
    try:
        with open(path, "rb") as file:
            return file.read().decode("utf-8", "surrogateescape")
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):  # the state of this process, not of the file
            raise
        return None


def machine_memory() -> tuple[int, int]:
    """The machine's used and total bytes. Memory that is available without swapping counts as unused."""
    total = available = 0
    with open("/proc/meminfo", "rb") as file:
        for line in file:
            if line.startswith(b"MemTotal:"):
                total = int(line.split()[1]) * 1024
            elif line.startswith(b"MemAvailable:"):
                available = int(line.split()[1]) * 1024
                break
    return total - available, total


# --- for the simulator and the chaos layer ----------------------------------------------------------------------------

PROCESS_LOCALS: list[Any] = []
THREAD_LOCALS: list[threading.local] = []


def process_local[T](kind: type[T]) -> T:
    """Creates the one instance of a class that holds per-process state. The simulator gives it other attributes in each
    simulated process, starting from a new `kind()`."""
    state = kind()
    PROCESS_LOCALS.append(state)
    return state


def thread_local(state: Any) -> None:
    """Declares a module-level `threading.local`, so that each simulated thread gets its own attributes."""
    THREAD_LOCALS.append(state)


def replaceable() -> set[str]:
    """The names that `bind` must be given."""
    own = ("process_local", "thread_local", "replaceable", "bind", "override", "annotations", "cache", "TypeVar")
    skipped = (*own, "T", "PROCESS_LOCALS", "THREAD_LOCALS", "Any", "Callable", "Collection", "Mapping", "NoReturn")
    public = (name for name, value in globals().items() if name[0] != "_" and type(value) is not type(os))
    return {name for name in public if name not in skipped}


def bind(calls: Mapping[str, object]) -> None:
    """Replaces the whole interface for the rest of this interpreter's life. Raises ValueError if a name is missing or
    unknown, so that no call can reach the real system by omission."""
    if difference := replaceable() ^ calls.keys():
        raise ValueError(f"these system calls are missing or unknown: {', '.join(sorted(difference))}")
    globals().update(calls)


def override(calls: Mapping[str, object]) -> dict[str, object]:
    """Replaces some names, and returns their previous values. Raises KeyError for an unknown name."""
    previous = {name: globals()[name] for name in calls}
    globals().update(calls)
    return previous


if "gevent.monkey" in sys.modules:
    from ftray.base.portability import green_threads

    override(green_threads.system_calls())
