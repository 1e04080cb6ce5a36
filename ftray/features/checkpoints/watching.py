"""Notes what code in this process does that its source does not show.

Role: shell. It hooks the loading of source files, imports, and `os.environ`; calls of the user's functions cost
nothing. A hook never raises an error of its own.

A *note* says that a module was imported by a computed name, that a name was unpickled, or that a variable was read. It
belongs to each statement of the user's modules that was on the stack, and to the running task. So a later task that
only finds the outcome in a cache inherits the note with the code that has filled the cache.

Files are watched separately, for each call (`footprints/`).
"""

from __future__ import annotations

import builtins
import os
import sys
from collections.abc import Callable, Iterator
from functools import lru_cache, update_wrapper
from importlib import _bootstrap  # type: ignore[attr-defined, unused-ignore]
from importlib.machinery import SourceFileLoader
from importlib.util import cache_from_source
from itertools import islice, takewhile
from threading import get_ident, main_thread
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from cloudpickle import cloudpickle

from ftray.base.origins import file_of, namespace_of
from ftray.base.serialization.instructions import codes_of
from ftray.base.serialization.reached_code import closure_values
from ftray.features.checkpoints import packages
from ftray.features.checkpoints.bytecode import summarize
from ftray.features.checkpoints.packages import read
from ftray.features.checkpoints.sources import Loaded
from ftray.owner.shell.runtime.context import current_task

NAME = "name"
WORD = "word"
VARIABLE = "variable"
LIBRARY_VARIABLE = "library variable"
SCAN = "scan"
ACTOR = "actor"
ASSIGNED = "assigned"
Note = tuple[str, ...]
"""One of these kinds, and its subject. That of `NAME` is a reference; that of `SCAN` is empty for a library."""
Place = tuple[str, int]
"""A module of the user and a line, or an installed package's top-level name and 0."""

TELLING = frozenset(("__subclasses__", "__doc__"))
"""Names with which code reads more of a module than it names."""
CODES_MAX = 10_000
WALKS_MAX = 50
"""A note that one task makes more often belongs to the whole process, which saves reading the stack."""
_BY_NAME = "_gcd_import"
"""What `import_module` calls, under whichever name a program has imported that."""
_SET_STATE = "_function_setstate"
"""Completes a function that was pickled by value."""
_OURS = ("ftray", "cloudpickle")
_PASSES_ON = frozenset(("os", "collections.abc", "_collections_abc", "importlib", __name__))
"""Modules that act for their callers."""


