"""The import hook of the alias.

`ray.x.y` is the first of these that exists:
1. `ftray.x.y`, as the same module object. If `ray_only/x/y.py` exists too, the names in its `__all__` become
   attributes of that module.
2. `ray_only/x/y.py`.
3. What `raylibs.find_spec(name)` returns. It may raise ImportError to refuse a name.
4. Its entry in `SUBSTITUTES`.

`ftray.x.y` finds the last three as well, because `from ray import x` looks for a submodule of `ftray`. They are also
attributes of their parents without an import, because a pickled function records only that it uses `ray`.

Rule: a module keeps its own name and spec, so pickles name `ftray`, and load with or without the alias.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder

import ftray
from ftray.base.import_lock import ImportLockReleased
from ftray.base.origins import FTRAY_FOLDER
from ftray.compat.patches import PATCHES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from types import ModuleType
    from typing import Any

RAY_ONLY = "ftray.compat.ray_only"
SUBSTITUTES = {
    "ray._common.utils": "ftray.compat.substitutes.common_utils",
    "ray._private.ray_constants": "ftray.compat.substitutes.ray_constants",
    "ray.util.timer": "ftray.compat.substitutes.timer",
}
_RAY_ONLY_FOLDER = os.path.join(FTRAY_FOLDER, "compat", "ray_only")
_RAY_ONLY_NAMES = {"ftray"}.union(
    name.removesuffix(".py") for _, folders, files in os.walk(_RAY_ONLY_FOLDER) for name in (*folders, *files)
)
_TOP_NAMES = {
    folder: {name.removesuffix(".py") for name in os.listdir(folder)} for folder in (FTRAY_FOLDER, _RAY_ONLY_FOLDER)
}


def _file_of(folder: str, suffix: str) -> str | None:
    """The source of the module below a package's folder; `suffix` is "" or like ".x.y"."""
    if suffix and suffix.split(".")[1] not in _TOP_NAMES[folder]:  # as for the hundreds of modules of Ray's libraries
        return None
    stem = os.path.join(folder, *suffix.split("."))
    candidates = (os.path.join(stem, "__init__.py"), *((f"{stem}.py",) if suffix else ()))
    return next((path for path in candidates if os.path.isfile(path)), None)


class _SameModule:
    """A loader that gives an existing module a second name."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.own_spec: ModuleSpec | None = None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(self.target)
        own = module.__spec__
        loader: Any = own and own.loader
        self.own_spec = loader.own_spec if isinstance(loader, _SameModule) else own  # another thread may be in between
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self.own_spec  # the import system has replaced it

    def get_code(self, name: str) -> Any:
        """Returns the module's code, which `python -m ray.x` needs."""
        from importlib.util import find_spec

        spec: Any = find_spec(self.target)
        return spec.loader.get_code(self.target)


def _second_name(name: str, target: str, file: str | None) -> ModuleSpec:
    loader: Any = _SameModule(target)
    spec = ModuleSpec(name, loader, origin=file)
    if file is not None and os.path.basename(file) == "__init__.py":
        spec.submodule_search_locations = [os.path.dirname(file)]
    return spec


class _Adapting:
    """Wraps the loader of a module of ftray, to adapt the module once it has run."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        _adapt(module)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_loader"), name)


def _is_adapted(name: str) -> bool:
    """Whether this module of ftray differs under the alias."""
    if name in PATCHES:
        return True
    suffix = name.removeprefix("ftray")
    # The first test spares each new worker hundreds of `stat` calls.
    return name.rpartition(".")[2] in _RAY_ONLY_NAMES and _file_of(_RAY_ONLY_FOLDER, suffix) is not None


def _adapt(module: ModuleType) -> None:
    suffix = module.__name__.removeprefix("ftray")
    if suffix != module.__name__ and (file := _file_of(_RAY_ONLY_FOLDER, suffix)):
        if os.path.basename(file) == "__init__.py":
            vars(module).setdefault("__path__", [])  # Ray's is a package, whether or not ftray's is.
        _add_lookup(module, suffix, RAY_ONLY + suffix)
    for patch in PATCHES.get(module.__name__, ()):
        where, _, function = patch.partition(":")
        getattr(import_module(where), function)(module)


def _add_lookup(module: ModuleType, suffix: str, additions: str | None) -> None:
    """Makes a module look for a missing attribute in the module `additions`, and then among Ray's submodules."""
    if vars(module).get("annotations") is annotations:  # It would hide `ray.util.annotations`.
        del vars(module)["annotations"]
    own: Callable[[str], Any] | None = vars(module).get("__getattr__")

    def look_up(name: str) -> Any:
        try:
            if own is not None:
                return own(name)
            raise AttributeError(f"module 'ray{suffix}' has no attribute {name!r}")
        except AttributeError as error:
            missing = error
        if name == "__path__":  # Every `from ... import` of a plain module asks for it.
            raise missing
        if name.isidentifier() and _file_of(FTRAY_FOLDER, f"{suffix}.{name}") is not None:
            # `from ftray.worker import core` looks here first. The additions may import the module that runs it.
            return import_module(f"ftray{suffix}.{name}")
        if additions is not None and name != "__all__":
            added = import_module(additions)
            if name in getattr(added, "__all__", ()):
                return getattr(added, name)
        if name.isidentifier() and not name.startswith("__") and "__path__" in vars(module):
            try:
                if _find(f"ray{suffix}.{name}") is not None:
                    return import_module(f"ray{suffix}.{name}")
            except ImportError as error:
                raise AttributeError(str(error)) from error
        raise missing

    vars(module)["__getattr__"] = look_up


