"""The list of references that a task with `num_returns="dynamic"` returns."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from ftray.base.pickled_names import stable_name


@stable_name
class DynamicObjectRefGenerator:
    """The value of a task with `num_returns="dynamic"`: the references of its items, in order."""

    def __init__(self, refs: Sequence[Any]) -> None:
        self._refs = list(refs)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._refs)

    def __len__(self) -> int:
        return len(self._refs)

    def __repr__(self) -> str:
        return f"<DynamicObjectRefGenerator of {len(self)} references>"
