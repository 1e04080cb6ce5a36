"""The record of a run: the JSON report and the events for live views.

Role: pure. `Run` is the whole report. The engine fills it in and sends watchers an `Event` that names each new or
changed part. `encode` and `decode` convert it to and from JSON.

Rules
- Times are milliseconds since the start of the run, on one monotonic clock. None means "not yet" or "never".
- A fault that was not injected stays in the list, with the reason.
- Fields are only added. `version` changes when an older reader would be misled.

Rejected: an event log as the file format (every reader would have to reassemble the run).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import msgspec

VERSION = 1
WORK_MS_MAX = 200.0
"""The part of a recovery budget that grows with the load. The rest is for timeouts."""

Verdict = Literal["held", "failed", "undecided"]
Outcome = Literal["held", "failed", "broken", "interrupted"]
"""How a run ended. The values mean, in order: no check failed; a check failed; the harness failed, or the workload did
before any fault; Ctrl-C."""
EXIT_CODES: dict[Outcome, int] = {"held": 0, "failed": 1, "broken": 2, "interrupted": 3}
ENDS = {"held": "All checks held", "failed": "Checks failed", "broken": "Broken", "interrupted": "Interrupted"}

OVER = "the workload had already failed"
"""The reason given for pending faults when the workload fails."""
INTERNAL_ERROR = "internal error in the harness, not in the program"
NOT_CHECKED = "not checked: "
"""Starts the text of an undecided check that the headline repeats, and each detail about a part that was left out."""

LEFT_OUT_MAX = 8
"""The most unchecked parts that the headline names."""

AFTERMATH_MS = 15_000.0
"""A fault explains its victim's death for this long after it ends, because the heads may have been down."""

RESULTS = "results"
READ_ONLY = "read-only"

PHASES = {
    "start": "cluster startup",
    "calibrate": "baseline: the workload runs without faults",
    "faults": "fault injection",
    "converge": "faults have ended; the workload finishes",
    "check": "final checks",
}
"""The phases of a run in order, with their descriptions."""


class Phase(msgspec.Struct):
    """A part of the run."""

    name: str
    """One of PHASES."""
    begin_ms: float
    end_ms: float | None = None


class Fault(msgspec.Struct):
    """One scheduled fault, injected or not."""

    number: int
    """The fault's index in `Run.faults`."""
    line: int
    """The index of the fault's `[[fault]]` table in the suite."""
    kind: str
    """`kill`, `freeze` ..., see `faults.py`."""
    target: str
    """`worker`, `node`, `leader` ..."""
    planned_ms: float
    """Relative to the start of the fault phase."""
    at_ms: float | None = None
    """When the fault was injected; None if it was not."""
    victim: str = ""
    """The victim, for display: "worker 1234 of node 5f2c, in count/3/1"."""
    pids: list[int] = []
    until_ms: float | None = None
    """When the fault ended: the victim resumed or was replaced, or the cut healed."""
    recovery_ms: float | None = None
    """Measured from just before the fault; None if it interrupted nothing or the work never resumed."""
    recovery: str = ""
    """The event that ended the recovery: "count/3/1 restarted"."""
    budget_ms: float | None = None
    """The target recovery time on an idle machine."""
    why_not: str = ""
    """Why the fault was not injected."""
    load: float = 1.0
    """The mean number of runnable threads for each CPU during the recovery; at least 1."""

    @property
    def budget_share(self) -> float:
        """The recovery time as a multiple of the budget under that load; 0 without either."""
        if not (self.recovery_ms and self.budget_ms):
            return 0.0
        return self.recovery_ms / (self.budget_ms + min(self.budget_ms, WORK_MS_MAX) * (self.load - 1))


class Sample(msgspec.Struct):
    """Cumulative progress. The slope is the throughput."""

    at_ms: float
    tasks: int
    """Tasks and calls of the workload that have ended."""
    writes: int
    """Writes to the control service that were acknowledged."""


class Check(msgspec.Struct):
    name: str
    verdict: Verdict
    text: str
    """One line."""
    details: list[str] = []


class Death(msgspec.Struct):
    """A process that died during the run, and the cause that the cluster reported."""

    at_ms: float
    what: str
    pid: int
    cause: str
    node_pid: int = 0
    """The pid of the process's node, if the process is a worker."""


