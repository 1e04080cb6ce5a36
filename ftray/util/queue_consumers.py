"""The part of a queue's actor that learns of the end of its consumers, and reports the items that it sets aside.

Role: shell around `features/consumers.py`. It is no part of a durable queue's state.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from ftray.features.current_core import get_core
from ftray.util.queue_contents import Consumer, Failure

log = logging.getLogger("ftray.util")


class ConsumerWatch:
    """Calls `on_end(consumer, reason)` under the runtime's lock when a consumer has ended. If a `take` of that consumer
    runs later, it calls it again."""

    def __init__(self, on_end: Callable[[Consumer, str], object]) -> None:
        self._on_end = on_end
        self._watched: set[Consumer] = set()

    def add(self, consumer: Consumer) -> None:
        if consumer in self._watched:
            return
        self._watched.add(consumer)
        core = get_core()
        if consumer[0] != core.runtime.worker_id:  # Local mode has only one process.
            core.consumers.watch(*consumer, partial(self._on_ended, consumer))

    def _on_ended(self, consumer: Consumer, why: str) -> None:
        self._watched.discard(consumer)
        self._on_end(consumer, f"its consumer has died: {why}")


def this_consumer() -> Consumer:
    """The process that holds the items of this program. That of a client is its proxy."""
    runtime = get_core().runtime
    return runtime.worker_id, runtime.endpoint


def report(failures: list[Failure]) -> None:
    if failures:
        _, attempts, reason = failures[-1]
        log.warning(
            "a queue has set aside %s after %d attempts (max_attempts); `failed_items()` has them. The last attempt "
            "failed with: %s",
            "an item" if len(failures) == 1 else f"{len(failures)} items",
            attempts,
            reason.strip().rpartition("\n")[2],
        )
