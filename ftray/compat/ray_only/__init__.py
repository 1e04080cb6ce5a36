"""Modules and names that exist only under the alias, laid out like Ray's package. `compat/finder.py` has the rules.

This file adds names to `ray` itself.
"""

from __future__ import annotations

import logging

__all__ = ["__commit__", "__version__", "logger"]

logger = logging.getLogger("ray")


def __getattr__(name: str) -> str:
    if name not in ("__commit__", "__version__"):
        raise AttributeError(name)
    from ftray.compat.raylibs.installed import reported_ray

    return reported_ray().commit if name == "__commit__" else reported_ray().version
