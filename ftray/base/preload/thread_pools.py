"""Gives the thread pools of preloaded native libraries the sizes that the variables now ask for.

Role: shell, in a worker whose running code has set such a variable before an import. Only
OpenBLAS and OpenMP read theirs when they are loaded. The others do at their first use.

Rejected: `threadpoolctl` (every installation would need it for this rare case).
"""

from __future__ import annotations

import ctypes
import os

_OPENBLAS = [f"{prefix}openblas_set_num_threads{suffix}" for prefix in ("", "scipy_") for suffix in ("", "64_", "_64")]
POOLS = {
    "openblas": (_OPENBLAS, ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS"), True),
    "omp": (["omp_set_num_threads"], ("OMP_NUM_THREADS",), False),
}
"""How to resize each native thread pool, by a part of its file's name: the function's possible names, the variables by
precedence, and whether the number of CPUs limits their value."""
PARTLY_RESIZED = frozenset(("numexpr", "sklearn", "torch", "xgboost"))
"""The libraries that have a pool of their own, or use OpenMP, whose new size holds only in the calling thread."""


def resize_pools() -> None:
    with open("/proc/self/maps") as maps:
        paths = {line.split(None, 5)[-1].strip() for line in maps if ".so" in line}
    cpus = len(os.sched_getaffinity(0))
    for part, (functions, variables, is_limited) in POOLS.items():
        values = (os.environ.get(name, "").partition(",")[0].strip() for name in variables)
        count = next((int(value) for value in values if value.isdecimal() and int(value)), cpus)
        for path in paths:
            if os.path.basename(path).startswith("lib") and part in os.path.basename(path) and os.path.exists(path):
                library = ctypes.CDLL(path, os.RTLD_NOLOAD)
                for name in functions:
                    if hasattr(library, name):
                        getattr(library, name)(min(count, cpus) if is_limited else count)
