"""Says whether an actor is idle, and whether it would lose anything by a restart.

Role: shell. The autoscaler moves actors to free their node. Nothing here is on the path of a call.

Rule: in doubt, an actor counts as working, and as having state. Python does not see the work of native threads, so the
process's sockets stand for it: an actor that listens is working, and one with a network connection could lose by a
restart.

Rejected: moving actors that have had no call (their constructor may have started anything, and would run twice);
counting native threads (importing numpy starts some).
"""

from __future__ import annotations

import enum
import socket
import sys
import traceback
from collections.abc import Sized
from typing import Protocol, cast

from ftray.base import system
from ftray.base.wire.reactor import Reactor
from ftray.worker.execution.state import WorkerState
from ftray.worker.execution.task_events import TaskEvents


class DurableMode(Protocol):
    """What this module reads from the host of a durable actor."""

    @property
    def has_background_tasks(self) -> bool: ...


class _Role(enum.Enum):
    SERVER = enum.auto()
    OTHER = enum.auto()
    """A TCP connection or a UDP socket."""


class Idleness:
    """`unfinished` has the tasks and calls that this process has submitted. Any thread may call the methods."""

    def __init__(self, state: WorkerState, events: TaskEvents, unfinished: Sized, reactor: Reactor) -> None:
        self._state = state
        self._events = events
        self._unfinished = unfinished
        self._reactor = reactor

    def since_s(self) -> float | None:
        """A time that changes with each call; None while the actor works, or if that is unknown."""
        if self._state.started or self._unfinished or self._works_between_calls():
            return None
        return self._events.last_ended_s()

    def is_lossless(self) -> bool:
        """Whether the actor's state is saved, and a restart would break no connection of its own."""
        return self._durable() is not None and not self._socket_roles()

    def may_move(self) -> bool:
        """The last check before a lossless move, since a call may have crossed the autoscaler's decision."""
        return self._durable() is not None and not self._works_between_calls()

    def _durable(self) -> DurableMode | None:
        creation = self._state.creation
        return cast("DurableMode | None", self._state.actor) if creation is not None and creation.durable else None

    def _works_between_calls(self) -> bool:
        if (durable := self._durable()) is not None and durable.has_background_tasks:
            return True
        return system.has_children() or _has_user_threads() or _Role.SERVER in self._socket_roles()

    def _socket_roles(self) -> set[_Role]:
        """The roles of the sockets that user code has opened."""
        if not system.owns_interpreter:
            return set()
        try:
            descriptors = [int(name) for name in system.listdir("/proc/self/fd")]
        except OSError:
            return set(_Role)
        return {role for fd in descriptors if fd > 2 and not self._reactor.has_socket(fd) and (role := _role_of(fd))}


def _role_of(fd: int) -> _Role | None:
    """None for a file, and for a local connection, such as one that wakes an event loop."""
    try:
        # With this flag Python leaves the socket's blocking mode alone, even if a default timeout is set.
        probe = system.Socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=fd)
    except OSError:
        return None
    try:
        if probe.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return _Role.SERVER
        return _Role.OTHER if probe.family in (socket.AF_INET, socket.AF_INET6) else None
    except OSError:
        return None
    finally:
        probe.detach()


def _has_user_threads() -> bool:
    if not system.owns_interpreter:
        return False
    main = system.main_thread().ident
    for ident, innermost in sys._current_frames().items():
        modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(innermost)]
        outermost = next((each for each in reversed(modules) if each != "threading"), "")
        if ident != main and not outermost.startswith("ftray."):
            return True
    return False
