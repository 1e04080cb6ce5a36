"""The interface of workloads.

Role: pure. A workload runs rounds with known results until it is told to stop. It runs in its own driver process
(`chaos/harness/program.py`).

Rules: a workload is unaware of faults; its options request retries and restarts. Each call has a name that is unique in
the run and is written to the trace, which the harness uses to find victims and time recoveries. Tasks sleep rather than
compute, so that a small machine can run them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from ftray.chaos.record import RESULTS

if TYPE_CHECKING:
    from random import Random

OWNER = "owner"
"""An actor that owns the objects read by tasks `NAME/...` traces its constructor as `NAME/owner/constructor`. When the
readers have got the objects of a dead one, `mark_resumed` is called with `owner/PID`."""
LINEARIZABLE = "linearizable"
EXACTLY_ONCE = "exactly-once"
"""With `RESULTS`, the names of the checks that workloads perform."""
UNSEARCHED = "unsearched"
"""The key under which workloads count the operations of histories that were too hard to decide."""


class WrongResultError(Exception):
    """The workload saw an incorrect result, such as a wrong sum or an impossible history. `details` are lines; `check`
    is the check that fails."""

    def __init__(self, text: str, *details: str, check: str = RESULTS) -> None:
        super().__init__(text)
        self.details = details
        self.check = check


@dataclass(frozen=True, slots=True)
class WorkloadContext:
    """The context of a workload."""

    trace: str
    """The file of the trace."""
    folder: str
    """The folder for the workload's files. It is visible to all processes of the cluster."""
    rng: Random
    driver: int = 0
    """This driver's number, unique in the run."""
    heads: Sequence[str] = ()
    """The endpoints of the cluster's heads."""
    size_mb: int = 0
    """The data size of a round, for workloads that support it."""
    judged: Counter[str] = field(default_factory=Counter)
    """The number of verified operations, by check."""

    def file_of(self, name: str) -> str:
        """A file path for the given trace name."""
        return f"{self.folder}/{name.replace('/', '-')}"


class Workload(Protocol):
    """Returned by `make(context)` in each workload module."""

    def round(self, number: int) -> None:
        """Runs one round. Raises WrongError, or any error of the work itself."""
