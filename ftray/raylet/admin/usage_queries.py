"""Records the CPU and memory of this node's processes, tasks and functions, and answers the query `process_usage`.

Role: shell around `usage_ledger.py`. A query runs in a service task that yields after each process. A CPU rate needs
two readings: the previous query's serves if it is recent, and otherwise the query waits for a second one.

Rule: a worker's figures include its subprocesses. A driver's do not, since its node may be one of them.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import trio

from ftray.base import system
from ftray.base.wire.messages import ReportUsage
from ftray.base.wire.process_queries import ReportTaskUsage
from ftray.gcs.state.submissions import NAMESPACE as SUBMISSIONS
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.admin.usage_ledger import UsageLedger, Used
from ftray.raylet.base.clients import Client
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.worker_queries import Reply
from ftray.raylet.memory.usage import cpu_seconds, process_bytes

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import GetProcessUsage
    from ftray.base.wire.query_answers import LoneTask, ProcessUsage

REPLY_MS = 300.0
CPU_SAMPLE_S = 0.5
"""The least time between two samples of a leased worker's CPU time."""
WINDOW_MIN_S, WINDOW_MAX_S = 0.25, 12.0
"""The span of a CPU rate. The kernel counts in ticks of 10 ms, and the dashboard polls at least every 10 s."""


class _Rate(NamedTuple):
    at_s: float
    cpu_s: float
    percent: float | None


