"""Keeps the program's logging handlers and filters from breaking the runtime.

Role: shell. The runtime logs in the middle of its updates, under its lock. A handler that raises there would leave a
table half updated, and one that calls ftray or waits for the network would fail, deadlock or stall the process. So
their exceptions are printed instead of raised, and only handlers that write to a stream run under the lock. If there
are others, the record is delivered in a callback thread.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Iterator
from functools import partial

from ftray.owner.shell.runtime.state import current

LOGGERS = ("ftray.worker", "ftray.wire", "ftray.gcs", "ftray.durable", "ftray.checkpoints", "ftray.durable.replication")
"""The loggers that are used under the runtime's lock."""


def install() -> None:
    """Idempotent. Harmless without a session, so only the simulator undoes it."""
    for logger in map(logging.getLogger, LOGGERS):
        logger.handle = partial(_handle, logger)  # type: ignore[method-assign]


def uninstall() -> None:
    for logger in map(logging.getLogger, LOGGERS):
        vars(logger).pop("handle", None)


def _handle(logger: logging.Logger, record: logging.LogRecord) -> None:
    runtime = current.runtime
    locked = runtime is not None and runtime.lock._is_owned()  # type: ignore[attr-defined]
    if runtime is None or not locked or runtime.closed or all(_are_streams(logger)):
        _deliver(logger, record)
        return
    # the arguments may change
    record.msg = record.getMessage()
    record.args = None
    runtime.shell.defer(partial(_deliver, logger, record))


def _are_streams(logger: logging.Logger | None) -> Iterator[bool]:
    while logger is not None:
        for handler in logger.handlers:
            yield isinstance(handler, logging.StreamHandler | logging.NullHandler)
        logger = logger.parent if logger.propagate else None


def _deliver(logger: logging.Logger, record: logging.LogRecord) -> None:
    try:
        type(logger).handle(logger, record)
    except Exception as error:
        with contextlib.suppress(Exception):
            print(f"ftray: {record.getMessage()}\n(a logging handler or filter raised {error!r})", file=sys.stderr)