class Diagnosis(msgspec.Struct):
    """Why a run failed, and what to do about it."""

    check: str
    what: str
    """What went wrong, in one line."""
    fault: str = ""
    """The fault that preceded the failure."""
    culprit: str = ""
    """The function or actor that the fault hit."""
    remedy: str = ""
    story: list[str] = []
    """The events that led to it, if they are known."""

    @property
    def parts(self) -> list[tuple[str, str]]:
        """What is known besides `what`, with labels."""
        parts = [("Fault", self.fault), ("Culprit", self.culprit), ("Remedy", self.remedy)]
        return [(label, text) for label, text in parts if text]

    @property
    def line(self) -> str:
        parts = [(f"Check {self.check} failed", self.what), *self.parts]
        return ". ".join(f"{label}: {text.rstrip('.')}" for label, text in parts)


class Run(msgspec.Struct, kw_only=True):
    """The complete report of a run."""

    version: int = VERSION
    suite: str
    about: str = ""
    seed: int
    command: str
    """The command that repeats the run."""
    began: str
    """ISO 8601, with the time zone."""
    machine: dict[str, str] = {}
    """The machine, for display: processors, kernel, versions."""
    workload: str = ""
    cluster: str = ""
    """The cluster, for display: "3 heads, 2 nodes with 1 CPU each"."""
    counted: Literal["tasks", "rounds"] = "tasks"
    """The unit of `Sample.tasks`: rounds for a user's script."""
    duration_s: float = 0.0
    """The planned length of the fault phase."""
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
    """Workers that exited abnormally."""
    notes: list[str] = []
    """Parts of the suite that were skipped or emulated on this machine."""
    tool: str = "Chaos"
    """The tool that made the run: "Chaos" or "Simulation"."""
    diagnosis: Diagnosis | None = None
    """The likely cause, if the run has failed."""
    remarks: list[str] = []
    """Sentences about a user's program that the headline repeats, such as whether its driver was restarted."""

    @property
    def headline(self) -> str:
        """The verdict in one line."""
        if self.outcome == "failed" and self.diagnosis is not None:
            return ". ".join([ENDS["failed"], self.diagnosis.line, *self.remarks])
        if self.outcome == "broken" and self.error:
            return f"{ENDS['broken']}: {self.error.splitlines()[0].rstrip('.')}"
        left_out = [f"Not checked: {'; '.join(self.left_out)}"] if self.left_out else []
        return ". ".join([self.undecided or ENDS[self.outcome or "broken"], *self.remarks, *left_out])

    @property
    def left_out(self) -> list[str]:
        """The first parts that the checks have not covered."""
        lines = [line for check in self.checks for line in check.details]
        parts = [line.removeprefix(NOT_CHECKED) for line in lines if line.startswith(NOT_CHECKED)]
        more = len(parts) - LEFT_OUT_MAX
        return [*parts[:LEFT_OUT_MAX], *([f"{more} more"] if more > 0 else [])] if self.outcome == "held" else []

    @property
    def exit_code(self) -> int:
        return EXIT_CODES[self.outcome or "broken"]

    @property
    def undecided(self) -> str:
        """The headline to show instead of "All checks held" if some are undecided or incomplete; otherwise empty."""
        checks = [check for check in self.checks if check.verdict == "undecided"]
        if not checks or self.outcome != "held":
            return "No check failed" if self.left_out else ""
        gaps = [f". {check.name.capitalize()} {check.text}" for check in checks if check.text.startswith(NOT_CHECKED)]
        return f"No check failed (undecided: {', '.join(check.name for check in checks)}){''.join(gaps)}"

    def explains(self, death: Death) -> bool:
        """Whether a current or recent fault hit that process or its node."""
        return any(
            (death.pid in fault.pids or death.node_pid in fault.pids)
            and fault.at_ms is not None
            and fault.at_ms <= death.at_ms
            and (fault.until_ms is None or death.at_ms <= fault.until_ms + AFTERMATH_MS)
            for fault in reversed(self.faults)
        )


Kind = Literal["phase", "fault", "recovery", "sample", "check", "death", "lost", "note", "end"]


class Event(msgspec.Struct, frozen=True):
    """A notification that the run has changed."""

    kind: Kind
    at_ms: float
    index: int = 0
    """The index into `phases`, `faults` (also for a recovery), `samples`, `checks`, `deaths`, `lost` or `notes`."""


Watcher = Callable[[Run, Event], None]
"""Called in the engine's thread; must be quick."""


def verdict_of(checks: list[Check]) -> Outcome:
    """The overall outcome. An undecided check is not a failure."""
    return "failed" if any(check.verdict == "failed" for check in checks) else "held"


def encode(run: Run) -> bytes:
    """The run as JSON."""
    return msgspec.json.format(msgspec.json.encode(run), indent=1)


def decode(data: bytes) -> Run:
    """The inverse of `encode`. Raises msgspec.DecodeError."""
    return msgspec.json.decode(data, type=Run)