class Watcher:
    """`shared`: tasks run in the driver's process. While `notifies` is set, `on_change` is called after a note or an
    import, unless a module is being executed. `on_arrived` gets each function that is unpickled by value. `close`
    removes the hooks."""

    def __init__(self, shared: bool, on_change: Callable[[], None], on_arrived: Callable[[FunctionType], None]) -> None:
        self._on_arrived = on_arrived
        self.shared = shared
        self._on_change = on_change
        self.changes = 0
        """Grows with everything below but `pending`."""
        self.loaded: dict[str, Loaded] = {}
        self.unseen: set[str] = set()
        """The modules that were loaded before the hooks, or without them."""
        self.stamps: dict[str, tuple[str, object]] = {}
        """The stamps of installed packages' first files, from when they were loaded."""
        self.notes: dict[Place, set[Note]] = {}
        self.common: set[Note] = set()
        self.pending: set[Note] = set()
        """The notes of the running task."""
        self.notifies = False
        self.variables = dict(os.environ)
        self.assigned: set[str] = set()
        """The variables that the user's code has set since."""
        self._installed: set[str] = set()
        self._walks: dict[Note, int] = {}
        self._task: object = None
        self._imports: set[tuple[str, str]] = set()
        self._summarize = lru_cache(maxsize=CODES_MAX)(summarize)
        """Equal code arrives again with each call."""
        self._scanning: set[str] = set()
        self.armed: dict[str, dict[int, tuple[list[Place], bool]]] = {}
        """By module and thread: the stacks of the unpicklers that are about to take a name from it."""
        self._undo: list[Callable[[], None]] = []
        self._closed = False
        self.add_unseen()
        self._install()

    def close(self) -> None:
        self._closed = True
        self.disarm()
        for undo in reversed(self._undo):
            undo()
        self._undo.clear()

    def _replace(self, owner: Any, name: str, new: Any) -> None:
        old = getattr(owner, name)
        setattr(owner, name, update_wrapper(new, old))  # cloudpickle must find it by its name.
        self._undo.append(lambda: setattr(owner, name, old) if getattr(owner, name) is new else None)

    def _install(self) -> None:
        watcher = self
        imports = self._imports
        get_code = SourceFileLoader.get_code
        by_statement = builtins.__import__
        by_name = vars(_bootstrap)[_BY_NAME]

        def watched_code(loader: SourceFileLoader, name: str) -> Any:
            return watcher._on_load(loader, name, sys._getframe()) or get_code(loader, name)

        def watched_import(
            name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
        ) -> Any:
            module = by_statement(name, globals, locals, fromlist, level)
            if type(fromlist) is list or type(globals) is not dict:  # no statement: pickle, or `__import__(name)`
                watcher._on_computed_import(name, sys._getframe().f_back, unpickles=fromlist == [] and bool(globals))
            elif (edge := (globals.get("__name__"), name)) not in imports:
                watcher._on_import(edge, level)
            return module

        def watched_by_name(name: str, package: str | None = None, level: int = 0) -> Any:
            caller = sys._getframe().f_back
            try:
                return by_name(name, package, level)
            finally:  # It also counts that a module is missing.
                if caller is not None and caller.f_code.co_name == "import_module":
                    whole = _absolute(name, package, level) if level and package else name
                    watcher._on_computed_import(whole, caller, unpickles=False)

        environ: Any = type(os.environ)
        get_item = environ.__getitem__
        set_item = environ.__setitem__
        iterate = environ.__iter__

        def watched_item(variables: Any, name: Any) -> Any:
            if type(name) is str:
                watcher._on_variable(name, sys._getframe().f_back)
            return get_item(variables, name)

        def watched_assignment(variables: Any, name: Any, value: Any) -> None:
            set_item(variables, name, value)
            if type(name) is str:
                watcher._on_assignment(name, sys._getframe().f_back)

        def watched_iteration(variables: Any) -> Any:
            watcher._on_scan(list(iterate(variables)), sys._getframe().f_back)
            return iterate(variables)

        set_state = vars(cloudpickle)[_SET_STATE]

        def watched_state(function: FunctionType, state: Any) -> None:
            set_state(function, state)
            watcher._on_function(function, sys._getframe())

        self._replace(cloudpickle, _SET_STATE, watched_state)
        self._replace(SourceFileLoader, "get_code", watched_code)
        self._replace(builtins, "__import__", watched_import)
        self._replace(_bootstrap, _BY_NAME, watched_by_name)
        self._replace(environ, "__getitem__", watched_item)
        self._replace(environ, "__setitem__", watched_assignment)
        self._replace(environ, "__iter__", watched_iteration)

    # --- modules ------------------------------------------------------------------------------------------------------

    def _on_load(self, loader: SourceFileLoader, name: str, frame: FrameType) -> CodeType | None:
        """Keeps the source. Returns its code if the cached code may be that of an earlier source."""
        path = loader.path
        if self._closed or not isinstance(name, str) or packages.is_exempt(name, path):
            return None
        self.changes += 1
        if self._is_installed(name, path):
            return None
        source = read(path)
        if not any(each.f_code.co_name == "_load_unlocked" for each in islice(_frames(frame), 3)):  # by its path
            if name == "__main__" or self.loaded.get(name, (path,))[0] != path:
                name += f" ({path.replace('.', ' ')})"
            self._add((NAME, name), *(self._stack(frame) or ([], False)))
        before = self.loaded.get(name)
        mixed = before is not None and before.source != source and not self.shared  # Old functions may live on.
        self.loaded[name] = Loaded(path, None if mixed else source)
        try:  # The cache knows its source only by size and by the second in which it was written.
            if source is not None and os.stat(path).st_mtime_ns >= os.stat(cache_from_source(path)).st_mtime_ns:
                return loader.source_to_code(source, path)
        except OSError, NotImplementedError:
            pass
        return None

    def _is_installed(self, name: str, path: str) -> bool:
        if name.partition(".")[0] in self.stamps:
            return True
        installed = packages.installed_root(name, path)
        if installed is not None:
            self.stamps.setdefault(installed[0], (path, packages.stamp(path)))
            self._installed.add(name.partition(".")[0])
        return installed is not None

    def add_unseen(self) -> None:
        """Adds the modules that were loaded before the hooks, or without them."""
        for name, module in sys.modules.copy().items():
            if name not in self.loaded and name not in self.unseen and name not in ("__main__", "__mp_main__"):
                self.unseen.add(name)
                path = file_of(module)
                if path and not packages.is_exempt(name, path) and not self._is_installed(name, path):
                    self.loaded[name] = Loaded(path, _source_of(module, path))

    def _on_import(self, edge: tuple[Any, str], level: int) -> None:
        """The source shows the statements of the user's modules, but not those of packages."""
        self._imports.add(edge)
        importer = str(edge[0])
        name = edge[1]
        top = importer.partition(".")[0]
        if not level and importer not in self.loaded and top not in _OURS and top not in sys.stdlib_module_names:
            if top != "__main__" and name.partition(".")[0] not in (top, *_OURS) and not self._is_standard(name):
                self._add((NAME, name), [(top, 0)], False)
        self._notify(sys._getframe())

    def _is_standard(self, module: str) -> bool:
        return module.partition(".")[0] in sys.stdlib_module_names and module not in self.loaded

    def _on_computed_import(self, name: str, caller: FrameType | None, unpickles: bool) -> None:
        if self._closed or not isinstance(name, str) or name.partition(".")[0] in (*_OURS, "__main__"):
            return
        if self._is_standard(name) or (caller is not None and _module_of(caller).startswith("cloudpickle")):
            return
        module = sys.modules.get(name)
        if not unpickles or name not in self.loaded or type(module) not in (ModuleType, _Armed):
            self._note((NAME, name), caller)
        elif (stack := self._stack(caller)) is not None:  # The name that it wants follows at once.
            armed = self.armed.setdefault(name, {})
            if (unanswered := armed.pop(get_ident(), None)) is not None:
                self._add((NAME, name), *unanswered)
            armed[get_ident()] = stack
            _Armed.watcher = self
            module.__class__ = _Armed

    def _on_function(self, function: FunctionType, frame: FrameType) -> None:
        """A function has arrived by value, as in an argument. Its code says which parts of modules it uses."""
        self._on_arrived(function)
        summary = self._summarize(function.__code__)
        variables = function.__globals__
        chains = [use.chain for level, use in summary.imported if not level]
        for level, use in summary.imported:
            if level and (package := variables.get("__package__")):
                chains.append((_absolute(use.chain[0], package, level), *use.chain[1:]))
        for use in summary.globals:
            if issubclass(type(module := variables.get(use.chain[0])), ModuleType):
                chains.append((getattr(module, "__name__", ""), *use.chain[1:]))
        chains += [(each.__name__,) for each in closure_values(function) if issubclass(type(each), ModuleType)]
        for chain in chains:
            if not self._is_standard(chain[0]):
                self._note((NAME, *takewhile(lambda step: type(step) is str, chain)), frame)
        for word in summary.names & TELLING:
            self._note((WORD, word), frame)

    def on_attribute(self, module: ModuleType, name: str) -> None:
        module_name = ModuleType.__getattribute__(module, "__name__")
        armed = self.armed.get(module_name, {})
        if (stack := armed.pop(get_ident(), None)) is not None:
            self._add((NAME, module_name, name), *stack)
        if not armed:
            module.__class__ = ModuleType
        self._notify(sys._getframe())

    def disarm(self) -> None:
        """A module from which nothing was taken at once counts as a whole."""
        for name, armed in list(self.armed.items()):
            if (stack := armed.pop(get_ident(), None)) is not None:
                self._add((NAME, name), *stack)
            if not armed and type(module := sys.modules.get(name)) is _Armed:
                object.__setattr__(module, "__class__", ModuleType)

    # --- variables ----------------------------------------------------------------------------------------------------

    def _on_variable(self, name: str, caller: FrameType | None) -> None:
        if name in self._scanning:
            self._scanning.discard(name)
        elif (VARIABLE, name) not in self.common and (is_user := self._is_users(caller)) is not None:
            self._note((VARIABLE if is_user else LIBRARY_VARIABLE, name), caller)

    def _on_assignment(self, name: str, caller: FrameType | None) -> None:
        if not self.shared and self._is_users(caller):
            self.changes += name not in self.assigned
            self.assigned.add(name)
            self._note((ASSIGNED, name), caller)

    def _on_scan(self, names: list[Any], caller: FrameType | None) -> None:
        if names and type(names[0]) is str:
            if (is_user := self._is_users(caller)) is not None:
                self._note((SCAN, "all" * is_user), caller)  # An actor's report may scan too, so this comes first.
            if caller is not None and _module_of(caller) in _PASSES_ON:  # `items()` or `copy()` reads each in turn
                self._scanning = set(names)

    def _is_users(self, frame: FrameType | None) -> bool | None:
        """Whether the user's code asks, or a library. None for ftray."""
        while frame is not None and _module_of(frame) in _PASSES_ON:
            frame = frame.f_back
        module = "ftray" if frame is None or self._closed else _module_of(frame)
        top = module.partition(".")[0]
        return None if top == "ftray" else not (top in self._installed or self._is_standard(module))

    # --- notes --------------------------------------------------------------------------------------------------------

    def note(self, note: Note) -> None:
        self._note(note, sys._getframe())

    def _note(self, note: Note, frame: FrameType | None) -> None:
        if note in self.common:
            return
        if (task := current_task.get()) is not self._task:
            self._task = task
            self._walks = {}
        walks = self._walks[note] = self._walks.get(note, 0) + 1
        if walks > WALKS_MAX and (task is not None or not self.shared):
            self.common.add(note)
            self.changes += 1
        elif (stack := self._stack(frame)) is not None:
            self._add(note, *stack)
        self._notify(frame)

    def _stack(self, frame: FrameType | None) -> tuple[list[Place], bool] | None:
        """The places to which a note belongs, and whether it belongs to the task, not to an import."""
        places: list[Place] = []
        for each in _frames(frame):
            module = _module_of(each)
            if module == "ftray.features.checkpoints.evidence":
                return None
            if module in self.loaded:
                places.append((module, each.f_lineno or 0))
            elif (top := module.partition(".")[0]) in self._installed and (top, 0) not in places:
                places.append((top, 0))
            if is_import(each):
                return places, False
        return places, not self.shared or current_task.get() is not None or get_ident() != _MAIN_THREAD

    def _add(self, note: Note, places: list[Place], of_task: bool) -> None:
        if of_task:
            self.pending.add(note)
            if note[0] == VARIABLE or note[1] in self.loaded:  # That depends on who calls the package.
                places = [place for place in places if place[1]]
        for place in places:
            if note not in (notes := self.notes.setdefault(place, set())):
                notes.add(note)
                self.changes += 1

    def _notify(self, frame: FrameType | None) -> None:
        if self.notifies and not any(map(is_import, _frames(frame))):
            self.notifies = False
            try:
                self._on_change()
            finally:
                self.notifies = True


