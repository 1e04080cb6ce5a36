"""Lets a worker use the memory of one block again for the next.

Role: shell, in workers. By default glibc returns freed memory to the kernel soon, so each further block begins with a
page fault for each of its pages.
"""

from __future__ import annotations

import ctypes
import os
from functools import cache

KEPT_BYTES_MAX = 192 * 2**20
HEAP_BLOCK_BYTES_MAX = 32 * 2**20
"""The largest threshold that glibc takes. A larger block is mapped by itself."""
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


@cache
def keep_freed_memory() -> None:
    """Does nothing with another C library, or if the user has set either threshold."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and not os.environ.keys() & {"MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"}:
        mallopt(_M_MMAP_THRESHOLD, HEAP_BLOCK_BYTES_MAX)
        mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES_MAX)
