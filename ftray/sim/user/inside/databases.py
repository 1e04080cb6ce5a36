"""SQLite in simulated processes: waits for locks in virtual time, and rolls back when a process dies.

Role: part of the simulated kernel. SQLite's own wait would stop the process that holds the lock too, and the open
transaction of a killed process would never end. Each commit is a moment at which the process can die.
"""

from __future__ import annotations

import contextlib
import sqlite3
import weakref
from collections.abc import Callable
from typing import Any

from ftray.base import system
from ftray.sim.kernel.processes import Process
from ftray.sim.kernel.scheduler import running, sleep

POLL_S = 0.01
_BUSY = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_BUSY_RECOVERY)


class _Cursor(sqlite3.Cursor):
    connection: _Connection

    def execute(self, *args: Any) -> Any:
        return self.connection.step(super().execute, *args)

    def executemany(self, sql: str, rows: Any) -> Any:
        return self.connection.step(super().executemany, sql, list(rows))

    def executescript(self, *args: Any) -> Any:
        return self.connection.step(super().executescript, *args)


class _Connection(sqlite3.Connection):
    on_write: Callable[[str], None]
    process: Process
    timeout_s = 0.0
    committed = 0
    cursors: weakref.WeakSet[sqlite3.Cursor]

    def step(self, function: Callable[..., Any], *args: Any) -> Any:
        deadline_s = system.monotonic() + self.timeout_s
        while True:
            try:
                result = function(*args)
                break
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode not in _BUSY or system.monotonic() >= deadline_s:
                    raise
            sleep(POLL_S)
        if not self.in_transaction and self.total_changes != self.committed:
            self.committed = self.total_changes
            self.on_write("after it had ended a transaction")
        return result

    def cursor(self, factory: Any = _Cursor) -> Any:
        self.cursors.add(made := super().cursor(factory))
        return made

    def execute(self, *args: Any) -> Any:
        return self.cursor().execute(*args)

    def executemany(self, *args: Any) -> Any:
        return self.cursor().executemany(*args)

    def executescript(self, *args: Any) -> Any:
        return self.cursor().executescript(*args)

    def commit(self) -> None:
        self.step(super().commit)

    def __exit__(self, *exc_info: Any) -> Any:
        if exc_info[0] is None:
            self.commit()
        return super().__exit__(*exc_info)


class Databases:
    def __init__(self, on_write: Callable[[str], None]) -> None:
        self._open: weakref.WeakSet[_Connection] = weakref.WeakSet()
        real = sqlite3.connect

        def connect(database: Any, timeout: float = 5.0, *args: Any, **kwargs: Any) -> Any:
            if "factory" in kwargs or len(args) > 3:
                return real(database, timeout, *args, **kwargs) if args else real(database, timeout=timeout, **kwargs)
            kwargs.update(zip(("detect_types", "isolation_level", "check_same_thread"), args))
            made: _Connection = real(database, timeout=0.0, factory=_Connection, **kwargs)
            made.on_write = on_write
            made.process = running.thread.process
            made.timeout_s = timeout
            made.cursors = weakref.WeakSet()
            self._open.add(made)
            return made

        connect.__module__ = "sqlite3"
        connect.__qualname__ = "connect"
        vars(sqlite3)["connect"] = vars(sqlite3.dbapi2)["connect"] = connect

    def close_those_of_the_dead(self) -> None:
        for connection in [each for each in self._open if not each.process.alive]:
            self._open.remove(connection)
            with contextlib.suppress(sqlite3.Error):
                for cursor in connection.cursors:
                    cursor.close()
                connection.close()
