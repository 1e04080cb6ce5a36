"""Propagates the driver's `sys.path` to workers, including folders added during the session.

Role: shell around `merged`, which is pure. A worker starts with the driver's path at `init`. Later additions reach it
in two ways, with no cost per call:
- An exported function or class carries the driver's current path if that has changed, so it is unpickled with the same
  folders in the same order.
- `JobFinder` is a worker's last import finder. When no other finds a module, it fetches the driver's current path and
  searches that. So values of classes imported late can be loaded, and `import` works in tasks.

Rules: the driver is asked once per module per task, and not at all while a request is overdue. Paths are added, never
removed, and keep the driver's relative order.

Rejected: notifying workers of each change (`sys.path` is a plain list, with no change notification).
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.import_lock import ImportLockReleased
from ftray.base.wire.handshake import PYTHON_MINOR
from ftray.base.wire.paths import encode_path, received
from ftray.base.wire.peer_messages import PeerHello, PeerQuery
from ftray.exceptions import FtrayError
from ftray.owner.shell.rpc.peers import Peers, Reply
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.current_directory import current_directory
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer
from ftray.runtime_env import INSTALLED_FOLDER

ANSWER_S = 5.0
"""A driver that takes longer is holding the GIL in native code, and the import fails."""
STAMP = 0x02
"""The first byte of an exported function prefixed with a `Stamp`. No pickle starts with it."""
LENGTH_BYTES = 4


class Stamp(msgspec.Struct, array_like=True):
    """The details of the driver that an exported function or class carries."""

    driver_id: bytes
    endpoint: str
    paths: tuple[str, ...] = ()
    """The driver's current import path; empty if unchanged since `init`."""
    python_minor: int = 0


class _State:
    at_init: tuple[str, ...] = ()
    """In a driver: the path sent to the node."""
    of_client: tuple[str, ...] | None = None
    """In a client's proxy: the path that it presents in place of its own."""
    finder: JobFinder | None = None
    moved: Mapping[str, str] = {}
    """In a worker: folders of the driver, each with this node's copy, or with "" if nothing stands for it."""


_state = system.process_local(_State)


def present() -> tuple[str, ...]:
    """This process's import path, in sendable form. Installed packages reach workers only through `runtime_env`."""
    if _state.of_client is not None:
        return _state.of_client
    entries = system.import_path()
    paths = [
        os.fspath(path) if path else current_directory() for path in entries if isinstance(path, str | os.PathLike)
    ]
    return tuple(encode_path(path) for path in paths if path and not INSTALLED_FOLDER.search(path))


def installed_paths(has_own_python: bool) -> list[str]:
    """The start of this process's path that its `py_executable` or its virtual environment provides, if it has one."""
    paths = system.import_path()
    if has_own_python:
        return list(paths)
    ends = [index + 1 for index, path in enumerate(paths) if path.startswith(sys.prefix)]
    return paths[: ends[-1]] if ends and INSTALLED_FOLDER.search(sys.prefix) else []


def current_folder() -> str:
    """The working directory in sendable form; empty if it has been removed."""
    return encode_path(current_directory())


def stand_for(client: tuple[str, ...]) -> None:
    """Makes this driver present a client's import path."""
    _state.of_client = client


def first() -> tuple[str, ...]:
    """Records and returns a driver's import path at session start."""
    _state.at_init = present()
    return _state.at_init


def merged(own: Sequence[str], driver: Sequence[str]) -> list[str]:
    """Adds the driver's missing entries to a worker's path, each before its successor in the driver's path, or else
    after its predecessor."""
    paths = list(own)
    at = -1
    behind: list[str] = []
    for path in reversed(driver):
        if path in paths:
            if at < 0:
                after = paths.index(path) + 1
                paths[after:after] = reversed(behind)
            at = paths.index(path)
        elif at < 0:
            behind.append(path)
        else:
            paths.insert(at, path)
    return paths if at >= 0 else [*driver, *paths]


def relocate(moved: Mapping[str, str]) -> None:
    """Makes the driver's paths in these folders stand for others. This machine may have other files under them."""
    _state.moved = moved


def _on_this_node(driver: Sequence[str]) -> list[str]:
    paths = []
    for path in map(received, driver):
        if folders := [each for each in _state.moved if f"{path}/".startswith(f"{each}/")]:
            folder = max(folders, key=len)
            if _state.moved[folder]:
                paths.append(_state.moved[folder] + path[len(folder) :])
        else:
            paths.append(path)
    return paths


def known_driver() -> Stamp | None:
    """In a worker that has loaded a function: the address of its driver."""
    return None if _state.finder is None else _state.finder.driver


