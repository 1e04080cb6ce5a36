"""The simulated implementation of `ftray.base.system`, and `install`, which binds it.

Role: the top of the simulated kernel. Each call acts on the running process. There are no directories: a path is just
a name on its machine.
"""

from __future__ import annotations

import errno
import gc
import mmap
import os
import queue
import select
import signal
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from ftray.base import system
from ftray.sim.kernel import descriptors, sockets, threads
from ftray.sim.kernel.descriptors import os_error
from ftray.sim.kernel.network import Network
from ftray.sim.kernel.processes import MEMORY_BYTES, Machine, Process, is_real
from ftray.sim.kernel.redirect import redirect_libraries
from ftray.sim.kernel.scheduler import KernelThread, Scheduler, running, sleep, wait

EPOCH_S = 1_800_000_000.0
DESCRIPTOR_LIMIT = 1 << 20


def boot(scheduler: Scheduler, network: Network) -> dict[str, object]:
    """Makes the calling code the kernel's first process. Returns the replacements for `ftray.base.system`."""
    own = Process(Machine(scheduler, network, "simulator", ""), "simulator")
    own.locals = [vars(state) for state in system.PROCESS_LOCALS]
    running.thread = scheduler.idle = own.main_thread = KernelThread(own, bool, threads.Thread(name="simulator"))
    scheduler.loaded = own
    return _calls(scheduler)


def install(scheduler: Scheduler, network: Network) -> None:
    """Makes this interpreter run on the simulated kernel, for good. All modules with `process_local` state must have
    been imported."""
    scheduler.thread_locals += map(vars, system.THREAD_LOCALS)
    system.bind(boot(scheduler, network))
    redirect_libraries(scheduler)
    for values in scheduler.thread_locals:
        values.clear()


def _process() -> Process:
    return running.thread.process


def _ignore(*args: object, **kwargs: object) -> None:
    pass


