"""Notices the databases that SQLite's `ATTACH` statement opens, for which Python has no audit event.

Role: shell. `sqlite3.connect` is wrapped, to give each connection an authorizer that allows everything. SQLite calls
that while it compiles a statement, and tells it the file's name if that is a literal. Any other database is found
among the process's descriptors, once the statement has run.

Rule: a connection that threads may share gets no authorizer. That would wait for the GIL while it holds SQLite's mutex,
for which another thread can wait with the GIL.

Rejected: a trace callback (it is called for each row of `executemany`); a subclass of `Connection` (programs would
see it, and may bring their own).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import update_wrapper
from types import FrameType
from typing import Any

SQLITE_OK = 0
SQLITE_ATTACH = 24
_PARAMETERS = ("database", "timeout", "detect_types", "isolation_level", "check_same_thread")
_HEADER = b"SQLite format 3\0"

OpenFiles = set[tuple[int, bytes]]
"""Descriptors, each with its path."""


class _WrappedConnect:
    """Stands in for `sqlite3.connect`. It too is pickled by name, and does not become a method in a class."""

    def __init__(self, sqlite3: Any, authorizer: Callable[..., int]) -> None:
        update_wrapper(self, sqlite3.connect)
        self.__module__ = "sqlite3"
        self._connect = sqlite3.connect
        self._connection_class = sqlite3.Connection
        self._authorizer = authorizer

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        connection = self._connect(*args, **kwargs)
        # A subclass's constructor may have set its own authorizer.
        if type(connection) is self._connection_class and not _may_be_shared(args, kwargs):
            connection.set_authorizer(self._authorizer)
        return connection

    def __reduce__(self) -> str:
        return "connect"


WRAPPED_CONNECT_CODE = _WrappedConnect.__call__.__code__


def _may_be_shared(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    given = dict(zip(_PARAMETERS, args)) | kwargs
    return not given.get("check_same_thread", True) or "cache=shared" in str(given.get("database"))


def wrap_connect(authorizer: Callable[..., int]) -> None:
    """Call it once in a process."""
    with suppress(ImportError):  # Python can be built without SQLite.
        import sqlite3

        original = sqlite3.connect
        wrapped = _WrappedConnect(sqlite3, authorizer)
        for name in ("sqlite3", "sqlite3.dbapi2", "_sqlite3"):
            if getattr(sys.modules.get(name), "connect", None) is original:
                vars(sys.modules[name])["connect"] = wrapped


def after_statement(caller: FrameType, then: Callable[[], None]) -> None:
    """Calls back at this thread's first call or return after the statement that `caller` executes, unless a profiler
    runs. `backup` and `blobopen` read without a further statement, and `close` would then remove the descriptor."""
    position = caller.f_lasti

    def on_event(frame: FrameType, event: str, argument: object) -> None:
        if frame is caller or caller.f_lasti != position:
            sys.setprofile(None)
            then()

    if sys.getprofile() is None:
        sys.setprofile(on_event)


def open_databases() -> OpenFiles:
    """The SQLite files that this process has open. It opens none itself, since closing one would drop its locks."""
    found = set()
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        link = b"/proc/self/fd/%d" % descriptor
        with suppress(OSError):  # It is closed by now, or not open for reading.
            if os.path.isfile(link) and os.pread(descriptor, len(_HEADER), 0) == _HEADER:
                found.add((descriptor, os.readlink(link)))
    return found
