"""Watches user code change real files. Each change is a moment at which its process can die.

Role: part of the simulated kernel. The moments are before a file is opened for writing, renamed or removed, after it is
opened, and after each write that reaches the system. A killed thread is not unwound, so what is still in its buffers is
lost, as after SIGKILL. File locks are waited for in virtual time, and released when their process dies.
"""

from __future__ import annotations

import builtins
import contextlib
import fcntl
import io
import os
import sys
import weakref
from collections.abc import Callable
from typing import Any

from ftray.chaos.evidence.stand_in import StandIn
from ftray.sim.kernel.processes import Process
from ftray.sim.kernel.scheduler import running, sleep
from ftray.sim.user.inside import stand_ins
from ftray.sim.user.inside.folder import Folder

try:
    from ftray.sim.user.inside.databases import Databases
except ImportError:  # This Python has no SQLite.
    Databases = None  # type: ignore[assignment, misc]

LOCK_POLL_S = 0.01
OUTSIDE_MAX = 5
CHANGES = {
    "os.remove": "removed", "os.rmdir": "removed", "os.mkdir": "created", "os.truncate": "truncated",
    "shutil.rmtree": "removed", "os.rename": "renamed", "os.link": "linked", "os.symlink": "linked", "os.chmod": "",
    "os.utime": "", "sqlite3.connect": "",
}  # fmt: skip
_LISTINGS = ("os.listdir", "os.scandir")
_EVENTS = frozenset(("open", *_LISTINGS, *CHANGES))
_WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT


class Files:
    """Observes the program's writes to files. `on_write` gets a phrase such as "after it had written to a.txt", and may
    not return. `on_path` gets each file before it is changed, and whether by an append."""

    def __init__(
        self,
        folder: Folder,
        own_paths: tuple[str, ...],
        on_write: Callable[[str], None],
        on_path: Callable[[str, bool], None],
    ) -> None:
        self._on_path = on_path
        self.overwritten: dict[str, None] = {}
        self.outside: dict[str, None] = {}
        self.watching = True
        self._folder = folder
        self._own_paths = (*own_paths, "/dev/", "/proc/")
        self._on_write = on_write
        self._read: set[str] = set()
        self._locks: dict[int, tuple[Process, int]] = {}
        """The process that has locked each descriptor, and the descriptor's inode."""
        self._real_open = builtins.open
        self._write = os.write.target  # type: ignore[attr-defined]
        builtins.open = io.open = StandIn("io", "open", self._open)
        stand_ins.point("os", write=self._write_to_descriptor)
        stand_ins.point("fcntl", flock=self._lock, lockf=self._lock_range)
        self._databases = None if Databases is None else Databases(on_write)
        sys.addaudithook(self._on_event)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _EVENTS or not self.watching:
            return
        self.watching = False
        try:
            what = self._on_open(*arguments) if event == "open" else self._on_change(event, arguments)
        finally:
            self.watching = True
        if what:
            self._on_write(what)

    def _on_open(self, path: Any, mode: object, flags: int) -> str:
        if isinstance(path, int) or not (flags & _WRITES or self._folder.inputs):
            return ""
        full = _absolute(path)
        name = self._folder.relative(full)
        if not flags & _WRITES:
            self._read.add(name or "")
            return ""
        if full.startswith("/dev/"):
            return ""
        self._prepare(full, with_content=not flags & os.O_TRUNC)
        self._on_path(full, bool(flags & os.O_APPEND))
        replaces = flags & os.O_TRUNC or flags & os.O_ACCMODE == os.O_WRONLY
        if name in self._folder.inputs and name not in self._read and replaces:
            self.overwritten[name] = None
        self._read.add(name or "")
        return f"before it opened {self.shown(full)} for writing"

    def _on_change(self, event: str, arguments: tuple[Any, ...]) -> str:
        if event in _LISTINGS:
            if not isinstance(arguments[0], int):
                self._folder.before_listing(_absolute(arguments[0] or "."))
            return ""
        count = 2 if event in ("os.rename", "os.link", "os.symlink") else 1
        paths = [_absolute(each) for each in arguments[:count] if isinstance(each, str | bytes | os.PathLike)]
        if event in ("os.remove", "os.rmdir") and arguments[-1] not in (None, -1):
            return ""  # It is relative to a descriptor, as within `rmtree`.
        if not paths or (event == "os.mkdir" and os.path.isdir(paths[0])):
            return ""
        for path in paths[-1:] if CHANGES[event] == "linked" else paths:
            self._prepare(path)
            self._on_path(path, False)
            if event in ("shutil.rmtree", "os.rename") and (name := self._folder.relative(path)):
                self._folder.make_tree_private(name)
        return CHANGES[event] and f"before it {CHANGES[event]} {' to '.join(map(self.shown, paths))}"

    def _prepare(self, path: str, with_content: bool = True) -> None:
        if (name := self._folder.relative(path)) is not None:
            self._folder.make_private(name, with_content)
        elif not path.startswith(self._own_paths) and len(self.outside) < OUTSIDE_MAX:
            self.outside[path] = None

    def shown(self, path: str) -> str:
        return self._folder.relative(path) or (os.path.basename(path) if path.startswith(self._own_paths) else path)

    def _open(self, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        opened = self._real_open(file, mode, *args, **kwargs)
        if not self.watching or not opened.writable() or running.thread is running.thread.scheduler.idle:
            return opened
        name = "a file" if isinstance(file, int) else self.shown(_absolute(file))
        buffer = getattr(opened, "buffer", opened)
        raw = weakref.ref(getattr(buffer, "raw", buffer))  # A cycle would keep the file open.

        def write(data: Any) -> Any:
            count = io.FileIO.write(raw(), data)  # type: ignore[arg-type]
            self._on_write(f"after it had written to {name}")
            return count

        if not name.startswith("/dev/"):
            if opened is not raw():  # Else the caller may drop the file before it calls the method.
                vars(raw())["write"] = write
            if "a" not in mode and "r" not in mode:
                self._on_write(f"after it had opened {name} and before it wrote to it")
        return opened

    def _write_to_descriptor(self, fd: int, data: Any) -> int:
        count: int = self._write(fd, data)
        if fd > 2:
            self._on_write("after it had written to a file")
        return count

    # --- locks --------------------------------------------------------------------------------------------------------

    def _lock(self, file: Any, operation: int) -> None:
        fd = file if isinstance(file, int) else file.fileno()
        while True:
            try:
                stand_ins.real("fcntl.flock")(fd, operation | fcntl.LOCK_NB)
            except BlockingIOError:
                if operation & fcntl.LOCK_NB:
                    raise
                sleep(LOCK_POLL_S)
            else:
                self._locks[fd] = running.thread.process, os.fstat(fd).st_ino
                return

    def _lock_range(self, file: Any, operation: int, *bounds: int) -> None:
        """Locks the whole file, because record locks of one real process never exclude each other."""
        self._lock(file, operation)

    def release_locks_of_the_dead(self) -> None:
        if self._databases is not None:
            self._databases.close_those_of_the_dead()
        for fd, (owner, inode) in list(self._locks.items()):
            if not owner.alive:
                del self._locks[fd]
                with contextlib.suppress(OSError):
                    if os.fstat(fd).st_ino == inode:
                        stand_ins.real("fcntl.flock")(fd, fcntl.LOCK_UN)


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))
