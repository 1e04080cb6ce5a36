"""What a run of a suite has shown: the report as JSON, and what a live view watches.

Role: pure. `Run` is the whole report; the engine fills it in while it happens, and tells watchers of each `Event`,
which names the part of the run that is new or has changed. `encode` and `decode` are its form in a file.

Rules
- All times are milliseconds since the run began, on one monotonic clock; None is "not yet" or "never".
- Nothing is left out in silence: a fault that was not made stays in the list and says why.
- `version` changes when a reader of the former one would be misled; fields are only ever added.

Rejected: a log of events as the file (every reader would have to put the run together again).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import msgspec

VERSION = 1

Verdict = Literal["held", "failed", "undecided"]
Outcome = Literal["held", "failed", "broken", "interrupted"]
"""Of a run: all checks held, one failed, the harness (or the workload before any fault) did, or Ctrl-C ended it."""
EXIT_CODES: dict[Outcome, int] = {"held": 0, "failed": 1, "broken": 2, "interrupted": 3}

OVER = "the workload had failed by then"
"""Why a fault was not made that was still to come."""

AFTERMATH_MS = 15_000.0
"""So long after a fault its victim may still be declared dead for it: the heads may have been away meanwhile."""

RESULTS, LINEARIZABLE, EXACTLY_ONCE = "results", "linearizable", "exactly-once"
"""The checks that workloads make themselves."""

PHASES = ("start", "calibrate", "faults", "converge", "check")
"""In this order: the cluster starts, the workload runs undisturbed, then under faults; the faults have ended and the
workload comes to its end; what it did is judged, and what is left is looked for."""


class Phase(msgspec.Struct):
    """A part of the run."""

    name: str
    """One of PHASES."""
    begin_ms: float
    end_ms: float | None = None


class Fault(msgspec.Struct):
    """One fault of the schedule, made or not."""

    number: int
    """Its index in `Run.faults`."""
    line: int
    """The index of its `[[fault]]` in the suite."""
    kind: str
    """`kill`, `freeze` ..., see `kinds.py`."""
    target: str
    """`worker`, `node`, `leader` ..."""
    planned_ms: float
    """Since the faults' phase began."""
    at_ms: float | None = None
    """When it was made; None if it was not."""
    victim: str = ""
    """Who was hit, for people: "worker 1234 of node 5f2c, in count/3/1"."""
    pids: list[int] = []
    until_ms: float | None = None
    """When it ended: what was stopped goes on, what was killed has a successor, a cut is healed."""
    recovery_ms: float | None = None
    """How long it was felt, from just before the fault; None if it interrupted nothing, or for ever."""
    recovery: str = ""
    """What the recovery time ends with: "count/3/1 began again"."""
    budget_ms: float | None = None
    """What the recovery time should be at most, on a machine that has nothing else to do."""
    why_not: str = ""
    """Why it was not made."""


class Sample(msgspec.Struct):
    """How much has been done until then. The slope is the throughput."""

    at_ms: float
    tasks: int
    """Tasks and calls of the workload that have ended."""
    writes: int
    """Writes to the control service that were acknowledged."""


class Check(msgspec.Struct):
    """One question to the run, and the answer."""

    name: str
    verdict: Verdict
    text: str
    """One line."""
    details: list[str] = []


class Death(msgspec.Struct):
    """A process that ended during the run, and why, as the cluster says."""

    at_ms: float
    what: str
    pid: int
    cause: str
    node_pid: int = 0
    """Of a worker: the process of its node."""


class Run(msgspec.Struct, kw_only=True):
    """See the module."""

    version: int = VERSION
    suite: str
    about: str = ""
    seed: int
    command: str
    """Runs the same again."""
    began: str
    """ISO 8601, with the time zone."""
    machine: dict[str, str] = {}
    """Name -> value, for people: processors, kernel, versions."""
    workload: str = ""
    cluster: str = ""
    """For people: "3 heads, 2 nodes with 1 CPU each"."""
    counted: Literal["tasks", "rounds"] = "tasks"
    """What `Sample.tasks` counts: of a program of the user's, how often it has run."""
    duration_s: float = 0.0
    """How long faults were to happen."""
    outcome: Outcome | None = None
    error: str = ""
    """Why the harness failed, or the workload without any fault."""
    phases: list[Phase] = []
    faults: list[Fault] = []
    samples: list[Sample] = []
    checks: list[Check] = []
    deaths: list[Death] = []
    """Nodes that were declared dead."""
    lost: list[Death] = []
    """Workers that did not end in order."""
    notes: list[str] = []
    """What could not be done here, or not as asked."""

    @property
    def exit_code(self) -> int:
        return EXIT_CODES[self.outcome or "broken"]

    @property
    def undecided(self) -> str:
        """For people, in place of "All checks held", if that would say too much; else empty."""
        names = [check.name for check in self.checks if check.verdict == "undecided"]
        return f"No check failed (undecided: {', '.join(names)})" if names and self.outcome == "held" else ""

    def explains(self, death: Death) -> bool:
        """Whether a fault had hit that process or its node then, or shortly before."""
        return any(
            (death.pid in fault.pids or death.node_pid in fault.pids)
            and fault.at_ms is not None and fault.at_ms <= death.at_ms
            and (fault.until_ms is None or death.at_ms <= fault.until_ms + AFTERMATH_MS)
            for fault in reversed(self.faults)
        )  # fmt: skip


Kind = Literal["phase", "fault", "recovery", "sample", "check", "death", "lost", "note", "end"]


class Event(msgspec.Struct, frozen=True):
    """Something is new in the run."""

    kind: Kind
    at_ms: float
    index: int = 0
    """In the list of the run that it is about: `phases`, `faults` (of a recovery too), `samples`, `checks`, `deaths`,
    `lost` or `notes`."""


Watcher = Callable[[Run, Event], None]
"""Is called in the engine's thread, and should be quick."""


def verdict_of(checks: list[Check]) -> Outcome:
    """What the checks come to. What could not be decided is no failure, and said with its check."""
    return "failed" if any(check.verdict == "failed" for check in checks) else "held"


def encode(run: Run) -> bytes:
    """The run as JSON."""
    return msgspec.json.format(msgspec.json.encode(run), indent=1)


def decode(data: bytes) -> Run:
    """The run that `encode` wrote. Raises msgspec.DecodeError for what is none."""
    return msgspec.json.decode(data, type=Run)
