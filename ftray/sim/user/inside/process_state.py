"""What each simulated driver and worker has for itself, beyond the runtime's own state.

Role: part of the simulated kernel. On a switch to another process that runs user code, this swaps the user's modules,
`__main__`, the import path, the environment, the working directory, the configuration of `logging`, and the global
generators of `random`, numpy and torch. Raylets and unused workers see whatever was there last, and use none of it.
"""

from __future__ import annotations

import logging
import os
import random
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from ftray.api import lifecycle
from ftray.base import system
from ftray.sim.kernel.processes import Process
from ftray.sim.kernel.scheduler import Scheduler
from ftray.sim.user.inside.modules import Imports

_Generator = tuple[Callable[[Any], Any], Callable[[Any, Any], object], Callable[[Any, int], object]]
GENERATORS: dict[str, _Generator] = {
    "random": (lambda x: x.getstate(), lambda x, state: x.setstate(state), lambda x, seed: x.seed(seed)),
    "numpy.random": (lambda x: x.get_state(), lambda x, state: x.set_state(state), lambda x, seed: x.seed(seed)),
    "torch.random": (
        lambda x: x.get_rng_state(),
        lambda x, state: x.set_rng_state(state),
        lambda x, seed: x.default_generator.manual_seed(seed),
    ),
}
"""How to read, set and seed the global random generator of each module."""


class _State:
    def __init__(self, attributes: list[tuple[Any, str, Any]], folder: str, rng: random.Random) -> None:
        self.attributes = attributes
        self.folder = folder
        self.rng = rng
        self.modules = {"__main__": ModuleType("__main__")}
        self.generators: dict[str, Any] = {}


class ProcessStates:
    def __init__(self, scheduler: Scheduler, imports: Imports, folder: str) -> None:
        self._scheduler = scheduler
        self._imports = imports
        self._folder = folder
        self._environment = dict(vars(os.environ)["_data"])
        self._loggers = dict(logging.root.manager.loggerDict)
        self._states: dict[Process, _State] = {}
        self._loaded: _State | None = None
        self._load_libraries, scheduler.on_load = scheduler.on_load, self._on_load

    def enter(self, process: Process, stream: str = "") -> None:
        """The running process is about to run user code. `stream` names its random numbers, if not by its pid."""
        if process in self._states:
            return
        attributes = [
            (os.environ, "_data", dict(self._environment)),
            (sys, "path", process.import_path),
            (sys, "argv", [""]),
            (logging.root, "handlers", []),
            (logging.root, "level", logging.WARNING),
            (logging.root.manager, "loggerDict", dict(self._loggers)),
            (logging.root.manager, "_disable", 0),
            (lifecycle, "_session", None),
            (lifecycle, "_starting", False),
            (lifecycle, "_session_lock", system.RLock()),
        ]
        rng = self._scheduler.sim.stream(stream or f"worker {process.pid}")
        self._states[process] = _State(attributes, self._folder, rng)
        self._on_load(process)

    def urandom(self, size: int) -> bytes:
        return system.urandom(size) if self._loaded is None else self._loaded.rng.randbytes(size)

    def _on_load(self, process: Process) -> None:
        self._load_libraries(process)
        state = self._states.get(process)
        before = self._loaded
        if state is None or state is before:
            return
        if before is not None:
            before.attributes = [(owner, name, getattr(owner, name)) for owner, name, _ in before.attributes]
            before.modules = self._imports.take_own(before.modules)
            try:
                before.folder = os.getcwd()
            except FileNotFoundError:
                before.folder = ""
        self._loaded = state
        for owner, name, value in state.attributes:
            setattr(owner, name, value)
        vars(logging.root)["_cache"].clear()
        sys.modules.update(state.modules)
        if before is None or state.folder != before.folder:
            os.chdir(state.folder if os.path.isdir(state.folder) else self._folder)
        for name, (read, write, seed) in GENERATORS.items():
            module = sys.modules.get(name)
            if module is not None and not getattr(module.__spec__, "_initializing", False):
                if before is not None:
                    before.generators[name] = read(module)
                if name in state.generators:
                    write(module, state.generators[name])
                else:
                    seed(module, state.rng.getrandbits(32))
