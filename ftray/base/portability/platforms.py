"""Tells Linux, where nodes run, from the systems that only run clients and commands.

Role: shell. It imports almost nothing, because `init` asks it before it launches a node.

Rule: code that a client may run asks whether a name exists, and not what the system is called. Tests can then cover it
on Linux, with those names removed (`tests/support/other_systems.py`).
"""

from __future__ import annotations

import errno
import os
import select
import signal
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any, NoReturn

# This asks for a constant of epoll, because gevent removes the class.
IS_LINUX = sys.platform == "linux" and hasattr(select, "EPOLLIN") and hasattr(signal, "SIGRTMIN")

READABLE = 1
"""The event bit of `system.epoll` and `system.poll` that Linux calls EPOLLIN and POLLIN."""
WRITABLE = 4
"""The event bit that Linux calls EPOLLOUT and POLLOUT."""
O_BINARY: int = getattr(os, "O_BINARY", 0)
"""Without this flag, Windows translates the line endings that `os.write` is given."""
O_NONBLOCK: int = getattr(os, "O_NONBLOCK", 0)
"""Keeps `os.open` from waiting at a named pipe. Windows has no such pipes among its files."""

USE_A_CLUSTER = (
    'connect to a cluster on Linux with ftray.init("ftray://HOST:PORT"), send the program there with `ftray job '
    "submit`, or run it in a Linux container or in WSL"
)


def require_linux(what: str, remedy: str = USE_A_CLUSTER) -> None:
    """Raises FtrayError on any other system."""
    if not IS_LINUX:
        from ftray.exceptions import FtrayError

        raise FtrayError(f"{what} needs Linux: {remedy}")


class WithStandIns:
    """Gives a module's functions. For one that this system lacks, it gives a function that raises OSError."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        def missing(*args: object, **kwargs: object) -> NoReturn:
            raise OSError(errno.ENOSYS, f"this system has no {self._module.__name__}.{name}")

        return getattr(self._module, name, missing)
