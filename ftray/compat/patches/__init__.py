"""Changes to ftray's own modules under the alias: private attributes of Ray's classes, and values that differ."""

from __future__ import annotations

PATCHES: dict[str, tuple[str, ...]] = {}
"""A module of ftray -> functions, as "module:function". Each is called once with that module, after it has run."""
