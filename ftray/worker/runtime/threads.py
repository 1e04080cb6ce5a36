"""Retries starting a thread that calls depend on, until the system allows it.

Role: shell. Rejected: failing the call (it is not at fault, and would succeed a moment later).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

AGAIN_MS = 100.0


def until_started(core: Core, start: Callable[[], object]) -> None:
    """Calls `start`, which starts a thread if one is still needed. On RuntimeError, keeps retrying from the session's
    loop. Not under the core's lock."""

    def again() -> None:
        try:
            start()
        except RuntimeError:
            core.runtime.reactor.call_later(AGAIN_MS, again)

    try:
        start()
    except RuntimeError as error:
        log.warning("calls wait: %s", error)
        with core.runtime.lock:
            core.runtime.reactor.call_later(AGAIN_MS, again)
