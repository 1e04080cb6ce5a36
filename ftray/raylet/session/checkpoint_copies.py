"""Private copies of checkpoint directories, for programs that `ftray chaos run` and `ftray sim run` run many times.

Role: shell. A directory is opaque files here. It is only read, so each run starts from the same checkpoints, and no run
leaves any behind.

Rejected: putting the directory back after each run (a killed harness would leave it changed, and a real job may be
writing to it).
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from ftray.base.private_files import make_private_folder
from ftray.base.requirements import hide_credentials
from ftray.exceptions import CheckpointError

VARIABLE = "FTRAY_CHAOS_CHECKPOINTS"
"""The folder for the copies of one run. `init` looks for it, also in child processes of the program."""
BYTES_MAX = 4 << 30
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+._-]*(://|::)")
_ORIGINALS = "originals"


def local_path(location: str) -> str | None:
    """The path of a checkpoint directory; None for a URL."""
    location = location.removeprefix("file://") if location.startswith("file:///") else location
    return None if _URL.match(location) else os.path.expanduser(location)


def _check_size(sizes: Sequence[int]) -> None:
    if sum(sizes) > BYTES_MAX:
        raise ValueError(f"it has {sum(sizes) >> 20:,} MiB, and the limit is {BYTES_MAX >> 20:,}")


def _cannot_copy(location: str, error: Exception) -> CheckpointError:
    return CheckpointError(
        hide_credentials(
            f"each run under test gets a copy of the checkpoint directory {location}, which cannot be copied: {error}. "
            "Give the program an empty directory, or one with the checkpoints of test data"
        )
    )


def files_of(folder: str) -> Iterator[tuple[str, Path]]:
    """The relative names and the paths of a folder's files. Raises CheckpointError."""

    def failed(error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            raise error

    try:
        paths = sorted(Path(top, name) for top, _, names in os.walk(folder, onerror=failed) for name in names)
        paths = [path for path in paths if path.is_file()]
        _check_size([path.stat().st_size for path in paths])
    except (OSError, ValueError) as error:
        raise _cannot_copy(folder, error) from None
    return ((str(path.relative_to(folder)), path) for path in paths)


def copy(location: str, target: str) -> None:
    """Copies a folder's or a URL's files into an existing folder. Raises CheckpointError."""
    try:
        if (folder := local_path(location)) is None:
            _download(location, target)
            return
        for name, path in files_of(folder):
            Path(target, name).parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # A job that is running has renamed it.
                shutil.copy2(path, Path(target, name))
    except CheckpointError:
        raise
    except Exception as error:  # Back ends raise their clients' own exceptions.
        raise _cannot_copy(location, error) from None


def _download(url: str, target: str) -> None:
    from fsspec.core import url_to_fs

    system, root = url_to_fs(url)
    try:
        found = system.find(root, detail=True)
    except FileNotFoundError:
        return
    _check_size([info.get("size") or 0 for info in found.values()])
    names = {path: Path(path.removeprefix(root.rstrip("/")).lstrip("/")) for path in found if not path.endswith("/")}
    names = {path: name for path, name in names.items() if name.parts and ".." not in name.parts}
    for name in names.values():
        Path(target, name).parent.mkdir(parents=True, exist_ok=True)
    if names:
        system.get(list(names), [str(Path(target, name)) for name in names.values()])


def private(location: str, run_folder: str) -> str:
    """The copy that a run uses in place of `location`. The folders of all runs have one parent, which keeps the
    directory as the first run found it. Raises CheckpointError."""
    folder = local_path(location)
    name = location.rstrip("/") if folder is None else os.path.realpath(folder)
    key = hashlib.sha256(os.fsencode(name)).hexdigest()[:16]
    original = Path(run_folder).parent / _ORIGINALS / key
    own = Path(run_folder, key)
    try:
        for source, target in ((location, original), (str(original), own)):
            if not target.exists():
                target.parent.mkdir(parents=True, exist_ok=True)
                copy(source, partial := tempfile.mkdtemp(dir=target.parent))
                with suppress(OSError):  # Another driver was faster.
                    os.rename(partial, target)
        if any(original.iterdir()):
            original.with_suffix(".used").write_text(hide_credentials(location), "utf-8")
        if folder is not None:
            _stand_in(Path(name), original.with_suffix(".made"))
    except OSError as error:
        raise _cannot_copy(location, error) from None
    return str(own)


def _stand_in(folder: Path, record: Path) -> None:
    """A program may count on `init` to create the folder. It stays empty."""
    if missing := [each for each in (folder, *folder.parents) if not each.exists()]:
        record.write_bytes(b"\0".join(map(os.fsencode, missing)))
        make_private_folder(folder)


def used(parent: str) -> list[str]:
    """The directories that had files when they were copied."""
    return sorted(path.read_text("utf-8") for path in Path(parent, _ORIGINALS).glob("*.used"))


def remove_stand_ins(parent: str) -> None:
    """Removes the empty folders that `private` has made in the user's file system."""
    for record in Path(parent, _ORIGINALS).glob("*.made"):
        for path in record.read_bytes().split(b"\0"):
            with suppress(OSError):
                os.rmdir(path)
