"""Finds the code blocks in the pages of the manual."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@dataclass
class Snippet:
    """A Python block, the line it begins in, and what it should print (None: nothing is said)."""

    code: str
    line: int
    prints: str | None = field(default=None)


def snippets(text: str) -> list[Snippet]:
    """The Python blocks of a page."""
    found: list[Snippet] = []
    previous = ""
    for match in FENCE.finditer(text):
        if match[1] == "python":
            found.append(Snippet(match[2], text.count("\n", 0, match.start(2))))
        elif match[1] == "text" and previous == "python":
            found[-1].prints = match[2]
        previous = match[1]
    return found
