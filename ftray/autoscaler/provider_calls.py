"""Calls the provider in threads, so that it can neither block nor crash its head.

Role: shell. A call that outlasts `TIMEOUT_S` is abandoned. It keeps its thread, so hung calls use at most
`THREADS_MAX`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio

from ftray.autoscaler.provider import ClusterAccess, Provider, ProviderError
from ftray.autoscaler.spec import ClusterSpec
from ftray.raylet.base.services import Services

log = logging.getLogger("ftray.autoscaler")

CreateProvider = Callable[[ClusterSpec, ClusterAccess], Provider]

TIMEOUT_S = 90.0
THREADS_MAX = 32


class ProviderCalls:
    """The first call creates the provider."""

    def __init__(self, services: Services, create: Callable[[], Provider]) -> None:
        self._services = services
        self._create = create
        self._provider: Provider | None = None
        self._threads = trio.CapacityLimiter(THREADS_MAX)

    def start[T](self, call: Callable[[Provider], T], done: Callable[[T | ProviderError], None]) -> None:
        """`done` runs under the reactor's lock."""
        self._services.start(self._run, call, done)

    async def _run[T](self, call: Callable[[Provider], T], done: Callable[[T | ProviderError], None]) -> None:
        outcome: T | ProviderError = ProviderError(f"the provider did not answer within {TIMEOUT_S:g} s")
        with trio.move_on_after(TIMEOUT_S):
            try:
                outcome = await trio.to_thread.run_sync(
                    self._call, call, abandon_on_cancel=True, limiter=self._threads, thread_name="ftray-provider"
                )
            except ProviderError as error:
                outcome = error
            except (Exception, SystemExit) as error:
                log.warning("the provider raised an unexpected error", exc_info=True)
                outcome = ProviderError(f"the provider raised {type(error).__name__}: {error}")
        with self._services.locked():
            done(outcome)

    def _call[T](self, call: Callable[[Provider], T]) -> T:
        if self._provider is None:
            self._provider = self._create()
        return call(self._provider)
