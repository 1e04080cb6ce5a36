"""Accepts usage statistics, and neither keeps nor sends them."""

from __future__ import annotations

from ftray.compat.raylibs.helpers import do_nothing, never


class _TagKeys:
    """The keys of usage statistics. Any name will do, since nothing is recorded."""

    def __getattr__(self, name: str) -> str:
        if name.startswith("_"):
            raise AttributeError(name)
        return name

    def Value(self, name: str) -> str:
        return name


TagKey = _TagKeys()
record_extra_usage_tag = record_library_usage = do_nothing
usage_stats_enabled = never
