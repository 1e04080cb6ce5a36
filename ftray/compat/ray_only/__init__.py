"""Modules and names that exist only under the alias, laid out like Ray's package. `compat/finder.py` has the rules.

This file adds names to `ray` itself.
"""

from __future__ import annotations

import logging

__all__ = ["logger"]

logger = logging.getLogger("ray")
