"""Starts the threads that calls depend on: retries until the system allows it, and reports their internal errors.

Role: shell. Rejected: failing the call (it is not at fault, and would succeed a moment later).
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from ftray.base import system
from ftray.base.wire.threads import start_thread
from ftray.owner.shell.runtime.state import Runtime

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


def start_runtime_thread(runtime: Runtime, name: str, target: Callable[..., object], *args: object) -> system.Thread:
    """Starts a thread whose exception is an internal error, since others wait for its work. Raises NoThreadError."""

    def run() -> None:
        try:
            target(*args)
        except Exception as error:
            runtime.reactor.internal_error(f"the thread {name!r}", error)

    return start_thread(name, run)
