"""Answers the query `wait_facts`: who holds this node's resources, and what its processes wait for.

Role: shell, under the reactor's lock. A process that does not answer in time is left out.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from ftray.base.ids import plain_resource
from ftray.base.wire.wait_queries import (
    FactsWanted,
    Holder,
    NodeFacts,
    Process,
    ProcessFacts,
    ProcessFactsWanted,
    ResourceFacts,
)
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.base.worker_queries import Reply
from ftray.raylet.drain.usage_reports import UsageReports
from ftray.raylet.leasing.actors import HostedActor
from ftray.raylet.scheduling.bundles import BundleToken
from ftray.raylet.scheduling.leases import LeaseRow

REPLY_MS = 250.0
NEEDS_REPLY_MS = 1_500.0
"""Long enough to scan many tasks, and less than another node waits for this one."""


def gather_facts(node: NodeParts, usage: UsageReports, wanted: FactsWanted, done: Callable[[NodeFacts], None]) -> None:
    facts = NodeFacts(resources=_resources(node, usage) if wanted.resources else None)
    queries = {}
    for client in node.clients.by_id.values():
        if wanted.everyone or client.worker_id.hex() in wanted.processes:
            task_ids = wanted.processes.get(client.worker_id.hex(), wanted.task_ids)
            queries[client] = ProcessFactsWanted(task_ids, wanted.everyone and not task_ids, wanted.for_needs)

    def on_replies(replies: list[Reply[ProcessFacts]]) -> None:
        for reply in sorted(replies, key=lambda each: each.pid):
            with suppress(ValueError):
                if (answer := reply.answer) is not None:
                    facts.processes.append(answer)
        done(facts)

    node.queries.ask_each(queries, NEEDS_REPLY_MS if wanted.for_needs else REPLY_MS, on_replies)


def _resources(node: NodeParts, usage: UsageReports) -> ResourceFacts:
    scheduler = node.leases.scheduler
    actors = {actor.lease_id: actor for actor in node.actors.hosted.values()}
    holders = [_holder(node, row, actors.get(row.lease_id)) for row in scheduler.leases()]
    reasons = [
        (row.token[0] if isinstance(row.token, tuple) else row.client, row.class_id, row.missing)
        for row in scheduler.demands()
        if row.missing
    ]
    return ResourceFacts(dict(scheduler.total), node.info.labels, holders, reasons, usage.launchable)


def _holder(node: NodeParts, row: LeaseRow, actor: HostedActor | None) -> Holder:
    held = {
        name: 0.0 if row.blocked and plain_resource(name) == "CPU" else amount for name, amount in row.resources.items()
    }
    holder = Holder(row.lease_id, held, row.job_id, row.blocked)
    if isinstance(row.token, BundleToken):
        holder.group_id = row.token.group_id
    elif actor is not None:
        holder.actor_id = actor.actor_id
        holder.actor_class = actor.class_name
        holder.job_id = actor.job_id
        holder.worker_id = actor.worker_id
    elif (lease := node.leases.by_id.get(row.lease_id)) is not None:
        holder.worker_id = lease.worker_id
        if (owner := node.clients.owner(row.client)) is not None:
            holder.owner = Process(owner.node_id or node.info.node_id, owner.worker_id)
    if (worker := node.clients.by_id.get(holder.worker_id)) is not None:
        holder.pid = worker.pid
    return holder
