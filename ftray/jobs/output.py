"""Sends an entrypoint's output to its own node and to the nodes that keep copies.

Role: shell, in the supervisor. The copies are written first, so what a reader has seen on the driver's node survives
that node. Nothing here waits for the GCS. A slow node slows the job once, and is then replaced.

Rejected: output in the GCS (it would fill the Raft log); copying only at the end (a machine dies without notice).
"""

from __future__ import annotations

import base64
import time
from collections.abc import Callable, Collection, Iterable, Sequence

from ftray.admin.connection import ClusterConnection
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.ids import content_hash
from ftray.wire.placement import is_driver_node

COPIES = 2
COPY_TIMEOUT_S = 2.0
OWN_TIMEOUT_S = 30.0
BATCH_S = 0.05
BATCH_BYTES = 32 << 10
"""After a write smaller than this, output is collected for `BATCH_S`."""
TAIL_BYTES = 8 << 10


def choose_copies(
    nodes: Iterable[NodeRecord], own: NodeRecord, heads: Collection[str], kept: Sequence[NodeRecord], seed: bytes
) -> list[NodeRecord]:
    """Completes `kept` to `COPIES` nodes. It prefers other machines, and one head, since heads stay longest."""
    chosen = list(kept)
    able = [
        node for node in nodes
        if node.state is NodeState.ALIVE and not node.draining and not is_driver_node(node.labels)
    ]  # fmt: skip

    def rank(node: NodeRecord) -> tuple[bool, bool, bytes]:
        has_head = any(each.endpoint in heads for each in chosen)
        shares_machine = any(each.hostname == node.hostname for each in (own, *chosen))
        return shares_machine, not has_head and node.endpoint not in heads, content_hash(seed + node.node_id)

    while len(chosen) < COPIES:
        taken = {each.node_id for each in (own, *chosen)}
        best = min((node for node in able if node.node_id not in taken), key=rank, default=None)
        if best is None:
            break
        chosen.append(best)
    return chosen


class OutputWriter:
    """One thread writes. Another may append to `copies`, after `on_copy_lost` has told it that one was dropped."""

    def __init__(
        self, connection: ClusterConnection, name: str, own_endpoint: str, copies: list[NodeRecord],
        on_copy_lost: Callable[[NodeRecord], None],
    ) -> None:  # fmt: skip
        self._connection, self._name, self._own_endpoint = connection, name, own_endpoint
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
        arguments = {"name": self._name, "offset": self.size_bytes, "data": base64.b64encode(data).decode()}
        copies = list(self.copies)
        queries = [(node.endpoint, "job_log_write", arguments) for node in copies]
        for node, reply in zip(copies, self._connection.query(queries, COPY_TIMEOUT_S)):
            if reply.error:
                self.copies.remove(node)
                self._on_copy_lost(node)
        self._connection.query([(self._own_endpoint, "job_log_write", arguments)], OWN_TIMEOUT_S)
        self.size_bytes += len(data)
        self.tail = (self.tail + data[-TAIL_BYTES:])[-TAIL_BYTES:]
