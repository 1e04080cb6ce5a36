"""Gives each of the kernel's events to the call or import that has caused it.

Role: shell. An event of a thread that runs a call, or imports a module, belongs to that alone. Events of other threads
and of child processes belong to all that are *open*. What happens between calls, as while arguments are unpickled,
belongs to the next one.

Python's search for modules lists folders, and ftray lists folders and makes connections. Neither says anything about a
call, so an audit hook has the listener leave them out. The evidence about code covers what an import finds.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import _bootstrap  # type: ignore[attr-defined, unused-ignore]
from importlib.machinery import ModuleSpec
from threading import RLock, get_native_id, local
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.base.origins import file_of, is_users_file
from ftray.base.wire.user_signals import when_program_has_handler
from ftray.features.checkpoints.footprints import resumed_calls
from ftray.features.checkpoints.footprints.listener import CONNECT
from ftray.features.checkpoints.footprints.paths import Roots
from ftray.features.checkpoints.footprints.task_files import TaskFiles

if TYPE_CHECKING:
    from ftray.features.checkpoints.footprints.kernel_watch import KernelWatch

_CODE_FINDERS = ("importlib._bootstrap", "importlib.metadata", "importlib_metadata", "pkg_resources", "ftray.")
_SKIPPED = {"os.listdir": _CODE_FINDERS, "os.scandir": _CODE_FINDERS, "socket.connect": ("ftray.",)}
"""By audit event: the modules for which it is left out."""

_watch: KernelWatch | None = None
"""This outlives a session in local mode."""

Scope = TaskFiles | bool | None
"""Who gets a thread's events: that collector; nobody if it is False; and otherwise all open ones. With True the next
call gets them too, since the thread runs calls."""


class _Thread(local):
    """The ids of the calling thread and its process, which would cost each call five system calls."""

    def __init__(self) -> None:
        self.renew()

    def renew(self) -> None:
        self.id, self.pid = get_native_id(), os.getpid()


_thread = _Thread()
system.register_at_fork(after_in_child=_thread.renew)


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _SKIPPED and _watch is not None:
        with suppress(ValueError):  # Native code has no frame.
            depth = 1
            while (module := str(sys._getframe(depth).f_globals.get("__name__"))) == resumed_calls.__name__:
                depth += 1
            if module.startswith(_SKIPPED[event]):
                _watch.skip()


class FileEvents:
    """`on_import` gets the name of each of the user's modules, and the files that its statements have used. `server` is
    the pid of the fork server, or 0 in local mode."""

    def __init__(self, roots: Roots, server: int, on_import: Callable[[str, TaskFiles], None]) -> None:
        self.roots = roots
        self._server = server
        self._on_import = on_import
        self._pid = os.getpid()
        self._lock = RLock()
        self.is_started = False
        self.refusal = ""
        """Why this process cannot be watched."""
        self._scopes: dict[int, Scope] = {}
        self._open: dict[int, TaskFiles] = {}
        self._between = self.collector()
        self.sockets: dict[int, int] = {}
        """The inodes of the connections that calls have made, by descriptor."""
        self.scripts: set[bytes] = set()
        """The file names of the functions that have arrived by value. A node may have them in another folder."""
        self._sources: tuple[int, set[bytes]] = 0, set()
        self._originals = {name: vars(_bootstrap)[name] for name in ("_find_and_load_unlocked", "_load_unlocked")}
        vars(_bootstrap).update(_find_and_load_unlocked=self._find_and_load, _load_unlocked=self._load)

    def close(self) -> None:
        vars(_bootstrap).update(self._originals)

    def start(self) -> None:
        """Has the kernel watch this process from now on."""
        global _watch
        from ftray.features.checkpoints.footprints import kernel_watch  # Another thread's import may need the lock.

        with self._lock:
            if self.is_started:
                return
            self.is_started = True
            if _watch is None or _watch.pid != self._pid:
                _watch = None
                try:
                    _watch = kernel_watch.KernelWatch(self.roots.ignored, self._server)
                except OSError as error:
                    self.refusal = str(error)
                    return
                sys.addaudithook(_on_audit_event)
                when_program_has_handler(resumed_calls.resume_after_signals)

    def collector(self) -> TaskFiles:
        return TaskFiles(self.roots, self._is_code, self.unwatched)

    def _is_code(self, path: bytes) -> bool:
        """Warnings and tracebacks read sources."""
        if not path.endswith(b".py"):
            return False
        if self._sources[0] != len(sys.modules):
            self._sources = len(sys.modules), {os.fsencode(file_of(each)) for each in list(sys.modules.values())}
        return os.path.basename(path) in self.scripts or path in self._sources[1]

    # --- who gets events ----------------------------------------------------------------------------------------------

    def open(self) -> TaskFiles:
        """Returns the collector of a call that begins in this thread."""
        with self._lock:
            self._scopes.setdefault(_thread.id, True)
            self._dispatch()
            files, self._between = self._between, self.collector()
            files.used_network = False  # ftray may have fetched a stored argument.
            if not self._server and files:  # In local mode, that was the program's own work.
                files = self.collector()
            self._open[id(files)] = files
        return files

    def take_between(self) -> TaskFiles:
        """What has happened outside of calls."""
        with self._lock:
            self._dispatch()
            files, self._between = self._between, self.collector()
        return files

    def finish(self, files: TaskFiles) -> None:
        """Gives a collector its last events."""
        if id(files) in self._open:
            with self._lock:
                self._dispatch()
                self._open.pop(id(files), None)

    def forget(self, files: TaskFiles) -> None:
        if id(files) in self._open:
            with self._lock:
                self._open.pop(id(files), None)

    def enter(self, scope: Scope) -> Scope:
        """Sets who gets the calling thread's events, and returns who did."""
        if self._pid != _thread.pid:  # The lock may have been held at the fork.
            return None
        thread = _thread.id
        with self._lock:
            self._dispatch()
            before = self._scopes.pop(thread, None)
            if scope is not None:
                self._scopes[thread] = scope
        return before

    @contextmanager
    def unwatched(self) -> Iterator[None]:
        """For ftray's own work."""
        before = self.enter(False)
        try:
            yield
        finally:
            self.enter(before)

    def dispatch(self) -> None:
        with self._lock:
            self._dispatch()

    def _dispatch(self) -> None:
        if _watch is None or not _watch.has_events:
            return
        for event in _watch.take():
            scope = self._scopes.get(event[0])
            if isinstance(scope, TaskFiles):
                receivers = [scope]
            elif scope is False:
                continue
            else:
                receivers = [*self._open.values(), *([self._between] if scope or not self._open else ())]
            for files in receivers:
                files.add(event)
            if event[2] == CONNECT and event[1] and self._open and isinstance(descriptor := event[6], int):
                with suppress(OSError):
                    self.sockets[descriptor] = os.fstat(descriptor).st_ino

    def has_connections(self) -> bool:
        """Whether a connection of an earlier call is still open. Its use causes no event."""
        for descriptor, inode in list(self.sockets.items()):
            with suppress(OSError):
                if stat.S_ISSOCK((found := os.fstat(descriptor)).st_mode) and found.st_ino == inode:
                    return True
            self.sockets.pop(descriptor, None)
        return False

    # --- imports ------------------------------------------------------------------------------------------------------

    def _find_and_load(self, *arguments: Any, **options: Any) -> Any:
        before = self.enter(False)
        try:
            return self._originals["_find_and_load_unlocked"](*arguments, **options)
        finally:
            self.enter(before)

    def _load(self, spec: ModuleSpec) -> Any:
        """Any task of this worker may leave something in a user's module that a checkpointed one uses later."""
        load = self._originals["_load_unlocked"]
        is_users = spec.has_location and is_users_file(str(spec.origin))
        if not is_users or not (self._server or self._open) or self._pid != _thread.pid:
            return load(spec)
        self.start()
        files = self.collector()
        with self._lock:
            before = self.enter(files)
            self._open[id(files)] = files
        try:
            return load(spec)
        finally:
            self.enter(before)
            self.finish(files)
            self._on_import(spec.name, files)
