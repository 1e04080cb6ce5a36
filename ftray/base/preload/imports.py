"""A worker's imports of libraries: notes them for the node, and serves those that were preloaded.

Role: shell, in workers. `LibraryFinder` comes first in `sys.meta_path`. A preloaded package stays out of `sys.modules`
until code imports it. Then it appears with all that it needs. If a fresh import would give something else, a
package of plain Python is imported afresh. Native code cannot be loaded twice, so such a mismatch is reported.
"""

from __future__ import annotations

import copy
import inspect
import operator
import os
import stat
import sys
import traceback
import warnings
from collections.abc import Callable, Iterable
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

import msgspec

from ftray.base.origins import file_of
from ftray.base.preload.libraries import (
    IGNORED_VARIABLES,
    PRELOADED,
    REGISTRIES,
    is_installed,
    library_of,
    package_of,
)
from ftray.base.preload.loggers import HiddenLogger, show_loggers
from ftray.runtime_env import THREAD_VARIABLES

STALE = "a package or a file that it reads has changed on disk"
_STAMP = operator.attrgetter("st_ino", "st_size", "st_mtime_ns")
_putenv = os.putenv


class Package(msgspec.Struct):
    """A top-level package in a library server, and what its import did."""

    spec: ModuleSpec | None = None
    """The package's spec; None if the package was not found, or is not hidden."""
    files: dict[str, tuple[int, ...]] = {}
    """The stamps of the package's top file, and of the files that it read or looked for. A relative path stays
    relative."""
    folders: dict[str, frozenset[str]] = {}
    """The contents of the folders that it listed."""
    directory: str = ""
    """The working directory, if the package asked for that or used a relative path."""
    is_native: bool = False
    modules: dict[str, ModuleType] = {}
    needs: set[str] = set()
    reads: set[str] = set()
    late_reads: set[str] = set()
    """The variables that the package's further submodules have read. A fresh worker may import those long after the
    package."""
    reads_all: bool = False
    """Whether the package may have read any variable: it is not vetted, and has native code or has looped over the
    variables."""
    writes: dict[str, str] = {}
    filters: list[tuple[Any, bool]] = []
    """Each warning filter, and whether it was appended."""
    loggers: list[HiddenLogger] = []

    def has_other_files(self) -> bool:
        if any(file_stamp(path) != stamp for path, stamp in self.files.items()):
            return True
        return any(listing(path) != names for path, names in self.folders.items())


class Image(msgspec.Struct):
    """What a library server has imported, and under which conditions."""

    path: tuple[str, ...]
    environ: dict[str, str]
    packages: dict[str, Package] = {}
    generators: list[Any] = []
    """The instances of `random.Random` that were made without a seed."""
    files: bytes = b""
    """The paths of all modules but the standard library's, in one object, so that reading them copies few pages."""
    stamps: int = 0
    listings: int = 0

    def is_stale(self) -> bool:
        """Whether a package has been installed or removed, or a file that an import read has changed."""
        if any(package.has_other_files() for package in self.packages.values()):
            return True
        return self.read_listings() != self.listings or (bool(self.files) and self.read_stamps() != self.stamps)

    def read_listings(self) -> int:
        return hash(tuple(listing(path) for path in self.path if is_installed(path)))

    def read_stamps(self) -> int:
        try:  # Each worker does this for up to thousands of files, so the loop runs no Python code.
            return hash(tuple(map(_STAMP, map(os.stat, self.files.split(b"\0")))))
        except OSError:
            return 0

    def reseed(self) -> None:
        """Gives a forked worker its own random numbers. The module `random` does so by itself."""
        for generator in self.generators:
            _seed_each_process(generator.seed, generator.getstate)
        if (numpy := self._module("numpy.random")) is not None:
            _seed_each_process(numpy.seed, lambda: _plain(numpy.get_state(legacy=False)))
        if (torch := self._module("torch")) is not None:
            _seed_each_process(torch.default_generator.seed, lambda: "torch" in sys.modules and object())

    def _module(self, name: str) -> Any:
        return self.packages.get(package_of(name), Package()).modules.get(name)


