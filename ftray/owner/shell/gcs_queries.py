"""Requests to the GCS that a user's thread waits for, and the cluster's nodes in the form that `ftray.nodes` returns.

Role: shell.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftray.base.ids import host_of
from ftray.base.wire.placement import is_driver_node
from ftray.owner.shell.core import Core
from ftray.owner.shell.runtime.waiting import Answer


def ask_gcs(core: Core, what: str, request: Callable[..., object], *arguments: Any) -> Any:
    """Calls `request(*arguments, callback)`, a method of `core.gcs`, and waits for its reply. `what` names the wait in
    the warning about a silent GCS. Not under the lock. Raises LocalRayletDiedError if the session has ended."""
    answer = Answer()
    with core.runtime.lock:
        request(*arguments, answer.give)
        core.runtime.flush()
    core.gcs.wait(answer, what)
    core.runtime.check_open()
    return answer.message


def node_rows(core: Core) -> list[dict[str, Any]]:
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
        for record in ask_gcs(core, "ftray.nodes()", core.gcs.nodes) or ()
        if record.state == 1 or not is_driver_node(record.labels)
    ]
