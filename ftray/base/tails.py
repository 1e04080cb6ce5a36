"""Reads the end of a log, to quote it in an error.

Role: shell.
"""

from __future__ import annotations

import os


def read_tail(path: str | os.PathLike[str], size_bytes: int) -> str:
    """The text of a file's last bytes. It is empty if the file cannot be read."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - size_bytes))
            return file.read(size_bytes).decode("utf-8", "replace")
    except OSError:
        return ""
