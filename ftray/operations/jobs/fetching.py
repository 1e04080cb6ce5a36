"""Downloads the files that a job has written, through a dashboard.

Role: shell, in the job client, on any operating system.

Rules: nothing is written outside the destination, whatever names the cluster sends. A file appears whole or not at
all. If several nodes have a file of one name, none replaces another.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, BinaryIO

from ftray.base.atomic_files import replacing, unique_beside
from ftray.base.wire.paths import parts_inside
from ftray.operations.admin.dashboard_client import REPLY_TIMEOUT_S, JobRequestError, Transport

LIST_TIMEOUT_S = 120 + REPLY_TIMEOUT_S
"""Longer than the dashboard waits for the nodes' lists."""


class IncompleteFetchError(JobRequestError):
    """Some files of a job are missing. The others were saved, and `fetched` has what the fetch would have returned."""

    status_code = HTTPStatus.FAILED_DEPENDENCY
    fetched: dict[str, Any]


def fetch_files(transport: Transport, job_id: str, destination: str, paths: Sequence[str]) -> dict[str, Any]:
    wanted = ["/".join(parts_inside(path)) for path in paths]
    query = {"job": job_id, "path": wanted}
    reply = transport.request("GET", "/api/job_files", LIST_TIMEOUT_S, HTTPStatus.FAILED_DEPENDENCY, params=query)
    listing = reply.json()
    problems: list[str] = listing["problems"]
    for path in wanted:
        if not any(f"{file['path']}/".startswith(f"{path}/") for file in listing["files"]):
            problems.append(f"no node has a file that the job has written at {path!r}")
    fetched: dict[str, dict[str, Any]] = {}
    for file in listing["files"]:
        name = file["path"]
        while name in fetched:
            name += f".node-{file['origin'][:12]}"
        try:
            size_bytes = _save(transport, job_id, file, target_of(destination, name))
        except (OSError, ValueError, JobRequestError) as error:
            if isinstance(error, ConnectionError):  # No head responds, so the other files would fail too.
                raise
            problems.append(f"{name!r} was not fetched: {error}")
        else:
            fetched[name] = {"path": name, "size_bytes": size_bytes, "node_id": file["node_id"]}
    answer = {"destination": destination, "files": list(fetched.values()), "problems": problems}
    if problems:
        reason = "; ".join(problems) + (f"; the other files are in {destination}" if fetched else "")
        incomplete = IncompleteFetchError(reason)
        incomplete.reason = reason
        incomplete.fetched = answer
        raise incomplete
    return answer


def target_of(destination: str, name: str) -> str:
    """The path at which a file is saved. Raises ValueError if a link or a drive would take it elsewhere."""
    top = os.path.join(os.path.realpath(destination), "")
    target = os.path.realpath(os.path.join(top, *parts_inside(name)))
    if not target.startswith(top):
        raise ValueError(f"it would be written outside {destination}")
    return target


def _save(transport: Transport, job_id: str, file: dict[str, Any], target: str) -> int:
    os.makedirs(os.path.dirname(target), exist_ok=True)
    with replacing(target, mode=0o666, temporary=unique_beside(target)) as fd, open(fd, "wb", closefd=False) as sink:
        _download(transport, {"job": job_id, **{name: file[name] for name in ("node_id", "copy", "path")}}, sink)
    return os.path.getsize(target)


def _download(transport: Transport, query: dict[str, str], sink: BinaryIO) -> None:
    first = None
    while first is None or sink.tell() < first[0]:
        reply = transport.request("GET", "/api/job_files/read", params={**query, "offset": sink.tell()})
        stamp = int(reply.headers["ftray-size"]), reply.headers["ftray-modified"]
        if first is not None and (stamp != first or not reply.content):
            raise ValueError("the job is still writing it")
        first = stamp
        sink.write(reply.content)
