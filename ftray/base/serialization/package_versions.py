"""Records the writer's package versions in a pickle, and compares them with the reader's.

A pickle that refers to third-party packages gets a trailer after its STOP opcode, where unpicklers do not look:

    "name=version" entries separated by newlines (UTF-8), u16 length of that text, 2 magic bytes

The trailer covers the packages of the modules that the pickle names, and those that these modules import at their top
level. It is cached for each combination of modules, and only parsed for a function or after a failure. Nothing here
imports a package or raises.

Rejected: publishing each process's packages in the GCS (a reader does not know which process wrote a value);
`importlib.metadata` (importing it and scanning all distributions would delay the first task of each worker).
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import lru_cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from ftray.base.origins import file_of, import_root, namespace_of

MAGIC = b"\xffV"
PACKAGES_MAX = 32
MODULES_SCANNED_MAX = 64
_TEXT_CHARS_MAX = 128
_IGNORED = sys.stdlib_module_names | {"__main__", "ftray", ""}


def module_name_of(thing: Any) -> str:
    """The name of a module, or of the module that defines a class or function; empty if unknown."""
    try:
        name = thing.__name__ if type(thing) is ModuleType else thing.__module__
    except Exception:
        return ""
    return name if type(name) is str else ""


@lru_cache(maxsize=1024)
def trailer_for(*modules: str) -> bytes:
    """The trailer of a pickle that names these modules; empty if no versioned package is involved."""
    versions: dict[str, str] = {}
    ahead = [name for name in modules if _is_third_party(name)]
    for scanned, name in enumerate(ahead):
        package = _package_of(name)
        version = _loaded_version(package)
        if version and len(versions) < PACKAGES_MAX:
            versions[package] = version
        # Modules without a version are the user's own, and fail to import when a package that they use differs.
        if (name in modules or not version) and scanned < MODULES_SCANNED_MAX:
            ahead += sorted(_imported_by(name).difference(ahead))
    return _encoded(versions)


def with_imports(pickled: bytes, modules: list[str]) -> bytes:
    """Adds to a function's trailer the packages that it imports only when it runs."""
    packages = dict.fromkeys(_package_of(name) for name in modules if _is_third_party(name))
    added = {package: version for package in packages if (version := _version_on_path(package))}
    if not added:
        return pickled
    trailer = trailer_of(pickled)
    return pickled[: len(pickled) - len(trailer)] + _encoded(added | _decoded(trailer))


def is_distributed(module: str) -> bool:
    """Whether a module lies beside its distribution's metadata, as after `pip install --target`."""
    return bool(_version_on_path(_package_of(module)))


def other_versions(pickled: bytes) -> tuple[tuple[str, str, str], ...]:
    """Each package of which this process is known to have another version, with the writer's version and that one."""
    return _other_versions(trailer_of(pickled))


@lru_cache(maxsize=1024)
def _other_versions(trailer: bytes) -> tuple[tuple[str, str, str], ...]:
    found = []
    for package, written in _decoded(trailer).items():
        loaded = _loaded_version(package)
        if loaded != written:  # A package's `__version__` may be spelled otherwise than its distribution's.
            installed = _version_on_path(package)
            if installed != written and (loaded or installed):
                found.append((package, written, loaded or installed))
    return tuple(found)


def _version_on_path(package: str) -> str:
    """The version of a package's distribution. It asks no import hook, which would take that for an import."""
    file = _globals_of(package).get("__file__")
    if file is None and "." not in package:
        with suppress(Exception):  # Any path hook may fail.
            file = getattr(PathFinder.find_spec(package), "origin", None)
    return _installed_version(package, file) if isinstance(file, str) else ""


def trailer_of(pickled: bytes | bytearray | memoryview) -> bytes:
    """The pickle's trailer; empty if it has none."""
    return bytes(pickled[-4 - int.from_bytes(pickled[-4:-2], "little") :]) if pickled[-2:] == MAGIC else b""


def _decoded(trailer: bytes) -> dict[str, str]:
    entries = [entry.partition("=") for entry in trailer[:-4].decode(errors="replace").split("\n")[:PACKAGES_MAX]]
    return {package: version for package, _, version in entries if version}


def _encoded(versions: dict[str, str]) -> bytes:
    entries = list(versions.items())[:PACKAGES_MAX]
    text = "\n".join(f"{package}={version}"[:_TEXT_CHARS_MAX] for package, version in entries)
    data = text.encode(errors="replace")
    return data + len(data).to_bytes(2, "little") + MAGIC if data else b""


