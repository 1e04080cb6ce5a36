"""Turns Python's audit events into accesses of files, and says which of the user's code has caused each.

Role: shell. The hook never raises an error of its own. It cannot be removed, so a process has one, which passes events
to the handlers of the present session.

pyarrow and polars open files in native code, without events. They pass each path through `os.path.expanduser` first,
so that function is wrapped. So is `os.path.realpath`, because a link that a task has resolved may be changed later.
`descriptors.py` wraps `os.open`, for its `dir_fd`, and `sqlite_attachments.py` wraps `sqlite3.connect`.

Rejected: replacing `open` (preloaded libraries hold the original); reading /proc/self/fd (it misses short reads).
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from itertools import takewhile
from types import CodeType, FrameType
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

from ftray.base import system
from ftray.base.origins import is_users_module
from ftray.base.wire.user_signals import uninterrupted
from ftray.features.checkpoints.footprints import sqlite_attachments
from ftray.features.checkpoints.footprints.descriptors import WRAPPED_OPEN_CODE, OpenFolders, may_pass_opener, wrap_open
from ftray.features.checkpoints.footprints.paths import Roots, paths_in_command
from ftray.features.checkpoints.footprints.records import FILES_MAX, Kind
from ftray.features.checkpoints.footprints.task_files import Access, Use
from ftray.features.checkpoints.watching import is_import
from ftray.owner.shell.runtime.interrupts import WRAPPER_CODE

PATTERNS_MAX = 16
_EXPANDED = "ftray.expanduser"
_RESOLVED = "ftray.realpath"
_ATTACHING = "ftray.sqlite3.attach"
_ATTACHED = "ftray.sqlite3.attached"
_NATIVE_READERS = ("pyarrow", "polars")
_CODE_FINDERS = frozenset(
    ("importlib._bootstrap", "importlib.metadata", "importlib_metadata", "pkg_resources", "zipimport", "ctypes.util")
)
_SOURCE_READERS = frozenset(("linecache", "tokenize", "importlib._bootstrap_external"))
_WILDCARD = re.compile(r"[*?[]")
_GLOB_FUNCTIONS = ("_iterdir", "_select_from", "_iterate_directories", "select_")

_handlers: dict[str, Callable[..., None]] = {}
_attaching: dict[int, tuple[Origin, sqlite_attachments.OpenFiles]] = {}
"""By thread: its `ATTACH` statement whose file is not known yet, and the databases that were open before."""

Stack = tuple[tuple[CodeType, int], ...]


class Origin(NamedTuple):
    """The stack of an access."""

    frames: list[FrameType]
    """The frames of the user's code, innermost first."""
    modules: list[str]
    """The modules of the frames between the access and the user's code."""
    is_import: bool
    """The last of `frames` executes a module that is being imported."""
    stack: Stack
    """The code of each frame, and its position at the time of the access."""


