"""docs/reference/ray.md says of Ray's modules what is true: those that are missing are, and all of them are named."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path

from ftray.api.absent import ABSENT

PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference" / "ray.md"


def test_missing_modules_are_missing_and_named() -> None:
    missing = PAGE.read_text(encoding="utf-8").partition("## What is not there yet")[2]
    first_column = re.sub(r"^(\|[^|]*\|).*$", r"\1", missing, flags=re.MULTILINE)
    named = {f"ft{name}" for name in re.findall(r"`(ray\.[\w.]+)`", first_column)}
    there = {name for name in named if importlib.util.find_spec(name) is not None}
    assert not there, f"these are there, which docs/reference/ray.md denies: {there}"
    left = {name for name in ABSENT if importlib.util.find_spec(name) is None}
    assert left <= named, f"docs/reference/ray.md does not name {left - named}"
