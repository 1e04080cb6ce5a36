"""Finds exceptions in the logs of heads and nodes. They are defects even if they have no visible effect.

Role: shell. Logs are read during the run, because those of dead nodes get deleted.
"""

from __future__ import annotations

import glob
import re
from collections import Counter
from pathlib import Path

_TRACEBACK = re.compile(r"^Traceback \(most recent call last\):\n(?: .*\n)*  File (.*)\n(?:    .*\n)*(\w[\w.]*)", re.M)


class Logs:
    """The logs of all sessions in a folder."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._read: dict[Path, int] = {}
        self._found: Counter[str] = Counter()

    def exceptions(self) -> list[str]:
        """The exceptions logged so far, one line per type and location."""
        former, self._read = self._read, {}
        for path in map(Path, glob.glob(f"{glob.escape(self._folder)}/session_*_*/logs/raylet.log")):
            try:
                with path.open("rb") as file:
                    file.seek(former.get(path, 0) if former.get(path, 0) <= path.stat().st_size else 0)
                    text = file.read().decode("utf-8", "replace")
                    self._read[path] = file.tell()
            except FileNotFoundError:
                continue
            self._found.update(f"{name} at {place}" for place, name in _TRACEBACK.findall(text))
        return [f"{count} × {what}" for what, count in self._found.most_common()]
