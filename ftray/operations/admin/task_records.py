"""Reads the records of jobs' tasks (`wire/task_records.py`): from the nodes, and from the heads what no node has.

Role: shell, stateless. Each part is read from one head, the one with most of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar, cast

import msgspec

from ftray.base.ids import HEAD_RESOURCE
from ftray.base.wire.node_queries import ListTaskCopies, ListTasks, NodeTasks
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.task_records import Copy
from ftray.gcs.state.tables import Table
from ftray.operations.admin.nodes import Answers, ClusterView, live_nodes

A = TypeVar("A")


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


def ask_copies(view: ClusterView, query: NodeQuery[A], copies: dict[bytes, list[Copy]]) -> Answers[A]:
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


def silent_owners(answers: Iterable[NodeTasks]) -> list[str]:
    return [f"{x.kind} {x.pid}: {x.error}" for each in answers for x in each.processes if x.error]
