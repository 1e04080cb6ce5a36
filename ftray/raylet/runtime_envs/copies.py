"""Makes a job's copy of an unpacked package, and finds and reads the files that the job has written into it.

Role: shell, stateless; every function blocks. Beside each copy lies its *baseline*, which has the stamp of each file
as it was copied.

Rule: only regular files inside the copy are listed or read. No link is followed, in any part of a path.

Rejected: hard links instead of copies (a job that appends to a file would change the package).
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator

import msgspec

from ftray.session.folders import remove_tree
from ftray.wire.paths import parts_inside
from ftray.wire.text import is_text

NOT_OUTPUT = ("__pycache__", ".venv")
PIECE_BYTES = 4 << 20
_BACKDATE_NS = 2_000_000_000
"""File times are coarse, so a write right after the copy could otherwise leave the stamp as it was."""

Stamp = tuple[int, int, int]


def make_copy(source: str, copy: str) -> None:
    """Raises OSError, and then leaves no copy."""
    import shutil  # All nodes import this module, but few copy a package.

    baseline: dict[bytes, Stamp] = {}

    def copy_file(original: str, path: str) -> None:
        shutil.copy(original, path)
        status = os.stat(path)
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns - _BACKDATE_NS))
        baseline[os.fsencode(path[len(copy) + 1 :])] = _stamp(os.stat(path))

    try:
        shutil.copytree(source, copy, copy_function=copy_file, dirs_exist_ok=True)
        with open(f"{copy}.baseline", "wb") as file:
            file.write(msgspec.msgpack.encode(baseline))
    except OSError:
        remove_tree(copy)
        raise


def written_files(copy: str) -> Iterator[tuple[str, int]]:
    """The path and size of each file that is new or changed. Without a baseline, that is every file."""
    baseline: dict[bytes, Stamp] = {}
    with contextlib.suppress(OSError, ValueError), open(f"{copy}.baseline", "rb") as file:
        baseline = msgspec.msgpack.decode(file.read(), type=dict[bytes, Stamp])
    for path, status in _files(copy, NOT_OUTPUT):
        if is_text(path) and baseline.get(os.fsencode(path)) != _stamp(status):
            yield path, status.st_size


def size_to_keep(copies: list[str]) -> int | None:
    """The size of a finished job's copies, or None if it has written nothing. Removes what `uv run` has installed."""
    if not any(next(written_files(copy), None) for copy in copies):
        return None
    for copy in copies:
        if not os.path.islink(copy):
            remove_tree(os.path.join(copy, ".venv"))
    return sum(status.st_size for copy in copies for _, status in _files(copy, ()))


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


def _stamp(status: os.stat_result) -> Stamp:
    return status.st_size, status.st_mtime_ns, status.st_ino


def _files(top: str, skipped: tuple[str, ...]) -> Iterator[tuple[str, os.stat_result]]:
    ahead = [] if os.path.islink(top) else [""]
    while ahead:
        inner = ahead.pop()
        # A running job removes files and folders meanwhile.
        with contextlib.suppress(OSError), os.scandir(os.path.join(top, inner)) as entries:
            for entry in entries:
                with contextlib.suppress(OSError):
                    if entry.is_file(follow_symlinks=False):
                        yield inner + entry.name, entry.stat(follow_symlinks=False)
                    elif entry.is_dir(follow_symlinks=False) and entry.name not in skipped:
                        ahead.append(f"{inner}{entry.name}/")