class UsageQueries:
    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._ledger = UsageLedger()
        self._rates: dict[Client, _Rate] = {}

    def on_usage_report(self, client: Client, message: ReportUsage) -> None:
        self._ledger.on_report(client.pid, client.job_id, message)

    def on_measured(self, pid: int, size_bytes: int) -> None:
        """Records the memory monitor's reading of a worker. Raises OSError."""
        self._sample(pid, size_bytes, CPU_SAMPLE_S)

    def _sample(self, pid: int, size_bytes: int, pause_s: float = 0.0) -> None:
        """Subprocesses count for the running task, unless the worker already had some before it."""
        worker = self._ledger.worker(pid)
        now_s = system.perf_counter()
        worker.add_size(now_s, process_bytes(pid) if worker.has_children else size_bytes)
        if now_s >= worker.sampled_s + pause_s:
            subprocesses = () if worker.has_children else self._node.memory.subprocesses(pid)
            worker.sampled_s, worker.sampled_cpu_s = now_s, sum(map(cpu_seconds, (pid, *subprocesses)))

    def on_client_gone(self, client: Client, activity: str) -> None:
        is_actor = self._node.actors.in_worker(client.worker_id) is not None
        interrupted = (f"{activity}.*" if is_actor else activity) if client.lease_id and activity else ""
        self._ledger.on_worker_gone(client.pid, client.job_id, interrupted)

    def on_query(self, query: Query[GetProcessUsage]) -> None:
        request = query.arguments
        jobs = frozenset(map(bytes.fromhex, request.job_ids))
        ids = frozenset(map(bytes.fromhex, request.ids or ()))
        clients = [
            client
            for client in self._node.clients.by_id.values()
            if (not jobs or client.job_id in jobs)
            and request.kind in ("", self._kind(client))
            and (request.ids is None or client.worker_id in ids)
            and getattr(self._node.clients.jobs.get(client.job_id), "namespace", "") != SUBMISSIONS
        ]
        reporters = filter(None, map(self._node.clients.by_id.get, map(bytes.fromhex, request.reporters)))
        workers = [client for client in dict.fromkeys((*clients, *reporters)) if client.job_id and not client.driver]
        answer = partial(self._node.services.start, self._answer, query, jobs, clients)
        self._node.queries.ask(workers, ReportTaskUsage(), REPLY_MS, answer)

    def _actor_id(self, client: Client) -> bytes:
        actor = self._node.actors.in_worker(client.worker_id)
        return b"" if actor is None else actor.actor_id

    def _kind(self, client: Client) -> str:
        return "driver" if client.driver else "actor" if self._actor_id(client) else "worker"

    async def _answer(
        self,
        query: Query[GetProcessUsage],
        jobs: frozenset[bytes],
        clients: list[Client],
        replies: list[Reply[LoneTask]],
    ) -> None:
        async def measure() -> ProcessUsage:
            try:
                return await self._measure(query.arguments, jobs, clients, {each.worker_id: each for each in replies})
            except OSError as error:
                raise ValueError(f"the node cannot read its processes' usage: {error}") from None

        await query.reply_from_task(self._node.services, measure())

    async def _measure(
        self,
        request: GetProcessUsage,
        jobs: frozenset[bytes],
        clients: list[Client],
        replies: dict[bytes, Reply[LoneTask]],
    ) -> ProcessUsage:
        self._node.memory.find_subprocesses()
        if request.limit:
            await self._prepare_rates(clients)
        rows = []
        running = []
        for client in clients:
            await trio.lowlevel.checkpoint()
            function, task_id = self._running(client, replies.get(client.worker_id))
            if client.gone or not (request.limit or function):
                continue
            size = process_bytes(client.pid) if client.driver else self._node.memory.size_of(client.pid)
            used = None
            if function:
                self._sample(client.pid, size)
                used = self._ledger.worker(client.pid).unreported()
                running.append((function, used))
            if request.limit:
                rows.append(self._row(client, size, function, task_id, used))
        rows.sort(key=lambda row: -(row[request.sort] or 0))
        functions = self._ledger.functions(jobs) if request.functions else {}
        for function, used in running if request.functions else ():
            functions[function] = used.plus(functions.get(function, Used()))
        tasks = {each: self._ledger.tasks.get(bytes.fromhex(each)) for each in request.task_ids}
        return {
            "processes": rows[: request.limit],
            "total": len(rows),
            "functions": functions,
            "tasks": {task_id: used for task_id, used in tasks.items() if used is not None},
        }

    def _running(self, client: Client, reply: Reply[LoneTask] | None) -> tuple[str, str]:
        """The function and id of the task that runs alone in a worker. A silent one probably holds the GIL in it."""
        if reply is None:
            return "", ""
        if (said := reply.answer) is not None:
            return str(said.get("function", "")), str(said.get("task_id", ""))
        name = self._node.supervisor.activity(client) if client.lease_id else ""
        return f"{name}.*" if self._actor_id(client) else name, ""

    def _cpu_s(self, client: Client) -> float:
        if client.driver:
            return cpu_seconds(client.pid, waited_for=False)
        return sum(map(cpu_seconds, (client.pid, *self._node.memory.subprocesses(client.pid))))

    async def _prepare_rates(self, clients: list[Client]) -> None:
        oldest_s = system.perf_counter() - WINDOW_MAX_S
        self._rates = {client: rate for client, rate in self._rates.items() if rate.at_s > oldest_s and not client.gone}
        ready_s = 0.0
        for client in clients:
            await trio.lowlevel.checkpoint()
            if (rate := self._rates.get(client)) is None:
                rate = self._rates[client] = _Rate(system.perf_counter(), self._cpu_s(client), None)
            if rate.percent is None:
                ready_s = max(ready_s, rate.at_s + WINDOW_MIN_S)
        await trio.sleep(max(0.0, ready_s - system.perf_counter()))

    def _row(self, client: Client, size_bytes: int, function: str, task_id: str, used: Used | None) -> dict[str, Any]:
        now_s = system.perf_counter()
        cpu_s = self._cpu_s(client)
        rate = self._rates.get(client)
        if rate is not None and (rate.percent is None or now_s - rate.at_s >= WINDOW_MIN_S):
            percent = 100 * max(0.0, cpu_s - rate.cpu_s) / max(WINDOW_MIN_S, now_s - rate.at_s)
            rate = self._rates[client] = _Rate(now_s, cpu_s, round(percent, 1))
        actor_id = self._actor_id(client)
        return {
            "worker_id": client.worker_id.hex(),
            "pid": client.pid,
            "kind": self._kind(client),
            "job_id": client.job_id.hex(),
            "actor_id": actor_id.hex(),
            "task_id": task_id,
            "name": client.entrypoint
            if client.driver
            else self._node.supervisor.activity(client)
            if actor_id
            else function,
            "cpu_percent": None if rate is None else rate.percent,
            "cpu_time_s": round(cpu_s, 2),
            "private_memory_bytes": size_bytes,
            "subprocesses": 0 if client.driver else len(self._node.memory.subprocesses(client.pid)),
            "task": None if used is None else used._asdict(),
        }
