"""Tells a worker what a SIGTERM means, through memory that it shares with the fork server.

Role: shell. systemd and Slurm signal every process of a node, in any order. The node then drains, and its workers must
keep running. A worker that alone is signalled must exit.

Rejected: a message from the raylet (a signal handler cannot read links safely); the sender's pid (Python's handlers do
not get it).
"""

from __future__ import annotations

import mmap
import os

from ftray.base import system

SIGTERM_SPREAD_S = 1.0
"""SIGTERMs that reach the processes of a node within this time count as one request to the node."""
_POLL_S = 0.005
_PID_LIMIT = 1 << 22
_NODE = 0


class TerminationFlags:
    """One byte for the node and one for each pid. The fork server writes, workers read."""

    def __init__(self, fd: int = -1, forked_pid: int = 0) -> None:
        self._forked_pid = forked_pid
        """The process that the fork server knows, if a `py_executable` has started this worker as its child."""
        if fd >= 0:
            os.ftruncate(fd, _PID_LIMIT)
        self.fd = fd
        """For a worker that executes another interpreter, and so loses the mapping."""
        self._flags = mmap.mmap(fd, _PID_LIMIT)

    def set_node_terminating(self) -> None:
        self._flags[_NODE] = True

    def set_exit_requested(self, pid: int, requested: bool) -> None:
        """Records whether the fork server itself sends this worker SIGTERM."""
        self._flags[pid] = requested

    def should_exit(self) -> bool:
        """Called by a worker that got SIGTERM. Waits up to `SIGTERM_SPREAD_S` for the node to get one too."""
        deadline = system.monotonic() + SIGTERM_SPREAD_S
        while not self._flags[self._forked_pid or system.getpid()]:
            if self._flags[_NODE]:
                return False
            if system.monotonic() >= deadline:
                break
            system.sleep(_POLL_S)
        return True


class _State:
    flags: TerminationFlags | None = None


_state = system.process_local(_State)


def termination_flags() -> TerminationFlags:
    """The flags of this process, shared with every child that it forks after the first call."""
    if _state.flags is None:
        _state.flags = TerminationFlags()
    return _state.flags


def attach_termination_flags(fd: int, forked_pid: int = 0) -> None:
    """Keeps the flags in a file: a new one in the fork server, and the same one in a worker after `exec`."""
    _state.flags = TerminationFlags(fd, forked_pid)
