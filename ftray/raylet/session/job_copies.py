"""Makes a job's copy of an unpacked package, and finds and reads the files that the job has written into it.

Role: shell, stateless; every function blocks. A job's *folder* has a copy of each of its packages, named by the
package's hash. Beside each copy lies its *baseline*, which has the stamp of each file as it was copied.

Rules: only regular files inside a copy are listed or read. No link is followed, in any part of a path. A stamp has
the change time, since a job can restore the modification time.

Rejected: hard links instead of copies (a job that appends to a file would change the package).
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Iterator

import msgspec

from ftray.base import system
from ftray.base.atomic_files import replace_file
from ftray.base.wire.paths import parts_inside
from ftray.raylet.session.folders import remove_tree

NOT_OUTPUT = ("__pycache__", ".venv")
PIECE_BYTES = 4 << 20
_COPY_NAME = re.compile("[0-9a-f]+")
_TICK_MS_MAX = 2_000

Stamp = tuple[int, int, int]
"""A file's size, change time and inode."""
Written = tuple[str, str, Stamp]
"""A file's copy, its path in that copy, and its stamp."""


def make_copy(source: str, copy: str) -> None:
    """Makes the copy, or puts back what `trim` has removed from it. Raises OSError."""
    import shutil  # All nodes import this module, but few copy a package.

    baseline = _read_baseline(copy)
    part = f"{copy}.part"
    copied = []

    def copy_file(original: str, path: str) -> None:
        name = path[len(part) + 1 :]
        if os.fsencode(name) in baseline or os.path.lexists(os.path.join(copy, name)):
            return
        shutil.copy(original, path)
        copied.append(name)

    try:
        shutil.copytree(source, part, copy_function=copy_file, dirs_exist_ok=True)
        is_new = not os.path.lexists(copy)
        for name in copied:
            if not is_new:  # Renaming a file changes its stamp. Renaming its folder does not.
                os.renames(os.path.join(part, name), os.path.join(copy, name))
            baseline[os.fsencode(name)] = _stamp(os.stat(os.path.join(part if is_new else copy, name)))
        _write_baseline(copy, baseline)
        if is_new:
            os.rename(part, copy)
    finally:
        remove_tree(part)
    _wait_for_tick(f"{copy}.baseline", max((changed_ns for _, changed_ns, _ in baseline.values()), default=0))


def _wait_for_tick(probe: str, time_ns: int) -> None:
    """File times are coarse, so a write right after the copy could otherwise leave a stamp as it was."""
    for _ in range(_TICK_MS_MAX):
        os.utime(probe)
        if os.stat(probe).st_ctime_ns > time_ns:
            return
        system.sleep(0.001)


def written_files(folder: str) -> Iterator[Written]:
    """The files that are new or changed in a job's folder. In a copy without a baseline, that is every file."""
    for name in _copies(folder):
        baseline = _read_baseline(os.path.join(folder, name))
        for path, stamp in _files(os.path.join(folder, name)):
            if baseline.get(os.fsencode(path)) != stamp:
                yield name, path, stamp


def has_written_files(folder: str) -> bool:
    return next(written_files(folder), None) is not None


def trim(folder: str) -> None:
    """Removes the unchanged files of a job's folder, and what `uv run` has installed. Raises OSError."""
    for name in _copies(folder):
        copy = os.path.join(folder, name)
        remove_tree(os.path.join(copy, ".venv"))
        baseline = _read_baseline(copy)
        try:
            for path, stamp in _files(copy):
                if baseline.get(os.fsencode(path)) == stamp:
                    os.unlink(os.path.join(copy, path))
                    del baseline[os.fsencode(path)]
        finally:
            _write_baseline(copy, baseline)


def read_piece(copy: str, path: str, offset: int) -> tuple[bytes, int, int]:
    """Data from `offset`, with the file's size and modification time. Raises OSError and ValueError."""
    *folders, name = parts_inside(path)
    with contextlib.ExitStack() as stack:
        parent = None
        for folder in (copy, *folders):
            parent = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            stack.callback(os.close, parent)
        fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        stack.callback(os.close, fd)
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise ValueError(f"{path!r} is not a regular file")
        data = os.pread(fd, PIECE_BYTES, offset)
        status = os.fstat(fd)
    return data, status.st_size, status.st_mtime_ns


def append_piece(copy: str, path: str, offset: int, data: bytes) -> None:
    """Adds to a file that another node hands over. Raises OSError and ValueError."""
    target = os.path.join(copy, *parts_inside(path))
    os.makedirs(os.path.dirname(target), exist_ok=True)
    with open(target, "ab") as file:
        if file.tell() != offset:
            raise ValueError(f"a part of {path!r} is missing")
        file.write(data)


def _copies(folder: str) -> list[str]:
    try:
        with os.scandir(folder) as entries:
            return sorted(x.name for x in entries if _COPY_NAME.fullmatch(x.name) and x.is_dir(follow_symlinks=False))
    except FileNotFoundError, NotADirectoryError:
        return []


def _read_baseline(copy: str) -> dict[bytes, Stamp]:
    with contextlib.suppress(OSError, ValueError), open(f"{copy}.baseline", "rb") as file:
        return msgspec.msgpack.decode(file.read(), type=dict[bytes, Stamp])
    return {}


def _write_baseline(copy: str, baseline: dict[bytes, Stamp]) -> None:
    replace_file(f"{copy}.baseline", msgspec.msgpack.encode(baseline))


def _stamp(status: os.stat_result) -> Stamp:
    return status.st_size, status.st_ctime_ns, status.st_ino


def _files(top: str) -> Iterator[tuple[str, Stamp]]:
    """Raises OSError for a folder that cannot be read, since it may have results."""
    ahead = [""]
    while ahead:
        inner = ahead.pop()
        # A running job removes files and folders meanwhile.
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError),
            os.scandir(os.path.join(top, inner)) as entries,
        ):
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):
                    if entry.is_file(follow_symlinks=False):
                        yield inner + entry.name, _stamp(entry.stat(follow_symlinks=False))
                    elif entry.is_dir(follow_symlinks=False) and entry.name not in NOT_OUTPUT:
                        ahead.append(f"{inner}{entry.name}/")
