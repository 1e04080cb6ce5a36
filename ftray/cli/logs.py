"""`ftray logs`: lists, shows and follows the log files of a cluster.

Role: shell around `admin/logs.py`. Without a running cluster, it reads a session folder of this machine.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from ftray.base.wire.text import last_drawn, plain
from ftray.cli.options import address_option, json_option, session_root_option
from ftray.cli.output import FAILED, NOT_FOUND, USAGE, Failure, finish
from ftray.exceptions import ClusterNotFoundError, FtrayError, GcsUnavailableError
from ftray.raylet.session.folders import default_root, folders
from ftray.raylet.session.log_folder import LogChunk, check_request, list_files

if TYPE_CHECKING:
    from ftray.operations.admin.logs import ClusterLogs, LogFile

HEADS_TIMEOUT_S = 5.0
LINE_BYTES_MAX = 1 << 20
"""A longer line is followed in pieces."""
_COLOUR = re.compile(r"\x1b\[[0-9;:]*m")


@dataclass
class _Request:
    file: str | None
    pid: str | None
    """A process id, or a worker's id."""
    actor: str | None
    task: str | None
    node: str | None
    lines: int
    follow: bool

    @property
    def selectors(self) -> int:
        return sum(each is not None for each in (self.file, self.pid, self.actor, self.task))

    @property
    def worker_id(self) -> str | None:
        from ftray.operations.admin.profiles import is_pid

        return None if self.pid is None or is_pid(self.pid) else self.pid

    @property
    def needs_lookup(self) -> bool:
        """Whether the cluster has to say which process is meant."""
        return any(each is not None for each in (self.actor, self.task, self.worker_id))


@click.command("logs")
@click.argument("file", required=False)
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(min=0),
    default=100,
    show_default=True,
    help="How many of the last lines to show.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until Ctrl-C.")
@click.option("--worker", "pid", metavar="ID", help="The files of the worker with this id or process id.")
@click.option("--actor", metavar="ID", help="The files of this actor's worker; its name also works.")
@click.option("--task", metavar="ID", help="The files of the worker that ran this task.")
@click.option("--node", metavar="NODE", help="Only this node: its id or the start of it, its host, or its address.")
@address_option
@session_root_option
@json_option
def command(address: str | None, session_root: str | None, as_json: bool, **options: Any) -> None:
    """Show the logs of a cluster's nodes and workers.

    Without FILE, lists the log files of all nodes. raylet.log is a node's log. worker-PID.out and worker-PID.err hold a
    worker's output. Rotated files end in .1, .2, ... For a dead node, shows the heads' copies of the ends of its
    files. If no session runs, shows the files of the newest one on this machine.

    \b
    Examples:
      ftray logs                       # the list
      ftray logs raylet.log -n 20 --node 3f9a
      ftray logs --worker 4711         # both files of a worker
      ftray logs --actor 8c1d -f --address 10.0.0.5:6380

    \b
    Exit codes:
      0  shown; nodes that did not answer are named
      1  there is no such file
      2  usage error
      3  no session was found, or no head answers
    """
    request = _Request(**options)
    if request.follow and as_json:
        raise click.UsageError("--follow cannot be combined with --json")
    if request.follow and not request.selectors:
        raise click.UsageError("--follow needs a FILE, --worker, --actor or --task")
    if request.selectors > 1:
        raise click.UsageError("give either FILE or one of --worker, --actor and --task, not both")
    readers: list[_Reader] = []
    with contextlib.ExitStack() as stack:

        def body() -> dict[str, Any]:
            try:
                return _answer(request, address, session_root or default_root(), readers, stack)
            except ValueError as error:
                raise Failure(str(error), exit_code=USAGE) from None
            except (ClusterNotFoundError, GcsUnavailableError) as error:
                raise Failure(str(error), exit_code=NOT_FOUND) from None

        finish(as_json, body, lambda answer: _show(answer, readers, request.follow))


class _Reader:
    """One log, and how far it has been read."""

    def __init__(self, log: LogFile, read: Callable[..., LogChunk]) -> None:
        self.log = log
        self._read = read
        self.cursor: str | None = None
        self.error = ""
        self.copied_s = 0.0
        self._rest = b""

    def lines(self, tail: int | None = None, whole_only: bool = True) -> Iterator[str]:
        """The last `tail` lines, or else those that are new. An unterminated line may be kept for the next call."""
        more = True
        while more:
            chunk = self._read(self.log, lines=tail, cursor=self.cursor)
            self.cursor = chunk.cursor
            more = chunk.more
            self.copied_s = chunk.copied_s
            if chunk.skipped:
                _warn(f"a part of {self.log.name} was deleted before it could be shown")
            *whole, self._rest = (self._rest + chunk.data).split(b"\n")
            if len(self._rest) > LINE_BYTES_MAX or (self._rest and not more and (self.copied_s or not whole_only)):
                whole = [*whole, self._rest]
                self._rest = b""
            yield from (last_drawn(line.decode("utf-8", "replace")) for line in whole)


