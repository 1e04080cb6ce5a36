"""What all searches have in common.

Role: plain data and interfaces. A batch runs any `Search`, and the command line shows any `Result`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

SAFETY = "safety"
LIVENESS = "liveness"
CRASH = "crash"
NONDETERMINISM = "nondeterminism"
LOG_LINES = 80
"""A report shows this many lines from the end of the event log."""


@dataclass(kw_only=True)
class Result:
    """The result of one seed."""

    seed: int
    kind: str = ""
    """The kind of failure; empty if the run passed."""
    message: str = ""
    trace: str = ""
    virtual_ms: float = 0.0
    cpu_s: float = 0.0
    operations: int = 0
    undecided: int = 0
    """Histories for which the linearizability checker's budget was too small."""
    log: list[str] = field(repr=False, default_factory=list)
    shrunk: str = ""
    """How a smaller failure was found; empty if none was looked for."""

    @property
    def ok(self) -> bool:
        return not self.kind

    @property
    def replay(self) -> str:
        """The command that runs this seed again."""
        raise NotImplementedError

    def inputs(self) -> str:
        """The part of a report that says what was run."""
        raise NotImplementedError

    def as_json(self) -> dict[str, Any]:
        return {
            "seed": self.seed,
            "kind": self.kind,
            "message": self.message,
            "replay": self.replay,
            "log": self.log[-LOG_LINES:],
            "trace": self.trace,
            "shrunk": self.shrunk,
        }

    def __str__(self) -> str:
        if self.ok:
            return f"seed {self.seed}: ok ({self.operations} operations, {self.virtual_ms / 1000:.1f} virtual seconds)"
        log = "\n".join(self.log[-LOG_LINES:])
        return (
            f"seed {self.seed}: {self.kind} failure\n{self.message}\n\nReplay: {self.replay}\nTrace: {self.trace}\n"
            f"{self.inputs()}\nThe end of the event log:\n{log}"
        )


class Shrinking[R: Result](Protocol):
    def run(self) -> R:
        """Shrinks until nothing gets smaller or the budget is spent."""

    def result(self) -> R:
        """The smallest failure so far, for a run that was interrupted."""


class Search[R: Result](Protocol):
    """A kind of run with its options. It is pickled for worker processes."""

    def run(self, seed: int) -> R: ...

    def crashed(self, seed: int, message: str) -> R:
        """The result of a seed whose process died."""

    def shrinker(self, failed: R, on_progress: Callable[[str], object]) -> Shrinking[R]: ...

    def files(self, failed: R, out: Path) -> tuple[R, dict[Path, bytes]]:
        """The files to write into `out` for a failure, and its result with a replay command that names them."""


def compared[R: Result](first: R, second: R) -> R:
    """The result of two runs of a seed, the first of which passed. Their logs say where they begin to differ."""
    both = replace(
        first,
        cpu_s=first.cpu_s + second.cpu_s,
        virtual_ms=first.virtual_ms + second.virtual_ms,
        operations=first.operations + second.operations,
    )
    if first.trace == second.trace:
        return both
    return replace(both, kind=NONDETERMINISM, message=f"two runs differ: {_first_difference(first, second)}")


def _first_difference(first: Result, second: Result) -> str:
    for one, other in zip(first.log, second.log):
        if one != other:
            return f"{one.strip()!r} and {other.strip()!r}"
    return f"traces {first.trace} and {second.trace}, the event logs are the same"
