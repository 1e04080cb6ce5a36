"""Encodes paths for messages, which hold only UTF-8 text. Linux allows any byte but NUL and the slash in a name.

Python decodes invalid bytes as lone surrogates, which UTF-8 cannot encode. A valid path is sent unchanged. Any other is
sent in hexadecimal after a NUL, which starts no path.
"""

from __future__ import annotations

import os

from ftray.base.wire.text import is_text

_MARK = "\0"


def encode_path(path: str) -> str:
    return path if is_text(path) else _MARK + os.fsencode(path).hex()


def received(path: str) -> str:
    """The inverse of `encode_path`."""
    return os.fsdecode(bytes.fromhex(path[1:])) if path.startswith(_MARK) else path


def parts_inside(path: str) -> list[str]:
    """Splits a path that must stay inside a job's folder. Raises ValueError."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if not parts or ".." in parts or path.startswith("/") or "\0" in path:
        raise ValueError(f"{path!r:.200} is not a path inside the job's folder: give a relative one without '..'")
    return parts
