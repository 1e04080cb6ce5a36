"""Keeps the exits of this node's processes and the task events that they left, and answers the query `task_stream`.

Role: shell, under the reactor's lock. The stream is merged in a thread, since it may have tens of thousands of spans.
"""

from __future__ import annotations

import json
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from ftray.base import system
from ftray.base.wire.messages import ReportTimeline
from ftray.base.wire.process_queries import ListSpans
from ftray.base.wire.router import Router, decode_payload
from ftray.base.wire.task_records import Rows
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.admin.task_store import TaskStore
from ftray.raylet.base.clients import Client
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.worker_queries import BUSY, Reply

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import GetTaskStream
    from ftray.base.wire.query_answers import EndedWorkers, Spans
    from ftray.base.wire.task_stream import NodeStream, Stream

EVENTS_MAX = 100_000
EXITS_MAX = 10_000
PAUSES_MAX = 10_000
WORKER_PAUSES_MAX = 1_000
REPLY_MS = 400.0
_PAUSES = {"wait": "waiting", "fetch": "fetching"}
_Span = tuple[str, float, float, str, str]
"""A span as a worker reports it: kind, start, end, name and task id."""
_decode_events = msgspec.json.Decoder(list[dict[str, Any]]).decode


class Timeline:
    def __init__(self, node: NodeParts, router: Router[Client], tasks: TaskStore) -> None:
        self._node = node
        self._tasks = tasks
        self._merging = trio.StrictFIFOLock()
        self._pauses: deque[tuple[bytes, int, _Span]] = deque(maxlen=PAUSES_MAX)
        """The waits and fetches of workers that are gone, with their job and process."""
        self._reported: dict[Client, deque[_Span]] = {}
        """The latest of each live worker. They count once it is killed; until then it answers for itself."""
        self._events: deque[bytes] = deque(maxlen=EVENTS_MAX)
        """The task events of ended workers, as JSON, since dicts take far more memory."""
        self._exits: deque[dict[str, Any]] = deque(maxlen=EXITS_MAX)
        router.register_with_payload(ReportTimeline, self._on_report)

    def on_pauses(self, client: Client, pauses: list[_Span]) -> None:
        if pauses:
            self._reported.setdefault(client, deque(maxlen=WORKER_PAUSES_MAX)).extend(pauses)

    def _on_report(self, client: Client, message: ReportTimeline, payload: bytes) -> None:
        self._reported.pop(client, None)  # The events have them all.
        for row in decode_payload(_decode_events, message, payload):
            self._events.append(msgspec.json.encode({**row, "pid": client.pid}))
            match row:
                case {"kind": "wait" | "fetch" as kind, "start_us": int(start), "duration_us": int(took)}:
                    span = _PAUSES[kind], start / 1e6, (start + took) / 1e6, "", str(row.get("task_id", ""))
                    self._pauses.append((client.job_id, client.pid, span))

    def on_client_gone(self, client: Client, activity: str) -> None:
        self._pauses.extend((client.job_id, client.pid, span) for span in self._reported.pop(client, ()))
        self._exits.append({"time_us": int(system.wall_time() * 1e6), "pid": client.pid, "what": activity})

    def describe(self) -> EndedWorkers:
        left = list(map(json.loads, self._events))
        now_us = int(system.wall_time() * 1e6)
        return {"left": left, "ended": list(self._exits), "now_us": now_us, "node_pid": system.getpid()}

    def on_stream(self, query: Query[GetTaskStream]) -> None:
        from ftray.base.wire.task_stream import Stream  # Few nodes need it.

        stream = Stream(*query.arguments.times(system.wall_time()), query.arguments.redone)
        job_ids = query.arguments.job_ids

        def is_wanted(job_id: bytes) -> bool:
            return job_id.hex() in job_ids if job_ids else bool(job_id)

        @query.later
        def on_replies(replies: list[Reply[Spans]]) -> None:
            pauses = [(pid, span) for job_id, pid, span in self._pauses if is_wanted(job_id)]
            work = partial(self._stream, stream, replies, pauses, self._tasks.rows(job_ids))
            query.reply_from_thread(self._node.services, self._merging, work)

        workers = [each for each in self._node.clients.by_id.values() if not each.driver and is_wanted(each.job_id)]
        self._node.queries.ask(workers, ListSpans(stream.since_s), REPLY_MS, on_replies)

    def _stream(
        self, stream: Stream, replies: list[Reply[Spans]], pauses: list[tuple[int, _Span]], rows: Rows
    ) -> NodeStream:
        from ftray.base.wire.task_stream import NodeStream

        stream.add_rows(rows)
        for reply in replies:
            if (answer := reply.answer) is not None:
                pauses += [(reply.pid, span) for span in answer.get("spans", ())]
        for pid, (kind, start_s, end_s, name, task_id) in pauses:
            stream.add((self._node.info.node_id.hex(), pid, kind), start_s, end_s, name, task_id)
        silent = [f"worker {each.pid}: {each.error}" for each in replies if each.error == BUSY]
        return NodeStream(stream.merge(), silent)
