"""Blocking commands on a `SingleReplica`, for tests that have no loop to flush it."""

from __future__ import annotations

from collections.abc import Iterable

from ftray.gcs.replica import SingleReplica
from ftray.gcs.state.requests import Request
from ftray.gcs.state.tables import Result


def execute_all(replica: SingleReplica, requests: Iterable[Request]) -> list[Result]:
    """Executes the requests as one batch. Returns their results in order."""
    results: list[Result] = []
    for request in requests:
        replica.propose(request, results.append)
    replica.settle()
    return results


def execute(replica: SingleReplica, client_id: bytes, sequence: int, command: bytes) -> Result:
    [result] = execute_all(replica, [Request(client_id, sequence, command)])
    return result
