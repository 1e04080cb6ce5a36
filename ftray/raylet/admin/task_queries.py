"""Takes the reports of ended tasks, and answers the query `tasks` with these and its processes' undecoded answers.

Role: shell, under the reactor's lock.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, cast

import msgspec

from ftray.base import system
from ftray.base.wire.filters import LIMIT_MAX
from ftray.base.wire.messages import ReportTasks
from ftray.base.wire.process_queries import ListOwnedTasks
from ftray.base.wire.router import Router, decode_payload
from ftray.base.wire.task_reports import ProcessTasks, TaskReport, count_rows
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.admin.task_store import TaskStore
from ftray.raylet.base.clients import Client
from ftray.raylet.base.job_costs import JobCosts
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.worker_queries import Reply

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import ListAttempts, ListTasks, OwnerTasks

REPLY_MS = 1_500.0
COLLECT_MS = 100.0
STOP_MS = 600.0
"""How long a driver may take to list its tasks before its job is stopped. Whoever stops it waits a second."""
_decode_report = msgspec.msgpack.Decoder(TaskReport).decode


class TaskQueries:
    def __init__(self, node: NodeParts, router: Router[Client], costs: JobCosts) -> None:
        self._node = node
        self._costs = costs
        self.store = TaskStore(lambda: node.reactor.config.task_events_max)
        router.register_with_payload(ReportTasks, self._on_report)

    def _on_report(self, client: Client, message: ReportTasks, payload: bytes) -> None:
        report = decode_payload(_decode_report, message, payload)
        if client.job_id:
            self.store.on_report(client.job_id.hex(), client.worker_id, report, system.wall_time())
        self._costs.on_report(client.job_id, report)

    def on_client_gone(self, client: Client) -> None:
        self.store.on_owner_gone(client.job_id.hex(), client.worker_id, system.wall_time())

    def on_tasks(self, query: Query[ListTasks]) -> None:
        from ftray.base.wire.node_queries import NodeTasks

        asked = query.arguments
        connected = self._node.clients.by_id

        @query.later
        def reply(replies: list[Reply[ProcessTasks]]) -> None:
            now_s = system.wall_time()
            rows, total = self.store.rows(asked.job_ids).select(asked)
            replies = [each for each in replies if each.worker_id in connected]  # The store has all of the others.
            answered = {each.worker_id for each in replies if each.payload is not None}
            processes = [self._owner_tasks(each, connected[each.worker_id]) for each in replies]
            counts = [] if asked.limit else count_rows(self.store.counts(asked.job_ids, without=answered))
            paces = {} if asked.limit else self.store.paces(asked.job_ids, now_s)
            query.reply(NodeTasks(processes, rows, total, counts, paces, now_s))

        selection = ListOwnedTasks(asked.filters, asked.limit, asked.prefix, asked.search, asked.searches_text)
        self._node.queries.ask(connected.values(), selection, REPLY_MS, reply)

    def _owner_tasks(self, reply: Reply[ProcessTasks], client: Client) -> OwnerTasks:
        from ftray.base.wire.node_queries import OwnerTasks

        # The answer may be large, so it is copied into the node's own without being decoded.
        answer = None if reply.payload is None else cast(ProcessTasks, msgspec.Raw(reply.payload))
        is_actor = self._node.actors.in_worker(reply.worker_id) is not None
        return OwnerTasks(**reply.describe(is_actor), job_id=client.job_id.hex(), answer=answer)

    def on_attempts(self, query: Query[ListAttempts]) -> None:
        query.reply(self.store.rows().attempts_of(query.arguments.task_id))

    def collect(self, job_id: bytes, then: Callable[[bytes], None]) -> None:
        """Gets the last reports of the workers that have submitted tasks for a job, before `then` kills them."""
        owners = [x for x in self._node.clients.by_id.values() if x.job_id == job_id and x.class_names and not x.driver]

        def on_collected(replies: list[Reply[ProcessTasks]]) -> None:
            self._costs.write(job_id)
            then(job_id)

        self._node.queries.ask(owners, ListOwnedTasks(), COLLECT_MS, on_collected)

    def before_stop(self, job_ids: Container[bytes], then: Callable[[], None]) -> None:
        """Notes the unfinished tasks of these jobs' drivers, since SIGTERM ends them without a last report.

        Each answer is noted as it arrives, so that the driver's next report corrects it."""
        drivers = [x for x in self._node.clients.by_id.values() if x.job_id in job_ids and x.driver]
        waiting = {each.worker_id for each in drivers}
        query = ListOwnedTasks(limit=min(self._node.reactor.config.task_events_max, LIMIT_MAX))

        def on_reply(replies: list[Reply[ProcessTasks]]) -> None:
            (reply,) = replies
            with contextlib.suppress(ValueError, OverflowError):
                if (answer := reply.answer) is not None:
                    self.store.on_owner_ending(reply.worker_id, answer.sent + answer.rows, system.wall_time())
            waiting.remove(reply.worker_id)
            if not waiting:
                then()

        for driver in drivers:
            self._node.queries.ask([driver], query, STOP_MS, on_reply)
        if not drivers:
            then()
