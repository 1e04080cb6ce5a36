"""Says who holds the resources that a request waits for.

Role: pure. The reason that a node's scheduler gives is passed on unchanged.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from ftray.base.ids import short
from ftray.base.wire.task_reports import amounts
from ftray.base.wire.wait_queries import Holder, Process, Request, ResourceFacts
from ftray.gcs.state.tables import GroupRecord
from ftray.raylet.waits import requests
from ftray.raylet.waits.snapshot import Snapshot

NODES_ASKED = 16
NODES_SHOWN = 4
HOLDERS_SHOWN = 4


def describe_holders(snapshot: Snapshot, wanted: Sequence[Request]) -> list[str]:
    """A line for each node that keeps the requests waiting. They are one request, or the bundles of one group."""
    counts = Counter(wanted)
    node_ids = dict.fromkeys(request.node_id for request in counts)
    for request in list(counts)[:NODES_ASKED]:
        node_ids.update(dict.fromkeys(requests.candidate_nodes(snapshot, request)))
    busy = []
    for node_id in list(node_ids)[:NODES_ASKED]:
        node = snapshot.resources(node_id)
        if node is not None:
            lacking = _lacking(node_id, node, counts)
            key = (wanted[0].requester, wanted[0].class_id)
            reason = next((text for *requester, text in node.reasons if tuple(requester) == key), "")
            holders = [each for each in node.holders if any(map(each.resources.get, lacking))]
            if reason or holders:
                busy.append((node_id, reason, lacking, holders))
    busy.sort(key=lambda each: not each[1])
    lines = []
    for node_id, reason, lacking, holders in busy[:NODES_SHOWN]:
        # Actors and placement groups come first, since they do not end by themselves.
        holders.sort(key=lambda holder: not (holder.actor_id or holder.group_id))
        parts = [reason] if reason else []
        parts += [_holding(snapshot, node_id, each, lacking, wanted[0].job_id) for each in holders[:HOLDERS_SHOWN]]
        if len(holders) > HOLDERS_SHOWN:
            parts.append(f"and {len(holders) - HOLDERS_SHOWN} more")
        lines.append(f"on node {short(node_id)}: {'; '.join(parts)}")
    if len(busy) > NODES_SHOWN or len(node_ids) > NODES_ASKED:
        lines.append("`ftray list leases` shows the holders on the other nodes")
    return lines


def actor_name(class_name: str, name: str) -> str:
    return f"actor {class_name} {name!r}" if name else f"actor {class_name}"


def group_name(group_id: bytes, record: GroupRecord | None) -> str:
    name = f" {record.name!r}" if record is not None and record.name else ""
    return f"placement group {short(group_id)}{name}"


def _lacking(node_id: bytes, node: ResourceFacts, counts: Counter[Request]) -> list[str]:
    """The resources of which too little is free for all the requests that the node could serve."""
    needed: dict[str, float] = {}
    for request, count in counts.items():
        if requests.could_serve(node_id, node.total, node.labels, request):
            for name, amount in request.resources:
                needed[name] = needed.get(name, 0.0) + count * amount
    lacking = []
    for name, amount in needed.items():
        held = sum(holder.resources.get(name, 0.0) for holder in node.holders)
        if held + amount > node.total.get(name, 0.0) + requests.EPSILON:
            lacking.append(name)
    return lacking


def _holding(snapshot: Snapshot, node_id: bytes, holder: Holder, lacking: list[str], own_job_id: bytes) -> str:
    job_id = holder.job_id
    if holder.group_id:
        group = snapshot.group(holder.group_id)
        who = group_name(holder.group_id, group)
        job_id = group.job_id if group is not None else b""
    elif holder.actor_id:
        actor = snapshot.actor(holder.actor_id)
        who = actor_name(holder.actor_class, actor.name if actor is not None else "")
    else:
        who = _task_name(snapshot, node_id, holder)
    if holder.pid:
        who += f" (pid {holder.pid})"
    if job_id not in (b"", own_job_id):
        who += f" of another job ({job_id.hex()})"
    held = amounts((name, holder.resources[name]) for name in lacking if holder.resources.get(name))
    return f"{who} holds {held}" + (" while it waits" if holder.is_blocked else "")


def _task_name(snapshot: Snapshot, node_id: bytes, holder: Holder) -> str:
    """A node knows only the lease. Its worker knows the task, and so does its owner if the worker holds the GIL."""
    if not holder.pid:
        return "a starting worker"
    process = Process(node_id, holder.worker_id)
    if (worker := snapshot.process(process)) is not None:
        return f"task {worker.running_names[0]}" if worker.running_names else "a worker between tasks"
    owner = snapshot.process(holder.owner) if holder.owner is not None and snapshot.is_silent(process) else None
    name = dict(owner.leased).get(holder.worker_id) if owner is not None else None
    return f"task {name}" if name else "a task"
