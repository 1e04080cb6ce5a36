"""The runtime of a client, which has timers and references but no links and no objects of its own.

Role: shell. The client has its proxy's identity, so the references that it pickles name their true owner. Each entry of
its table stands for one local reference in the proxy, where all other counting happens.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftray.base.config import Config
from ftray.base.wire.busy_poll import BusyPoller
from ftray.base.wire.reactor import Reactor
from ftray.exceptions import ClientDisconnectedError
from ftray.operations.client.program import operations
from ftray.operations.client.program.connection import ProxyConnection
from ftray.operations.client.transport.dialling import Dialler
from ftray.owner.references.table import Entry, Forgot, ReferenceTable
from ftray.owner.shell.runtime.current_directory import current_directory
from ftray.owner.shell.runtime.state import Runtime, Shell


class _Timers(Reactor):
    """A reactor without descriptors. `on_abandoned` closes the connection's in a forked child."""

    on_abandoned: Callable[[], None]

    def abandon(self) -> None:
        self.closed = True
        self.on_abandoned()

    def close(self) -> None:
        self._timers.clear()
        self.closed = True
        while self.followers:
            self.wake_follower()


class _ClientTable(ReferenceTable):
    """All entries count as borrowed, so a wait for one requests it. `Forgot` is the only effect."""

    def __init__(self, runtime: ClientRuntime) -> None:
        super().__init__(b"")
        self._runtime = runtime

    def add_owned(self, object_id: bytes) -> Entry:
        """Counts a reference to an object that the proxy owns, or is about to."""
        entry = self.entries.get(object_id)
        if entry is None:
            entry = self.entries[object_id] = Entry(self._runtime.worker_id, self._runtime.endpoint)
        entry.local += 1
        return entry

    def release(self, object_id: bytes, entry: Entry) -> None:
        if not entry.local and not entry.pinned:
            del self.entries[object_id]
            self.effects.append(Forgot(object_id, entry))

    def pin_forever(self, object_id: bytes, for_code: bool = False) -> bool:
        entry = self.entries.get(object_id)
        if entry is not None:
            entry.pinned = True
            self._runtime.tell(operations.pin, object_id, for_code)
        return entry is not None


class ClientRuntime(Runtime):
    shell: Any
    """The `ClientCore`. As an argument of an operation, it stands for the proxy's core."""

    def __init__(self, core: Shell, dialler: Dialler, on_end: Callable[[Exception], None]) -> None:
        super().__init__(core, Config(), b"", b"", is_driver=True, table=_ClientTable(self))
        self.reactor = timers = _Timers(self.config, b"", b"", self.lock, "client", opened=False)
        self.directory.home = current_directory()
        self.proxy = ProxyConnection(self, dialler, on_end)
        timers.busy_poller = BusyPoller(lambda timeout_s, most: [])
        timers.on_abandoned = self.proxy.channel.close

    def tell(self, operation: Callable[..., object], *arguments: object) -> None:
        """Has the proxy run one of `operations` with its core, in order."""
        self.proxy.tell(operation, self.shell, *arguments)

    def check_open(self) -> None:
        if self.closed:
            raise ClientDisconnectedError(self.close_reason)
