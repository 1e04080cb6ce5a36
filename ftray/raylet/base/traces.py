"""Sends node and worker events to drivers that enabled tracing (`ftray.init(trace=True)`).

Role: shell, under the reactor's lock. Each line goes to the job's driver, on any node, or is dropped: tracing never
waits. It costs nothing without a traced job.
"""

from __future__ import annotations

from typing import Any

from ftray.base.ids import short_object
from ftray.base.wire.messages import TraceEvents
from ftray.base.wire.traces import event_line
from ftray.raylet.base.clients import Client, ClientLink

BACKLOG_BYTES_MAX = 16 << 20
OBJECTS_MAX = 100_000


class Traces:
    """The traced jobs, and their objects on this node."""

    def __init__(self, node_id: bytes) -> None:
        self._node_id = node_id
        self.jobs: dict[bytes, ClientLink] = {}
        """Traced jobs -> the links to their drivers."""
        self._objects: dict[bytes, bytes] = {}
        """Local objects of traced jobs -> the job, which the owner's free message does not name."""

    def begin(self, job_id: bytes, link: ClientLink) -> None:
        self.jobs[job_id] = link

    def end(self, job_id: bytes) -> None:
        """Stops tracing a job whose driver is gone."""
        if self.jobs.pop(job_id, None) is not None:
            self._objects = {x: job for x, job in self._objects.items() if job != job_id}

    def note(self, job_id: bytes, event: str, **facts: Any) -> None:
        """Sends a node event, if the job is traced."""
        if job_id in self.jobs:
            self._send(job_id, event_line(event, self._node_id, "node", facts))

    def holds(self, job_id: bytes, object_id: bytes) -> None:
        """Records the job of a present or arriving object."""
        if job_id in self.jobs and len(self._objects) < OBJECTS_MAX:
            self._objects[object_id] = job_id

    def freed(self, object_id: bytes) -> None:
        """Sends `object_freed` for a traced object."""
        job_id = self._objects.pop(object_id, None)
        if job_id is not None:
            self.note(job_id, "object_freed", object=short_object(object_id))

    def on_worker_events(self, client: Client, message: TraceEvents) -> None:
        if client.job_id in self.jobs:
            self._send(client.job_id, message.lines)

    def _send(self, job_id: bytes, lines: bytes) -> None:
        link = self.jobs[job_id]
        if len(link.out) < BACKLOG_BYTES_MAX:
            link.send(TraceEvents(lines))
