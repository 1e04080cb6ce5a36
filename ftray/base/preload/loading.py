"""Imports libraries in a library server, checks that it may still fork, and hides them from `sys.modules`.

Role: shell, in a process without threads of its own. It records for each top-level package what its import needed and
changed, and undoes the changes. `imports.py` repeats them in a worker when its code imports the package.

Rules: only the standard library and installed packages are on the path, so no module of the user's is imported. A
package that is not vetted never runs here, unless the program names it or a module that imports it. Then the files that
it reads or looks for are recorded. After `UnsafeError` the process must not fork a worker.

Rejected: leaving the modules in `sys.modules` (nothing would notice a variable that is set before the import, and
libraries use it to tell what a program uses).
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import gc
import importlib
import io
import logging
import os
import random
import signal
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder
from typing import Any

from ftray.base.origins import STANDARD_FOLDER, file_of
from ftray.base.preload.imports import Image, Package, file_stamp, listing
from ftray.base.preload.libraries import UNSAFE, is_installed, is_vetted, package_of
from ftray.base.preload.loggers import HiddenLogger, show_loggers
from ftray.runtime_env import INSTALLED_FOLDER

FILE_FUNCTIONS = (
    (builtins, "open"), (io, "open"), (os, "open"), (os, "stat"), (os, "access"), (os, "listdir"), (os, "scandir"),
    (os, "getcwd"),
)  # fmt: skip
FORK_AWARE_THREADS = ("jemalloc_bg_thd",)
"""pyarrow's allocator locks itself around a fork, and in the child frees memory without this thread."""


class UnsafeError(Exception):
    """The import of `module` has left something that a fork would break or share."""

    def __init__(self, module: str, reason: str) -> None:
        super().__init__(reason)
        self.module = module


