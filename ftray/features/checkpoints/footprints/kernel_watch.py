"""Has the kernel report the paths that this process and its descendants use, through seccomp's user notification.

Role: shell. The filter cannot be removed, so a process has at most one watch. It needs Linux 5.8 on x86-64 or ARM64,
and no privileges.

Rule: a process ends with its listener. It keeps the listener's descriptor open, so its calls would wait instead of
failing, and the kernel kills it when the listener's end of a pipe closes. A failed `stat` would look like a missing
file.
"""

from __future__ import annotations

import array  # noqa: F401  `send_fds` would import it under the caller's lock.
import ctypes
import errno
import fcntl
import marshal
import mmap
import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack

from ftray.features.checkpoints.footprints import listener, system_calls
from ftray.features.checkpoints.footprints.listener import ATTACH, EVENTS_AT, HAS_EVENTS, IS_ATTACHED, SKIP, TAKE, Event
from ftray.store.arena import memory_file

KERNEL_MIN = (5, 8)
"""An earlier kernel does not tell the listener when its last process has ended."""

_PR_SET_NO_NEW_PRIVS = 38
_PR_SET_PTRACER = 0x59616D61
_SET_MODE_FILTER = 1
_FLAGS = 1 | 4 | 8 | 16
"""All threads get the filter (`TSYNC`, `TSYNC_ESRCH`), it has a listener, and it does not slow the processor down
(`SPEC_ALLOW`)."""
_WAIT_KILLABLE_RECV = 32
"""Since Linux 5.19: signals do not interrupt a call that the listener has received."""
_F_SETSIG = 10


class _Program(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_char_p))


class KernelWatch:
    """Paths below the `ignored` prefixes cause no events. `server` is the pid of the process's fork server, or 0.
    Raises OSError, with the reason for users, if the process cannot be watched."""

    def __init__(self, ignored: tuple[bytes, ...], server: int) -> None:
        self.pid = os.getpid()
        system = os.uname()
        machine = system.machine
        if machine not in system_calls.ARCHITECTURES or sys.maxsize < 1 << 32:
            raise OSError(f"ftray does not know the system calls of {machine}")
        if tuple(int(part) for part in system.release.replace("-", ".").split(".")[:2]) < KERNEL_MIN:
            raise OSError(f"Linux {system.release} is older than 5.8")
        with ExitStack() as always, ExitStack() as on_failure:
            self._shared = memory_file("ftray-file-events")
            on_failure.callback(os.close, self._shared)
            lifeline, its_end = os.pipe()
            on_failure.callback(os.close, lifeline)
            always.callback(os.close, its_end)
            os.pwrite(self._shared, marshal.dumps((self.pid, server, its_end, ignored)), EVENTS_AT)
            self._header = mmap.mmap(self._shared, EVENTS_AT)
            _command(ATTACH - self._shared)
            if not self._header[IS_ATTACHED]:
                _create_gpu_devices()
                self._start_listener(machine)
            fcntl.fcntl(lifeline, fcntl.F_SETOWN, self.pid)
            fcntl.fcntl(lifeline, _F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
            on_failure.pop_all()

    def _start_listener(self, machine: str) -> None:
        architecture = system_calls.ARCHITECTURES[machine]
        calls = {(architecture, number): call.operands for number, call in system_calls.calls_of(machine).items()}
        channel, its_channel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with channel:
            with its_channel:
                channel.send(marshal.dumps((calls, system_calls.executing_calls(machine))))
                descriptors = its_channel.fileno(), self._shared
                subprocess.call(
                    [sys.executable, "-I", "-S", listener.__file__, *map(str, descriptors)],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    cwd="/",
                    pass_fds=descriptors,
                    start_new_session=True,
                )
            if not (pid := channel.recv(32)):
                raise OSError("its listener could not start")
            socket.send_fds(channel, [b"."], [_install(machine, int(pid))])

    @property
    def has_events(self) -> bool:
        """False in a forked child, whose events are its parent's."""
        return bool(self._header[HAS_EVENTS]) and self.pid == os.getpid()

    def take(self) -> list[Event]:
        """The events since the last call, in order. Call it from one thread at a time."""
        _command(TAKE)
        events: list[Event] = marshal.loads(os.pread(self._shared, os.fstat(self._shared).st_size, EVENTS_AT))
        return events

    def skip(self) -> None:
        """Leaves out the listing or connection that the calling thread is about to make."""
        _command(SKIP)


def _command(command: int) -> None:
    while True:
        try:
            os.readlink("-", dir_fd=command)
        except InterruptedError:
            continue
        except OSError:  # The call itself always fails.
            return


def _install(machine: str, listener_pid: int) -> int:
    """Returns the descriptor of the notifications."""
    library = ctypes.CDLL(None, use_errno=True)
    library.prctl(_PR_SET_PTRACER, listener_pid, 0, 0, 0)
    instructions = system_calls.filter_for(machine)
    program = _Program(len(instructions) // system_calls.INSTRUCTION.size, instructions)
    flags = _FLAGS | _WAIT_KILLABLE_RECV
    may_gain_privileges = True
    while (
        found := library.syscall(system_calls.SECCOMP_NUMBERS[machine], _SET_MODE_FILTER, flags, ctypes.byref(program))
    ) < 0:
        code = ctypes.get_errno()
        if code == errno.EINVAL and flags != _FLAGS:
            flags = _FLAGS
        elif code == errno.EACCES and may_gain_privileges:
            may_gain_privileges = False
            library.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        elif code == errno.EBUSY:
            raise OSError("another seccomp listener watches its process")
        else:
            raise OSError(f"the kernel refuses a seccomp listener: {os.strerror(code)}")
    return int(found)


def _create_gpu_devices() -> None:
    """CUDA creates its devices through a setuid program, which has no privileges under the filter."""
    if not os.path.exists("/dev/nvidia-uvm") and (program := shutil.which("nvidia-modprobe")):
        subprocess.call([program, "-u", "-c=0"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
