"""The evidence for the progress of a checkpointed task, which a later run checks as it does that of a result.

Role: shell, in the task's worker; the functions block. Otherwise steps that were made by other code would become part
of a result whose own evidence holds.
"""

from __future__ import annotations

from functools import partial

from ftray.api.remote_function import RemoteFunction
from ftray.checkpoints.api.evidence import caller_of, probe
from ftray.checkpoints.session import checkpoints_of
from ftray.checkpoints.verdicts import obvious_verdicts
from ftray.worker.core import Core


def commit_basis(core: Core, function: str) -> bytes:
    """The basis of what the running task has done so far."""
    checkpoints = checkpoints_of(core)
    source = caller_of(core)
    assert checkpoints.job is not None
    if source is not None and checkpoints.witness is not None:
        checkpoints.witness.report(source)
    name = b"" if source is None else source.name
    return checkpoints.requests.ask(checkpoints.job.driver, "commit_basis", function, name) or b""


def holds(core: Core, function: str, basis: bytes) -> bool:
    """Whether the running task may go on from an earlier run's progress. If so, its result depends on that basis."""
    checkpoints = checkpoints_of(core)
    source = caller_of(core)
    assert checkpoints.job is not None
    if source is None:
        why = obvious_verdicts().get(basis, "its evidence cannot be checked here")
    else:
        why = checkpoints.verdicts(function, source, True, partial(probe, core, RemoteFunction)).check_here(basis)
    if why:
        text = f"{function} starts from its beginning, and not from its saved progress, because {why}"
        checkpoints.requests.ask(checkpoints.job.driver, "warn", function, "stale_progress", text)
    return not why
