"""Tells installed packages from the user's own modules by their place, and hashes a package's content.

Role: shell; it reads the real file system. A package counts by the checksums that its installer has recorded, so one
that is built again under the same version differs. Files that were changed after the installation, and packages without
checksums, count by content. An editable installation is the user's own code.
"""

from __future__ import annotations

import os
import sys
from functools import lru_cache
from zipimport import zipimporter

from xxhash import xxh3_128

from ftray.base.origins import import_root, is_installed_path, origin_of


def is_exempt(module: str, path: str) -> bool:
    """Whether a module is Python's, whose version is in the key, or ftray's, whose upgrade keeps the checkpoints."""
    return origin_of(path) in ("standard", "ftray") if path else module.partition(".")[0] in sys.stdlib_module_names


def installed_root(module: str, path: str) -> tuple[str, str] | None:
    """The name and the folder or file of the installed package that has a module. None for the user's own."""
    parts = module.split(".")
    root = import_root(module, path)
    if not path.startswith(os.path.join(root, parts[0])):  # loaded under a name that is not its path
        return (module, path) if is_installed_path(path) else None
    name = module
    place = path
    for count in range(1, len(parts) + 1):  # the outermost that is no namespace package
        folder = os.path.join(root, *parts[:count])
        if os.path.exists(os.path.join(folder, "__init__.py")):
            name = ".".join(parts[:count])
            place = folder
            break
    if not is_installed_path(root) and not _records_of(root, os.path.relpath(place, root), stamp(root)):
        return None
    return name, place


def read(path: str) -> bytes | None:
    """A file, also inside a zip file."""
    try:
        try:
            with open(path, "rb") as file:
                return file.read()
        except NotADirectoryError:
            return zipimporter(os.path.dirname(path)).get_data(path)
    except OSError, ImportError, ValueError:
        return None


def stamp(path: str) -> tuple[int, int] | None:
    """Changes when a file is written, or a folder's entries are. uv links one file into many environments, and each
    new link changes its ctime."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_ctime_ns if found.st_nlink == 1 else found.st_mtime_ns


def _distributions(root: str) -> list[str]:
    try:
        return sorted(name for name in os.listdir(root) if name.endswith(".dist-info"))
    except OSError:
        return []


@lru_cache(maxsize=64)
def _records_in(root: str, _stamp: object) -> dict[str, list[str]]:
    """The paths of the `RECORD` files in a folder, by the top-level entries that they list."""
    found: dict[str, list[str]] = {}
    for name in _distributions(root):
        record = os.path.join(root, name, "RECORD")
        for top in {line.partition(",")[0].partition("/")[0] for line in _lines(record)}:
            found.setdefault(top, []).append(record)
    return found


def _records_of(root: str, relative: str, root_stamp: object) -> list[str]:
    """Reads all of them only if no distribution has the package's name."""
    top = relative.partition(os.sep)[0]
    folders = [name for name in _distributions(root) if name.startswith(f"{top}-")] if top == relative else []
    named = [path for name in folders if os.path.exists(path := os.path.join(root, name, "RECORD"))]
    return named or _records_in(root, root_stamp).get(top, [])


def _lines(path: str) -> list[str]:
    return (read(path) or b"").decode(errors="replace").splitlines()


def content_digest(name: str, place: str) -> bytes:
    """The hash of a package that `installed_root` has named. Raises OSError."""
    root = place
    for _ in name.split("."):
        root = os.path.dirname(root)
    relative = os.path.relpath(place, root)
    files: dict[str, str] = {}
    installed_ns = 0
    for record in _records_of(root, relative, stamp(root)):
        rows = [line.rsplit(",", 2) for line in _lines(record)]
        if any(row[0] == relative or row[0].startswith(relative + "/") for row in rows):
            installed_ns = max(installed_ns, os.stat(record).st_mtime_ns)
            files.update((row[0], row[1]) for row in rows if len(row) == 3 and row[1] and _is_content(row[0]))
    walked = [os.path.join(folder, each) for folder, _, names in os.walk(place) for each in names] or [place]
    for path in walked:
        if path.endswith((".py", ".so")):
            key = path[len(root) + 1 :]
            if key not in files or os.stat(path).st_mtime_ns > installed_ns:
                files[key] = _checksum(path)
    return xxh3_128(ascii(sorted(files.items())).encode()).digest()


def _is_content(path: str) -> bool:
    """Scripts name their interpreter's path, and the metadata says where the package came from."""
    return not path.startswith("..") and not path.endswith(".pyc") and ".dist-info/" not in path


def _checksum(path: str) -> str:
    """A file's checksum in the form of `RECORD`, so that a file that was only copied or touched does not differ."""
    from base64 import urlsafe_b64encode
    from hashlib import file_digest

    with open(path, "rb") as file:
        return "sha256=" + urlsafe_b64encode(file_digest(file, "sha256").digest()).rstrip(b"=").decode()
