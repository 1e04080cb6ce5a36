"""Requests to the GCS that a user's thread waits for, and the cluster's nodes in the form that `ftray.nodes` returns.

Role: shell.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ftray.base.ids import host_of
from ftray.base.wire.placement import is_driver_node
from ftray.owner.shell.runtime.waiting import Answer

if TYPE_CHECKING:
    from ftray.owner.shell.owner import Owner


def ask_gcs(owner: Owner, what: str, request: Callable[..., object], *arguments: Any) -> Any:
    """Calls `request(*arguments, callback)`, a method of `owner.gcs`, and waits for its reply. `what` names the wait in
    the warning about a silent GCS. Not under the lock. Raises LocalRayletDiedError if the session has ended."""
    answer = Answer()
    with owner.runtime.lock:
        request(*arguments, answer.give)
        owner.runtime.flush()
    owner.gcs.wait(answer, what)
    owner.runtime.check_open()
    return answer.message


def node_rows(owner: Owner) -> list[dict[str, Any]]:
    """Dead nodes are included, except the private nodes of drivers."""
    return [
        {
            "NodeID": record.node_id.hex(),
            "Alive": record.state == 1,
            "NodeManagerHostname": record.hostname,
            "NodeManagerAddress": host_of(record.endpoint),
            "NodeManagerPort": int(record.endpoint.rpartition(":")[2]) if record.endpoint.startswith("tcp:") else 0,
            "NodeName": host_of(record.endpoint),
            "Endpoint": record.endpoint,
            "DeathReasonMessage": record.cause.reason if record.cause is not None else "",
            "alive": record.state == 1,
            "Resources": dict(record.resources),
            "Labels": dict(record.labels),
            "Pid": record.pid,
        }
        for record in ask_gcs(owner, "ftray.nodes()", owner.gcs.nodes) or ()
        if record.state == 1 or not is_driver_node(record.labels)
    ]