def _calls(scheduler: Scheduler) -> dict[str, object]:
    sim = scheduler.sim

    def monotonic() -> float:
        return (sim.now_ms + running.thread.process.machine.clock_offset_ms) / 1000.0

    return {
        "owns_interpreter": False,
        "busy_polls": 0,
        "monotonic": monotonic,
        "perf_counter": monotonic,
        "thread_time": monotonic,
        "wall_time": lambda: EPOCH_S + sim.now_ms / 1000.0,
        "sleep": sleep,
        "urandom": sim.stream("urandom").randbytes,
        "Thread": threads.Thread,
        "Timer": threads.Timer,
        "Lock": threads.Lock,
        "RLock": threads.RLock,
        "Event": threading.Event,
        "SimpleQueue": queue._PySimpleQueue,  # type: ignore[attr-defined]
        "get_ident": lambda: running.thread.ident,
        "current_thread": lambda: running.thread.handle,
        "main_thread": lambda: _process().main_thread.handle,
        "start_new_thread": threads.start_new_thread,
        "Socket": sockets.Socket,
        "socketpair": sockets.socketpair,
        "send_fds": sockets.send_fds,
        "epoll": descriptors.Epoll,
        "poll": descriptors.Poll,
        "pipe2": _pipe,
        "eventfd": lambda: _process().install(descriptors.EventCounter()),
        "eventfd_read": lambda fd: _opened(fd, descriptors.EventCounter).take(),
        "eventfd_write": lambda fd, value: _opened(fd, descriptors.EventCounter).add(value),
        "read": lambda fd, count: _process().lookup(fd).read(count),
        "write": lambda fd, data: _process().lookup(fd).write(bytes(data)),
        "close": lambda fd: _process().close(fd),
        "dup2": lambda fd, target: _process().install(_process().lookup(fd), target),
        "set_blocking": lambda fd, blocking: setattr(_process().lookup(fd), "blocking", blocking),
        "sendfile": _sendfile,
        "descriptor_limit": lambda: DESCRIPTOR_LIMIT,
        "close_all_but": _close_all_but,
        "raw_output": descriptors.RawOutput,
        "interface_addresses": lambda: [_process().machine.address],
        "hostname": lambda: _process().machine.name,
        "disk_bytes": lambda path: 1 << 40,
        "free_disk_bytes": lambda path: 1 << 40,
        "open_fd": _open,
        "pread": _pread,
        "preadv": _preadv,
        "pwrite": lambda fd, data, offset: _opened(fd, descriptors.File).write_at(bytes(data), offset),
        "posix_fallocate": lambda fd, offset, size: _opened(fd, descriptors.File).reserve(offset + size),
        "file_size": lambda fd: len(_opened(fd, descriptors.File).data),
        "file_stamp": _file_stamp,
        "fsync": _sync_file,
        "sync_directory": _sync_directory,
        "makedirs": _ignore,
        "listdir": _listdir,
        "replace": _replace,
        "unlink": _unlink,
        "exists": lambda path: path in _process().machine.files or path in _process().machine.bound,
        "realpath": str,
        "getcwd": lambda: _process().cwd,
        "chdir": lambda path: setattr(_process(), "cwd", path),
        "import_path": lambda: _process().import_path,
        "getpid": lambda: _process().pid,
        "getppid": lambda: 1 if (parent := _process().parent) is None else parent.pid,
        "exit_now": lambda code: _process().terminate(code),
        "fork": lambda child: _process().fork(child),
        "kill": lambda pid, signum: _find(pid).send_signal(signum),
        "killpg": _kill_group,
        "setpgid": lambda pid, group: setattr(_find(pid), "group", group or _find(pid).pid),
        "exited_child": lambda: next((pid for pid, each in _process().children.items() if each.status is not None), 0),
        "has_children": lambda: bool(_process().children),
        "waitpid": _waitpid,
        "register_at_fork": _ignore,
        "adopt_orphans": _ignore,
        "mark_process": _ignore,
        "marked_processes": lambda marks: {},
        "trim_heap": _ignore,
        "set_parent_death_signal": lambda signum: setattr(_process(), "parent_death_signal", signum),
        "set_process_name": lambda name: setattr(_process(), "name", name),
        "process_name": lambda pid: each.name if (each := _process().machine.processes.get(pid)) else "",
        "read_kernel_file": _read_kernel_file,
        "machine_memory": _machine_memory,
        "pthread_kill": lambda ident, signum: _process().send_signal(signum),
        "pthread_sigmask": _sigmask,
        "set_wakeup_fd": _set_wakeup_fd,
        "set_signal_handler": _set_handler,
        "get_signal_handler": lambda signum: _process().handlers.get(signum, signal.SIG_DFL),
        "at_exit": lambda function: _process().exit_functions.append(function),
        "close_with_process": lambda resource: _process().real_resources.add(resource),
        "cancel_at_exit": _cancel_at_exit,
        "run_exit_functions": _run_exit_functions,
        "collect_garbage": gc.collect,
    }


# --- descriptors and files --------------------------------------------------------------------------------------------


def _opened[T](fd: int, kind: type[T]) -> T:
    description = _process().lookup(fd)
    if not isinstance(description, kind):
        raise os_error(errno.EINVAL)
    return description


def _pipe(flags: int) -> tuple[int, int]:
    reader = descriptors.PipeReader()
    reader.blocking = not flags & os.O_NONBLOCK
    return _process().install(reader), _process().install(descriptors.PipeWriter(reader))


def _close_all_but(kept: tuple[int, ...]) -> None:
    process = _process()
    for fd in [fd for fd in process.fds if fd > 2 and fd not in kept]:
        process.close(fd)


def _open(path: str, flags: int, mode: int = 0) -> int:
    process = _process()
    files = process.machine.files
    if path == os.devnull:
        return process.install(descriptors.NullDevice())
    if path in files and flags & os.O_EXCL:
        raise os_error(errno.EEXIST)
    if path not in files and not flags & os.O_CREAT:
        raise os_error(errno.ENOENT)
    return process.install(descriptors.File(files.setdefault(path, descriptors.Inode()), process.machine.disk))


def _pread(fd: int, count: int, offset: int) -> bytes:
    return os.pread(fd, count, offset) if is_real(fd) else _opened(fd, descriptors.File).read_at(count, offset)


def _preadv(fd: int, views: Sequence[memoryview], offset: int) -> int:
    data = _pread(fd, len(views[0]), offset)
    views[0][: len(data)] = data
    return len(data)


def _sendfile(socket_fd: int, fd: int, offset: int, count: int) -> int:
    end = _opened(socket_fd, sockets.Endpoint)
    end.await_events(select.POLLOUT)
    sent = end.send(_pread(fd, min(count, end.buffer_bytes), offset))
    end.machine.on_sendfile(_process(), fd, offset, sent)
    return sent


