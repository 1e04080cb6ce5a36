"""Starts, replaces and ends the processes of one pool or executor.

Role: shell. `multiprocessing` starts each process. A forked child closes the program's end of every pool's socket, so
that idle workers see the end of the file when the program dies.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import socket
import time
import weakref
from collections.abc import Container
from contextlib import suppress
from typing import Any

from ftray.util.processes import channel, worker
from ftray.util.processes.channel import File, Slot
from ftray.util.processes.inheritance import Start
from ftray.util.processes.worker import Role

TERMINATE_S = 1.0
"""How long a worker may outlive SIGTERM before it is killed."""
LEAVE_S = 10.0
"""How long an idle worker may take to leave the program's session."""

sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""A forked child closes these."""
_processes: weakref.WeakSet[Any] = weakref.WeakSet()


def _forget_workers() -> None:
    for each in list(sockets):
        each.close()
    # At the exit of a plain fork, `multiprocessing` would end these workers.
    multiprocessing.process._children.difference_update(_processes)  # type: ignore[attr-defined]


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_workers)


class Member:
    """A worker's process, and its slot."""

    def __init__(self, process: Any, slot: Slot) -> None:
        self.process = process
        self.slot = slot
        self._pidfd = None
        """Shows the exit even if a child of the worker keeps the process's own sentinel open."""
        with suppress(AttributeError, OSError):
            self._pidfd = File(os.pidfd_open(process.pid))
        self.key: int = process.sentinel if self._pidfd is None else self._pidfd.fd
        self.has_joined = False
        """Whether it is a driver of the program's session."""
        self.seen = 0
        """The parcel that it had at the last look."""


class Crew:
    def __init__(self, start: Start, role: Role, size: int) -> None:
        self.socket, self._workers_end = channel.socket_pair()
        sockets.add(self.socket)
        self.workers_socket = channel.socket_of(self._workers_end)
        """The workers' end, from which the program takes parcels back."""
        self.members: dict[int, Member] = {}
        """By the descriptors that show their exits."""
        self._start = start
        self._role = role
        self._slots_file = channel.slots_file(size)
        slots = channel.map_slots(self._slots_file)
        self._free = [Slot(slots, index) for index in reversed(range(size))]

    def add(self) -> int:
        """Starts a worker, and returns its key in `members`. Raises OSError, and the errors of pickling."""
        slot = self._free[-1]
        slot.clear()
        arguments = self._role, self._workers_end, self._slots_file, slot.index
        process = self._start.context.Process(target=worker.main, args=arguments, **self._start.arguments)
        if not self._role.is_executor:
            process.name = process.name.replace("Process", "PoolWorker")
        process.daemon = not self._role.is_executor
        own: Any = multiprocessing.current_process()
        is_daemon, own._config["daemon"] = own.daemon, False  # A pool's call may create a pool.
        try:
            process.start()
        finally:
            own._config["daemon"] = is_daemon
        _processes.add(process)
        member = Member(process, self._free.pop())
        self.members[member.key] = member
        return member.key

    def remove(self, key: int) -> Member:
        """Reaps a worker that has exited. Its slot stays readable until the next `add`."""
        member = self.members.pop(key)
        member.process.join()
        self._free.append(member.slot)
        return member

    def end(self, terminates: bool, unanswered: Container[int] = ()) -> None:
        """Returns when all workers have exited. Unless it `terminates` them, no parcel may be `unanswered`."""
        self.socket.shutdown(socket.SHUT_RDWR)
        members = list(self.members.values())
        if terminates:
            leaving = [
                each for each in members if each.has_joined and each.slot.words[channel.PARCEL] not in unanswered
            ]
            _join(leaving, LEAVE_S)
            for member in members:
                member.process.terminate()
            _join(members, TERMINATE_S)
            for member in members:
                if member.process.exitcode is None:
                    with suppress(ProcessLookupError):
                        os.kill(member.process.pid, signal.SIGKILL)
        for member in members:
            member.process.join()
        self.members.clear()
        self.socket.close()
        self.workers_socket.close()
        del self._workers_end, self._slots_file, self._free


def _join(members: list[Member], timeout_s: float) -> None:
    deadline_s = time.monotonic() + timeout_s
    for member in members:
        member.process.join(max(deadline_s - time.monotonic(), 0.0))
