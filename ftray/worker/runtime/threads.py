"""Retries starting a thread that calls depend on, until the system allows it.

Role: shell. Rejected: failing the call (it is not at fault, and would succeed a moment later).
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from ftray.worker.runtime.state import Runtime

log = logging.getLogger("ftray.worker")

RETRY_MS = 100.0


def until_started(runtime: Runtime, start: Callable[[], object]) -> None:
    """Calls `start`, which starts a thread if one is still needed. On RuntimeError, keeps retrying from the session's
    loop. Not under the runtime's lock."""

    def retry() -> None:
        try:
            start()
        except RuntimeError:
            runtime.reactor.call_later(RETRY_MS, retry)

    try:
        start()
    except RuntimeError as error:
        log.warning("calls are delayed until a thread can be started: %s", error)
        with runtime.lock:
            runtime.reactor.call_later(RETRY_MS, retry)