def _hook(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _handlers:
        try:
            frame = sys._getframe(1)
            if frame.f_code is WRAPPED_OPEN_CODE:
                arguments = (*arguments, frame.f_locals["dir_fd"])
                frame = sys._getframe(2)
            elif frame.f_code is sqlite_attachments.WRAPPED_CONNECT_CODE:
                frame = sys._getframe(2)
            if (origin := _origin(frame)) is not None:
                _handlers[event](origin, *arguments)
        except (OSError, ValueError, TypeError, LookupError, AttributeError, RuntimeError):
            pass  # The operation itself reports an invalid path.


@cache
def watch_attached_databases() -> None:
    """Call it only in a process that defers its signal handlers."""
    sqlite_attachments.wrap_connect(_authorize)


@uninterrupted
def _authorize(action: int, name: str | None, *_: object) -> int:
    """SQLite would discard an exception from here, and refuse the statement."""
    if _attaching:
        _hook(_ATTACHED, ())
    if action == sqlite_attachments.SQLITE_ATTACH:
        _hook(_ATTACHING, (name,))
        if system.get_ident() in _attaching:
            sqlite_attachments.after_statement(sys._getframe(1), _on_attached)
    return sqlite_attachments.SQLITE_OK


def _on_attached() -> None:
    if (handler := _handlers.get(_ATTACHED)) is not None:
        with suppress(OSError):
            handler(None)


@cache
def _install() -> None:
    expanduser = os.path.expanduser
    realpath = os.path.realpath

    @wraps(expanduser)
    def watched_expanduser(path: Any) -> Any:
        expanded = expanduser(path)
        caller = sys._getframe().f_back
        if caller is not None and str(caller.f_globals.get("__name__")).startswith(_NATIVE_READERS):
            _hook(_EXPANDED, (expanded,))
        return expanded

    @wraps(realpath)
    def watched_realpath(filename: Any, **options: Any) -> Any:
        resolved = realpath(filename, **options)
        if resolved != os.path.abspath(filename):
            _hook(_RESOLVED, (filename, resolved))
        return resolved

    os.path.expanduser = watched_expanduser
    os.path.realpath = watched_realpath
    wrap_open()
    sys.addaudithook(_hook)


def _origin(frame: FrameType | None) -> Origin | None:
    """None for what ftray does itself, and for the work of importing anything but the user's own statements."""
    frames: list[FrameType] = []
    modules: list[str] = []
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if is_users_module(module):
            frames.append(frame)
            if is_import(frame):
                return Origin(frames, modules, True, _stack_of(frames))
        elif module.startswith("ftray.") and module != __name__:
            if frames or _calls_task(frame):
                break
            if frame.f_back is None or not _calls_task(frame.f_back):
                return None
        elif not frames:
            if module in _CODE_FINDERS:
                return None
            modules.append(module)
        frame = frame.f_back
    return Origin(frames, modules, False, _stack_of(frames))


def _stack_of(frames: list[FrameType]) -> Stack:
    return tuple([(frame.f_code, frame.f_lasti) for frame in frames])


def _calls_task(frame: FrameType) -> bool:
    """Whether ftray's frame has called a task's function, which may belong to an installed package."""
    return frame.f_code is WRAPPER_CODE


class FileEvents:
    """Calls `on_access` for each access until `close`. `is_wanted` spares the work for stacks that interest nobody."""

    def __init__(
        self, roots: Roots, is_wanted: Callable[[Origin], bool], on_access: Callable[[Access, Origin], None]
    ) -> None:
        self._roots = roots
        self._is_wanted = is_wanted
        self._on_access = on_access
        self.patterns: set[str] = set()
        """The parts of the running task's glob patterns. A glob lists its folders lazily, so all of them apply."""
        self._links: dict[bytes, bytes] = {}
        """The paths with symbolic links that the running task has resolved, by their targets."""
        self._folders = OpenFolders()
        _install()
        _handlers.update(
            {
                "open": self._on_open,
                "os.listdir": self._on_listing,
                "os.scandir": self._on_listing,
                "glob.glob": lambda origin, pattern, recursive: self._on_glob(os.fsdecode(pattern)),
                "pathlib.Path.glob": self._on_path_glob,
                "pathlib.Path.rglob": lambda origin, folder, text: self._on_path_glob(origin, folder, f"**/{text}"),
                "os.mkdir": self._on_mkdir,
                "os.rename": self._on_rename,
                "sqlite3.connect": self._on_database,
                "subprocess.Popen": lambda origin, program, words, folder, env: self._on_command(origin, words, folder),
                "os.system": self._on_command,
                _ATTACHING: self._on_attaching,
                _ATTACHED: lambda origin: self._find_attached(system.get_ident()),
                _EXPANDED: self._on_native_path,
                _RESOLVED: self._on_resolved,
            }
        )

    def close(self) -> None:
        _handlers.clear()
        _attaching.clear()

    def flush(self) -> None:
        """Reports the attached databases that no statement has used yet. A later task may use them."""
        for thread in list(_attaching):
            with suppress(OSError):
                self._find_attached(thread)

    def on_task_ended(self) -> None:
        self.patterns.clear()
        self._links.clear()
        self._folders.clear()

    def _emit(
        self, origin: Origin, given: Any, use: Use, kind: Kind = Kind.INPUT, patterns: tuple[str, ...] = ()
    ) -> None:
        if not self._is_wanted(origin):
            return
        spelled = os.fsencode(given)
        path = os.path.realpath(spelled) if b"/../" in spelled else os.path.abspath(spelled)
        if path.endswith((b".py", b".pyc")) and not _SOURCE_READERS.isdisjoint(origin.modules):
            return  # A warning or a traceback shows a line. The evidence about code covers what matters there.
        by_library = not all(module.startswith("pathlib") for module in origin.modules)
        if not self._roots.is_ignored(path, by_library):
            self._on_access(Access(path, not spelled.startswith(b"/"), use, kind, patterns), origin)
            if linked := self._through_link(path):
                access = Access(os.path.abspath(linked), not linked.startswith(b"/"), use, kind, patterns)
                self._on_access(access, origin)

    def _through_link(self, path: bytes) -> bytes:
        """The same file below a link that the task has resolved; empty if there is none."""
        target = path if self._links else b""
        while target and target not in self._links:
            target = target.rpartition(b"/")[0]
        return self._links[target] + path[len(target) :] if target else b""

    def _on_resolved(self, origin: Origin, given: Any, resolved: Any) -> None:
        link = os.fsencode(given)
        if self._is_wanted(origin) and len(self._links) < FILES_MAX and b"/../" not in link:
            if not self._roots.is_ignored(os.path.abspath(link), by_library=False):
                self._links[os.fsencode(resolved)] = link

    def _on_open(self, origin: Origin, name: Any, mode: str | None, flags: int, dir_fd: int | None = -1) -> None:
        """`mode` is None for `os.open`. Only the wrapper of that function gives a `dir_fd`."""
        if isinstance(name, int):
            return
        path = self._folders.path_of(name, dir_fd)
        guesses = self._folders.guesses(path) if mode is None and dir_fd == -1 else []
        for guess in guesses:
            self._emit(origin, guess, Use.NAME)
        if flags & (os.O_APPEND | os.O_WRONLY | os.O_TRUNC | os.O_EXCL):
            if "tempfile" in origin.modules and os.path.isdir(path):  # Its opener chooses a name in that folder.
                return
            if guesses or (mode is not None and origin.frames and may_pass_opener(origin.frames[0])):
                self._emit(origin, path, Use.NAME)  # The file that is written may be in another folder.
            else:
                self._emit(origin, path, Use.APPEND if flags & os.O_APPEND else Use.WRITE)
        elif mode is None and os.path.isdir(path):
            self._folders.add(path)
        else:
            self._emit(origin, path, Use.NAME if flags & (os.O_RDWR | os.O_CREAT) else Use.READ)

    def _on_mkdir(self, origin: Origin, name: Any, mode: int, dir_fd: int) -> None:
        if self._is_wanted(origin) and not os.path.exists(path := self._folders.path_of(name, dir_fd)):
            self._emit(origin, path, Use.WRITE)

    def _on_rename(self, origin: Origin, source: Any, target: Any, source_fd: int, target_fd: int) -> None:
        self._emit(origin, self._folders.path_of(target, target_fd), Use.WRITE)

    def _on_glob(self, pattern: str) -> None:
        *folders, last = (pattern if pattern.isprintable() else "*").rstrip("/").split("/")
        self.patterns.update(part + "/" for part in folders if _WILDCARD.search(part))
        self.patterns.add(last or "*")

    def _on_path_glob(self, origin: Origin, folder: Any, pattern: Any) -> None:
        """`Path.glob` does not try to list a folder that is absent."""
        self._on_glob(str(pattern))
        start = os.path.join(folder, *takewhile(lambda part: not _WILDCARD.search(part), str(pattern).split("/")))
        if not os.path.exists(start):
            self._emit(origin, start, Use.READ)

    def _on_listing(self, origin: Origin, path: Any) -> None:
        if isinstance(path, int):
            if "shutil" in origin.modules:  # `rmtree` lists a folder only to delete it.
                return
            path = self._folders.folder_of(path)
        is_filtered = len(self.patterns) <= PATTERNS_MAX and _is_in_glob(sys._getframe())
        self._emit(origin, path or ".", Use.READ, Kind.LISTING, tuple(sorted(self.patterns)) if is_filtered else ())

    def _on_database(self, origin: Origin, database: Any) -> None:
        path = os.fsdecode(database)
        use = Use.NAME
        if path.startswith("file:"):
            uri = urlsplit(path)
            path = unquote(uri.path)
            if "mode=ro" in uri.query:
                use = Use.READ
        if path not in ("", ":memory:"):
            self._emit(origin, path, use, Kind.DATABASE)

    def _on_attaching(self, origin: Origin, literal: str | None) -> None:
        if literal is not None:
            self._on_database(origin, literal)
        elif self._is_wanted(origin):
            # A device is no input, but its access records the caches before the task can put the connection there.
            self._emit(origin, os.devnull, Use.NAME)
            _attaching[system.get_ident()] = origin, sqlite_attachments.open_databases()

    def _find_attached(self, thread: int) -> None:
        if (statement := _attaching.pop(thread, None)) is not None:
            origin, before = statement
            for _, path in sorted(sqlite_attachments.open_databases() - before):
                self._emit(origin, path, Use.NAME, Kind.DATABASE)

    def _on_command(self, origin: Origin, command: Any, folder: Any = None) -> None:
        if self._is_wanted(origin):
            for path in paths_in_command(command, folder):
                if not os.path.isdir(path):
                    self._emit(origin._replace(modules=["subprocess"]), path, Use.NAME)

    def _on_native_path(self, origin: Origin, path: Any) -> None:
        path = os.fsdecode(path)
        if (wildcard := _WILDCARD.search(path)) is not None and not os.path.exists(path):
            path = os.path.dirname(path[: wildcard.start()])
        self._emit(origin, path, Use.NAME)


def _is_in_glob(frame: FrameType | None) -> bool:
    """Whether `glob` or `Path.glob` lists a folder. If this misses a version of Python, all names there count."""
    while frame is not None and not is_users_module(module := str(frame.f_globals.get("__name__"))):
        if module.startswith(("glob", "pathlib")) and frame.f_code.co_name.startswith(_GLOB_FUNCTIONS):
            return True
        frame = frame.f_back
    return False
