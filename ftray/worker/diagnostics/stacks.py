"""Stack traces of a driver's or worker's threads, and of the coroutines suspended in them.

Role: shell. The stack of an event loop's thread says little, so asyncio and trio tasks get their own rows. They are
found through the locals of the loop's frames: neither library exposes them to another thread.

A process whose GIL is held by C code cannot run this. The raylet reads it with py-spy, or else uses the signal that
`install_stack_signal` sets up, whose handler needs no GIL.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import os
import socket
import struct
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator
from types import AsyncGeneratorType, FrameType
from typing import Any

from ftray.base import system
from ftray.base.wire.reactor import Link
from ftray.base.wire.signals import PTRACE_SCOPE, STACK_FILE, STACK_SIGNAL
from ftray.base.wire.text import shown
from ftray.store.arena import memory_file

PR_SET_PTRACER = 0x59616D61

_RUNTIME_FOLDERS = ("/ftray/base/wire/", "/ftray/owner/", "/ftray/worker/")


def install_stack_signal() -> None:
    """Makes `STACK_SIGNAL` dump all thread stacks to a memory file of this process, even while C code runs."""
    fd = memory_file(STACK_FILE)
    os.write(fd, STACK_FILE.encode())
    faulthandler.register(STACK_SIGNAL, file=fd, all_threads=True, chain=False)


def allow_profiling(raylet: Link | None) -> None:
    """Lets the raylet's descendants read this process's memory, if Yama allows that only to its ancestors."""
    with contextlib.suppress(OSError):
        if raylet is not None and (system.read_kernel_file(PTRACE_SCOPE) or "").strip() == "1":
            import ctypes  # A driver has no other need for it.

            pid, _, _ = struct.unpack("3i", raylet.sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            ctypes.CDLL(None).prctl(PR_SET_PTRACER, ctypes.c_ulong(pid), 0, 0, 0)


def snapshot(limit: int) -> list[dict[str, Any]]:
    """Threads and coroutines with their frames, innermost first. The main thread comes first."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    current = threading.get_ident()
    rows = []
    for ident, frame in sys._current_frames().items():
        name = names.get(ident, f"thread {ident}")
        if ident == current and name == "ftray-loop":
            continue  # the thread that is answering
        frames = traceback.extract_stack(frame)
        if ident == current:  # it answers while it waits: show the call it waits in
            while frames and any(each in frames[-1].filename for each in _RUNTIME_FOLDERS):
                frames.pop()
        row = {"thread": name, "frames": [_line(f.filename, f.lineno, f.name) for f in reversed(frames)]}
        rows.append((name != "MainThread", name, [row, *_coroutines(name, frame)]))
    rows.sort(key=lambda row: row[:2])
    found = [row for *_, group in rows for row in group]
    return found[:limit] if limit else found


def _line(filename: str, number: int | None, name: str) -> str:
    return shown(f"{filename}:{number} {name}")


def _coroutines(thread: str, frame: FrameType | None) -> Iterator[dict[str, Any]]:
    """The suspended coroutines of a thread's event loops."""
    while frame is not None:
        for name, coroutine in _tasks_of(frame):
            frames = [_line(*each) for each in _suspended_frames(coroutine)]
            if frames:
                yield {"thread": f"{thread}: {name}", "frames": frames[::-1]}
        frame = frame.f_back


def _tasks_of(frame: FrameType) -> Iterable[tuple[str, Any]]:
    """The tasks of an event loop, by name, if the frame is its main one."""
    try:
        location = frame.f_globals.get("__name__"), frame.f_code.co_name
        if location == ("asyncio.base_events", "run_forever"):
            tasks = sys.modules["asyncio"].all_tasks(frame.f_locals["self"])
            return [(task.get_name(), task.get_coro()) for task in tasks]
        if location == ("trio._core._run", "run"):
            return [(task.name, task.coro) for task in tuple(frame.f_locals["runner"].tasks)]
    except Exception:
        pass  # a different loop, or another version of the library
    return ()


def _suspended_frames(coroutine: Any) -> Iterator[tuple[str, int, str]]:
    """The frames of a suspended coroutine, outermost first; none if it is running."""
    if getattr(coroutine, "cr_running", False):
        return
    for _ in range(sys.getrecursionlimit()):
        if type(coroutine).__name__.startswith("async_generator_a"):  # the next item of a generator is awaited
            coroutine = next((each for each in gc.get_referents(coroutine) if type(each) is AsyncGeneratorType), None)
        for kind, below in (("cr", "cr_await"), ("gi", "gi_yieldfrom"), ("ag", "ag_await")):
            frame = getattr(coroutine, f"{kind}_frame", None)
            if frame is not None:
                yield frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name
                coroutine = getattr(coroutine, below)
                break
        else:
            return