def _seed_each_process(seed: Callable[[], object], read_state: Callable[[], object]) -> None:
    """Seeds now, and in children that are forked while the state is unchanged: they might have been the first to import
    the module."""
    seed()
    state = read_state()

    def in_child() -> None:
        nonlocal state
        if read_state() == state:
            seed()
            state = read_state()

    os.register_at_fork(after_in_child=in_child)


def _plain(state: Any) -> object:
    """A state of numpy's that can be compared. Pickling it would import numpy."""
    if isinstance(state, dict):
        return [_plain(each) for each in state.values()]
    return state.tobytes() if hasattr(state, "tobytes") else state


class _State:
    image: Image | None = None
    finder: LibraryFinder | None = None


_state = _State()


def adopt(image: Image) -> None:
    """Takes over the preloaded libraries, in a worker that a library server has just forked."""
    _state.image = image
    image.reseed()


def was_preloaded(package: str) -> bool:
    """Whether this worker has imported the top-level package from its library server."""
    return _state.finder is not None and package in _state.finder.revealed


def file_stamp(path: str | bytes) -> tuple[int, ...]:
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return ()
    if not stat.S_ISREG(status.st_mode):
        return (status.st_ino,)
    return status.st_ino, status.st_size, status.st_mtime_ns


class LibraryFinder:
    """`on_import(module, problem)` is called under the import lock, before a library or a further part of it is
    imported; `problem` says why this code must not get preloaded workers. `on_mismatch(problem)` is called when a
    preloaded package appears that may differ from a fresh import."""

    def __init__(self, on_import: Callable[[str, str], None], on_mismatch: Callable[[str], None]) -> None:
        self._on_import = on_import
        self._on_mismatch = on_mismatch
        self._image = _state.image or Image((), {})
        self.hidden = {name for name, package in self._image.packages.items() if package.spec is not None}
        self.revealed: set[str] = set()
        self.late_reads = {name for package in self._all() for name in package.late_reads} - IGNORED_VARIABLES
        self._environ: dict[str, str] = {}
        self._outermost = ""
        self._is_stale: bool | None = None

    def install(self) -> None:
        _state.finder = self
        sys.meta_path.insert(0, self)

    def on_variables_set(self) -> None:
        """Records the variables once the worker has those of its job and environment. Later changes are made by the
        user's code."""
        self._environ = dict(os.environ)

    def is_importing(self) -> bool:
        spec = getattr(sys.modules.get(self._outermost), "__dict__", {}).get("__spec__")
        return bool(getattr(spec, "_initializing", False))

    def hidden_libraries(self, after: Iterable[str] = ()) -> set[str]:
        """The installed packages that are still hidden after the import of these."""
        return self.hidden.difference(sys.stdlib_module_names, *map(self._closure, after))

    def touch_pages(self) -> None:
        """Has the kernel copy now the pages that an import would write, since it counts references."""
        for package in self._all():
            list(package.modules.items()), list(package.needs)

    def is_stale(self, again: bool = False) -> bool:
        """Compares all files once. An import compares only the `files` of its packages again."""
        if again or self._is_stale is None:
            self._is_stale = self._image.is_stale()
        return self._is_stale

    def is_read_by(self, packages: Iterable[str], variable: str) -> bool:
        """Whether one of these hidden packages has read this variable, or may have."""
        return variable not in IGNORED_VARIABLES and any(self._reads(name, variable) for name in packages)

    def depends_on_directory(self, packages: Iterable[str]) -> bool:
        return any(self._image.packages[name].directory for name in packages)

    def changed_variable(self, packages: Iterable[str]) -> str:
        """Describes a variable that one of these packages has read with another value; empty if there is none."""
        changed = _changed(self._image.environ)
        for variable in sorted(changed, key=THREAD_VARIABLES.__contains__):  # Those can be put right, so they are last.
            if not any(each.writes.get(variable) == os.environ.get(variable, 0) for each in self._all()):
                for name in packages:
                    if self._reads(name, variable):
                        return f"{variable} is set before {name} is imported"
        return ""

    # --- the import protocol -----------------------------------------------------------------------------------------

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name in self.hidden and self._may_import_again(name) and self._mismatch(self._closure(name)):
            self.hidden.discard(name)
            for each in self._image.packages[name].loggers:
                each.logger.disabled = False
        if name in self.hidden:
            real = self._image.packages[name].spec
            assert real is not None
            spec = copy.copy(real) if real.origin in ("built-in", "frozen") else PathFinder.find_spec(name)
            if spec is not None and spec.origin == real.origin:
                spec.loader = _Revealer(self, real)  # type: ignore[assignment]
                return spec
        elif (library := library_of(name)) is not None and not self.is_importing():
            self._outermost = name
            changed = [] if path is not None else [x for x in _changed(self._environ) if x.startswith(library.prefixes)]
            self._on_import(name, f"{changed[0]} is set before {name} is imported" if changed else "")
        return None

    def reveal(self, name: str) -> ModuleType:
        packages = self._image.packages
        needed = self._closure(name)
        problem = self._mismatch(needed)
        for each in reversed(needed):
            if each in self.hidden and each not in sys.modules:
                self._show(packages[each])
                self.revealed.add(each)
            self.hidden.discard(each)
        if problem and not self._resize_pools(needed, problem):
            self._on_mismatch(problem)
        if any(packages[each].late_reads for each in needed if each in self.revealed):
            os.putenv = self._on_putenv  # `os.environ` calls it.
        if library_of(name) is not None and not self.is_importing():
            self._on_import(name, "")
        return packages[name].modules[name]

    # --- internals ---------------------------------------------------------------------------------------------------

    def _all(self) -> Iterable[Package]:
        return self._image.packages.values()

    def _resize_pools(self, needed: list[str], problem: str) -> bool:
        """Applies changed thread counts. True if that has solved the problem."""
        if set(THREAD_VARIABLES).isdisjoint(_changed(self._image.environ)):
            return False
        from ftray.base.preload.thread_pools import PARTLY_RESIZED, resize_pools  # Few workers need it.

        resize_pools()
        return problem.partition(" ")[0] in THREAD_VARIABLES and PARTLY_RESIZED.isdisjoint(needed)

    def _on_putenv(self, name: Any, value: Any, /) -> None:
        _putenv(name, value)
        variable = os.fsdecode(name)
        if variable in self.late_reads and os.fsdecode(value) != os.environ.get(variable):
            for reader in self.revealed.copy():
                if variable in self._image.packages[reader].late_reads and not _is_called_by(reader):
                    self.late_reads.discard(variable)
                    self._on_mismatch(f"{variable} is set, which parts of {reader} read when they are imported")

    def _may_import_again(self, name: str) -> bool:
        package = self._image.packages[name]
        is_large = name in PRELOADED and not PRELOADED[name].is_companion
        return not package.is_native and not is_large and REGISTRIES.isdisjoint(package.needs)

    def _reads(self, name: str, variable: str) -> bool:
        if name not in self.hidden:
            return False
        prefixes = PRELOADED[name].prefixes if name in PRELOADED else ()
        package = self._image.packages[name]
        return variable.startswith(prefixes) or variable in package.reads or package.reads_all

    def _closure(self, name: str) -> list[str]:
        """The package and what it needs, as far as they have not appeared."""
        found = [name]
        seen = {name}
        for each in found:
            if each in self.hidden:
                new = self._image.packages[each].needs - seen - self.revealed
                seen |= new
                found += sorted(new)
        return found

    def _mismatch(self, needed: list[str]) -> str:
        """Why a fresh import of the first package, which needs the others, may differ; empty if it would not."""
        if needed[0] in sys.stdlib_module_names:
            return self.changed_variable(needed[:1]) if self._image.packages[needed[0]].reads else ""
        if self.is_stale():
            return STALE
        nearby = self._names_outside_image()
        if patchers := [name for name in ("gevent.monkey", "eventlet.patcher") if name in sys.modules]:
            return f"{patchers[0]} may have patched the standard library before {needed[0]} is imported"
        for name in needed:
            if reason := self._package_mismatch(needed[0], name, is_nearby=name in nearby):
                return reason
        return self.changed_variable(needed)

    def _package_mismatch(self, importer: str, name: str, is_nearby: bool) -> str:
        """Why `importer` would now get another package `name` than the preloaded one; empty if it would not."""
        packages = self._image.packages
        spec = packages[name].spec if name in self.hidden else None
        if spec is None:
            if name in packages and packages[name].spec is not None and name not in self.revealed:
                return f"{importer} needs {name}, and the program has imported another {name}"
            if is_nearby and name not in sys.modules and _origin(name) is not None:
                return f"{importer} would import {_origin(name)}"
            return ""
        package = packages[name]
        if name in sys.modules and sys.modules[name] is not package.modules[name]:
            return f"{importer} needs {name}, and the program has imported another {name}"
        if spec.has_location and is_nearby and _origin(name) != spec.origin:
            return f"{importer} would import {_origin(name)}"
        if package.directory and file_stamp(package.directory) != file_stamp("."):
            return f"the working directory is changed before {name} is imported"
        return STALE if package.has_other_files() else ""

    def _names_outside_image(self) -> set[str]:
        """The modules that may lie in the folders of the import path that the library server did not have."""
        names: set[str] = set()
        for folder in sys.path:
            if isinstance(folder, str) and folder not in self._image.path:
                try:
                    names.update(map(package_of, os.listdir(folder or ".")))
                except NotADirectoryError:  # an archive
                    names.update(self._image.packages)
                except OSError, ValueError:
                    pass
        return names

    def _show(self, package: Package) -> None:
        sys.modules.update(package.modules)
        for name, value in package.writes.items():
            if name not in package.reads or os.environ.get(name) == self._image.environ.get(name):  # Else a default.
                os.environ[name] = value
        for (action, message, category, module, line), append in reversed(package.filters):
            patterns = [getattr(each, "pattern", each) or "" for each in (message, module)]
            warnings.filterwarnings(action, patterns[0], category, patterns[1], line, append)
        show_loggers(package.loggers)