def _answer(
    request: _Request, address: str | None, root: str, readers: list[_Reader], stack: contextlib.ExitStack
) -> dict[str, Any]:
    from ftray.cli.find import find_cluster, names_cluster
    from ftray.operations.admin.connection import ClusterConnection
    from ftray.operations.admin.logs import ClusterLogs

    if request.file is not None:
        try:
            check_request(request.file, None, 0, None, 1)
        except ValueError:
            raise Failure(f"there is no log file {request.file!r}", "`ftray logs` lists the names") from None
    try:
        where = find_cluster(root, address)
    except Failure as failure:
        if failure.exit_code != NOT_FOUND:
            raise
        if address and os.path.isdir(os.path.join(address, "logs")):
            return _from_folder(request, os.path.abspath(address), readers)
        if names_cluster(address):
            raise
        left = [path for path in folders(root) if os.path.isdir(os.path.join(path, "logs"))]
        if not left:
            remedy = "name its root with --session-root, or a cluster with --address"
            raise Failure(f"no session was found (looked in {root})", remedy, NOT_FOUND) from None
        return _from_folder(request, left[0], readers)
    try:
        connection = stack.enter_context(ClusterConnection(where, HEADS_TIMEOUT_S))
        return _from_cluster(request, ClusterLogs(connection), readers)
    except GcsUnavailableError as error:
        if where.session is None or request.node or request.needs_lookup:
            raise
        readers.clear()
        note = f"only the logs of this machine's node are shown: {error}"
        return {**_from_folder(request, where.session["session_dir"], readers), "note": note}


def _from_cluster(request: _Request, logs: ClusterLogs, readers: list[_Reader]) -> dict[str, Any]:
    from ftray.operations.admin.logs import LogNotFoundError, worker_files

    listing = logs.list(request.node) if not request.needs_lookup else None
    directories = listing.directories if listing else {}
    unanswered = listing.unanswered if listing else []
    answer = {"directory": next(iter(directories.values()), ""), "directories": directories, "unanswered": unanswered}
    if listing and not request.selectors:
        return {**answer, "files": listing.files}
    if listing:
        remedy = "`ftray logs` lists the files. An id needs --task, --actor, --worker or --node, or `ftray job logs`"
        found = _select(request, listing.files, remedy, unanswered)
    elif request.worker_id is not None:
        found = worker_files(*logs.worker_of("worker", request.worker_id))
    else:
        found = logs.find(actor_id=request.actor, task_id=request.task)
    shown: list[dict[str, Any]] = []
    hosts = {row["node_id"]: row["hostname"] for row in listing.files} if listing else {}
    for log in found:
        try:
            shown += _tail(request, _Reader(log, logs.read), readers)
        except FtrayError as error:
            if isinstance(error, LogNotFoundError) or len({each.node_id for each in found}) == 1:
                raise
            unanswered.append({"node_id": log.node_id, "hostname": hosts[log.node_id], "error": str(error)})
    return {**answer, "logs": shown}


def _from_folder(request: _Request, session_dir: str, readers: list[_Reader]) -> dict[str, Any]:
    from ftray.operations.admin.logs import read_local

    if request.node or request.needs_lookup:
        raise Failure(
            "--node, --actor, --task and a worker's id need a running cluster, and none was found",
            "name one with --address, or select the files of an ended session with FILE or --worker PID",
            NOT_FOUND,
        )
    directory = os.path.join(session_dir, "logs")
    files = list_files(directory)
    if not request.selectors:
        return {"directory": directory, "files": files}
    found = _select(request, files, f"`ftray logs` lists the files in {directory}", [])
    shown = [each for log in found for each in _tail(request, _Reader(log, partial(read_local, directory)), readers)]
    return {"directory": directory, "logs": shown}


