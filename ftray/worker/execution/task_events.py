"""A worker's recent task events, for `ftray timeline`.

Role: a ring buffer of tuples in each worker, appended to on every reply (0.1 us) and rendered only on request. A worker
that exits gracefully sends it to its raylet; a killed worker's is lost.

Rejected: sending events as they happen (a message per task, for data that is rarely read).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from ftray import system
from ftray.worker.execution.state import Push

TASK, WAIT = "task", "wait"


class TaskEvents:
    """The last `capacity` events of this worker; 0 keeps none.

    A reply appends `(message, work_us, failed, ended, thread)` through `append`, with `ended` from `time.perf_counter`.
    Names and wall-clock times are computed on request.
    """

    __slots__ = ("_name_of", "_ring", "append", "capacity")

    def __init__(self, capacity: int, name_of: Callable[[Push], str]) -> None:
        self.capacity = capacity
        self._ring: deque[tuple[Any, ...]] = deque(maxlen=capacity)
        self.append = self._ring.append
        self._name_of = name_of

    def record_wait(self, task_id: bytes, started_s: float) -> None:
        """Records a wait in `get` or `wait` since `started_s`, a `time.perf_counter` value."""
        now = system.perf_counter()
        self.append((task_id, int((now - started_s) * 1e6), False, now, system.get_ident()))

    def last_ended_s(self) -> float | None:
        """The `time.perf_counter` of the newest event; 0 before the first, and None if none are kept."""
        return self._ring[-1][3] if self._ring else 0.0 if self.capacity else None

    def rows(self, limit: int) -> list[dict[str, Any]]:
        """The newest `limit`, oldest first, with times in microseconds since the epoch."""
        newest = list(self._ring)[-limit:] if limit else []
        origin_s = system.wall_time() - system.perf_counter()
        rows = []
        for subject, work_us, failed, ended_s, thread in newest:
            if isinstance(subject, bytes):
                kind, name, task_id, attempt = WAIT, WAIT, subject, 0
            else:
                kind, task_id, attempt = TASK, subject.task_id, subject.attempt
                name = self._name_of(subject)
            rows.append(
                {
                    "kind": kind,
                    "name": name,
                    "task_id": task_id.hex(),
                    "attempt": attempt,
                    "start_us": int((origin_s + ended_s) * 1e6) - work_us,
                    "duration_us": work_us,
                    "failed": failed,
                    "thread": thread,
                }
            )
        return rows
