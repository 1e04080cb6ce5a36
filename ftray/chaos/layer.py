"""Emulates network, disk and memory faults inside a process, as published on the board (`board.py`).

Role: shell, in the processes of a cluster under test. A node calls `install` before it creates anything
(`NodeSpec.hooks`), so its workers inherit it. The harness's drivers call it themselves.

The layer supplies its own versions of a few names of `ftray.base.system`, so the runtime knows nothing of it. Members
then behave as if on separate machines: no process uses another node's Unix socket or shared memory, and TCP connections
between them are subject to faults (`faulty_sockets.py`). Processes without the layer are unaffected.

Rejected: proxying all connections through the harness (it would see neither the caller nor a connection that the kernel
times out); a C library that replaces `send` (needs a compiler, or a binary for each platform).
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from ftray.base import system
from ftray.chaos.board import Reader
from ftray.chaos.faulty_sockets import FaultyEpoll, FaultyNetwork

_installed = ExitStack()


def argument(folder: str, member: str) -> str:
    """The argument for `install`: the board's folder and the process's member."""
    return json.dumps([folder, member])


def install(text: str) -> None:
    """Makes this process emulate faults. Call it only once until `uninstall`."""
    folder, member = json.loads(text)
    board = Reader(folder)
    real_memory = system.machine_memory
    network = FaultyNetwork(board, member)

    def write_unless_full(write: Callable[..., Any], *arguments: Any) -> Any:
        if board.conditions().holds("full-disk", member):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(*arguments)

    def machine_memory() -> tuple[int, int]:
        used, total = real_memory()
        return total if board.conditions().holds("short-memory", member) else used, total

    calls = {
        "Socket": network.socket_class,
        "epoll": partial(FaultyEpoll, network),
        "sendfile": network.sendfile,
        # A process dials another node's worker through that node if it cannot see the worker's socket file.
        "exists": lambda path: os.path.exists(path) and not Path(path).is_socket(),
        "posix_fallocate": partial(write_unless_full, system.posix_fallocate),
        "pwrite": partial(write_unless_full, system.pwrite),
        "machine_memory": machine_memory,
    }
    _installed.callback(network.close)
    _installed.callback(system.override, system.override(calls))


def uninstall() -> None:
    """Removes the layer from a process that outlives its cluster, such as a test, after its session ends."""
    _installed.close()
