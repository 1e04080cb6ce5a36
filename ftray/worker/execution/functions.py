"""The functions and actor classes that a worker has loaded.

Role: shell, in workers. After loading `CHECK_BYTES`, a worker asks the GCS which of them its job still has, and unloads
the others. It asks a few more times, because the newest may be dropped soon.

Rejected: unloading the least recently used (a function in use would lose what it has cached in its globals); a watch
for each function (a message for each load, in every program).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any

from ftray.base.backoff import Backoff
from ftray.base.wire.messages import PeerHello, PushTask
from ftray.owner.shell.rpc.function_table import FunctionTable
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.execution.state import Push
from ftray.worker.execution.variables import Variables, loading_piece

CHECK_BYTES = 8 << 20
RECHECK_MS = Backoff(500.0, 30_000.0)
RECHECKS_MAX = 8


class FunctionCache:
    def __init__(self, runtime: Runtime, table: FunctionTable, callbacks: Callbacks) -> None:
        self._runtime = runtime
        self._table = table
        self._callbacks = callbacks
        self.loaded: dict[bytes, Any] = {}
        self.variables: dict[bytes, Variables] = {}
        """For the loaded functions that have any."""
        self._sizes: dict[bytes, int] = {}
        self._new_bytes = 0
        self._round = 0
        """Rises with each `CHECK_BYTES`, which ends the earlier rechecks."""
        self._names: OrderedDict[bytes, str | None] = OrderedDict()
        """The names of unloaded functions, for the timeline."""

    def load(
        self, function_id: bytes, submitter: PeerHello | None = None, inspect: Callable[[bytes], None] | None = None
    ) -> Any:
        """An exported function or class, fetched once. Unpickling runs user code, and may raise."""
        function = self.loaded.get(function_id)
        if function is None:
            with loading_piece() as piece:
                function, size_bytes = self._table.fetch_sized(function_id, submitter, inspect)
            if piece.holders or (piece.classes and self._runtime.config.follow_redefinitions):
                self.variables[function_id] = Variables(piece, partial(self._table.versions.on_loaded, function))
            self.loaded[function_id] = function
            self._sizes[function_id] = size_bytes
            self._new_bytes += size_bytes
            if self._new_bytes >= CHECK_BYTES:
                with self._runtime.lock:
                    self._new_bytes = 0
                    self._round = self._round + 1
                    self._check(self._round, 0, function_id)
        return function

    def clear(self) -> None:
        self.loaded.clear()
        self.variables.clear()

    def _check(self, number: int, rechecks: int, newest: bytes = b"") -> None:
        def on_listed(exported: set[bytes]) -> None:
            exported.add(newest)  # It may have come from its submitter, ahead of its export.
            if dropped := [x for x in known if x not in exported]:
                self._callbacks.submit(partial(self._unload, dropped))
            if rechecks < RECHECKS_MAX and sum(size for x, size in known.items() if x in exported) >= CHECK_BYTES:
                self._runtime.reactor.call_later(RECHECK_MS.pause(rechecks), partial(self._check, number, rechecks + 1))

        if number == self._round:
            known = self._sizes.copy()
            self._table.list_exported(on_listed)
            self._runtime.reactor.flush_dirty()

    def _unload(self, function_ids: list[bytes]) -> None:
        """Drops these functions. Call it without the lock, since it may run finalisers."""
        for function_id in function_ids:
            if self._sizes.pop(function_id, None) is not None:
                self.variables.pop(function_id, None)
                self._names[function_id] = getattr(self.loaded.pop(function_id, None), "__name__", None)
        while len(self._names) > self._runtime.config.task_events_max:
            self._names.popitem(last=False)

    def task_name(self, message: Push) -> str:
        """The name of a task or call, for the CLI and traces."""
        if message.name:
            return message.name
        if not isinstance(message, PushTask):
            return message.method
        return self.function_name(message.function_id)

    def function_name(self, function_id: bytes) -> str:
        name = getattr(self.loaded.get(function_id), "__name__", None) or self._names.get(function_id)
        return name or function_id.hex()[:12]
