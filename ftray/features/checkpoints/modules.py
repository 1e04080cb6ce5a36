"""Tells installed packages from the user's own modules, and hashes the source of the latter.

Role: shell; it reads source files, and imports nothing. The answers do not depend on whether a module is loaded.
"""

from __future__ import annotations

import ast
import sys
import sysconfig
from collections.abc import Callable, Iterator
from functools import lru_cache
from hashlib import blake2b
from importlib.util import resolve_name
from pathlib import Path

from ftray.base.origins import file_of, is_installed_path
from ftray.base.serialization.package_versions import distribution_version, find_without_importing
from ftray.features.checkpoints.bytecode import Import
from ftray.features.checkpoints.packages import installed_root, read

_STANDARD = tuple(sysconfig.get_path(name) for name in ("stdlib", "platstdlib"))


def _file_of(module: str) -> str | None:
    """Empty for a module without a file; None for one that cannot be found."""
    loaded = sys.modules.get(module)
    if loaded is not None:
        return file_of(loaded)
    spec = find_without_importing(module)
    if spec is None:
        return None
    return spec.origin if spec.has_location and spec.origin else ""


@lru_cache(maxsize=4096)
def version_of(module: str, anywhere: bool = True) -> str | None:
    """The version that stands for an installed module's code. None for the user's own, editable installations too.

    `anywhere`: a package outside `site-packages` counts too, as after `pip install --target`.
    """
    parts = module.split(".")
    if parts[0] == "ftray":
        return "ftray"  # an upgrade keeps the checkpoints
    for count in range(1, len(parts) + 1):
        package = ".".join(parts[:count])
        file = _file_of(package)
        if file is None or package == "__main__":
            return None
        if package in sys.stdlib_module_names and (not file or file.startswith(_STANDARD)):
            return "python"
        if file:  # else a namespace package
            installed = is_installed_path(file) or (anywhere and installed_root(package, file) is not None)
            return distribution_version(package, file) or None if installed else None
    return None


def imported_by(statement: Import, package: str | None) -> Iterator[tuple[str, bool]]:
    """The modules that an import statement may load, and whether each must exist."""
    try:
        name = resolve_name("." * statement.level + statement.module, package)
    except ImportError, ValueError:
        yield statement.module or ".", True
        return
    parts = name.split(".")
    for count in range(1, len(parts) + 1):
        yield ".".join(parts[:count]), True
    for each in statement.names:
        yield f"{name}.{each}", False


class Sources:
    """Hashes whole modules, for code that does not show which of their names it uses."""

    def __init__(self, version_of: Callable[[str], str | None]) -> None:
        self._version_of = version_of
        self.incomplete = False
        """A module was not found here. The task may get it from its runtime environment."""
        self.strings: set[str] = set()
        self._read: dict[str, tuple[bytes, list[tuple[str, bool]]]] = {}

    def digest(self, modules: list[tuple[str, bool]]) -> bytes:
        """Covers the modules and, transitively, what the user's own ones import. Raises OSError."""
        found: dict[str, bytes] = {}
        ahead = list(modules)
        while ahead:
            module, required = ahead.pop()
            if module in found:
                continue
            if (version := self._version_of(module)) is not None:
                found[module.partition(".")[0] + " " + version] = b""
            elif (file := _file_of(module)) is None:
                self.incomplete = self.incomplete or required
            else:
                if module not in self._read:
                    self._read[module] = self._parse(module, file)
                found[module], imports = self._read[module]
                ahead += imports
        return blake2b(ascii(sorted(found.items())).encode(), digest_size=16).digest()

    def _parse(self, module: str, file: str) -> tuple[bytes, list[tuple[str, bool]]]:
        if not file:
            return b"", []
        if (data := read(file)) is None:
            raise OSError(f"{file} cannot be read")
        imports: list[tuple[str, bool]] = []
        try:
            tree = ast.parse(data)
        except SyntaxError, ValueError:  # an extension module, or one that will fail to load
            return blake2b(data, digest_size=16).digest(), imports
        package = module if Path(file).stem == "__init__" else module.rpartition(".")[0]
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                imports += [each for alias in node.names for each in imported_by(Import(alias.name, 0, ()), package)]
            elif isinstance(node, ast.ImportFrom):
                names = tuple(alias.name for alias in node.names)
                imports += imported_by(Import(node.module or "", node.level, names), package)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                self.strings.add(node.value)
        return blake2b(ast.dump(tree).encode(errors="backslashreplace"), digest_size=16).digest(), imports
