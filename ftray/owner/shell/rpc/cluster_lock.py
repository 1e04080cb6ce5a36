"""A lock that the processes of a cluster share, as a key in the GCS.

Role: shell, under the runtime's lock. The holder keeps changing the value. A waiter deletes a value that no longer
changes, since its holder may be dead. So the exclusion does not hold against a stalled holder, and must not guard data.
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.gcs.state.commands import KvDelete, KvPut
from ftray.gcs.state.namespaces import LOCKS
from ftray.gcs.state.tables import Result
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.runtime.state import Runtime

POLL_MS = 250.0
RENEW_MS = 2_000.0
STALE_MS = 10_000.0


class ClusterLock:
    """One use of a lock. `holder` identifies that use."""

    def __init__(
        self, runtime: Runtime, gcs: GcsAccess, key: bytes, holder: bytes, on_acquired: Callable[[], None]
    ) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._key = key
        self._holder = holder
        self._on_acquired = on_acquired
        self._is_wanted = True
        self._is_held = False
        self._renewals = 0
        self._seen = b""
        self._seen_since_ms = 0.0

    def acquire(self) -> None:
        if self._is_wanted and not self._runtime.closed:
            self._gcs.read_kv(LOCKS, self._key, self._on_read)
            self._runtime.flush()

    def release(self) -> None:
        """Releases the lock, or ends the wait for it."""
        self._is_wanted = False
        if self._is_held:
            self._is_held = False
            self._delete()

    def _on_read(self, value: bytes | None) -> None:
        reactor = self._runtime.reactor
        if value is None:
            self._gcs.command(KvPut(LOCKS, self._key, self._holder, overwrite=False), self._on_put)
        else:
            if value != self._seen:
                self._seen = value
                self._seen_since_ms = reactor.now_ms()
            elif reactor.now_ms() - self._seen_since_ms > STALE_MS:
                self._delete()
            reactor.call_later(POLL_MS, self.acquire)
        self._runtime.flush()

    def _on_put(self, result: Result | None) -> None:
        if result is None or not result.ok:
            self._runtime.reactor.call_later(POLL_MS, self.acquire)
        elif self._is_wanted:
            self._is_held = True
            self._runtime.reactor.call_later(RENEW_MS, self._renew)
            self._on_acquired()
        else:
            self._delete()
        self._runtime.flush()

    def _renew(self) -> None:
        if self._is_held and not self._runtime.closed:
            self._renewals += 1
            value = b"%s/%d" % (self._holder, self._renewals)
            self._gcs.command(KvPut(LOCKS, self._key, value), lambda result: None)
            self._runtime.reactor.call_later(RENEW_MS, self._renew)
            self._runtime.flush()

    def _delete(self) -> None:
        self._gcs.command(KvDelete(LOCKS, self._key), lambda result: None)
