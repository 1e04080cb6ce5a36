"""Tells the code of the program under test, which may be installed, from all other code.

Role: leaf.
"""

from __future__ import annotations

from ftray.base.origins import is_users_file

adopted: list[str] = []
"""Paths that count as the user's although they are installed: the program itself."""


def is_users(path: str) -> bool:
    """Whether a file or folder is the user's own source."""
    return not path.endswith(".so") and (is_users_file(path) or path.startswith(tuple(adopted)))


def is_users_module(module: object) -> bool:
    values = getattr(module, "__dict__", {})
    path = values.get("__file__") or next(iter(values.get("__path__") or ()), None)
    return isinstance(path, str) and is_users(path)