class Loader:
    """Imports libraries in a library server. `paths` are the job's folders of installed packages, `environ` all
    variables of its workers, and `named` the modules in its `preload`."""

    def __init__(self, paths: Sequence[str], environ: Mapping[str, str], named: Sequence[str]) -> None:
        own = [path for path in sys.path if is_installed(path) or f"{path}/".startswith(STANDARD_FOLDER)]
        first = [path for path in own if not is_installed(path) or INSTALLED_FOLDER.search(path)]
        self.image = Image(tuple(dict.fromkeys([*first, *paths, *own])), dict(environ))
        self.image.listings = self.image.read_listings()
        self._visible = set(map(package_of, sys.modules))
        self._named = named
        self._module = ""
        """The module that is being loaded."""
        self._is_in_submodule = False
        self._refused = ""
        """A package that an import has tried to run, and must not."""
        self._importing: list[str] = []
        """The packages whose import is under way, innermost last."""
        self._copied: set[str] = set()
        """Variables that a loop over all of them is about to read. A copy says nothing about what is used."""
        self._makers: dict[object, str] = {}
        """For each warning filter and changed variable, the package during whose import it appeared."""

    def load(self, modules: Sequence[str]) -> dict[str, str]:
        """Imports modules, and returns those that could not be imported, with the reason. Raises UnsafeError."""
        skipped = {}
        with self._as_in_a_worker():
            for module in modules:
                before = _ProcessState()
                known = set(sys.modules)
                error = self._import(module)
                new = sys.modules.keys() - known
                if self._refused:
                    why = UNSAFE.get(self._refused, "it is not vetted, and the environment's preload does not name it")
                    raise UnsafeError(module, f"it imports {self._refused} ({why})")
                if reason := self._misplaced(new) or before.change():
                    raise UnsafeError(module, reason)
                if error and new:  # Their state may be broken, and a worker would not see the same error.
                    raise UnsafeError(module, f"its import failed half-way: {error}")
                if error:
                    skipped[module] = error
                self._package(package_of(module)).needs.update(map(package_of, new))
        existing = [path for path in map(file_of, self._all_modules()) if os.path.isabs(path) and os.path.exists(path)]
        self.image.files = b"\0".join(map(os.fsencode, existing))
        self.image.stamps = self.image.read_stamps()
        return skipped

    def _all_modules(self) -> Iterator[Any]:
        for name, package in self.image.packages.items():
            if name not in sys.stdlib_module_names:
                yield from package.modules.values()

    def _import(self, module: str) -> str:
        self._module = module
        self._is_in_submodule = False
        package = package_of(module)
        watched = FILE_FUNCTIONS if self._is_named() else ()
        try:
            with _patched([(owner, name, _Watched(getattr(owner, name), self._on_file)) for owner, name in watched]):
                self._within(package, importlib.import_module, package)
                self._is_in_submodule = True
                self._within(package, importlib.import_module, module)
        except BaseException as error:
            return f"{type(error).__name__}: {error}"[:200]
        return ""

    def _misplaced(self, names: set[str]) -> str:
        folders = tuple(os.path.join(path, "") for path in self.image.path)
        for package in sorted(set(map(package_of, names)) - self._visible):
            path = file_of(sys.modules.get(package))
            if path and not path.startswith(folders):
                return f"it imports {path}, which is not installed"
        return ""

    # --- vetting, as a finder and a loader ---------------------------------------------------------------------------

    def _is_named(self) -> bool:
        return any(f"{name}.".startswith(f"{self._module}.") for name in self._named)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """A package that must not run can still be found, since libraries check what is installed."""
        if path is not None or is_vetted(name) or (self._is_named() and name not in UNSAFE):
            return None
        spec = PathFinder.find_spec(name, list(filter(is_installed, sys.path)))
        if spec is None or name in sys.stdlib_module_names:
            return None
        spec.loader = self  # type: ignore[assignment]
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        self._refused = spec.name
        raise SystemExit  # Libraries catch ImportError, and would go on without the package.

    def exec_module(self, module: object) -> None:
        """The import protocol requires this method."""

    # --- hiding ------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _as_in_a_worker(self) -> Iterator[None]:
        environ = dict(os.environ)
        path = sys.path[:]
        filters = list(warnings.filters)
        os.environ.update(self.image.environ)
        sys.path[:] = self.image.path
        for package in self.image.packages.values():
            sys.modules.update(package.modules)
            show_loggers(package.loggers)
            package.loggers = []
        gc.enable()
        sys.meta_path.insert(0, self)
        with self._recording():
            yield
        sys.meta_path.remove(self)
        tempfile.tempdir = None  # Code that imports no library may yet set TMPDIR.
        gc.disable()
        is_appended = False
        for item in warnings.filters:
            is_appended = is_appended or item in filters[-1:]
            if item not in filters:
                self._package(self._makers.get(item, "")).filters.append((item, is_appended))
        for name, value in os.environ.items() - self.image.environ.items():
            self._package(self._makers.get(name, "")).writes[name] = value
        self._hide()
        for name, logger in logging.root.manager.loggerDict.items():
            owner = self.image.packages.get(package_of(name))
            if owner is not None and owner.spec is not None and isinstance(logger, logging.Logger):
                owner.loggers.append(HiddenLogger(logger))
        warnings.filters[:] = filters  # type: ignore[index]
        sys.path[:] = path
        os.environ.clear()
        os.environ.update(environ)
        gc.freeze()

    def _hide(self) -> None:
        specs = {name: getattr(module, "__dict__", {}).get("__spec__") for name, module in sys.modules.items()}
        for name in specs:
            top = package_of(name)
            spec = specs.get(top)
            if top not in self._visible and spec is not None and spec.name == top:  # Others cannot be imported by name.
                package = self._package(top)
                package.modules[name] = sys.modules.pop(name)
                package.spec = spec
                if isinstance(getattr(specs[name], "loader", None), ExtensionFileLoader):
                    package.is_native = True
                    package.reads_all |= _is_unvetted(top)
                if name == top and spec.origin and top not in sys.stdlib_module_names:
                    package.files.setdefault(spec.origin, file_stamp(spec.origin))

    # --- recording ---------------------------------------------------------------------------------------------------

    def _package(self, name: str) -> Package:
        return self.image.packages.get(name) or self.image.packages.setdefault(name, Package())

    def _within(self, package: str, function: Callable[..., Any], *arguments: Any) -> Any:
        self._attribute()
        self._importing.append(package)
        try:
            return function(*arguments)
        finally:
            self._attribute()
            self._importing.pop()

    def _attribute(self) -> None:
        if self._importing:
            for item in warnings.filters:
                self._makers.setdefault(item, self._importing[-1])

    def _on_file(self, function: str, path: object) -> None:
        if not self._importing or not _is_unvetted(self._importing[-1]):
            return
        if not isinstance(path, str | bytes | os.PathLike) or (name := os.fsdecode(path)).startswith("/proc/"):
            return
        importing = self._importing
        package = self._package(importing[-1])
        self._importing = []  # The calls below are not the package's.
        try:
            if not os.path.isabs(name):
                package.directory = os.getcwd()
            if function in ("listdir", "scandir"):
                package.folders.setdefault(name, listing(name))
            elif function != "getcwd":
                package.files.setdefault(name, file_stamp(name))
        finally:
            self._importing = importing

    @contextlib.contextmanager
    def _recording(self) -> Iterator[None]:
        variables: Any = type(os.environ)
        real_import = builtins.__import__
        real_seed = random.Random.seed
        real_get = variables.__getitem__
        real_set = variables.__setitem__
        real_iter = variables.__iter__

        def on_import(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
            package = package_of(name)
            if level or not self._importing or package == self._importing[-1] or package in self._visible:
                return real_import(name, globals, locals, fromlist, level)
            self._package(self._importing[-1]).needs.add(package)
            if name in sys.modules and not fromlist:
                return real_import(name, globals, locals, fromlist, level)
            return self._within(package, real_import, name, globals, locals, fromlist, level)

        def on_get(environ: Any, name: Any) -> Any:
            if name in self._copied:
                self._copied.remove(name)
            elif self._importing and isinstance(name, str):
                self._package(self._importing[-1]).reads.add(name)
                if self._is_in_submodule and self._importing[-1] not in sys.stdlib_module_names:
                    self._package(self._importing[0]).late_reads.add(name)
            return real_get(environ, name)

        def on_set(environ: Any, name: Any, value: Any) -> None:
            if self._importing:
                self._makers[name] = self._importing[-1]
            real_set(environ, name, value)

        def on_iter(environ: Any) -> Any:
            self._copied = set(real_iter(environ))
            if self._importing and _is_unvetted(self._importing[-1]):
                self._package(self._importing[-1]).reads_all = True
            return real_iter(environ)

        def on_seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            if a is None and self._importing:
                self.image.generators.append(generator)
            real_seed(generator, a, version)

        patches = (
            (builtins, "__import__", on_import),
            (random.Random, "seed", on_seed),
            (variables, "__getitem__", on_get),
            (variables, "__setitem__", on_set),
            (variables, "__iter__", on_iter),
        )
        with _patched(patches):
            yield


@contextlib.contextmanager
def _patched(patches: Sequence[tuple[object, str, object]]) -> Iterator[None]:
    with contextlib.ExitStack() as undo:
        for owner, name, replacement in patches:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, replacement)
        yield


