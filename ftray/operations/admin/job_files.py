"""Lists and reads the files that a job has written into its working directory, on all nodes.

Role: shell, stateless. The GCS names the nodes on which the job may have written files, its *origins*
(`raylet/runtime_envs/job_folders.py`). A listing has a problem for each origin whose folder no live node has.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from ftray.base.ids import JOB_ID_BYTES
from ftray.base.wire.node_queries import ListJobFiles, ReadJobFile
from ftray.base.wire.paths import parts_inside, received
from ftray.gcs.state.namespaces import JOB_FILES
from ftray.gcs.state.tables import NodeRecord, NodeState, Table
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.jobs import JobTable, NoFolderError
from ftray.operations.admin.nodes import ClusterView, live_nodes

NODE_TIMEOUT_S = 10.0
LIST_TIMEOUT_S = 120.0
"""Enough for a node to look at millions of files."""
NAMES_SHOWN = 10


class JobFiles:
    """Methods raise JobNotFoundError, ValueError for a request that is refused, and the errors of the connection."""

    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection
        self._table = JobTable(connection)

    def to_fetch(self, job_id: str, paths: Sequence[str]) -> dict[str, Any]:
        """The whole listing. Without `paths`, the files must be within the limit of a fetch."""
        answer = self._listing(job_id, paths)
        if not paths:
            _check_size(answer["files"], self._connection.config().job_files_bytes_max)
        return answer

    def first(self, job_id: str, paths: Sequence[str], limit: int) -> dict[str, Any]:
        """The start of the listing, and the `total` of its files. A job without a folder has none."""
        try:
            answer = self._listing(job_id, paths)
        except NoFolderError:
            answer = {"files": [], "problems": []}
        return answer | {"files": answer["files"][:limit], "total": len(answer["files"])}

    def _listing(self, job_id: str, paths: Sequence[str]) -> dict[str, Any]:
        """The `files` at or below these paths, those of the entrypoint's node first, and sentences on `problems`."""
        paths = ["/".join(parts_inside(path)) for path in paths]
        owners, attempts = self._table.owners_of_files(job_id)
        home = attempts[-1].node_id if attempts else b""
        known: dict[bytes, NodeRecord] = self._connection.read_all(Table.NODES)
        view = ClusterView(self._connection, LIST_TIMEOUT_S, live_nodes(known.values()))
        origins = self._origins(owners)
        query = ListJobFiles(owners, tuple(paths), tuple(origin for _, origin in origins))
        found: dict[tuple[str, str, str, str], tuple[int, str]] = {}
        listed: set[tuple[str, str]] = set()
        expired: set[tuple[str, str]] = set()
        for node, answer in view.ask(query):
            expired.update((owner, origin) for owner, origin in answer["expired"])
            for owner, origin, written in answer["folders"]:
                listed.add((owner, origin))
                for copy, path, size_bytes in written:  # During a drain, two nodes have the folder.
                    found.setdefault((owner, origin, copy, path), (size_bytes, node.node_id.hex()))

        errors = {row["node_id"]: row["error"] for row in view.unanswered}
        problems = self._forgotten(owners)
        if not all(attempt.keeps_files for attempt in attempts):
            problems.append(
                "any files that the job wrote under ftray 0.3.0 or earlier are missing: those releases deleted them "
                "when their node stopped"
            )
        if missing := origins.keys() - listed:
            missing &= self._origins(owners).keys()  # A node may have found its folder empty meanwhile.
        for owner, origin in sorted(missing):
            why = self._why_missing(origin, known.get(bytes.fromhex(origin)), (owner, origin) in expired, errors)
            problems.append(f"the job's files of node {origin[:12]} ({origins[owner, origin]}) are missing: {why}")

        files = []
        for owner, origin, copy, path in sorted(found, key=lambda x: (x[1] != home.hex(), owners.index(x[0]), x)):
            size_bytes, node_id = found[owner, origin, copy, path]
            if received(path) != path:
                problems.append(f"{received(path)!a} on node {node_id[:12]} cannot be fetched: its name is not UTF-8")
                continue
            place = {"node_id": node_id, "origin": origin, "copy": f"{owner}.{origin}.{copy}"}
            files.append({"path": path, "size_bytes": size_bytes, **place})
        return {"files": files, "problems": problems}

    def _origins(self, owners: Sequence[str]) -> dict[tuple[str, str], str]:
        """The host of each owner and origin."""
        return {
            (owner, key.decode().partition("/")[2]): host.decode()
            for owner in owners
            for key, host in self._connection.kv_scan(JOB_FILES, f"{owner}/".encode()).items()
        }

    def _forgotten(self, owners: Sequence[str]) -> list[str]:
        """The cluster forgets a driver's origins with the driver, which a submitted job's records may outlast."""
        drivers = [owner for owner in owners if len(owner) == 2 * JOB_ID_BYTES]
        return [
            f"the cluster no longer knows on which nodes the job's driver {owner} has written files"
            for owner in drivers
            if self._connection.read(Table.JOBS, bytes.fromhex(owner)) is None
        ]

    def _why_missing(self, origin: str, node: NodeRecord | None, has_expired: bool, errors: dict[str, str]) -> str:
        if has_expired:
            keep_s = self._connection.config().job_files_keep_ms / 1000
            return f"they were removed {keep_s:g} s after the job's end (the setting job_files_keep_ms)"
        if origin in errors:
            return f"the node did not list them: {errors[origin]}"
        if node is not None and node.state is NodeState.ALIVE:
            return "they have expired, or something else has deleted them from its disk"
        cause = f" ({node.cause.reason})" if node is not None and node.cause and node.cause.reason else ""
        silent = "".join(f"; node {node_id[:12]} gave no list: {errors[node_id]}" for node_id in sorted(errors)[:3])
        remedy = "unless they have expired, a node that starts on the machine that has them serves them"
        return f"the node has left{cause}; {remedy}{silent}"

    def read(self, job_id: str, node_id: str, copy: str, path: str, offset: int) -> tuple[bytes, int, int]:
        """The answer to `ReadJobFile`. `copy` is that of a listed file."""
        parts = copy.split(".")
        if len(parts) != 3 or parts[0] not in self._table.owners_of_files(job_id)[0]:
            raise ValueError("`copy` is not that of a file in the job's listing")
        nodes = self._table.live([bytes.fromhex(node_id)])
        if not nodes:
            raise ValueError("the file's node has left the cluster: fetch it again")
        query = ReadJobFile(parts[0], parts[1], parts[2], path, offset)
        (reply,) = self._connection.ask([(nodes[0].endpoint, query)], NODE_TIMEOUT_S)
        if reply.error:
            raise ValueError(f"the file cannot be read on its node: {reply.error}")
        return reply.answer()


def _check_size(files: list[dict[str, Any]], bytes_max: int) -> None:
    sizes: Counter[str] = Counter()
    for file in files:
        sizes[file["path"].partition("/")[0]] += file["size_bytes"]
    if sizes.total() > bytes_max:
        largest = ", ".join(f"{name!r} ({size_bytes:,} bytes)" for name, size_bytes in sizes.most_common(NAMES_SHOWN))
        raise ValueError(
            f"the job's files have {sizes.total():,} bytes, over the limit of {bytes_max:,} (the setting "
            "job_files_bytes_max). Name the files or folders that you want, as in `ftray job fetch ID PATH`, which has "
            f"no limit. The largest are {largest}"
        )
