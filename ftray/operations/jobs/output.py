"""Sends an entrypoint's output to its own node and to the nodes that keep copies.

Role: shell, in the supervisor. The copies are written first, so what a reader has seen on the driver's node survives
that node. Nothing here waits for the GCS. A slow node slows the job once, and is then replaced.

Rejected: output in the GCS (it would fill the Raft log); copying only at the end (a machine dies without notice).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence

from ftray.base.ids import HEAD_RESOURCE
from ftray.base.wire.domains import domain_of
from ftray.base.wire.node_queries import WriteJobLog
from ftray.base.wire.placement import is_driver_node
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.operations.admin.connection import ClusterConnection
from ftray.store.copy_placement import Domains

COPIES = 2
COPY_TIMEOUT_S = 2.0
OWN_TIMEOUT_S = 30.0
BATCH_S = 0.05
BATCH_BYTES = 32 << 10
"""After a write smaller than this, output is collected for `BATCH_S`."""
TAIL_BYTES = 8 << 10


def choose_copies(nodes: Iterable[NodeRecord], own: NodeRecord, kept: Sequence[NodeRecord]) -> list[NodeRecord]:
    """Completes `kept` to `COPIES` nodes. It adds a head if there is none, whose copy outlives a restart."""
    live = {x.node_id: x for x in nodes if x.state is NodeState.ALIVE and not is_driver_node(x.labels)}
    domains = Domains()
    taken = [each.node_id for each in (own, *kept)]
    for node in (*live.values(), own, *kept):
        domains.add(node.node_id, domain_of(node.endpoint, node.labels, node.resources))
    able = [x for x, node in live.items() if x not in taken and not node.draining]
    added = []
    if not _has_head((own, *kept)):
        added = domains.rank((x for x in able if _has_head([live[x]])), taken, own.node_id, 1)
    others = (x for x in able if x not in added)
    added += domains.rank(others, taken + added, own.node_id, max(0, COPIES - len(kept) - len(added)))
    return [*kept, *(live[x] for x in added)]


def lacks_copies(own: NodeRecord, copies: Sequence[NodeRecord]) -> bool:
    return len(copies) < COPIES or not _has_head((own, *copies))


def _has_head(nodes: Iterable[NodeRecord]) -> bool:
    return any(HEAD_RESOURCE in node.resources for node in nodes)


class OutputWriter:
    """One thread writes. Another may append to `copies`, after `on_copy_lost` has told it that one was dropped."""

    def __init__(
        self,
        connection: ClusterConnection,
        name: str,
        own_endpoint: str,
        copies: list[NodeRecord],
        on_copy_lost: Callable[[NodeRecord], None],
    ) -> None:
        self._connection = connection
        self._name = name
        self._own_endpoint = own_endpoint
        self._on_copy_lost = on_copy_lost
        self.copies = copies
        self.size_bytes = 0
        self.tail = b""

    def write_all(self, read: Callable[[], bytes]) -> None:
        """Writes until `read` returns nothing."""
        while data := read():
            self.write(data)
            if len(data) < BATCH_BYTES:
                time.sleep(BATCH_S)

    def write(self, data: bytes) -> None:
        query = WriteJobLog(self._name, self.size_bytes, data)
        copies = list(self.copies)
        queries = [(node.endpoint, query) for node in copies]
        for node, reply in zip(copies, self._connection.ask(queries, COPY_TIMEOUT_S)):
            if reply.error:
                self.copies.remove(node)
                self._on_copy_lost(node)
        self._connection.ask([(self._own_endpoint, query)], OWN_TIMEOUT_S)
        self.size_bytes += len(data)
        self.tail = (self.tail + data[-TAIL_BYTES:])[-TAIL_BYTES:]