def _is_unvetted(package: str) -> bool:
    return not is_vetted(package) and package not in sys.stdlib_module_names


class _Watched:
    """Reports the path that a built-in function gets. A module may keep this object, so it acts like that function: it
    does not bind as a method, and is found in sets such as `os.supports_fd`."""

    def __init__(self, function: Callable[..., Any], report: Callable[[str, object], None]) -> None:
        functools.update_wrapper(self, function)
        self._function = function
        self._report = report

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        path = arguments[0] if arguments else options.get("file", options.get("path", "."))
        self._report(self._function.__name__, path)
        return self._function(*arguments, **options)

    def __eq__(self, other: object) -> bool:
        return other == self._function

    def __hash__(self) -> int:
        return hash(self._function)


class _ProcessState:
    """What no import may change, because a worker would not get it, or would get it unasked."""

    def __init__(self) -> None:
        self._parts = self._read()

    @staticmethod
    def _read() -> dict[str, object]:
        with open("/proc/self/maps") as maps:
            devices = {path for line in maps if (path := line.split(None, 5)[-1]).startswith("/dev/")}
        return {
            "opens files or sockets": len(os.listdir("/proc/self/fd")),
            "maps a device or shared memory": devices,
            "sets a signal handler": [signal.getsignal(number) for number in signal.valid_signals()],
            "configures the root logger": (logging.root.level, list(logging.root.handlers)),
            "replaces a stream or hook of sys": (sys.stdout, sys.stderr, sys.excepthook, sys.gettrace()),
            "changes the import path or directory": (list(sys.path), os.getcwd()),
        }

    def change(self) -> str:
        """Describes the first change since construction; empty if there is none."""
        changed = [what for what, value in self._read().items() if value != self._parts[what]]
        if changed:
            return f"it {changed[0]} when it is imported"
        return f"it starts threads when it is imported ({', '.join(names)})" if (names := other_threads()) else ""


def other_threads() -> list[str]:
    """The names of the threads that a forked child would miss."""
    if _threads():
        if not (pid := os.fork()):  # OpenBLAS ends its threads before a fork, and starts them again when used.
            os._exit(0)
        os.waitpid(pid, 0)
    return _threads()


def _threads() -> list[str]:
    names = []
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(OSError), open(f"/proc/self/task/{thread}/comm") as file:  # It may have ended.
            if int(thread) != os.getpid():
                names.append(file.read().strip())
    return [name for name in names if name not in FORK_AWARE_THREADS]
