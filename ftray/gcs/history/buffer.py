"""Collects events until they are written, in bounded memory, and limits the rate of writes.

Role: pure. Past its limits a buffer only counts what it drops.
"""

from __future__ import annotations

from collections.abc import Hashable

from msgspec.structs import replace

from ftray.gcs.history.events import COUNTED, EXAMPLES_MAX, LOST, Event
from ftray.gcs.history.storage import PROCESSES, VERSION, Batch, stream_of

EVENTS_MAX = 200
"""The most events that are buffered for each stream. Nodes and jobs get four times as many. So do outcomes, without
which an incident would stay open."""


class Buffer:
    """The unwritten batches of one process, by stream."""

    def __init__(self) -> None:
        self._events: dict[bytes, dict[Hashable, Event]] = {}
        self._dropped: dict[bytes, Event] = {}

    def __bool__(self) -> bool:
        return bool(self._events)

    def add(self, event: Event) -> None:
        stream = stream_of(event)
        events = self._events.setdefault(stream, {})
        counted = COUNTED.get(event.kind)
        key = len(events) if counted is None else (event.kind, event.fault, event.worker_id, event.job_id)
        favoured = stream != PROCESSES or (counted is not None and counted.effect != LOST)
        if key in events:
            events[key] = merged(events[key], event)
        elif len(events) < (4 * EVENTS_MAX if favoured else EVENTS_MAX):
            events[key] = event
        else:
            dropped = Event(event.time_s, "events_dropped")
            self._dropped[stream] = merged(self._dropped[stream], dropped) if stream in self._dropped else dropped

    def add_batch(self, batch: Batch) -> None:
        for event in batch.events:
            self.add(event)

    def take(self) -> dict[bytes, Batch]:
        """Empties the buffer."""
        batches = {stream: Batch(VERSION, events=list(events.values())) for stream, events in self._events.items()}
        for stream, dropped in self._dropped.items():
            batches[stream].events.append(dropped)
        self._events = {}
        self._dropped = {}
        return batches


def merged(first: Event, second: Event) -> Event:
    return replace(
        first,
        count=first.count + second.count,
        until_s=max(first.until_s, second.time_s, second.until_s),
        examples=(first.examples + second.examples)[:EXAMPLES_MAX],
    )


class WriteRate:
    """A token bucket: `burst` writes at once, and then one in each `period_ms`."""

    def __init__(self, burst: int, period_ms: float) -> None:
        self._period_ms = period_ms
        self._credit_ms = (burst - 1) * period_ms
        self._paid_until_ms = float("-inf")

    def reserve(self, now_ms: float) -> float:
        """Takes a token, and returns the time to wait for it."""
        start_ms = max(self._paid_until_ms, now_ms)
        self._paid_until_ms = start_ms + self._period_ms
        return max(0.0, start_ms - self._credit_ms - now_ms)
