"""CLI queries that involve this node's processes: memory, pending, cancel, stack, timeline, usage, profile.

Role: shell, under the reactor's lock. Each query gathers the replies of drivers and workers and adds the
raylet's own data. The CLI joins and interprets them. Few nodes are asked for usage, stacks or profiles, so those
parts are imported on first use.
"""

from __future__ import annotations

from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.base.wire.messages import ReportUsage
from ftray.base.wire.process_queries import CancelOwnedTask, GetThreads, ListEvents, ListPending, ListReferences
from ftray.base.wire.queries import NodeQuery, ProcessQuery
from ftray.base.wire.reactor import Link, Reactor
from ftray.raylet.admin.timeline import Timeline
from ftray.raylet.admin.usage_ledger import UsageLedger
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services
from ftray.raylet.base.worker_queries import Reply, WorkerQueries
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.worker_supervisor import WorkerSupervisor
from ftray.raylet.memory.node.monitor import MemoryMonitor
from ftray.raylet.memory.usage import cpu_seconds, process_bytes
from ftray.raylet.objects.store_service import StoreService

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import (
        CancelAtOwner,
        GetMemory,
        GetPending,
        GetProcessUsage,
        GetStacks,
        GetTimeline,
        TakeProfile,
    )
    from ftray.base.wire.query_answers import Events, Processes, References, Threads
    from ftray.raylet.admin.profiles import Profiles
    from ftray.raylet.admin.usage_queries import UsageQueries

REPLY_MS = 2_000.0
STACK_REPLY_MS = 1_000.0
CPU_SAMPLE_S = 0.5
"""The least time between two samples of a leased worker's CPU time."""