class _RayOnlyPackage(_SameModule):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _add_lookup(module, self.target.removeprefix(RAY_ONLY), None)


def _find(name: str) -> ModuleSpec | None:
    """The spec of `ray` or one of its submodules."""
    suffix = name.removeprefix("ray")
    if file := _file_of(FTRAY_FOLDER, suffix):
        return _second_name(name, "ftray" + suffix, file)
    if file := _file_of(_RAY_ONLY_FOLDER, suffix):
        spec = _second_name(name, RAY_ONLY + suffix, file)
        if spec.submodule_search_locations is not None:
            loader: Any = _RayOnlyPackage(RAY_ONLY + suffix)
            spec.loader = loader
            spec.submodule_search_locations = []
        return spec
    with ImportLockReleased():
        found: ModuleSpec | None = import_module("ftray.compat.raylibs").find_spec(name)
    if found is None and name in SUBSTITUTES:
        return _second_name(name, SUBSTITUTES[name], None)
    return found


class _Finder:
    """The first entry of `sys.meta_path`."""

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: Any = None) -> ModuleSpec | None:
        if sys.meta_path[0] is not self and self in sys.meta_path:  # pytest's finder would load ftray's modules itself
            sys.meta_path[:] = [self, *(other for other in sys.meta_path if other is not self)]
        if name == "ray" or name.startswith("ray."):
            return _find(name) or _explain_absence(name)
        if name in PATCHES and not name.startswith("ftray"):
            return _adapting(PathFinder.find_spec(name, path))
        if not name.startswith("ftray."):
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None:
            return _adapting(spec) if _is_adapted(name) else spec
        if name.startswith("ftray.compat."):
            return None
        as_ray = name.removeprefix("ft")
        spec = _find(as_ray)
        return spec and _second_name(name, as_ray, spec.origin)

    def find_distributions(self, context: Any = None) -> Iterable[Any]:
        """Answers `importlib.metadata.version("ray")`. Listings, such as pip's, show only what is installed."""
        if (getattr(context, "name", None) or "").lower() != "ray" or context.path is not sys.path:
            return ()
        from ftray.compat.distribution import AliasDistribution

        return (AliasDistribution(),)


def _adapting(spec: ModuleSpec | None) -> ModuleSpec | None:
    if spec is not None:
        loader: Any = _Adapting(spec.loader)
        spec.loader = loader
    return spec


def _explain_absence(name: str) -> ModuleSpec | None:
    """Raises ModuleNotFoundError if an import names a module for which ftray suggests an alternative."""
    with ImportLockReleased():
        from ftray.api.absent import ABSENT

    advice = ABSENT.get("ft" + name)
    only_asked = sys._getframe(3).f_code.co_name == "find_spec"  # `importlib.util.find_spec` must return None
    if advice is not None and not only_asked:
        raise ModuleNotFoundError(f"`ray` is ftray here, which has no {name!r}: {advice}", name=name)
    return None


FINDER = _Finder()


def install() -> None:
    """Installs the hook, and adapts the modules that are already imported."""
    sys.meta_path.insert(0, FINDER)
    vars(ftray).pop("__version__", None)  # `ray_only` has Ray's
    for name, module in sys.modules.copy().items():
        ours = name in PATCHES or name.partition(".")[0] == "ftray"
        if ours and getattr(module, "__name__", None) == name and _is_adapted(name):
            _adapt(module)
