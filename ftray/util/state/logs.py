"""The log functions of Ray's state API.

Role: shell around `admin/logs.py`.
"""

from __future__ import annotations

import codecs
import re
from collections import deque
from collections.abc import Iterator
from typing import Any

from ftray.base import system
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.job_logs import JobLogs
from ftray.operations.admin.logs import FOLLOW_S, ClusterLogs
from ftray.operations.admin.nodes import describe_unanswered
from ftray.util.state.api import TIMEOUT_S, connect
from ftray.util.state.exception import RayStateApiException

_ANSI_CODE = re.compile(rb"\x1b\[[0-?]*[ -/]*[@-~]")
_CATEGORIES = (
    ("worker_out", re.compile(r"worker-.*\.out.*")),
    ("worker_err", re.compile(r"worker-.*\.err.*")),
    ("raylet", re.compile(r"raylet.*")),
    ("dashboard", re.compile(r"dashboard.*")),
    ("internal", re.compile(r".*", re.DOTALL)),
)


def list_logs(
    address: str | None = None,
    node_id: str | None = None,
    node_ip: str | None = None,
    glob_filter: str | None = None,
    timeout: float = TIMEOUT_S,
) -> dict[str, list[str]]:
    """The names of a node's log files, or of all nodes', by category. Raises RayStateApiException.

    `node_id` or `node_ip` selects the node, and `glob_filter` is a pattern for the names.
    """
    with connect(address, timeout) as connection:
        listing = ClusterLogs(connection, timeout).list(node_id or node_ip, glob_filter or "*")
    if listing.unanswered:
        raise RayStateApiException("; ".join(map(describe_unanswered, listing.unanswered)))
    names: dict[str, list[str]] = {}
    for name in sorted({row["file"] for row in listing.files}):
        names.setdefault(next(key for key, pattern in _CATEGORIES if pattern.fullmatch(name)), []).append(name)
    return names


def get_log(
    address: str | None = None,
    node_id: str | None = None,
    node_ip: str | None = None,
    filename: str | None = None,
    actor_id: str | None = None,
    task_id: str | None = None,
    pid: int | None = None,
    follow: bool = False,
    tail: int = -1,
    timeout: float = TIMEOUT_S,
    suffix: str = "out",
    encoding: str | None = "utf-8",
    errors: str | None = "strict",
    submission_id: str | None = None,
    attempt_number: int = 0,
    filter_ansi_code: bool = False,
) -> Iterator[Any]:
    """Yields a log in pieces: a file, or the output of a worker, an actor, a task's worker or a submitted job.

    `tail` selects the last lines, and -1 all. With `encoding=None` the pieces are bytes. A task's log is the whole log
    of the worker of its latest attempt, whatever `attempt_number` is. Raises RayStateApiException.

    Select the log with `filename`, `pid`, `actor_id`, `task_id` or `submission_id`, and its node with `node_id` or
    `node_ip`. `suffix` is "out" or "err" for a worker's two streams. `follow` keeps yielding new output,
    `filter_ansi_code` removes terminal codes, and `errors` is as for `bytes.decode`.
    """
    decoder = codecs.getincrementaldecoder(encoding)(errors or "strict") if encoding else None
    with connect(address, timeout) as connection:
        if not isinstance(tail, int) or tail < -1:
            raise ValueError(f"tail must be a number of lines, or -1 for all, not {tail!r:.100}")
        lines = None if tail == -1 else tail
        if submission_id is not None:
            pieces = _job_output(connection, submission_id, lines, follow)
        else:
            logs = ClusterLogs(connection, timeout)
            found = logs.find(
                node=node_id or node_ip, file=filename, pid=pid, actor_id=actor_id, task_id=task_id, suffix=suffix
            )
            pieces = logs.stream(found[0], lines=lines, follow=follow)
        for piece in pieces:
            data = _ANSI_CODE.sub(b"", piece) if filter_ansi_code else piece
            yield data if decoder is None else decoder.decode(data)


def _job_output(connection: ClusterConnection, submission_id: str, lines: int | None, follow: bool) -> Iterator[bytes]:
    logs = JobLogs(connection)
    cursor = ""
    last_lines: deque[str] | None = None if lines is None else deque(maxlen=lines)
    while True:
        chunk = logs.read(submission_id, cursor, follow)
        text = chunk.text
        cursor = chunk.cursor
        if last_lines is not None:  # only the end of the output so far is wanted
            last_lines.extend(((last_lines.pop() if last_lines else "") + text).splitlines(keepends=True))
            text, last_lines = ("", last_lines) if chunk.more else ("".join(last_lines), None)
        if text:
            yield text.encode()
        if not chunk.more:
            if chunk.done or not follow:
                return
            system.sleep(FOLLOW_S)
