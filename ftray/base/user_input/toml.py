"""Reads users' TOML files, with the validation of `files.py`.

Role: pure.
"""

from __future__ import annotations

import re
import tomllib
from typing import Any

from ftray.base.user_input.files import DEPTH_MAX, Document

_LONG_KEY = re.compile(rf"(?:\.[^.,=\n]++){{{DEPTH_MAX}}}")
"""`tomllib` takes time and memory that grow with the square of a dotted key's length."""


class TomlDocument(Document):
    """A `Document` in TOML."""

    FORMAT = "TOML"

    def _parse(self, text: str) -> Any:
        if _LONG_KEY.search(text):
            raise ValueError(f"a key has more than {DEPTH_MAX} parts")
        return tomllib.loads(text)