_MAIN_THREAD = main_thread().ident


class _Armed(ModuleType):
    """The class of a module between pickle's import of it and the reading of the wanted name."""

    watcher: Watcher

    def __getattribute__(self, name: str) -> Any:
        if not name.startswith("__"):
            _Armed.watcher.on_attribute(self, name)
        return ModuleType.__getattribute__(self, name)


def _absolute(name: str, package: str, level: int) -> str:
    return f"{package.rsplit('.', level - 1)[0]}.{name}".rstrip(".")


def _frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _module_of(frame: FrameType) -> str:
    name = frame.f_globals.get("__name__")
    return name if type(name) is str else ""


def is_import(frame: FrameType) -> bool:
    """Whether the frame executes a module that is being imported."""
    caller = frame.f_back
    return frame.f_code.co_name == "<module>" and caller is not None and "importlib" in caller.f_code.co_filename


def _source_of(module: Any, path: str) -> bytes | None:
    """The file of a module that was loaded unseen, unless it has been changed to other code since."""
    import psutil

    source = read(path)
    stamp = packages.stamp(path)
    if source is None or stamp is None or stamp[1] < (psutil.Process().create_time() - 2) * 1e9:
        return source
    try:
        code = compile(source, path, "exec", dont_inherit=True)
    except SyntaxError, ValueError:
        return source  # an extension module
    compiled = {summarize(each).digest for each in codes_of(code)}
    values = list(namespace_of(module).values())
    values += [each for kind in values if issubclass(type(kind), type) for each in vars(kind).values()]
    codes = [each.__code__ for each in values if type(each) is FunctionType and each.__code__.co_filename == path]
    return source if all(summarize(each).digest in compiled for each in codes) else None