def enter(driver: Sequence[str], before: Sequence[str] = ()) -> None:
    """Puts the driver's path first when a worker joins its job, except for `before`, which are paths of its own."""
    own = system.import_path()
    own[:] = dict.fromkeys([*before, *_on_this_node(driver), *own])


def adopt(driver: Sequence[str]) -> None:
    """Merges the driver's path into a worker that has already run user code."""
    own = system.import_path()
    paths = merged(own, list(dict.fromkeys(_on_this_node(driver))))
    if paths != own:
        own[:] = paths
        importlib.invalidate_caches()


# --- with functions and classes --------------------------------------------------------------------------------------


def stamped(runtime: Runtime, data: bytes) -> bytes:
    """Prefixes an exported function or class with a `Stamp`."""
    if runtime.is_driver:
        paths = present()
        stamp = Stamp(runtime.worker_id, runtime.endpoint, paths if paths != _state.at_init else (), PYTHON_MINOR)
    elif _state.finder is not None and _state.finder.driver is not None:
        stamp = _state.finder.driver
    else:
        return data
    encoded = msgspec.msgpack.encode(stamp)
    return bytes((STAMP,)) + len(encoded).to_bytes(LENGTH_BYTES, "little") + encoded + data


def stamp_size(data: bytes) -> int:
    """The number of bytes before the pickle of a function or class."""
    start = 1 + LENGTH_BYTES
    return start + int.from_bytes(data[1:start], "little") if data[0] == STAMP else 0


def unstamped(data: bytes) -> bytes:
    """In a worker: applies and strips the `Stamp` of a function or class."""
    end = stamp_size(data)
    if not end:
        return data
    stamp = msgspec.msgpack.decode(data[1 + LENGTH_BYTES : end], type=Stamp)
    if stamp.python_minor not in (0, PYTHON_MINOR):  # Functions in old journals state none.
        raise FtrayError(
            f"the cluster now runs Python 3.{PYTHON_MINOR}, but this code was stored by Python 3.{stamp.python_minor}, "
            "and cannot run on another minor version. Create the actor again, or give a durable one its class with "
            "`ftray restart-actor --class`"
        )
    if stamp.paths:
        adopt(stamp.paths)
    if _state.finder is not None:
        _state.finder.driver = Stamp(stamp.driver_id, stamp.endpoint)
    return data[end:]


# --- when a module is missing ----------------------------------------------------------------------------------------


class GetImportPaths(PeerQuery):
    """From a worker to its driver. The reply is a JSON list of the paths."""

    what = "import paths"


def on_query(peer: PeerHello, query: GetImportPaths, reply: Reply) -> None:
    reply(msgspec.json.encode(present()))


class JobFinder:
    """Import finder that retries a missing module with the driver's current path."""

    def __init__(self, runtime: Runtime, peers: Peers) -> None:
        self._runtime = runtime
        self._peers = peers
        self.driver: Stamp | None = None
        """The driver's address, learned from the first function or class."""
        self._overdue: Answer | None = None
        """The last question that timed out. The driver is not asked again until it has answered that."""
        self._task: TaskContext | None = None
        self._names: set[str] = set()
        """Modules already requested from the driver in this task."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Implements the import finder protocol: None if the module is not found."""
        if path is not None or self.driver is None or not self._may_ask(name):
            return None
        with ImportLockReleased():  # A thread that holds the runtime's lock may need it.
            paths = self._ask(self.driver)
        if paths is None:
            return None
        adopt(paths)
        return PathFinder.find_spec(name, None, target)

    def _may_ask(self, name: str) -> bool:
        runtime = self._runtime
        if runtime.closed or runtime.inside() or (self._overdue is not None and self._overdue.waiter.remaining > 0):
            return False
        task = current_task.get()
        if task is None or task is not self._task:
            self._task = task
            self._names = set()
        if name in self._names:
            return False
        self._names.add(name)
        return True

    def _ask(self, driver: Stamp) -> list[str] | None:
        answer = self._peers.ask_and_wait(driver.driver_id, driver.endpoint, GetImportPaths(), ANSWER_S)
        if answer is None:
            self.driver = None  # it is dead, so its path is final
            return None
        if answer.waiter.remaining > 0:
            self._overdue = answer
            return None
        if answer.message is None:
            return None
        return msgspec.json.decode(answer.message, type=list[str])


def install(runtime: Runtime, peers: Peers) -> None:
    """Installs the finder in a worker, before any user code runs."""
    _state.finder = JobFinder(runtime, peers)
    if system.owns_interpreter:
        sys.meta_path.append(_state.finder)
