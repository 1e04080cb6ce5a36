"""Keeps the repetition of a `Client.run` inside its process.

Role: shell, in workers. Such a function often prepares its worker, so a later worker needs it too. It may as well clear
a folder, which must not happen again. Python's audit events tell which it is.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any

_CHANGES = frozenset((
    "os.chmod", "os.chown", "os.exec", "os.fork", "os.kill", "os.killpg", "os.link", "os.posix_spawn", "os.remove",
    "os.rename", "os.rmdir", "os.symlink", "os.system", "os.truncate", "os.utime", "shutil.rmtree", "socket.connect",
    "socket.sendto", "sqlite3.connect", "subprocess.Popen",
))  # fmt: skip
_IMPORTS = "<frozen importlib._bootstrap"

_is_confined = ContextVar("ftray_dask_is_confined", default=False)


class OutsideEffect(BaseException):
    """Is no `Exception`, so that the function does not catch it."""


def _on_event(event: str, args: tuple[Any, ...]) -> None:
    is_change = event in _CHANGES or (event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR))
    if is_change and _is_confined.get() and not _is_importing():
        raise OutsideEffect(f"{event} {args[0] if args else ''}")


def _is_importing() -> bool:
    """An import writes bytecode, and a library may try out a temporary file."""
    frame: Any = sys._getframe()
    while frame is not None and not frame.f_code.co_filename.startswith(_IMPORTS):
        frame = frame.f_back
    return frame is not None


@cache
def _listen() -> None:
    sys.addaudithook(_on_event)


@contextmanager
def confined() -> Iterator[None]:
    """Raises OutsideEffect in this thread before it changes a file, starts a process or opens a connection."""
    _listen()
    token = _is_confined.set(True)
    try:
        yield
    finally:
        _is_confined.reset(token)
