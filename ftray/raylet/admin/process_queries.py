"""Answers the queries that involve this node's processes: memory, pending, cancel, stack and timeline.

Role: shell, under the reactor's lock. Each query gathers the replies of drivers and workers, and adds the raylet's own
data. The tool joins and interprets them. The handlers raise ValueError for an unknown `pid`.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.base.wire.node_queries import CancelAtOwner, GetMemory, GetPending, GetStacks, GetTimeline
from ftray.base.wire.process_queries import CancelOwnedTask, GetThreads, ListEvents, ListPending, ListReferences
from ftray.base.wire.queries import NodeQuery, ProcessQuery
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.admin.profiles import Profiles
from ftray.raylet.admin.timeline import Timeline
from ftray.raylet.base.clients import Client
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.worker_queries import Reply

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import Events, Processes, References, Threads

REPLY_MS = 2_000.0
STACK_REPLY_MS = 1_000.0


def on_memory(node: NodeParts, query: Query[GetMemory]) -> None:
    @query.later
    def reply(replies: list[Reply[References]]) -> None:
        processes = _processes(node, replies)
        store = node.store
        query.reply({**processes, "store": store.usage(), "objects": store.rows(), "monitor": _monitor(node)})

    asked = query.arguments
    references = ListReferences(asked.limit, asked.prefix, asked.inline)
    node.queries.ask(_selected(node, asked.pid), references, REPLY_MS, reply)


def on_pending(node: NodeParts, query: Query[GetPending]) -> None:
    _pass_on(node, query, _selected(node, query.arguments.pid), ListPending(query.arguments.limit))


def on_cancel(node: NodeParts, query: Query[CancelAtOwner]) -> None:
    asked = query.arguments
    _pass_on(node, query, _selected(node, asked.pid), CancelOwnedTask(asked.task_id, asked.force))


def on_timeline(node: NodeParts, timeline: Timeline, query: Query[GetTimeline]) -> None:
    @query.later
    def reply(replies: list[Reply[Events]]) -> None:
        query.reply({**_processes(node, replies), **timeline.describe()})

    workers = [client for client in _selected(node, query.arguments.pid) if not client.driver]
    node.queries.ask(workers, ListEvents(query.arguments.limit), REPLY_MS, reply)


def on_stack(node: NodeParts, profiles: Profiles, query: Query[GetStacks]) -> None:
    asked = query.arguments
    clients = _selected(node, asked.pid)
    if asked.ids is not None:
        clients = [x for x in clients if x.worker_id.hex() in asked.ids or x.job_id.hex() in asked.job_ids]
    finish = partial(node.services.start, _dump_stacks, node, profiles, query)
    node.queries.ask(clients, GetThreads(), STACK_REPLY_MS, finish)


def _selected(node: NodeParts, pid: int | None) -> list[Client]:
    clients = [client for client in node.clients.by_id.values() if pid is None or client.pid == pid]
    if pid is not None and not clients:
        raise ValueError(f"no driver or worker of this node has the process id {pid}")
    return clients


def _pass_on(
    node: NodeParts, query: Query[NodeQuery[Processes]], clients: list[Client], asked: ProcessQuery[Any]
) -> None:
    """Replies with nothing but the answers of these processes."""
    reply = query.later(lambda replies: query.reply(_processes(node, replies)))
    node.queries.ask(clients, asked, REPLY_MS, reply)


def _processes(node: NodeParts, replies: list[Reply[Any]]) -> Processes:
    rows = sorted((_process(node, reply) for reply in replies), key=lambda row: (row["kind"] != "driver", row["pid"]))
    return {"node_id": node.info.node_id.hex(), "processes": rows}


def _process(node: NodeParts, reply: Reply[Any]) -> dict[str, Any]:
    client = node.clients.by_id.get(reply.worker_id)
    actor = node.actors.in_worker(reply.worker_id)
    running = ""
    said = reply.answer
    if client is not None and not reply.driver:  # the node knows only a worker's lease, not its task
        answer = said if actor is None else None
        running = str(answer.get("running", "")) if answer is not None else node.supervisor.activity(client)
    job_id = client.job_id.hex() if client is not None else ""
    return {**reply.describe(actor is not None), "running": running, "job_id": job_id, "answer": said}


def _monitor(node: NodeParts) -> dict[str, Any]:
    last = node.memory.last
    return {
        "kills": node.memory.kills,
        "used_bytes": last.used_bytes if last is not None else 0,
        "limit_bytes": last.limit_bytes if last is not None else 0,
        "where": last.where if last is not None else "",
        "threshold_percent": node.reactor.config.memory_threshold_percent,
    }


async def _dump_stacks(
    node: NodeParts, profiles: Profiles, query: Query[GetStacks], replies: list[Reply[Threads]]
) -> None:
    dumps = await profiles.dumps(replies)
    with node.services.locked(), query.reading():
        answer = _processes(node, replies)
        for row in answer["processes"]:
            row |= {"dump": ""} | dumps.get(bytes.fromhex(row["worker_id"]), {})
        query.reply(answer)
