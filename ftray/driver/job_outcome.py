"""Finds out whether a driver's program has failed, for the history of jobs, and tells it what its job has left.

Role: shell. Python leaves an uncaught exception in `sys.last_value` before it runs `atexit` functions, so no hook is
needed. A program may also call `shutdown` while an exception unwinds it, as in a `with` or `finally` block. That
exception may still be caught, so it is reported at exit, and only if it was not.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Callable, Sequence
from functools import partial

from ftray.base import system
from ftray.base.serialization.errors import describe_error, origin_of
from ftray.base.wire.messages import FilesKept
from ftray.exceptions import FtrayError, RepeatedCallError
from ftray.features.core import Core
from ftray.gcs.history.events import Error, Event, clip
from ftray.gcs.history.storage import VERSION, Batch, encode_batch
from ftray.owner.shell.runtime.state import Runtime

log = logging.getLogger("ftray.worker")

TRACEBACK_CHARS_MAX = 4_000
REPORT_TIMEOUT_S = 1.0
PLACES_SHOWN = 3


class _Pending:
    report: Callable[[], None] | None = None
    """Reports the failure of the last session. Only that session's exception can end the program."""


_pending = system.process_local(_Pending)


def uncaught_exception() -> BaseException | None:
    """The exception that has ended the main program. Shells and test runners set `sys.last_value` too."""
    error: BaseException | None = getattr(sys, "last_value", None)
    traceback = getattr(sys, "last_traceback", None)
    if hasattr(sys, "ps1") or traceback is None or traceback.tb_frame.f_back is not None:
        return None
    return error if traceback.tb_frame.f_globals.get("__name__") in ("__main__", "runpy") else None


def exit_with_error() -> BaseException | None:
    """The `SystemExit` that is unwinding this thread, if its code is not zero."""
    error = sys.exception()
    return error if isinstance(error, SystemExit) and error.code not in (None, 0) else None


def job_failed(runtime: Runtime, failure: BaseException) -> Event:
    error = Error.clipped(*describe_error(failure), TRACEBACK_CHARS_MAX, origin_of(failure))
    message = clip(f"job {runtime.job_id.hex()} failed: {error.headline()}")
    ids = runtime.node_id, runtime.worker_id, runtime.job_id
    return Event(system.wall_time(), "job_failed", message, "", *ids, error=error)


def log_cost(runtime: Runtime) -> None:
    """Logs the cost that the history has, if it includes repeated work or a wait. The driver has left its node."""
    with contextlib.suppress(OSError, FtrayError):  # The imports need a descriptor too.
        from ftray.base.wire.node_queries import GetJobCost
        from ftray.base.wire.tool_client import ToolClient
        from ftray.gcs.history.costs import describe_cost

        endpoint = runtime.raylet_endpoint
        tls_dir = runtime.reactor.tls_dir
        with ToolClient(
            endpoint, runtime.token, runtime.cluster_id, timeout_s=REPORT_TIMEOUT_S, tls_dir=tls_dir
        ) as node:
            cost = node.ask(GetJobCost(runtime.job_id.hex()))
        if cost is not None and (cost["repeated_s"] or cost["waiting_s"]):
            log.warning("job %s: %s", runtime.job_id.hex(), describe_cost(cost))


def log_kept_files(runtime: Runtime, kept: Sequence[FilesKept]) -> None:
    """Says where the files are that tasks and actors have written into their copies of uploaded folders."""
    if not kept:
        return
    places = [f"{each.path} on {each.host}" for each in kept[:PLACES_SHOWN]]
    if len(kept) > PLACES_SHOWN:
        places.append(f"folders on {len(kept) - PLACES_SHOWN} more nodes")
    log.warning(
        "job %s has written files into its copy of the working directory. They are kept for %g h in %s",
        runtime.job_id.hex(),
        runtime.config.job_files_keep_ms / 3_600_000,
        ", ".join(places),
    )


def report_if_uncaught(runtime: Runtime, heads: Sequence[str]) -> None:
    """If an exception is in flight, reports it at exit unless it was caught: to the driver's node, or else a head."""
    if (error := sys.exception()) is not None:
        _pending.report = partial(_report, runtime, (runtime.raylet_endpoint, *heads), id(error), system.getpid())
        system.cancel_at_exit(_report_pending)
        system.at_exit(_report_pending)


def _report_pending() -> None:
    if _pending.report is not None:
        _pending.report()


def _report(runtime: Runtime, endpoints: Sequence[str], error_id: int, pid: int) -> None:
    from ftray.base.wire.node_queries import AddToHistory
    from ftray.base.wire.tool_client import ToolClient

    link = error = uncaught_exception()
    chain = set()
    while link is not None and id(link) not in chain:
        chain.add(id(link))
        link = link.__context__
    if error is None or error_id not in chain or system.getpid() != pid:
        return
    batch = encode_batch(Batch(VERSION, events=[job_failed(runtime, error)]))
    for endpoint in endpoints:
        with (
            contextlib.suppress(OSError, FtrayError),
            ToolClient(
                endpoint, runtime.token, runtime.cluster_id, timeout_s=REPORT_TIMEOUT_S, tls_dir=runtime.reactor.tls_dir
            ) as node,
        ):
            node.ask(AddToHistory(batch))
            return


def unrepeated_call(core: Core) -> RepeatedCallError | None:
    """The error of a restarted job that has left out a call of a durable actor."""
    try:
        core.repetitions.check_job({} if core.checkpoints is None else core.checkpoints.reused())
    except RepeatedCallError as error:
        return error
    return None


def fail_program(error: Exception) -> None:
    """Raises an error. Python ignores that of an `atexit` function, so there the C library's exit gets status 1."""
    if not system.owns_interpreter or system.main_thread().is_alive():
        raise error
    import ctypes

    print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)
    library = ctypes.CDLL(None)
    library["__cxa_atexit"](library["_exit"], ctypes.c_void_p(1), None)
