"""The steps of an interpreter's exit that save data: joining threads, running finalisers and closing files.

Role: shell, in the main thread of a real worker that exits (`shutdown.py`). A worker ends with `os._exit`, which does
none of them. The end of a local-mode session uses a part.

Rules:
- Only objects that the worker has created are visited. The collector skips the frozen ones of the fork server, so their
  pages stay shared.
- Open files are held while finalisers run, and closed afterwards, wrappers first. The collector would close the layers
  of a file in any order, and lose what the outer ones have buffered.
- A file in a local variable of running code is only flushed. Closing would make an unfinished archive look complete, or
  commit an unfinished upload.
- Pipes and sockets are left alone, since a write to them may block for ever.

Rejected: releasing the modules of libraries too (it takes long with large ones, and their threads still run).
"""

from __future__ import annotations

import ctypes
import gc
import io
import logging
import os
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import compress, filterfalse
from types import FunctionType, ModuleType
from typing import Any

from ftray.base.origins import file_of, is_users_file

log = logging.getLogger("ftray.worker")

THREADS_WAIT_S = 1.0
"""Python waits without a limit, but many actors have a thread that never ends."""
_FILE: Any = io.IOBase.__base__
"""The base of all files. Unlike `IOBase` it is not abstract, so a test for it runs no Python code."""
_BUFFERS = (io.BufferedWriter, io.BufferedRandom)
_KEPT = (ModuleType, FunctionType, type, str, bytes, int, float, type(None), os.PathLike, logging.Logger)
"""Finalisers may still need globals of these types."""
_RUNTIME_MODULES = frozenset(sys.modules)
"""A worker imports this module before any of the user's. A look at each of these would copy its pages."""


def wait_for_threads() -> None:
    """Lets thread pools and other threads that are not daemons finish their work."""
    if not _awaited_threads():
        return
    joiner = threading.Thread(target=_join_threads, name="ftray-exit", daemon=True)
    with suppress(RuntimeError):  # No thread could be started.
        joiner.start()
        joiner.join(THREADS_WAIT_S)
    if names := ", ".join(thread.name for thread in _awaited_threads()):
        log.warning(
            "a worker exits, and ends the threads that still run after %g s: %s. Join them in the task or in an atexit "
            "function, or start them with daemon=True.",
            THREADS_WAIT_S,
            names,
        )


def _awaited_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if not thread.daemon and thread is not threading.main_thread()]


def _join_threads() -> None:
    for end_pools in reversed(vars(threading)["_threading_atexits"]):
        end_pools()
    while threads := _awaited_threads():
        threads[0].join()


def finalize(release: Callable[[], None]) -> None:
    """Runs the finalisers of the objects that `release` drops, and then closes the files that are open for writing."""
    files = _open_files()
    for file in files:  # A finaliser may use up the remaining time.
        _attempt(file, "flush")
    release()
    gc.collect()
    _release_users_modules()
    in_use = _layers(_running_locals()) if files else {}
    for file in files:
        if id(file) not in in_use and not _is_plain(file):
            _attempt(file, "close")
    for file in files:
        _attempt(file, "flush")
    ctypes.CDLL(None).fflush(None)  # the files of native code


def release_in_order(release: Callable[[], None]) -> None:
    """Like `finalize` in a process that goes on: only the files that nothing else holds are closed."""
    files = _open_files()
    release()
    if files:
        gc.collect()


def _release_users_modules() -> None:
    """As an interpreter does, collects the modules with their globals intact, and then empties those that are left."""
    later = list(filterfalse(_RUNTIME_MODULES.__contains__, sys.modules))
    names = [name for name in later if _is_users(name, sys.modules.get(name))]
    if not names:
        return
    anchors = [_anchor(vars(sys.modules.pop(name))) for name in reversed(names)]
    gc.collect()
    threading.excepthook = lambda _: None  # An interpreter would have stopped the threads that now miss a global.
    for anchor in anchors:
        variables: dict[str, Any] = getattr(anchor(), "__globals__", {})
        for name in reversed(list(variables)):
            if not name.startswith("__") and not issubclass(type(variables.get(name)), _KEPT):
                variables.pop(name, None)
    if any(anchor() for anchor in anchors):
        gc.collect()


def _is_users(name: str, module: object) -> bool:
    path = file_of(module) if type(module) is ModuleType else ""  # A lazy module would be loaded.
    return name != "__main__" and path.endswith(".py") and is_users_file(path)


def _anchor(variables: dict[str, Any]) -> weakref.ref[FunctionType]:
    """A weak reference to a module's globals, through a function. They may outlive the module itself."""
    function = variables["__ftray_anchor__"] = FunctionType(_anchor.__code__, variables)
    return weakref.ref(function)


def _open_files() -> list[Any]:
    """Returns the files that are open for writing, each before those that it wraps."""
    objects = gc.get_objects()
    found = list(compress(objects, map(_FILE.__subclasscheck__, map(type, objects))))
    # A gzip file and its own buffer refer to each other, so the search must reach the gzip file first.
    found.sort(key=lambda file: isinstance(file, (*_BUFFERS, io.RawIOBase)))
    return [file for file in reversed(_layers(found).values()) if _is_output(file)]


def _layers(values: Iterable[Any]) -> dict[int, Any]:
    """Returns the files among `values` and the files that these wrap, by id, each after those that it wraps."""
    seen: set[int] = set()
    layers: dict[int, Any] = {}

    def visit(value: Any) -> None:
        if issubclass(type(value), _FILE) and id(value) not in seen:
            seen.add(id(value))
            for field in gc.get_referents(value):
                for inner in list(field.values()) if type(field) is dict else [field]:
                    visit(inner)
            layers[id(value)] = value

    for value in values:
        visit(value)
    return layers


def _running_locals() -> list[Any]:
    stacks = (traceback.walk_stack(frame) for frame in sys._current_frames().values())
    frames = (frame for stack in stacks for frame, _ in stack if frame.f_locals is not frame.f_globals)
    return [value for frame in frames if frame.f_globals is not globals() for value in list(frame.f_locals.values())]


def _is_output(file: Any) -> bool:
    try:
        if file.closed or not file.writable() or isinstance(file, io.BytesIO | io.StringIO):
            return False
        return all(x.seekable() for x in _layers([file]).values() if type(x).__name__ in ("FileIO", "SocketIO"))
    except Exception:  # It is detached, or half constructed.
        return False


def _is_plain(file: Any) -> bool:
    """Whether closing adds nothing to flushing. Such a file stays open, since an unknown wrapper may still need it."""
    return type(file.raw if type(file) in _BUFFERS else file) is io.FileIO


def _attempt(file: Any, step: str) -> None:
    # These two errors mean that a finaliser has detached the file, or that the exit has interrupted a write to it.
    try:
        with suppress(ValueError, RuntimeError):
            if not file.closed:
                getattr(file, step)()
    except Exception as error:
        log.warning("a worker that exits could not %s %r, so the file may be incomplete: %r", step, file, error)
