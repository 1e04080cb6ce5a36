"""Explains a failed run: the fault before it, the function or actor that it hit, and the remedy.

Role: pure. The culprit is inferred from what the fault interrupted, its options, and the kind of failure.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Literal

import msgspec

from ftray.chaos.record import RESULTS, Diagnosis

IDEMPOTENT = "make its write idempotent (write under a key or file name of the call, and replace instead of appending)"
NAMES_MAX = 3
RECOMPUTED = (
    "the node's tasks ran again, also to reconstruct their lost results, and did something else: make them "
    "deterministic (pass a seed) and their writes idempotent, or keep such a result with copies=2"
)
DELAYED = (
    "the result also changes if a call is only delayed, and every retry is a delay: wait for all results without a "
    "timeout, and do not depend on their order"
)


class Callee(msgspec.Struct, frozen=True):
    """A remote function or an actor class, with its limits; -1 is unlimited."""

    name: str
    actor: bool = False
    retries: int = 3
    """`max_retries`, or an actor's `max_task_retries`."""
    restarts: int = 0
    durable: bool = False

    def described(self) -> str:
        return f"{'actor' if self.actor else 'task'} {self.name}"


class Strike(msgspec.Struct, frozen=True):
    """A fault that hit a run."""

    text: str
    callees: tuple[Callee, ...] = ()
    """What ran or lived on the victim."""
    node: bool = False
    """A whole node was hit."""
    halfway: bool = False
    """The call that it hit had not run to its end."""


class Finding(msgspec.Struct, frozen=True):
    """What is wrong with a run."""

    kind: Literal["hang", "error", "output", "file"]
    text: str
    """One line."""
    details: list[str] = []
    growth: int = 0
    """Positive if the results show too much, negative if too little, else 0."""


def diagnose(finding: Finding, strikes: Sequence[Strike]) -> Diagnosis:
    """`strikes` are the faults of the failed run, in order."""
    suspects = [(strike, callee) for strike in reversed(strikes) for callee in strike.callees]
    if not suspects:
        return Diagnosis(RESULTS, finding.text, strikes[-1].text if strikes else "", "", _remedy(finding, None))
    strike, callee = max(suspects, key=lambda suspect: _suspicion(finding, suspect[1]))
    if strike.node and not callee.actor and finding.kind in ("output", "file") and finding.growth <= 0:
        names = list(dict.fromkeys(each.name for each in strike.callees if not each.actor))[:NAMES_MAX]
        return Diagnosis(RESULTS, finding.text, strike.text, f"task {' or '.join(names)}", RECOMPUTED)
    return Diagnosis(RESULTS, finding.text, strike.text, callee.described(), _remedy(finding, callee, strike.halfway))


def _suspicion(finding: Finding, callee: Callee) -> tuple[bool, int]:
    named = finding.kind == "error" and re.search(rf"\b{re.escape(callee.name)}\b", finding.text) is not None
    if not callee.actor:
        return named, 3 if finding.kind == "file" else 1
    return named, 0 if callee.durable else 2


def _remedy(finding: Finding, callee: Callee | None, halfway: bool = False) -> str:
    error = finding.text if finding.kind == "error" else ""
    name = callee.name if callee is not None else "the task"
    if re.search(r"OwnerDiedError|ObjectLostError|ObjectReconstruction", error):
        return (
            "an object died with its process or node and cannot be recomputed: store it with "
            "ftray.put(value, copies=2), or return it from a task with retries"
        )
    if "WorkerCrashedError" in error or "NodeDiedError" in error:
        return f"{name} had no retry left: raise its max_retries, or catch the error"
    if "GetTimeoutError" in error:
        return "recovery takes time: raise the timeout of get, or wait again after it"
    if callee is None:
        if re.search(r"Actor(Died|Unavailable)Error", error):
            return "give the actor durable=True"
        return "faults delay and repeat calls: give actors durable=True, and make writes idempotent"
    if callee.actor and not callee.durable:
        if not callee.restarts:
            return (
                f"{name} cannot restart: give it durable=True, or max_restarts and max_task_retries if it has no state"
            )
        if not callee.retries and finding.kind != "hang":
            return f"{name} restarts without its state, and its calls in flight fail: give it durable=True"
        if "ActorDiedError" in error:
            return f"{name} had no restart or retry left: give it durable=True, or raise max_restarts"
        if finding.kind == "file":
            return f"{name} restarted without its state and repeated a call: give it durable=True, and {IDEMPOTENT}"
        return f"{name} restarted without its state: give it durable=True"
    if finding.kind == "hang":
        return (
            f"{name} died halfway, and something still waits for it: let its retry take over what it held (a lock, an "
            "item of a queue), or wait with a timeout"
        )
    if callee.actor:
        return f"{name} keeps its state, but what a repeated call does outside it happens twice: {IDEMPOTENT}"
    if not callee.retries:
        return f"{name} has max_retries=0, so its work was lost: allow retries, and {IDEMPOTENT}"
    if finding.growth < 0 and not halfway:
        return (
            f"{name} ran again, and took again what its first run had taken: make its write idempotent, and pass what "
            "it takes (from a queue) as an argument"
        )
    if halfway and finding.growth <= 0:
        return (
            f"{name} left its work half done, and its retry did not make up for it: write to a temporary name and "
            "rename, pass what it takes (from a queue) as an argument, and keep its writes idempotent"
        )
    return f"{name} ran again, so its side effects (files, calls of actors) happened twice: {IDEMPOTENT}"
