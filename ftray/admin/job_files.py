"""Lists and reads the files that a job has written into its working directory, on all nodes.

Role: shell, stateless. The files are not replicated, so a listing says which nodes could not contribute theirs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ftray.admin.connection import ClusterConnection
from ftray.admin.jobs import JobTable
from ftray.gcs.state.tables import NodeRecord, NodeState, Table
from ftray.wire.node_queries import ListJobFiles, ReadJobFile
from ftray.wire.paths import parts_inside

NODE_TIMEOUT_S = 10.0


class JobFiles:
    """Methods raise JobNotFoundError, ValueError for a request that is refused, and the errors of the connection."""

    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection
        self._table = JobTable(connection)

    def listing(self, job_id: str, paths: Sequence[str]) -> dict[str, Any]:
        """The `files` at or below these paths, those of the entrypoint's node first, and sentences on `problems`."""
        paths = ["/".join(parts_inside(path)) for path in paths]
        owner, home = self._table.owner_of_files(job_id)
        known: dict[bytes, NodeRecord] = self._connection.read_all(Table.NODES)
        nodes = [node for node in known.values() if node.state is NodeState.ALIVE]
        nodes.sort(key=lambda node: (node.node_id != home, node.node_id))
        problems = []
        if home and all(node.node_id != home for node in nodes):
            problems.append(f"node {home.hex()[:12]}, which ran the entrypoint, has left the cluster with its files")
        files: list[dict[str, Any]] = []
        query = ListJobFiles(owner, tuple(paths))
        for node, reply in zip(nodes, self._connection.ask([(x.endpoint, query) for x in nodes], NODE_TIMEOUT_S)):
            node_id = node.node_id.hex()
            if reply.error:
                problems.append(f"node {node_id[:12]} did not list the job's files: {reply.error}")
                continue
            answer = reply.answer()
            if answer["removed"]:
                problems.append(f"node {node_id[:12]} has removed the job's files, because {answer['removed']}")
            for copy, path, size_bytes in sorted(answer["files"]):
                files.append({"path": path, "size_bytes": size_bytes, "node_id": node_id, "copy": copy})
        total = sum(file["size_bytes"] for file in files)
        if total > (limit := self._connection.config().job_files_bytes_max):
            raise ValueError(
                f"these files have {total:,} bytes, over the limit of {limit:,} (the setting job_files_bytes_max): "
                "name fewer of them, and write large results to shared storage"
            )
        return {"files": files, "problems": problems}

    def read(self, job_id: str, node_id: str, copy: str, path: str, offset: int) -> tuple[bytes, int, int]:
        """The answer to `ReadJobFile`."""
        query = ReadJobFile(self._table.owner_of_files(job_id)[0], copy, path, offset)
        nodes = self._table.live([bytes.fromhex(node_id)])
        if not nodes:
            raise ValueError("the file's node is not in the cluster")
        (reply,) = self._connection.ask([(nodes[0].endpoint, query)], NODE_TIMEOUT_S)
        if reply.error:
            raise ValueError(f"the file cannot be read on its node: {reply.error}")
        return reply.answer()
