"""A node's reactor and service tasks in a thread, for tests that wait with blocking calls."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from typing import Any

import trio

from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.services import Services


class ServiceThread:
    """Runs `services` until `close`, which also closes the reactor."""

    def __init__(self, reactor: Reactor) -> None:
        self.reactor = reactor
        self.services = Services(reactor)
        self._closing = trio.Event()
        tokens: queue.SimpleQueue[trio.lowlevel.TrioToken] = queue.SimpleQueue()

        async def main() -> None:
            async with self.services.running():
                tokens.put(trio.lowlevel.current_trio_token())
                await self._closing.wait()

        self._thread = threading.Thread(target=trio.run, args=(main,), daemon=True)
        self._thread.start()
        self._token = tokens.get(timeout=20)

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Calls a function as a message handler would."""

        def locked() -> Any:
            with self.services.locked():
                return function(*args)

        return trio.from_thread.run_sync(locked, trio_token=self._token)

    def proxy(self, component: Any) -> Any:
        """The component, with its methods called through `call`."""
        return _Proxy(self, component)

    def close(self) -> None:
        if self._thread.is_alive():
            self.call(self._closing.set)
            self._thread.join(20)
            assert not self._thread.is_alive()
            self.reactor.close()
        assert not self.reactor.handler_errors


class _Proxy:
    def __init__(self, thread: ServiceThread, component: Any) -> None:
        self.thread = thread
        self.component = component

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.component, name)
        return (lambda *args: self.thread.call(value, *args)) if callable(value) else value