def describe_differences(pickled: bytes | bytearray | memoryview) -> str:
    """Sentences that name the packages in which the writer and this process differ; empty if none is known to."""
    differences = []
    for package, written in _decoded(trailer_of(pickled)).items():
        here = _reader_version(package)
        if here != written:
            differences.append(f"{package} (writer: {written}, reader: {here})")
    if not differences:
        return ""
    return (
        f"Package versions differ between the process that wrote it and the one that reads it: "
        f"{', '.join(differences)}. Install the same versions on all nodes."
    )


def _reader_version(package: str) -> str:
    if sys.modules.get(package) is not None:
        return _loaded_version(package) or "unknown version"
    spec = find_without_importing(package)
    if spec is None:
        return "not installed"
    return _installed_version(package, spec.origin or "") or "unknown version"


def distribution_version(package: str, file: str) -> str:
    """The version of the package at `file`, or an empty string."""
    return _installed_version(package, file) or _loaded_version(package)


def find_without_importing(package: str) -> ModuleSpec | None:
    top, *rest = package.split(".")
    try:
        spec = find_spec(top)
        for part in rest:
            spec = spec and PathFinder.find_spec(f"{spec.name}.{part}", list(spec.submodule_search_locations or ()))
    except Exception:  # an invalid name, or an import hook that fails
        return None
    return spec


# --- loaded modules ---------------------------------------------------------------------------------------------------


def _is_third_party(module: str) -> bool:
    return module.partition(".")[0] not in _IGNORED


def _globals_of(module: str) -> dict[str, Any]:
    return namespace_of(sys.modules.get(module))


def _package_of(module: str) -> str:
    """The outermost package that is not a namespace package: `google.protobuf`, not `google`."""
    parts = module.split(".")
    names = (".".join(parts[: count + 1]) for count in range(len(parts)))
    return next((name for name in names if _globals_of(name).get("__file__")), parts[0])


@lru_cache(maxsize=1024)
def _imported_by(module: str) -> frozenset[str]:
    """The third-party modules that the globals of a module come from."""
    names = set()
    for value in list(_globals_of(module).values()):
        kind = type(value)
        named = kind is ModuleType or issubclass(kind, (type, FunctionType, BuiltinFunctionType))
        names.add(module_name_of(value if named else kind))
    return frozenset(filter(_is_third_party, names))


def _loaded_version(package: str) -> str:
    """Prefers `__version__`: the package on disk may have been upgraded since it was imported."""
    version = _globals_of(package).get("__version__")
    if isinstance(version, str) and version:
        return str.__str__(version)
    return _installed_version(package, file) if (file := file_of(sys.modules.get(package))) else ""


# --- installed distributions ------------------------------------------------------------------------------------------


@lru_cache(maxsize=1024)
def _installed_version(package: str, file: str) -> str:
    """The version of the distribution that provides the package at `file`, or an empty string."""
    root = import_root(package, file)
    name = package.replace(".", "_").lower()
    beside = _distributions_in(root)
    if name in beside:
        return beside[name][0]
    record = f"\n{file[len(root) + 1 :]},"
    for version, folder in beside.values():
        top_level = _read(folder, "top_level.txt").split()
        if package in top_level:
            return version
        if (not top_level or package.partition(".")[0] in top_level) and record in f"\n{_read(folder, 'RECORD')}":
            return version
    for directory in sys.path:  # An editable installation keeps its metadata apart from its code.
        found = _distributions_in(str(directory)).get(name)
        if found is not None and '"editable"' in _read(found[1], "direct_url.json"):
            return found[0]
    return ""


@lru_cache(maxsize=256)
def _distributions_in(directory: str) -> dict[str, tuple[str, str]]:
    """Version and metadata folder, by normalized name."""
    try:
        entries = os.listdir(directory)
    except OSError, ValueError:
        return {}
    found = {}
    for entry in entries:
        if entry.endswith((".dist-info", ".egg-info")) and "-" in (stem := entry.rpartition(".")[0]):
            name, version = stem.split("-")[:2]
            found[name.replace(".", "_").lower()] = version, os.path.join(directory, entry)
    return found


def _read(folder: str, name: str) -> str:
    try:
        with open(os.path.join(folder, name), encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""
