"""The functions and actor classes that a worker has loaded.

Role: shell, in workers.
"""

from __future__ import annotations

from typing import Any

from ftray.wire.messages import PeerHello, PushTask
from ftray.worker.execution.state import Push
from ftray.worker.rpc.function_table import FunctionTable


class FunctionCache:
    def __init__(self, table: FunctionTable) -> None:
        self._table = table
        self.loaded: dict[bytes, Any] = {}

    def load(self, function_id: bytes, submitter: PeerHello | None = None) -> Any:
        """An exported function or class, fetched once. Unpickling runs user code, and may raise."""
        function = self.loaded.get(function_id)
        if function is None:
            function = self.loaded[function_id] = self._table.fetch(function_id, submitter)
        return function

    def task_name(self, message: Push) -> str:
        """The name of a task or call, for the CLI and traces."""
        if message.name:
            return message.name
        if not isinstance(message, PushTask):
            return message.method
        return getattr(self.loaded.get(message.function_id), "__qualname__", None) or message.function_id.hex()[:12]
