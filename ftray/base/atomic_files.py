"""Replaces a file in one step: a reader sees the old content or the new, and a failure leaves the old.

Role: shell, over `system.py`. The journal and the files of actors' states stay open after their rename and grow, so
they do this themselves (`gcs/files.py`).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ftray.base import system
from ftray.base.portability.platforms import O_BINARY
from ftray.base.private_files import file_mode


def unique_beside(path: str) -> str:
    """A hidden name in the same folder."""
    return os.path.join(os.path.dirname(path), f".ftray-{system.urandom(8).hex()}")


@contextmanager
def replacing(path: str, *, durable: bool = False, mode: int = 0, temporary: str = "") -> Iterator[int]:
    """Gives the descriptor of an empty file, which replaces `path` unless the block raises. Raises OSError.

    `durable`: it then survives a power loss. `mode` is by default that of `private_files.py`. `temporary` is an unused
    name in the same folder; without it `PATH.new` is overwritten, which suits a file with one writer in our own folder.
    """
    flags = os.O_WRONLY | os.O_CREAT | O_BINARY | (os.O_EXCL if temporary else os.O_TRUNC)
    temporary = temporary or f"{path}.new"
    fd = system.open_fd(temporary, flags, mode or file_mode(path))
    try:
        try:
            yield fd
            if durable:
                system.fsync(fd)
        finally:
            system.close(fd)
        system.replace(temporary, path)
    except BaseException:
        with suppress(OSError):
            system.unlink(temporary)
        raise
    if durable:
        system.sync_directory(os.path.dirname(path) or ".")


def replace_file(path: str, *chunks: bytes, durable: bool = False, mode: int = 0, temporary: str = "") -> None:
    """Replaces `path` by a file that holds these chunks. The options are those of `replacing`. Raises OSError."""
    with replacing(path, durable=durable, mode=mode, temporary=temporary) as fd:
        write_all(fd, *chunks)


def write_all(fd: int, *chunks: bytes) -> None:
    for chunk in chunks:
        view = memoryview(chunk)
        while view:
            view = view[system.write(fd, view) :]
