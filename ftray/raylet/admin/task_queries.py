"""Takes the reports of ended tasks, and answers the query `tasks` with these and its processes' undecoded answers.

Role: shell, under the reactor's lock.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ftray.raylet.admin.task_store import TaskStore
from ftray.raylet.admin.worker_queries import Reply, WorkerQueries
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.job_costs import JobCosts
from ftray.raylet.base.query_server import Query
from ftray.raylet.leasing.actors import Actors
from ftray.wire.messages import ReportTasks
from ftray.wire.router import Router, decode_payload
from ftray.wire.task_reports import TaskQuery, TaskReport, count_rows

REPLY_MS = 1_500.0
COLLECT_MS = 100.0
_decode_report = msgspec.msgpack.Decoder(TaskReport).decode


class TaskQueries:
    def __init__(
        self,
        router: Router[Client],
        clients: Clients,
        actors: Actors,
        queries: WorkerQueries,
        failed_max: int,
        costs: JobCosts,
    ) -> None:
        self._clients = clients
        self._actors = actors
        self._queries = queries
        self._costs = costs
        self.store = TaskStore(failed_max, clients.by_id)
        router.register_with_payload(ReportTasks, self._on_report)

    def _on_report(self, client: Client, message: ReportTasks, payload: bytes) -> None:
        report = decode_payload(_decode_report, message, payload)
        self.store.on_report(client.worker_id, report)
        self._costs.on_report(client.job_id, report)

    def on_tasks(self, query: Query) -> None:
        """With the argument `job_id`, the counts of ended tasks are that job's. Raises ValueError."""
        selected = TaskQuery.of(query.arguments)
        job_id = str(query.arguments.get("job_id", ""))
        clients = dict(self._clients.by_id)

        @query.later
        def reply(replies: list[Reply]) -> None:
            rows, total = self.store.select(selected)
            answered = {each.worker_id for each in replies if each.payload is not None}
            processes = [
                {
                    **each.describe(self._actors.in_worker(each.worker_id) is not None),
                    "job_id": clients[each.worker_id].job_id.hex(),
                    "answer": None if each.payload is None else msgspec.Raw(each.payload),
                }
                for each in replies
                if each.worker_id in self._clients.by_id or each.payload is not None
            ]
            counts = count_rows(self.store.counts(job_id, without=answered))
            answer = {"processes": processes, "rows": rows, "total": total, "counts": counts}
            query.reply_encoded(msgspec.json.encode(answer))

        self._queries.ask(clients.values(), "tasks", query.arguments, REPLY_MS, reply)

    def on_attempts(self, query: Query) -> None:
        """Raises ValueError."""
        query.reply_encoded(msgspec.json.encode(self.store.attempts(query.argument("task_id", str))))

    def collect(self, job_id: bytes, then: Callable[[bytes], None]) -> None:
        """Gets the last reports of the workers that have submitted tasks for a job, before `then` kills them."""
        owners = [x for x in self._clients.by_id.values() if x.job_id == job_id and x.class_names and not x.driver]

        def on_collected(replies: list[Reply]) -> None:
            self._costs.write(job_id)
            then(job_id)

        self._queries.ask(owners, "tasks", {}, COLLECT_MS, on_collected)
