"""Gets the stacks of a worker whose interpreter is blocked in C code, by a signal.

Role: shell, in a service task; the fallback where py-spy fails (`profiles.py`).
The worker's signal handler writes its threads' stacks to a memory file, without
the interpreter (`worker/diagnostics/stacks.py`). The node finds that file among the worker's descriptors.
"""

from __future__ import annotations

import os
import re

import trio

from ftray.base.wire.signals import STACK_FILE, STACK_SIGNAL
from ftray.raylet.session.dir_lock import stat_fields

POLL_MS = 20
POLLS_MAX = 25
_FRESH_BYTES = 1 << 20
_MAY_BE_STACK_FILE = re.compile(rf"{STACK_FILE}|/#\d+ \(deleted\)$")
"""Without a memfd it has no name, like other temporary files."""


def _open_file(pid: int) -> int:
    """A descriptor of the worker's stack file, or -1 if it has none. Raises OSError."""
    directory = f"/proc/{pid}/fd"
    for name in os.listdir(directory):
        path = f"{directory}/{name}"
        try:
            if _MAY_BE_STACK_FILE.search(os.readlink(path)):
                with open(path, "rb", buffering=0) as file:
                    if file.read(len(STACK_FILE)) == STACK_FILE.encode():
                        return os.dup(file.fileno())
        except FileNotFoundError:
            pass  # that descriptor was closed meanwhile
    return -1


async def dump_stack(pid: int) -> str:
    """Makes the worker dump its stacks. Returns the text, or an explanation in parentheses."""
    try:
        fd = _open_file(pid)
    except FileNotFoundError, ProcessLookupError:
        fd = -1
    except OSError as error:
        return (
            f"(it does not answer, and the file that it would write its stack to cannot be opened: {error}. A process "
            "with other rights, or a security profile of this system, keeps the node from looking into /proc)"
        )
    if fd < 0:
        return "(it has no stack file: it is starting, or gone)"
    try:
        start = last = os.fstat(fd).st_size
        os.kill(pid, STACK_SIGNAL)
        for _ in range(POLLS_MAX):
            await trio.sleep(POLL_MS / 1000.0)
            size = os.fstat(fd).st_size
            if start < size == last:  # no growth since the last poll: the dump is complete
                return os.pread(fd, min(size - start, _FRESH_BYTES), start).decode("utf-8", "replace")
            last = size
        return f"(no answer to the signal either: {_state(pid)})"
    except OSError as error:
        return f"(it cannot be signalled: {error.strerror})"
    finally:
        os.close(fd)


def _state(pid: int) -> str:
    """The process's kernel state, in words."""
    if not (fields := stat_fields(f"/proc/{pid}/stat")):
        return "it is gone"
    state = fields[0]
    return {"T": "it is stopped", "D": "it waits for a device", "Z": "it has ended"}.get(state, f"its state is {state}")
