"""Records a driver's run in its checkpoint directory, for `ftray checkpoints prune` (`runs.py`).

Role: shell, with one thread, which starts at the first checkpointed function. While the session lasts, the run's file
is also its heartbeat. Only `close` waits for a write, and a failed one is not reported: the job does not need the file.
"""

from __future__ import annotations

import itertools
import os
import re
import socket
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from xxhash import xxh3_128, xxh3_128_digest

from ftray.checkpoints import formats
from ftray.checkpoints.directory import Directory
from ftray.checkpoints.runs import Driver, Run, encode_run, ended_name
from ftray.session import dir_lock
from ftray.wire.text import shown
from ftray.wire.threads import start_thread

HEARTBEAT_S = 60.0
SILENCE_S = 300.0
"""A run on another machine counts as killed after so long without a heartbeat."""
WRITE_PAUSE_S = 1.0
CLOSE_TIMEOUT_S = 3.0
_DEFINITION = re.compile(r"\bdef\s+(\w+)")
_LINE_WITHOUT_CODE = re.compile(rb"^[ \t\r]*(#.*)?\n", re.MULTILINE)

_sessions = itertools.count()
"""Each session of a process counts as a program of its own, since it may call other functions."""


def is_running(run: Run) -> bool:
    if (driver := run.driver) is None:
        return False
    if driver.pid_namespace == dir_lock.processes():
        return dir_lock.start_ticks(driver.pid) == driver.start_ticks
    return time.time() - driver.heartbeat_s < SILENCE_S


def _read(path: str) -> bytes:
    with suppress(OSError):
        if os.path.isfile(path):
            return Path(path).read_bytes()
    return b""


def _hash_sources(script: str) -> bytes:
    folder = os.path.join(os.path.dirname(script), "")
    paths = set()
    for module in list(sys.modules.values()):
        with suppress(AttributeError):
            path = object.__getattribute__(module, "__file__")  # `getattr` would load a lazy module.
            if isinstance(path, str) and path.startswith(folder) and path.endswith(".py") and "-packages/" not in path:
                paths.add(path)
    digest = xxh3_128()
    for path in sorted(paths):
        digest.update(_LINE_WITHOUT_CODE.sub(b"", _read(path)))
    return digest.digest()


def _describe_run() -> Run:
    folder = os.readlink("/proc/self/cwd")  # Unlike `getcwd`, this works in a deleted folder.
    script = str(getattr(sys.modules.get("__main__"), "__file__", None) or "")
    command = [script, *sys.argv[1:], f"{folder}/"] if script else [*sys.orig_argv[1:], f"{folder}/"]
    if "FTRAY_JOB" in os.environ:  # Each submission has a working directory of its own.
        command = [word.replace(f"{folder}/", "") for word in command]
    return Run(
        program=xxh3_128_digest(ascii((command, next(_sessions))).encode()),
        script=shown(os.path.basename(script)) or "python",
        sources=_hash_sources(script) if os.path.isabs(script) else b"",
        definitions=sorted(set(_DEFINITION.findall(_read(script).decode(errors="replace")))),
        started_s=time.time(),
    )


class RunRecorder:
    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._run = _describe_run()  # Later the files may be edited, or count as inputs of a task in local mode.
        self._tags: set[tuple[str, bytes]] = set()
        self._changed = threading.Event()
        self._ended = threading.Event()
        self._is_finished = False
        self._thread: threading.Thread | None = None

    def add(self, function: str, tag: bytes) -> None:
        """Notes that the job calls this code. Call it under the runtime's lock."""
        if (function, tag) not in self._tags:
            self._tags.add((function, tag))
            self._changed.set()
        if self._thread is None:
            with suppress(RuntimeError):
                self._thread = start_thread("ftray-checkpoint-run", self._record)

    def close(self, is_finished: bool) -> None:
        self._is_finished = is_finished
        self._ended.set()
        self._changed.set()
        if self._thread is not None and not self._directory.is_stalled():
            self._thread.join(CLOSE_TIMEOUT_S)

    def _record(self) -> None:
        storage = self._directory.bounded
        run = self._run
        name = formats.run_name(os.urandom(16))
        pid = os.getpid()
        while not self._ended.is_set():
            self._changed.clear()
            run.tags = self._by_function()
            run.driver = Driver(socket.gethostname(), dir_lock.processes(), pid, dir_lock.start_ticks(pid), time.time())
            with suppress(OSError):
                storage.call(partial(storage.storage.write, name, (encode_run(run),)))
            if not self._ended.wait(WRITE_PAUSE_S):
                self._changed.wait(HEARTBEAT_S)
        run.tags = self._by_function()
        run.driver = None
        run.is_finished = self._is_finished
        with suppress(OSError):
            storage.call(partial(storage.storage.write, ended_name(run), (encode_run(run),)))
            storage.call(partial(storage.storage.delete, name))

    def _by_function(self) -> dict[str, list[bytes]]:
        tags: dict[str, list[bytes]] = {}
        for function, tag in sorted(self._tags.copy()):
            tags.setdefault(function, []).append(tag)
        return tags
