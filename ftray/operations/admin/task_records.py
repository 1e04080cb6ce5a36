"""Reads the records of jobs' tasks (`wire/task_records.py`): from the nodes, and from the heads what no node has.

Role: shell, stateless. Each part is read from one head, the one with most of it.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, cast

import msgspec

from ftray.base.ids import HEAD_RESOURCE, short
from ftray.base.wire.node_queries import ListTaskCopies, ListTasks, NodeTasks
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.task_records import Copy
from ftray.base.wire.text import counted
from ftray.gcs.state.tables import Table
from ftray.operations.admin.nodes import Answers, ClusterView, live_nodes


def find_copies(view: ClusterView, job_ids: Sequence[str], with_dropped: bool) -> dict[bytes, list[Copy]]:
    """By head, the copies to read from it. The nodes of `view` must have been asked, so that the silent ones are known.

    `with_dropped` adds the rows that the other nodes no longer have."""
    heads = [node for node in view.nodes if HEAD_RESOURCE in node.resources and node.endpoint.startswith("tcp:")]
    answered = {node.node_id.hex() for node in view.nodes}
    alive = {node.node_id.hex() for node in live_nodes(view.records(Table.NODES))}
    best: dict[tuple[str, str], tuple[int, bytes]] = {}
    for head, listed in replace(view, nodes=heads).ask(ListTaskCopies(list(job_ids), sorted(answered), with_dropped)):
        for job_id, node_id, length in listed:
            if length > best.get((job_id, node_id), (0,))[0]:
                best[job_id, node_id] = length, head.node_id
    copies: dict[bytes, list[Copy]] = {}
    for (job_id, node_id), (_, head_id) in best.items():
        copy = Copy(job_id, node_id, "answered" if node_id in answered else "silent" if node_id in alive else "dead")
        copies.setdefault(head_id, []).append(copy)
    return copies


def ask_copies[A](view: ClusterView, query: NodeQuery[A], copies: dict[bytes, list[Copy]]) -> Answers[A]:
    """Asks the heads a query that has the field `copies`."""
    heads = replace(view, nodes=[node for node in view.nodes if node.node_id in copies])
    return heads.ask(lambda head: msgspec.structs.replace(cast(Any, query), copies=copies[head.node_id]))


class Counted(NamedTuple):
    answers: list[NodeTasks]
    copies: list[Copy]


def count_tasks(view: ClusterView, job_ids: Sequence[str]) -> Counted:
    """The counts of the tasks of these jobs, or of all."""
    query = ListTasks(job_ids=list(job_ids))
    answers = view.ask(query)
    copies = find_copies(view, job_ids, with_dropped=bool(job_ids))
    answers += ask_copies(view, query, copies)
    return Counted([answer for _, answer in answers], [copy for each in copies.values() for copy in each])


def describe_losses(who: str, cut_short: Sequence[tuple[str, float]]) -> Iterator[str]:
    """What is missing because nodes have died with their owners, if any have."""
    if node_ids := sorted({node_id for node_id, _ in cut_short}):
        nodes = ", ".join(short(bytes.fromhex(each)) for each in node_ids[:3]) + ", ..." * (len(node_ids) > 3)
        end = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(max(time_s for _, time_s in cut_short)))
        yield (
            f"{who} lost {counted(len(node_ids), 'node')} from which it submitted tasks ({nodes}). What was recorded "
            f"there after {end} is missing. The unfinished tasks count as cancelled, and the time that they had run is "
            "in neither the cost nor the task stream."
        )


def silent_owners(answers: Iterable[NodeTasks]) -> list[str]:
    return [f"{x.kind} {x.pid}: {x.error}" for each in answers for x in each.processes if x.error]
