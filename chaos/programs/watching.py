"""Runs a program on real processes: with a time limit, and with an eye on nodes that become suspect by themselves.

Role: shell.
"""

from __future__ import annotations

import threading
from pathlib import Path

from chaos.programs.probe import Probe, run_program
from chaos.programs.steps import Program

HANG_S = 45.0


def finishes(program: Program, probe: Probe, limit_s: float = HANG_S) -> bool:
    """Runs the program in a thread, which is left behind if it has not ended in time."""
    thread = threading.Thread(target=run_program, args=(program, probe), name="random-program", daemon=True)
    thread.start()
    thread.join(limit_s)
    return probe.finished


class Suspicions:
    """Counts how often a node has logged that another one is suspect. A busy machine causes that without any fault."""

    def __init__(self, session_dir: str) -> None:
        self._path = Path(session_dir, "logs", "raylet.log")
        self._offset = 0

    def take(self) -> int:
        """The number since the last call."""
        try:
            with self._path.open("rb") as file:
                file.seek(self._offset if self._offset <= self._path.stat().st_size else 0)
                text = file.read()
                self._offset = file.tell()
        except FileNotFoundError:
            return 0
        return text.count(b" is suspect")
