"""A worker's recent task events, for `ftray timeline` and the task stream.

Role: a ring buffer of tuples in each worker, appended to on every reply (0.1 us) and rendered only on request. A worker
that exits gracefully sends it to its raylet; a killed worker's is lost. Since a job's end kills its workers, the latest
waits and fetches also go with each report of usage.

Rejected: sending events as they happen (a message per task, for data that is rarely read).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from ftray.base import system
from ftray.worker.execution.state import Push

TASK = "task"
WAIT = "wait"
FETCH = "fetch"
FETCH_MIN_S = 0.001
"""Arguments that are loaded faster were on this node."""
UNSENT_MAX = 200
Pause = tuple[str, float, float, str, str]
"""Kind, start and end in Unix time, no name, and task id."""


class TaskEvents:
    """The last `capacity` events of this worker; 0 keeps none.

    A reply appends `(message, work_us, failed, ended, thread)` through `append`, with `ended` from `time.perf_counter`.
    A wait, or a fetch of arguments, has its kind and its task's id in place of the message.
    Names and wall-clock times are computed on request.
    """

    __slots__ = ("_name_of", "_ring", "_unsent", "append", "capacity", "fetching_since_s", "waiting_since_s")

    def __init__(self, capacity: int, name_of: Callable[[Push], str]) -> None:
        self.capacity = capacity
        self._ring: deque[tuple[Any, ...]] = deque(maxlen=capacity)
        self.append = self._ring.append
        self._unsent: deque[tuple[Any, ...]] = deque(maxlen=min(capacity, UNSENT_MAX))
        self._name_of = name_of
        self.waiting_since_s = self.fetching_since_s = 0.0
        """The `time.perf_counter` at the start of a wait or fetch that has not ended, or 0."""

    def record_wait(self, task_id: bytes, started_s: float) -> None:
        """Records a wait in `get` or `wait` since `started_s`, a `time.perf_counter` value."""
        self._record_pause(WAIT, task_id, started_s)

    def record_fetch(self, task_id: bytes, started_s: float) -> None:
        self.fetching_since_s = 0.0
        if system.perf_counter() - started_s >= FETCH_MIN_S:
            self._record_pause(FETCH, task_id, started_s)

    def _record_pause(self, kind: str, task_id: bytes, started_s: float) -> None:
        now = system.perf_counter()
        event = (kind, task_id), int((now - started_s) * 1e6), False, now, system.get_ident()
        self.append(event)
        self._unsent.append(event)

    def pauses(self, since_s: float) -> list[Pause]:
        """The waits and fetches after a Unix time, also unfinished ones."""
        now_s = system.wall_time()
        origin_s = now_s - system.perf_counter()
        unfinished = ("waiting", self.waiting_since_s), ("fetching", self.fetching_since_s)
        found = [(kind, origin_s + at, now_s, "", "") for kind, at in unfinished if at]
        ended = [x for x in list(self._ring) if isinstance(x[0], tuple) and origin_s + x[3] >= since_s]
        return found + [_pause(event, origin_s) for event in ended]

    def take_unsent(self) -> list[Pause]:
        """The waits and fetches that have ended since the last call; at most `UNSENT_MAX`."""
        origin_s = system.wall_time() - system.perf_counter()
        return [_pause(self._unsent.popleft(), origin_s) for _ in range(len(self._unsent))]

    def last_ended_s(self) -> float | None:
        """The `time.perf_counter` of the newest event; 0 before the first, and None if none are kept."""
        return self._ring[-1][3] if self._ring else 0.0 if self.capacity else None

    def ended_ids(self, limit: int) -> list[bytes]:
        """The tasks that have ended among the newest `limit` events."""
        return [event[0].task_id for event in list(self._ring)[-limit:] if not isinstance(event[0], tuple)]

    def rows(self, limit: int) -> list[dict[str, Any]]:
        """The newest `limit`, oldest first, with times in microseconds since the epoch."""
        newest = list(self._ring)[-limit:] if limit else []
        origin_s = system.wall_time() - system.perf_counter()
        rows = []
        for subject, work_us, failed, ended_s, thread in newest:
            if isinstance(subject, tuple):
                kind, task_id = subject
                name = kind
                attempt = 0
            else:
                kind = TASK
                task_id = subject.task_id
                attempt = subject.attempt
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


def _pause(event: tuple[Any, ...], origin_s: float) -> Pause:
    (kind, task_id), work_us, _, ended_s, _ = event
    return (
        "waiting" if kind == WAIT else "fetching",
        origin_s + ended_s - work_us / 1e6,
        origin_s + ended_s,
        "",
        task_id.hex(),
    )