def _file_stamp(path: str) -> tuple[int, int]:
    files = _process().machine.files
    if path not in files:
        raise os_error(errno.ENOENT)
    return len(files[path]), 0


def _sync_file(fd: int) -> None:
    inode = _opened(fd, descriptors.File).data
    data = bytes(inode)
    sleep(_process().machine.disk.draw_sync_ms() / 1000.0)
    inode.synced = data


def _sync_directory(path: str) -> None:
    machine = _process().machine
    sleep(machine.disk.draw_sync_ms() / 1000.0)
    machine.synced_files = {x: each for x, each in machine.synced_files.items() if os.path.dirname(x) != path}
    machine.synced_files.update((x, each) for x, each in machine.files.items() if os.path.dirname(x) == path)


def _listdir(path: str) -> list[str]:
    return [name for folder, name in map(os.path.split, _process().machine.files) if folder == path]


def _replace(source: str, target: str) -> None:
    files = _process().machine.files
    if source not in files:
        raise os_error(errno.ENOENT)
    files[target] = files.pop(source)


def _unlink(path: str) -> None:
    machine = _process().machine
    if machine.files.pop(path, None) is None and machine.bound.pop(path, None) is None:
        raise os_error(errno.ENOENT)


# --- processes and signals --------------------------------------------------------------------------------------------


def _find(pid: int) -> Process:
    found = _process().machine.processes.get(pid or _process().pid)
    if found is None:
        raise os_error(errno.ESRCH)
    return found


def _machine_memory() -> tuple[int, int]:
    """The used and the total memory of the machine. Only a fault fills it, so that the oracle knows when a kill is
    allowed."""
    machine = _process().machine
    heaps = min(sum(each.heap_bytes for each in machine.alive()), MEMORY_BYTES * 3 // 4)
    return MEMORY_BYTES if machine.is_memory_full() else heaps, MEMORY_BYTES


def _read_kernel_file(path: str) -> str | None:
    """Reads a simulated file of the kernel. There are no control groups, and no statistics but the memory of
    processes."""
    machine = _process().machine
    pid = path.removeprefix("/proc/").removesuffix("/statm")
    found = machine.processes.get(int(pid)) if pid.isdigit() else None
    if found is None or not found.alive:
        return None
    pages = (machine.process_bytes + found.heap_bytes) // mmap.PAGESIZE
    return f"{pages} {pages} 0"


def _kill_group(group: int, signum: int) -> None:
    members = [each for each in _process().machine.processes.values() if each.group == group]
    if not members:
        raise os_error(errno.ESRCH)
    for member in members:
        member.send_signal(signum)


def _waitpid(pid: int, options: int) -> tuple[int, int]:
    parent = _process()
    child = parent.children.get(pid)
    if child is None:
        raise os_error(errno.ECHILD)
    if options & os.WNOHANG and child.status is None:
        return 0, 0
    wait(lambda: child.status is not None, (parent.child_waiters,), None)
    del parent.children[pid], parent.machine.processes[pid]
    assert child.status is not None
    return pid, -child.status if child.status < 0 else child.status << 8


def _main_process(what: str) -> Process:
    process = _process()
    if running.thread is not process.main_thread:
        raise ValueError(f"{what} only works in main thread of the main interpreter")
    return process


def _set_handler(signum: int, handler: Any) -> Any:
    handlers = _main_process("signal").handlers
    before = handlers.get(signum, signal.SIG_DFL)
    handlers[signum] = handler
    return before


def _set_wakeup_fd(fd: int, warn_on_full_buffer: bool = True) -> int:
    process = _main_process("set_wakeup_fd")
    before, process.wakeup_fd = process.wakeup_fd, fd
    return before


def _sigmask(how: int, signals: Iterable[int]) -> set[int]:
    process = _process()
    given = set(signals)
    before = process.blocked_signals
    masks: dict[int, set[int]] = {signal.SIG_BLOCK: before | given, signal.SIG_UNBLOCK: before - given}
    process.set_blocked_signals(masks.get(how, given))
    if running.thread is process.main_thread:
        process.run_signal_handlers()
    return before


def _cancel_at_exit(function: Callable[[], object]) -> None:
    process = _process()
    process.exit_functions = [each for each in process.exit_functions if each != function]


def _run_exit_functions() -> None:
    functions = _process().exit_functions
    while functions:
        functions.pop()()