def _select(request: _Request, files: list[dict[str, Any]], remedy: str, unanswered: list[Any]) -> list[LogFile]:
    """The requested files, on each node that has one of them."""
    from ftray.operations.admin.logs import LogFile
    from ftray.operations.admin.nodes import describe_unanswered

    names = [request.file] if request.file is not None else [f"worker-{request.pid}.{x}" for x in ("err", "out")]
    nodes = dict.fromkeys(row.get("node_id", "") for row in files if row["file"] in names)
    if not nodes:
        what = f"there is no log file {request.file}"
        what = what if request.file is not None else f"no worker with process id {request.pid} has a log file"
        what += "".join(f"; {describe_unanswered(each)}" for each in unanswered)
        raise Failure(what, remedy, available=sorted({row["file"] for row in files}), unanswered=unanswered)
    return [LogFile(node_id, name, optional=request.file is None) for node_id in nodes for name in names]


def _tail(request: _Request, reader: _Reader, readers: list[_Reader]) -> list[dict[str, Any]]:
    """The file's entry in the answer, if it exists."""
    from ftray.operations.admin.logs import START

    log = reader.log
    lines = list(reader.lines(request.lines, whole_only=not request.follow))
    readers.append(reader)
    node = {"node_id": log.node_id} if log.node_id else {}
    copy = {"copied_s": reader.copied_s} if reader.copied_s else {}
    return [{"file": log.name, "lines": lines, **node, **copy}] if reader.cursor != START else []


# --- showing ----------------------------------------------------------------------------------------------------------


def _echo(text: str, **style: Any) -> None:
    """A terminal gets no colours from a log, and its other control codes as text."""
    text = plain(_COLOUR.sub("", text)) if (sys.stderr if style.get("err") else sys.stdout).isatty() else text
    click.secho(text, **style) if style else click.echo(text)


def _warn(text: str) -> None:
    _echo(f"Warning: {text}", err=True, fg="yellow")


def _show(answer: dict[str, Any], readers: list[_Reader], follow: bool) -> None:
    from ftray.operations.admin.logs import describe_copy
    from ftray.operations.admin.nodes import describe_unanswered

    if "note" in answer:
        _warn(answer["note"])
    for node in answer.get("unanswered", ()):
        _warn(describe_unanswered(node))
    if "files" in answer:
        _show_list(answer)
        return
    for node_id, copied_s in {x.log.node_id: x.copied_s for x in readers if x.copied_s}.items():
        _warn(describe_copy(node_id, copied_s))
    several_nodes = len({reader.log.node_id for reader in readers}) > 1

    def label(node_id: str, name: str) -> str:
        return f"{node_id[:12]}/{name}" if several_nodes else name

    for log in answer["logs"]:
        if len(answer["logs"]) > 1:
            _echo(f"==> {label(log.get('node_id', ''), log['file'])} <==", bold=True)
        for line in log["lines"]:
            _echo(line)
    if follow and (live := [reader for reader in readers if not reader.copied_s]):
        with contextlib.suppress(KeyboardInterrupt):
            _follow({x: f"{label(x.log.node_id, x.log.name)}: " if len(readers) > 1 else "" for x in live})
    elif not answer["logs"]:
        _echo("The worker has printed nothing, or its files are past the retention limit.", err=True)


def _show_list(answer: dict[str, Any]) -> None:
    directories = answer.get("directories", {"": answer["directory"]})
    by_node: dict[str, list[dict[str, Any]]] = {node_id: [] for node_id in directories}
    for row in answer["files"]:
        by_node.setdefault(row.get("node_id", ""), []).append(row)
    for node_id, rows in by_node.items():
        directory = directories.get(node_id, "dead; the heads have copies of the last lines of its files")
        host = f" on {rows[0]['hostname']}" if node_id and rows else ""
        _echo(f"node {node_id[:12]}{host}, {directory}:" if node_id else f"{directory}:")
        for row in rows:
            changed = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(row["changed"]))
            _echo(f"  {row['file']:<28} {row['size_bytes']:>12} bytes   {changed}")
        if not rows:
            _echo("  no files yet")


def _follow(prefixes: dict[_Reader, str]) -> None:
    """Prints new lines until all logs are gone. A node that does not answer is reported once, and asked again."""
    from ftray.operations.admin.logs import FOLLOW_S, LogNotFoundError

    gone: set[str] = set()
    while prefixes:
        time.sleep(FOLLOW_S)
        for reader, prefix in list(prefixes.items()):
            try:
                for line in reader.lines():
                    _echo(prefix + line)
                reader.error = ""
                if reader.copied_s:
                    raise LogNotFoundError(f"node {reader.log.node_id[:12]} is dead: its last lines may be missing")
            except LogNotFoundError as error:
                if str(error) not in gone:
                    gone.add(str(error))
                    _warn(str(error))
                del prefixes[reader]
            except FtrayError as error:
                if not reader.error:
                    _warn(f"{error}; trying again")
                reader.error = str(error)
    sys.exit(FAILED)
