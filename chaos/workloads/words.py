"""Map, shuffle and reduce over the source of Python's standard library: the demo's job.

Role: an ordinary program on ftray.
"""

from __future__ import annotations

import sysconfig
from pathlib import Path

from ftray.chaos.demo import job
from ftray.chaos.demo.counting import differences

from .base import Workload, WorkloadContext, WrongResultError

FILES = 24
FILE_BYTES_MAX = 60_000


class Words:
    """Runs the word count and compares it with a local count."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context
        found = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        paths = [str(path) for path in found if path.stat().st_size <= FILE_BYTES_MAX][:FILES]
        self._chunks = [paths[start : start + 3] for start in range(0, len(paths), 3)]
        self._expected = job.count_files(paths)

    def round(self, number: int) -> None:
        (found,) = job.run(self._chunks, self._context.trace, label=f"words/{self._context.driver}/{number}/")
        wrong = differences(found, self._expected)
        if wrong:
            raise WrongResultError(f"round {number} has wrong word counts", *wrong)


def make(context: WorkloadContext) -> Workload:
    return Words(context)
