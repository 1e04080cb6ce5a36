"""Lists, finds and reads the log files of a cluster's nodes.

Role: shell; blocking and thread-safe. Each raylet serves its own folder (`raylet/admin/log_queries.py`). The folder of
the connection's local node is read directly, so that its logs are available while it hangs. For a dead node, the
heads' copies are read (`archive.py`).
"""

from __future__ import annotations

import base64
import builtins
import logging
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from glob import escape
from typing import TYPE_CHECKING, Any, NamedTuple

from ftray.base.wire.node_queries import GLOB_CHARS_MAX, ListLogs, ReadLog
from ftray.exceptions import FtrayError
from ftray.gcs.state.tables import NodeRecord, NodeState, Table
from ftray.operations.admin.archive import ArchiveReader
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.nodes import Answers, ClusterView, describe_unanswered, live_nodes, names_of_node
from ftray.operations.admin.state import ClusterState
from ftray.raylet.session.log_folder import CHUNK_BYTES, check_request, chunk_of_copy, list_files, read_chunk
from ftray.raylet.session.log_folder import LogChunk as LogChunk

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import LogFiles

logger = logging.getLogger("ftray")

TIMEOUT_S = 3.0
READ_TIMEOUT_S = 10.0
FOLLOW_S = 0.2
START = "0-0-0"
"""The cursor before a log's first file."""


class LogNotFoundError(FtrayError, LookupError):
    """There is no such log, or its node is dead and no head has a copy."""


@dataclass(frozen=True, slots=True)
class LogFile:
    node_id: str
    name: str
    optional: bool = False
    """A worker's file exists only once it has printed. Until then it reads as empty, with the cursor `START`."""


class LogListing(NamedTuple):
    files: list[dict[str, Any]]
    """With `node_id`, `hostname`, `file`, `size_bytes` and `changed`. The local node's come first. The copies of dead
    nodes' files come last, and also have `copied_s`."""
    unanswered: list[dict[str, str]]
    """With `node_id`, `hostname` and `error`."""
    directories: dict[str, str]
    """The folder of each node that answered."""


def worker_files(node_id: str, pid: int, suffix: str | None = None) -> list[LogFile]:
    return [LogFile(node_id, f"worker-{pid}.{each}", True) for each in ("out", "err") if suffix in (None, each)]


def describe_copy(node_id: str, copied_s: float) -> str:
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(copied_s))
    return (
        f"node {node_id[:12]} is dead: this is the heads' copy of the end of its log, as of {when}. The last seconds "
        "before its death may be missing"
    )


def read_local(directory: str, log: LogFile, **request: Any) -> LogChunk:
    """`ClusterLogs.read` for a folder on this machine."""
    try:
        return _found(log, read_chunk(directory, log.name, **request), request.get("cursor"))
    except FileNotFoundError:
        return _found(log, None, request.get("cursor"))


def _found(log: LogFile, chunk: LogChunk | None, cursor: str | None) -> LogChunk:
    if chunk is not None:
        return chunk._replace(skipped=chunk.skipped and cursor != START)
    if log.optional:
        return LogChunk(b"", 0, cursor or START, False)
    raise LogNotFoundError(f"there is no log file {log.name}" + (f" on node {log.node_id[:12]}" if log.node_id else ""))