class _Revealer:
    """The loader of a hidden package. Its other methods are those of the real one."""

    def __init__(self, finder: LibraryFinder, spec: ModuleSpec) -> None:
        self._finder = finder
        self._spec = spec

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return self._finder.reveal(self._spec.name)

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec
        module.__loader__ = self._spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_spec").loader, name)


def is_installed_module(name: str) -> bool:
    """Whether a module has been imported, from a folder of installed packages."""
    return is_installed(file_of(sys.modules.get(name)).rpartition(f"/{package_of(name)}/")[0])


def listing(folder: str) -> frozenset[str]:
    try:
        return frozenset(os.listdir(folder)) - {"__pycache__"}
    except OSError:
        return frozenset()


def _is_called_by(package: str) -> bool:
    """Whether the code that is setting a variable is that package's, or the finder's own."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        caller = package_of(frame.f_globals.get("__name__", ""))
        if frame.f_code.co_name == "_show" and caller == "ftray":
            return True
        if caller != "ftray" and caller not in sys.stdlib_module_names:
            return caller == package
    return False


def _origin(name: str) -> str | None:
    spec = PathFinder.find_spec(name)
    return spec.origin if spec is not None else None


def _changed(before: dict[str, str]) -> list[str]:
    return sorted({name for name, _ in before.items() ^ dict(os.environ).items()} - IGNORED_VARIABLES)
