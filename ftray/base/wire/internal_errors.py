"""What a process does about an exception that no handler, timer or task expected.

Role: shell. `Reactor.internal_error` applies the process's `Policy`. A raylet or worker writes a report and exits,
since its tables may be half updated and the cluster recovers from a crash. A driver or tool logs the error and goes on.

Rule: bad input and conditions of the environment are no internal errors. They are handled where they arise.

Rejected: an orderly shutdown (it would act on the damaged tables).
"""

from __future__ import annotations

import contextlib
import logging
import traceback
from collections.abc import Callable
from functools import partial

from ftray.base import system

log = logging.getLogger("ftray.wire")

EXIT_STATUS = 70
"""`EX_SOFTWARE`."""
REPORT_PREFIX = "ftray internal error:"
"""Starts the last line of a report, which is among those that the error about a worker's death quotes."""

type Policy = Callable[[str, BaseException], None]
"""Takes what has failed, and the exception."""


class FailsAlone:
    """Base of the handlers and timers whose internal errors are only logged, whatever the process's policy."""

    __slots__ = ()


def fails_alone(source: object) -> bool:
    """Whether a handler, or the object whose method a callback is, is a `FailsAlone`."""
    source = source.func if isinstance(source, partial) else source
    return isinstance(getattr(source, "__self__", source), FailsAlone)


def log_error(what: str, error: BaseException) -> None:
    """The policy of drivers and tools."""
    log.error("%s failed", what, exc_info=error)


def report(what: str, error: BaseException, outcome: str) -> None:
    """Writes to stderr, which is a node's log. User code may have disabled `logging`, or hold its locks."""
    summary = f"{REPORT_PREFIX} {what} failed with {error!r:.300}. This is a bug in ftray. {outcome}"
    if not system.owns_interpreter:  # The simulator takes tracebacks from the log.
        log.error("%s", summary, exc_info=error)
        return
    data = f"\n{''.join(traceback.format_exception(error))}{summary}\n".encode("utf-8", "backslashreplace")
    with contextlib.suppress(OSError):
        while data:
            data = data[system.write(2, data) :]


def end_worker(what: str, error: BaseException) -> None:
    """The policy of workers."""
    if isinstance(error, RecursionError):  # A waiting thread runs handlers on what user code has left of its stack.
        log_error(what, error)
        return
    try:
        report(what, error, "The worker exits, and its work is retried or fails as after any crash.")
    finally:
        system.exit_now(EXIT_STATUS)
