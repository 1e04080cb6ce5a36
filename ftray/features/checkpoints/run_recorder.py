"""Records a driver's run in its checkpoint directory, for `ftray checkpoints prune` (`runs.py`).

Role: shell, with one thread, which starts at the first checkpointed function. While the session lasts, the run's file
is also its heartbeat. A failed write is not reported: the job does not need the file.

Rule: a job writes its run and then looks for a prune's file, and a prune writes that file and then looks for runs. So
at least one sees the other. Then the prune stops, or the job waits for it before it uses large values.
"""

from __future__ import annotations

import ast
import itertools
import logging
import os
import re
import sys
import warnings
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from xxhash import xxh3_128_digest

from ftray.base import system
from ftray.base.origins import file_of, is_installed_path
from ftray.base.wire.text import shown
from ftray.base.wire.threads import start_thread
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.directory import Directory
from ftray.features.checkpoints.runs import Driver, Run, Variant, decode_run, encode_run, ended_name
from ftray.features.checkpoints.storage import shown as shown_location
from ftray.raylet.session import dir_lock

log = logging.getLogger("ftray.checkpoints")

HEARTBEAT_S = 60.0
SILENCE_S = 300.0
"""After so long without a heartbeat, the user may declare that a run on another machine has ended."""
WRITE_PAUSE_S = 1.0
CLOSE_TIMEOUT_S = 3.0
PRUNE_CHECK_S = 0.25
PRUNING_BYTES_MAX = 4096
_DEFINITION = re.compile(r"\bdef\s+(\w+)")
_LINE_WITHOUT_CODE = re.compile(rb"^[ \t\r]*(#.*)?\n", re.MULTILINE)

_Definitions = frozenset[tuple[str, bytes]]

_sessions = itertools.count()
"""Each session of a process counts as a program of its own, since it may call other functions."""
_IMMUTABLE = ast.Constant, ast.Tuple, ast.UnaryOp, ast.BinOp, ast.unaryop, ast.operator, ast.Load


def is_running(run: Run) -> bool | None:
    """Returns None for a run on another machine that has fallen silent: it may be frozen, or cut off."""
    if (driver := run.driver) is None:
        return False
    if driver.pid_namespace == dir_lock.processes():
        return dir_lock.start_ticks(driver.pid) == driver.start_ticks
    return True if system.wall_time() - driver.heartbeat_s < SILENCE_S else None


def this_driver() -> Driver:
    pid = system.getpid()
    return Driver(system.hostname(), dir_lock.processes(), pid, dir_lock.start_ticks(pid), system.wall_time())


def _read(path: str) -> bytes:
    with suppress(OSError):
        if os.path.isfile(path):
            return Path(path).read_bytes()
    return b""


def _hash_sources(script: str) -> bytes:
    folder = os.path.join(os.path.dirname(script), "")
    paths = sorted(set(map(file_of, list(sys.modules.values()))))
    own = [path for path in paths if path.startswith(folder) and path.endswith(".py") and not is_installed_path(path)]
    return formats.digest_of(_LINE_WITHOUT_CODE.sub(b"", _read(path)) for path in own)


def _hash_constants(script: str) -> dict[str, bytes]:
    try:
        with warnings.catch_warnings(action="ignore"):  # Python has shown them when it compiled the script.
            constants = constants_in(ast.parse(_read(script)))
    except SyntaxError, ValueError, RecursionError:
        return {}
    return {name: xxh3_128_digest(ascii(value).encode()) for name, value in constants.items()}


def _describe_run(script: str) -> Run:
    folder = os.readlink("/proc/self/cwd")  # Unlike `getcwd`, this works in a deleted folder.
    command = [script, *sys.argv[1:], f"{folder}/"] if script else [*sys.orig_argv[1:], f"{folder}/"]
    if "FTRAY_JOB" in os.environ:  # Each submission has a working directory of its own.
        command = [word.replace(f"{folder}/", "") for word in command]
    return Run(
        program=xxh3_128_digest(ascii((command, next(_sessions))).encode()),
        script=shown(os.path.basename(script)) or "python",
        sources=_hash_sources(script) if os.path.isabs(script) else b"",
        definitions=sorted(set(_DEFINITION.findall(_read(script).decode(errors="replace")))),
        started_s=system.wall_time(),
    )


