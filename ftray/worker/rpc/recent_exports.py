"""The functions that this process has exported most recently, for workers whose GCS does not answer.

Role: pure.
"""

from __future__ import annotations

QUESTION = "function"
"""The query that a worker sends its task's submitter. The argument `id` is the function's id in hex."""
BYTES_MAX = 16 << 20


class RecentExports:
    """Keeps the newest export, and older ones while all together fit into `bytes_max`."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self._data: dict[bytes, bytes] = {}
        self._free_bytes = bytes_max

    def add(self, function_id: bytes, data: bytes) -> None:
        """Remembers a serialized function, and evicts the oldest ones if necessary."""
        self._free_bytes += len(self._data.pop(function_id, b"")) - len(data)
        while self._free_bytes < 0 and self._data:
            self._free_bytes += len(self._data.pop(next(iter(self._data))))
        self._data[function_id] = data

    def get(self, function_id: bytes) -> bytes | None:
        """The serialized function, unless it is unknown or was evicted."""
        return self._data.get(function_id)
