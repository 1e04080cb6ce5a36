"""What all workloads have in common.

Role: pure. A workload does rounds until it is told to stop, each with a result that is known beforehand. It runs in a
process of its own, a driver of the cluster (`ftray/chaos/program.py`).

Rules: it knows nothing of faults. That tasks are repeated and actors restarted is said in their options. What it calls
has names that occur once in a run, and is written into the trace: that is how faults find victims, and how it is known
when their work goes on. Tasks sleep rather than compute, so that a small machine can run them beside all the rest.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from ftray.chaos.record import RESULTS

if TYPE_CHECKING:
    from random import Random


class WrongError(Exception):
    """The program was told something that can't be true: a wrong sum, an impossible history. `details` are lines,
    `check` is the one that fails by it."""

    def __init__(self, text: str, *details: str, check: str = RESULTS) -> None:
        super().__init__(text)
        self.details = details
        self.check = check


@dataclass(frozen=True, slots=True)
class Place:
    """What a workload has to work with."""

    trace: str
    """The file of the trace."""
    folder: str
    """For files of its own; all processes of the cluster see it."""
    rng: Random
    driver: int = 0
    """The number of this driver: no other one of the run has had it."""
    heads: Sequence[str] = ()
    """The endpoints of the cluster's heads."""
    size_mb: int = 0
    """How much data a round is about, if the workload can be told."""
    judged: Counter[str] = field(default_factory=Counter)
    """By check, how many operations of histories were found right."""

    def file_of(self, name: str) -> str:
        """The path of a file for something that has this name in the trace."""
        return f"{self.folder}/{name.replace('/', '-')}"


class Workload(Protocol):
    """`make(place)` of each module gives one."""

    def round(self, number: int) -> None:
        """Does its work once. Raises WrongError, and whatever goes wrong."""
