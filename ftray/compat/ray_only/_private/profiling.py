"""Spans of a program's own, which ftray's timeline does not record. Nor does Ray's without `RAY_PROFILING`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext


def profile(event_type: str, extra_data: Mapping[str, str] | None = None) -> AbstractContextManager[None]:
    return nullcontext()
