"""Reads the heads' copies of nodes' logs and samples (`wire/archive.py`).

Role: shell. Each head has its own copies, and one that has started later lacks some. So all are asked, and the newest
copy counts. A head that does not answer has none.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ftray.base.wire.archive import LogCopy, SampleCopy
from ftray.base.wire.node_queries import ListArchivedLogs, ReadArchivedLog, ReadArchivedSamples
from ftray.base.wire.queries import NodeQuery
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.nodes import serving_endpoint

TIMEOUT_S = 2.0


class ArchiveReader:
    """`nodes` is the node table, which the connection has just read. Heads in `silent` are not waited for again."""

    def __init__(
        self, connection: ClusterConnection, nodes: Collection[NodeRecord], silent: Collection[str] = ()
    ) -> None:
        self._connection = connection
        live = {node.endpoint for node in nodes if node.state is NodeState.ALIVE}
        gone = {node.endpoint for node in nodes} - live
        self._heads = [each for each in connection.heads()[1] if each not in gone and each not in silent] or [
            serving_endpoint(connection)
        ]

    def files(self, node_ids: Sequence[str], glob: str) -> list[LogCopy]:
        """The files whose names match, without their data."""
        answers = self._ask(ListArchivedLogs(list(node_ids), glob)) if node_ids else []
        copies = sorted((each for answer in answers for each in answer), key=_progress)
        return sorted({(each.node_id, each.name): each for each in copies}.values(), key=lambda each: each.name)

    def read(self, node_id: str, name: str) -> tuple[float, LogCopy | None]:
        """When a head last heard from the node, which is 0 if none has a copy of it, and the file."""
        answers = self._ask(ReadArchivedLog(node_id, name))
        copies = [copy for _, copy in answers if copy is not None]
        return max((heard_s for heard_s, _ in answers), default=0.0), max(copies, key=_progress, default=None)

    def samples(self, node_ids: Sequence[str], window_s: float, stride: int) -> dict[str, SampleCopy]:
        answers = self._ask(ReadArchivedSamples(list(node_ids), window_s, stride)) if node_ids else []
        copies = sorted((each for answer in answers for each in answer), key=lambda each: len(each.samples))
        return {each.node_id: each for each in copies}

    def _ask[A](self, query: NodeQuery[A]) -> list[A]:
        replies = self._connection.ask([(head, query) for head in self._heads], TIMEOUT_S)
        return [reply.answer() for reply in replies if not reply.error]


def _progress(copy: LogCopy) -> tuple[int, int]:
    return copy.end, copy.size_bytes
