"""Gets the stacks of a worker whose interpreter is blocked in C code, by a signal.

Role: shell, under the reactor's lock. The worker's signal handler writes its threads' stacks to a memory file, without
the interpreter (`worker/diagnostics/introspection.py`). The node finds that file by name among the worker's
descriptors.

Rejected: `ptrace` (needs privileges, stops the process); queries alone (the hung process is the interesting one).
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

from ftray.wire.reactor import Reactor

STACK_SIGNAL = signal.SIGRTMIN + 9
STACK_FILE = "ftray-stack"
POLL_MS = 20
POLLS_MAX = 25
_FRESH_BYTES = 1 << 20


def _open_file(pid: int) -> int:
    """A descriptor of the worker's stack file, or -1 if it has none. Raises OSError."""
    directory = f"/proc/{pid}/fd"
    for name in os.listdir(directory):
        path = f"{directory}/{name}"
        try:
            if STACK_FILE in os.readlink(path):
                return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            pass  # that descriptor was closed meanwhile
    return -1


def dump_stack(reactor: Reactor, pid: int, done: Callable[[str], None]) -> None:
    """Makes the worker dump its stacks; `done` gets the text, or an explanation in parentheses."""
    try:
        fd = _open_file(pid)
    except (FileNotFoundError, ProcessLookupError):
        fd = -1
    except OSError as error:
        done(
            f"(it does not answer, and the file that it would write its stack to cannot be opened: {error}. A process "
            "with other rights, or a security profile of this system, keeps the node from looking into /proc)"
        )
        return
    if fd < 0:
        done("(it has no stack file: it is starting, or gone)")
        return
    start = os.fstat(fd).st_size
    polls = 0
    last = start

    def finish(text: str) -> None:
        os.close(fd)
        done(text)

    def poll() -> None:
        nonlocal polls, last
        polls += 1
        size = os.fstat(fd).st_size
        if size > start and size == last:  # no growth since the last poll: the dump is complete
            finish(os.pread(fd, min(size - start, _FRESH_BYTES), start).decode("utf-8", "replace"))
        elif polls >= POLLS_MAX:
            finish(f"(no answer to the signal either: {_state(pid)})")
        else:
            last = size
            reactor.call_later(POLL_MS, poll)

    try:
        os.kill(pid, STACK_SIGNAL)
    except OSError as error:
        finish(f"(it cannot be signalled: {error.strerror})")
        return
    reactor.call_later(POLL_MS, poll)


def _state(pid: int) -> str:
    """The process's kernel state, in words."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            state = file.read().rpartition(b")")[2].split()[0].decode()
    except (OSError, IndexError):
        return "it is gone"
    return {"T": "it is stopped", "D": "it waits for a device", "Z": "it has ended"}.get(state, f"its state is {state}")