class ProcessQueries:
    """The handlers raise ValueError for an unknown `pid`."""

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        node_id: bytes,
        clients: Clients,
        store: StoreService,
        actors: Actors,
        supervisor: WorkerSupervisor,
        memory: MemoryMonitor,
        queries: WorkerQueries,
        timeline: Timeline,
    ) -> None:
        self._reactor = reactor
        self._services = services
        self._node_id = node_id
        self._clients = clients
        self._store = store
        self._timeline = timeline
        self._actors = actors
        self._supervisor = supervisor
        self._memory = memory
        self._queries = queries
        self._ledger = UsageLedger()

    @cached_property
    def _usage(self) -> UsageQueries:
        from ftray.raylet.admin.usage_queries import UsageQueries

        parts = self._services, self._clients, self._actors, self._memory, self._queries
        return UsageQueries(*parts, self._ledger, self._supervisor.activity, self._sample)

    @cached_property
    def _profiles(self) -> Profiles:
        from ftray.raylet.admin.profiles import Profiles

        return Profiles(self._services, self._clients, self._memory, self._queries)

    def on_usage_report(self, client: Client, message: ReportUsage) -> None:
        self._ledger.on_report(client.pid, client.job_id, message)
        self._timeline.on_pauses(client, message.pauses)

    def on_measured(self, pid: int, size_bytes: int) -> None:
        """Raises OSError."""
        self._sample(pid, size_bytes, CPU_SAMPLE_S)

    def _sample(self, pid: int, size_bytes: int, pause_s: float = 0.0) -> None:
        """Subprocesses count for the running task, unless the worker already had some before it."""
        worker = self._ledger.worker(pid)
        now_s = system.perf_counter()
        worker.add_size(now_s, process_bytes(pid) if worker.has_children else size_bytes)
        if now_s >= worker.sampled_s + pause_s:
            subprocesses = () if worker.has_children else self._memory.subprocesses(pid)
            worker.sampled_s, worker.sampled_cpu_s = now_s, sum(map(cpu_seconds, (pid, *subprocesses)))

    def on_client_gone(self, client: Client, activity: str) -> None:
        is_actor = self._actors.in_worker(client.worker_id) is not None
        interrupted = (f"{activity}.*" if is_actor else activity) if client.lease_id and activity else ""
        self._ledger.on_worker_gone(client.pid, client.job_id, interrupted)

    def on_disconnected(self, link: Link) -> None:
        if "_profiles" in vars(self):
            self._profiles.on_disconnected(link)

    def on_usage(self, query: Query[GetProcessUsage]) -> None:
        self._usage.on_query(query)

    def on_profile(self, query: Query[TakeProfile]) -> None:
        self._profiles.on_profile(query)

    def on_memory(self, query: Query[GetMemory]) -> None:
        @query.later
        def reply(replies: list[Reply[References]]) -> None:
            processes = self._processes(replies)
            store = self._store
            query.reply({**processes, "store": store.usage(), "objects": store.rows(), "monitor": self._monitor()})

        asked = query.arguments
        references = ListReferences(asked.limit, asked.prefix, asked.inline)
        self._queries.ask(self._selected(asked.pid), references, REPLY_MS, reply)

    def on_pending(self, query: Query[GetPending]) -> None:
        self._pass_on(query, self._selected(query.arguments.pid), ListPending(query.arguments.limit))

    def on_cancel(self, query: Query[CancelAtOwner]) -> None:
        asked = query.arguments
        self._pass_on(query, self._selected(asked.pid), CancelOwnedTask(asked.task_id, asked.force))

    def on_timeline(self, query: Query[GetTimeline]) -> None:
        @query.later
        def reply(replies: list[Reply[Events]]) -> None:
            query.reply({**self._processes(replies), **self._timeline.describe()})

        workers = [client for client in self._selected(query.arguments.pid) if not client.driver]
        self._queries.ask(workers, ListEvents(query.arguments.limit), REPLY_MS, reply)

    def on_stack(self, query: Query[GetStacks]) -> None:
        asked = query.arguments
        clients = self._selected(asked.pid)
        if asked.ids is not None:
            clients = [x for x in clients if x.worker_id.hex() in asked.ids or x.job_id.hex() in asked.job_ids]
        finish = partial(self._services.start, self._dump_stacks, query)
        self._queries.ask(clients, GetThreads(), STACK_REPLY_MS, finish)

    def _selected(self, pid: int | None) -> list[Client]:
        clients = [client for client in self._clients.by_id.values() if pid is None or client.pid == pid]
        if pid is not None and not clients:
            raise ValueError(f"no driver or worker of this node has the process id {pid}")
        return clients

    def _pass_on(self, query: Query[NodeQuery[Processes]], clients: list[Client], asked: ProcessQuery[Any]) -> None:
        """Replies with nothing but the answers of these processes."""
        reply = query.later(lambda replies: query.reply(self._processes(replies)))
        self._queries.ask(clients, asked, REPLY_MS, reply)

    def _processes(self, replies: list[Reply[Any]]) -> Processes:
        rows = sorted(map(self._process, replies), key=lambda row: (row["kind"] != "driver", row["pid"]))
        return {"node_id": self._node_id.hex(), "processes": rows}

    def _process(self, reply: Reply[Any]) -> dict[str, Any]:
        client = self._clients.by_id.get(reply.worker_id)
        actor = self._actors.in_worker(reply.worker_id)
        running = ""
        said = reply.answer
        if client is not None and not reply.driver:  # the node knows only a worker's lease, not its task
            answer = said if actor is None else None
            running = str(answer.get("running", "")) if answer is not None else self._supervisor.activity(client)
        job_id = client.job_id.hex() if client is not None else ""
        return {**reply.describe(actor is not None), "running": running, "job_id": job_id, "answer": said}

    def _monitor(self) -> dict[str, Any]:
        last = self._memory.last
        return {
            "kills": self._memory.kills,
            "used_bytes": last.used_bytes if last is not None else 0,
            "limit_bytes": last.limit_bytes if last is not None else 0,
            "where": last.where if last is not None else "",
            "threshold_percent": self._reactor.config.memory_threshold_percent,
        }

    async def _dump_stacks(self, query: Query[GetStacks], replies: list[Reply[Threads]]) -> None:
        dumps = await self._profiles.dumps(replies)
        with self._services.locked(), query.reading():
            answer = self._processes(replies)
            for row in answer["processes"]:
                row |= {"dump": ""} | dumps.get(bytes.fromhex(row["worker_id"]), {})
            query.reply(answer)
