"""Sizes in bytes, as users write them in options and files.

Role: pure.
"""

from __future__ import annotations

import re

_SUFFIXES = {
    "": 1,
    "k": 10**3,
    "m": 10**6,
    "g": 10**9,
    "t": 10**12,
    "ki": 2**10,
    "mi": 2**20,
    "gi": 2**30,
    "ti": 2**40,
}
_SIZE = re.compile(r"(\d{1,30}(?:\.\d+)?|\.\d+)\s*([kmgt]i?)?b?", re.IGNORECASE)


def parse_size(text: str) -> int:
    """`1048576`, `512MB`, `2GiB`, `1.5g`: suffixes are powers of 1000, or of 1024 with an i. Raises ValueError."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text!r} is not a size: write a number of bytes, or 512MB, 2GiB, 1.5GB")
    size = int(float(match[1]) * _SUFFIXES[(match[2] or "").lower()])
    if size <= 0:
        raise ValueError("a size must be positive")
    return size