class ClusterLogs:
    """A `node` is an id, the start of one, a host name, or an address with or without its port.

    The methods raise ValueError for invalid arguments, LogNotFoundError, and the errors of `ClusterConnection`.
    """

    def __init__(self, connection: ClusterConnection, timeout_s: float = TIMEOUT_S) -> None:
        self._connection = connection
        self._timeout_s = timeout_s
        # The dashboard could read the local files for a viewer too, but only the node masks them.
        session = {} if connection.address.is_viewer else connection.address.session or {}
        self._local_id: str = session.get("node_id", "") if session.get("session_dir") else ""
        self._local_folder = os.path.join(session.get("session_dir", ""), "logs")
        self._live: dict[str, NodeRecord] = {}
        """From the last look at the GCS, so that following a log needs no head."""
        self._records: builtins.list[NodeRecord] = []

    def list(self, node: str | None = None, glob: str = "*") -> LogListing:
        """The files whose names match the shell pattern, on the matching or all nodes."""
        if not isinstance(glob, str) or len(glob) > GLOB_CHARS_MAX:
            raise ValueError(f"a pattern for log names must be text of at most {GLOB_CHARS_MAX} characters")
        matches = sorted(self._nodes(node), key=lambda each: (each.node_id.hex() != self._local_id, each.node_id))
        nodes = live_nodes(matches)
        listing, silent = self._list_live(nodes, glob)
        dead = {each.node_id.hex(): each for each in matches if each.state is not NodeState.ALIVE}
        archive = ArchiveReader(self._connection, self._records, silent)
        copies = archive.files([*dead], glob)
        if node is not None and not (nodes or copies or archive.files([*dead], "*")):
            raise _no_copy(matches[-1])
        listing.files.extend(
            {
                "file": copy.name,
                "size_bytes": copy.size_bytes,
                "changed": copy.changed_s,
                "node_id": copy.node_id,
                "hostname": dead[copy.node_id].hostname,
                "copied_s": copy.copied_s,
            }
            for copy in sorted(copies, key=lambda each: each.node_id)
        )
        return listing

    def _list_live(self, nodes: Sequence[NodeRecord], glob: str) -> tuple[LogListing, Sequence[str]]:
        """The files of live nodes, and the endpoints of those that did not answer."""
        view = ClusterView(self._connection, self._timeout_s, [x for x in nodes if x.node_id.hex() != self._local_id])
        folder = self._local_folder
        local: Answers[LogFiles] = [
            (x, {"directory": folder, "files": list_files(folder)}) for x in nodes if x.node_id.hex() == self._local_id
        ]
        listing = LogListing([], view.unanswered, {})
        for node, answer in local + view.ask(ListLogs(glob)):
            where = {"node_id": node.node_id.hex(), "hostname": node.hostname}
            listing.directories[where["node_id"]] = answer["directory"]
            listing.files.extend({**row, **where} for row in answer["files"] if fnmatchcase(row["file"], glob))
        return listing, [x.endpoint for x in nodes if x.node_id.hex() not in listing.directories]

    def find(
        self,
        *,
        node: str | None = None,
        file: str | None = None,
        pid: int | None = None,
        actor_id: str | None = None,
        task_id: str | None = None,
        suffix: str | None = None,
    ) -> builtins.list[LogFile]:
        """The files with this name or of this worker, on each node that has any, or those of the latest worker of an
        actor or task; never none. `suffix` selects "out" or "err". Raises FtrayError if none is found while a node does
        not answer."""
        if sum(each is not None for each in (file, pid, actor_id, task_id)) != 1:
            raise ValueError("name a log by exactly one of its file name, a process id, an actor id and a task id")
        if suffix not in (None, "out", "err"):
            raise ValueError(f"suffix must be 'out' or 'err', not {suffix!r}")
        if file is not None:
            check_request(file, None, 0, None, CHUNK_BYTES)
            listing = self.list(node, escape(file))
            missing = f"there is no log file {file}"
            found = [LogFile(row["node_id"], file) for row in listing.files]
        elif pid is not None:
            listing = self.list(node, f"worker-{int(pid)}.*")
            missing = f"no worker with process id {pid} has a log file"
            nodes = dict.fromkeys(row["node_id"] for row in listing.files)
            found = [log for node_id in nodes for log in worker_files(node_id, pid, suffix)]
        else:
            where = self.worker_of("actor", actor_id) if actor_id is not None else self.worker_of("task", task_id)
            return worker_files(*where, suffix)
        if not found:
            raise _not_found(missing, listing.unanswered)
        return found

    def read(self, log: LogFile, *, lines: int | None = None, offset: int = 0, cursor: str | None = None) -> LogChunk:
        """Reads from `cursor`, or else from the start of the last `lines` lines, or else from the byte `offset`.
        Raises FtrayError if the node does not answer."""
        check_request(log.name, lines, offset, cursor, CHUNK_BYTES)
        if log.node_id and log.node_id == self._local_id:
            return read_local(
                self._local_folder, log, lines=lines, offset=offset, cursor=cursor, size_bytes_max=CHUNK_BYTES
            )
        record = self._live.get(log.node_id) or self._node(log.node_id)
        if record.state is not NodeState.ALIVE:
            return self._read_copy(record, log, lines, offset, cursor)
        (reply,) = self._connection.ask(
            [(record.endpoint, ReadLog(log.name, lines, offset, cursor, CHUNK_BYTES))], READ_TIMEOUT_S
        )
        if reply.error:
            if (record := self._node(log.node_id)).state is not NodeState.ALIVE:
                return self._read_copy(record, log, lines, offset, cursor)
            raise FtrayError(f"node {log.node_id[:12]} did not send its log {log.name}: {reply.error}")
        answer = reply.answer()
        if answer is None:
            return _found(log, None, cursor)
        data = base64.b64decode(answer["data"])
        return _found(
            log, LogChunk(data, answer["offset"], answer["cursor"], answer["more"], answer["skipped"]), cursor
        )

    def _read_copy(
        self, node: NodeRecord, log: LogFile, lines: int | None, offset: int, cursor: str | None
    ) -> LogChunk:
        heard_s, copy = ArchiveReader(self._connection, self._records).read(node.node_id.hex(), log.name)
        if not heard_s:
            raise _no_copy(node)
        if copy is None and not log.optional:
            raise _no_copy(node, log.name)
        if copy is None:
            return LogChunk(b"", 0, cursor or START, False, copied_s=heard_s)
        return _found(log, chunk_of_copy(copy.data, copy.end, heard_s, lines, offset, cursor), cursor)

    def stream(
        self, log: LogFile, *, lines: int | None = None, follow: bool = False, interval_s: float = FOLLOW_S
    ) -> Iterator[bytes]:
        """The file or its last lines, in pieces; with `follow`, then all that is appended until its node dies. Logs
        a warning if they are from a copy."""
        chunk = self.read(log, lines=lines)
        while True:
            if chunk.copied_s:
                logger.warning("%s", describe_copy(log.node_id, chunk.copied_s))
            if chunk.data:
                yield chunk.data
            if not chunk.more:
                if not follow or chunk.copied_s:
                    return
                time.sleep(interval_s)
            chunk = self.read(log, cursor=chunk.cursor)

    def worker_of(self, kind: str, identifier: Any) -> tuple[str, int]:
        """The node and pid of a worker, or of an actor's or task's latest one."""
        state = ClusterState(self._connection, self._timeout_s)
        answer = state.get(f"{kind}s", identifier)
        row = answer["row"]
        if row is None:
            raise _not_found(f"no {kind} {identifier!r:.80} is known", answer["unanswered"])
        node_id = row["node_id"]
        pid = row["worker_pid" if kind == "task" else "pid"]
        if kind == "actor" and not pid:  # It has lost its process, and got no other. Its calls know where it ran.
            calls = state.list("tasks", [("actor_id", "=", row["actor_id"]), ("worker_pid", "!=", None)], 1)["rows"]
            node_id, pid = (calls[0]["node_id"], calls[0]["worker_pid"]) if calls else ("", 0)
        if not (node_id and pid):
            raise LogNotFoundError(
                f"no worker is known for {kind} {identifier!r:.80}, whose state is {row['state']}: `ftray logs` lists "
                "the files of all workers"
            )
        return node_id, pid

    def _node(self, node: str) -> NodeRecord:
        matches = self._nodes(node)
        first, *others = live_nodes(matches) or matches
        if others:
            raise ValueError(f"{node!r} matches {1 + len(others)} nodes: give the id of one")
        return first

    def _nodes(self, node: str | None) -> builtins.list[NodeRecord]:
        """The matching nodes. Raises LogNotFoundError if `node` is given and matches none."""
        if node is not None and not (isinstance(node, str) and node):
            raise ValueError(f"a node is named by its id, host or address, not by {node!r:.80}")
        records: builtins.list[NodeRecord] = [*self._connection.read_all(Table.NODES, cached=True).values()]
        self._records = records
        self._live = {each.node_id.hex(): each for each in records if each.state is NodeState.ALIVE}
        if node is None:
            return records
        matches = [each for each in records if node.lower() in names_of_node(each.hostname, each.endpoint)]
        matches = matches or [each for each in records if each.node_id.hex().startswith(node.lower())]
        if matches:
            return matches
        raise LogNotFoundError(f"the cluster has no node {node!r:.80}: `ftray status` lists its nodes")


def _no_copy(node: NodeRecord, what: str = "logs") -> LogNotFoundError:
    return LogNotFoundError(
        f"node {node.node_id.hex()[:12]} is dead, and no head that answers has a copy of its {what}: look in its "
        f"session folder on {node.hostname}, with `ftray logs --address FOLDER`"
    )


def _not_found(what: str, unanswered: list[dict[str, str]]) -> FtrayError:
    """The error for a missing log, whose absence is certain only if all nodes have answered."""
    return (FtrayError if unanswered else LogNotFoundError)("; ".join([what, *map(describe_unanswered, unanswered)]))
