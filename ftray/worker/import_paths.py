"""The driver's `sys.path` in workers, with the folders that are added to it while the session runs.

Role: shell around `merged`, which is pure. A worker begins with the path that the driver has had at `init`. Later ones
reach it in two ways, neither of which costs a call anything:

- A function or class that is exported brings the driver's present path along if that has changed, so that it is
  unpickled with the same folders in the same order.
- `JobFinder` is the last of a worker's finders. Asked for a module that no other one finds, it asks the driver for its
  present path, and looks there: so values of late classes arrive, and `import` works in tasks.

Rules: the driver is asked for a module once in each task, and for no other one while it does not answer. Paths are
added, never taken away, and stand to one another as in the driver.

Rejected: telling workers of each change (`sys.path` is a list that anybody appends to, and tells nobody).
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import TYPE_CHECKING, Any

import msgspec

from ftray import system
from ftray.exceptions import FtrayError
from ftray.wire.handshake import PYTHON_MINOR, python_mismatch
from ftray.wire.paths import received, sendable
from ftray.worker.core import TaskContext, current_task
from ftray.worker.objects import Answer
from ftray.worker.waiting import block

if TYPE_CHECKING:
    from ftray.worker.core import Core

QUESTION = "import paths"
ANSWER_S = 5.0
"""A driver that has not answered by then holds the interpreter in native code: the module is not found."""
LOOK_S = 0.2
"""How often a worker that waits for the answer looks whether the driver lives."""
STAMP = 0x02
"""The first byte of an exported function with a `Stamp` in front; pickles begin otherwise."""
LENGTH_BYTES = 4


class Stamp(msgspec.Struct, array_like=True):
    """What an exported function or class says of its job's driver."""

    driver_id: bytes
    endpoint: str
    paths: tuple[str, ...] = ()
    """Where the driver imports from now; empty if that has not changed since `init`."""
    python_minor: int = 0



class _State:
    at_init: tuple[str, ...] = ()
    """In a driver: what the node has been told."""
    finder: JobFinder | None = None


_state = system.process_local(_State)


def present() -> tuple[str, ...]:
    """Where this process imports from, as it may be sent."""
    entries = system.import_path()
    paths = [os.fspath(path) if path else _cwd() for path in entries if isinstance(path, str | os.PathLike)]
    return tuple(sendable(path) for path in paths if path)


def _cwd() -> str:
    try:
        return system.getcwd()
    except FileNotFoundError:  # it has been removed
        return ""


def first() -> tuple[str, ...]:
    """The same for a driver that begins its session."""
    _state.at_init = present()
    return _state.at_init


def merged(own: Sequence[str], driver: Sequence[str]) -> list[str]:
    """A worker's path with what it lacks of the driver's: each in front of what follows it there, or else behind what
    comes before it."""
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


def enter(driver: Sequence[str]) -> None:
    """In a worker that enters its job: imports as the driver does."""
    own = system.import_path()
    own[:] = dict.fromkeys([*map(received, driver), *own])


def adopt(driver: Sequence[str]) -> None:
    """In one that has run code of the user's: imports from these too, from now on."""
    own = system.import_path()
    paths = merged(own, list(dict.fromkeys(map(received, driver))))
    if paths != own:
        own[:] = paths
        importlib.invalidate_caches()


# --- with functions and classes --------------------------------------------------------------------------------------


def stamped(core: Core, data: bytes) -> bytes:
    """An exported function or class, with what its workers have to know of the driver."""
    if core.is_driver:
        paths = present()
        stamp = Stamp(core.worker_id, core.endpoint, paths if paths != _state.at_init else (), PYTHON_MINOR)
    elif _state.finder is not None and _state.finder.driver is not None:
        stamp = _state.finder.driver
    else:
        return data
    said = msgspec.msgpack.encode(stamp)
    return bytes((STAMP,)) + len(said).to_bytes(LENGTH_BYTES, "little") + said + data


def unstamped(data: bytes) -> bytes:
    """In a worker: the function or class itself. What is said in front is taken in."""
    if data[0] != STAMP:
        return data
    start = 1 + LENGTH_BYTES
    end = start + int.from_bytes(data[1:start], "little")
    stamp = msgspec.msgpack.decode(data[start:end], type=Stamp)
    if mismatch := python_mismatch("this worker", "the program that defined its code", stamp.python_minor):
        raise FtrayError(mismatch)  # as for a detached actor after the cluster was restarted with another Python
    if stamp.paths:
        adopt(stamp.paths)
    if _state.finder is not None:
        _state.finder.driver = Stamp(stamp.driver_id, stamp.endpoint)
    return data[end:]


# --- when a module is missing ----------------------------------------------------------------------------------------


class JobFinder:
    """See the module."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.driver: Stamp | None = None
        """Where to ask; known with the first function or class."""
        self._late: Answer | None = None
        """The last question that timed out. The driver is not asked again until it has answered that."""
        self._task: TaskContext | None = None
        self._names: set[str] = set()
        """Modules that the driver has been asked for in this task."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """As importlib wants it: None for a module that is not there."""
        if path is not None or self.driver is None or not self._may_ask(name):
            return None
        paths = self._ask(self.driver)
        if paths is None:
            return None
        adopt(paths)
        return PathFinder.find_spec(name, None, target)

    def _may_ask(self, name: str) -> bool:
        core = self.core
        if core.closed or core.inside() or (self._late is not None and self._late.waiter.remaining > 0):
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
        core = self.core
        answer = Answer()
        with core.lock:
            link = core.peers.link_to(driver.driver_id, driver.endpoint)
            if link is None:
                self.driver = None  # it is gone, and its path changes no more
                return None
            core.questions.ask(link, QUESTION, {}, answer.give)
            core.settle()
        deadline = system.monotonic() + ANSWER_S
        while not block(core.reactor, answer.waiter, LOOK_S):
            if driver.driver_id in core.liveness.dead:
                return None
            if system.monotonic() > deadline:
                self._late = answer
                return None
        if answer.message is None:
            return None
        paths: list[str] = msgspec.json.decode(answer.message)[QUESTION]
        return paths


def install(core: Core) -> None:
    """In a worker, before it runs any code of the user's."""
    _state.finder = JobFinder(core)
    if system.owns_interpreter:
        sys.meta_path.append(_state.finder)