class RunRecorder:
    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        # Later the files may be edited, or count as inputs of a task in local mode.
        script = str(getattr(sys.modules.get("__main__"), "__file__", None) or "")
        self._run = _describe_run(script)
        self._constants = _hash_constants(script)
        self._tags: dict[tuple[str, _Definitions], set[bytes]] = defaultdict(set)
        self._changed = system.Event()
        self._ended = system.Event()
        self._is_finished = False
        self._thread: system.Thread | None = None

    def add(self, function: str, tag: bytes, definitions: dict[str, bytes], variables: list[str]) -> None:
        """Notes that the job calls this code, which reads `variables`. Call it under the runtime's lock."""
        constants = {name: self._constants[name] for name in variables if name in self._constants}
        tags = self._tags[function, frozenset((definitions | constants).items())]
        if tag not in tags:
            tags.add(tag)
            self._changed.set()
        self.start()

    def start(self) -> None:
        """Tells prunes of this job. Call it under the runtime's lock."""
        if self._thread is None:
            self._directory.no_prune.clear()
            try:
                self._thread = start_thread("ftray-checkpoint-run", self._record)
            except RuntimeError:
                self._directory.no_prune.set()

    def close(self, is_finished: bool) -> None:
        self._is_finished = is_finished
        self._ended.set()
        self._changed.set()
        if self._thread is not None and not self._directory.is_stalled():
            self._thread.join(CLOSE_TIMEOUT_S)

    def _record(self) -> None:
        storage = self._directory.bounded
        run = self._run
        name = formats.run_name(system.urandom(16))
        try:
            if not self._ended.is_set() and self._write_heartbeat(name):
                self._wait_for_prune()
        finally:
            self._directory.no_prune.set()
        while not self._ended.wait(WRITE_PAUSE_S):
            self._changed.wait(HEARTBEAT_S)
            if not self._ended.is_set():
                self._write_heartbeat(name)
        run.variants = self._variants()
        run.driver = None
        run.is_finished = self._is_finished
        with suppress(OSError):
            storage.call(partial(storage.storage.write, ended_name(run), (encode_run(run),)))
            storage.delete(name)

    def _write_heartbeat(self, name: str) -> bool:
        storage = self._directory.bounded
        self._changed.clear()
        self._run.variants = self._variants()
        self._run.driver = this_driver()
        try:
            storage.call(partial(storage.storage.write, name, (encode_run(self._run),)))
        except OSError:
            return False
        return True

    def _wait_for_prune(self) -> None:
        directory = self._directory
        for attempt in range(int(SILENCE_S / PRUNE_CHECK_S)):
            try:
                data = directory.bounded.read(formats.PRUNING_NAME, 0, PRUNING_BYTES_MAX)
                directory.is_listing_stale = True
                if not is_running(decode_run(data)):
                    return
            except OSError, formats.FormatError:
                return
            if not attempt:
                log.warning("%s is being pruned, so large results wait for that", shown_location(directory.storage))
            if self._ended.wait(PRUNE_CHECK_S):
                return

    def _variants(self) -> dict[str, list[Variant]]:
        """Sorts everything, so that equal runs have equal files."""
        rows = [(function, sorted(tags), sorted(parts)) for (function, parts), tags in self._tags.copy().items()]
        variants: dict[str, list[Variant]] = {}
        for function, tags, definitions in sorted(rows):
            variants.setdefault(function, []).append(Variant(dict(definitions), tags))
        return variants


# --- the constants of a script ----------------------------------------------------------------------------------------


def constants_in(script: ast.Module) -> dict[str, str]:
    """Describes the value of each name that the script binds only once, at its top level, to an immutable literal.
    Only an edit can change these. Any other global may come from a variable or a file."""
    bindings = Counter(_bound_names(script))
    constants = {}
    for statement in script.body:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                if bindings[name] == 1 and all(isinstance(node, _IMMUTABLE) for node in ast.walk(value)):
                    constants[name] = ast.dump(value)
    return {} if "*" in bindings else constants


def _bound_names(script: ast.Module) -> Iterator[str]:
    for node in ast.walk(script):
        match node:
            case ast.Name(name, ast.Store()) | ast.arg(name):
                yield name
            case ast.alias():
                yield node.asname or node.name
