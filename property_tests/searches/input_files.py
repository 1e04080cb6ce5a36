"""Reads the simulator's JSON input files, up to a size limit.

Role: shell.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from ftray.base.user_input.files import Document, UserFileError

FILE_BYTES_MAX = 16 << 20
"""More than the largest schedule has in UTF-32."""


def read_json[T](path: Path, parse: Callable[[Document], T], error_type: type[ValueError], kind: str) -> T:
    """Parses a file. Raises `error_type` if it is unreadable, too large for `kind` ("a schedule"), or invalid."""
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise error_type(f"{path} is too large for {kind}: it has more than {FILE_BYTES_MAX:,} bytes")
        return parse(Document(data))
    except OSError as error:
        raise error_type(f"{path} can't be read: {error.strerror or error}") from None
    except UserFileError as error:
        raise error_type(f"{path}: {error}") from None
