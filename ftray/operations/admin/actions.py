"""An operator's commands: cancel a task, kill an actor, declare a node dead.

Role: shell. Each takes a full id or a unique prefix, and returns JSON-ready data. They raise NotFoundError, ValueError
for an ambiguous or malformed id, and FtrayError if the command is refused or no head answers.
"""

from __future__ import annotations

from typing import Any

from ftray.base.wire.filters import LIMIT_MAX
from ftray.base.wire.head_queries import GetHeadStatus
from ftray.base.wire.node_queries import AnnounceStop, CancelAtOwner
from ftray.base.wire.task_reports import ACTOR_CREATION_TASK, ENDED_STATES
from ftray.exceptions import FtrayError
from ftray.gcs.state.commands import AnyCommand, DeathCauseRecord, KillActor, MarkNodeDead
from ftray.gcs.state.failures import KILLED_BY_REQUEST
from ftray.gcs.state.tables import Table
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.nodes import describe_unanswered, read_view
from ftray.operations.admin.state import ClusterState


class NotFoundError(FtrayError, LookupError):
    """Nothing has the given id or name."""


def find(connection: ClusterConnection, kind: str, identifier: str) -> dict[str, Any]:
    """Like `ClusterState.get`, but raises NotFoundError instead of returning no row."""
    answer = ClusterState(connection).get(kind, identifier)
    if answer["row"] is None:
        missing = "".join(f"; {each}" for each in [*map(describe_unanswered, answer["unanswered"]), *answer["silent"]])
        shown = kind.replace("_", "-")
        raise NotFoundError(f"none of the {shown} matches {identifier!r:.100}{missing}: see `ftray list {shown}`")
    return answer


def cancel_task(connection: ClusterConnection, task_id: str, force: bool = False) -> dict[str, Any]:
    """Cancels a task or actor call and its children, as `ftray.cancel` in its owner would.

    `cancelled` is false if it had already ended.
    """
    task = find(connection, "tasks", task_id)["row"]
    result = {"task_id": task["task_id"], "name": task["name"], "cancelled": False}
    if task["type"] == ACTOR_CREATION_TASK:
        raise FtrayError(f"{task['name']} is an actor's constructor, which cannot be cancelled: use `ftray kill-actor`")
    if task["state"] in ENDED_STATES:
        return result
    view = read_view(connection).only(lambda node_id: node_id == task["owner_node_id"])
    ((_, answer),) = view.ask_some(CancelAtOwner(task["task_id"], force, task["owner_pid"]))
    owner = answer["processes"][0]
    if owner["answer"] is None:
        raise FtrayError(f"the task's owner, {owner['kind']} {owner['pid']}, did not confirm: {owner['error']}")
    if "refused" in owner["answer"]:
        raise FtrayError(
            f"{task['name']} is an actor call, and forcing it would kill the actor: cancel it without force, or use "
            "`ftray kill-actor`"
        )
    return result | {"cancelled": owner["answer"]["cancelled"]}


def kill_actor(connection: ClusterConnection, actor: str, restart: bool = False) -> dict[str, Any]:
    """Kills the actor with this id or name. With `restart` it starts again, if it has restarts left.

    `killed` is false if it was already dead, and `state` is its state afterwards.
    """
    row = find(connection, "actors", actor)["row"]
    result = {"actor_id": row["actor_id"], "class_name": row["class_name"], "killed": row["state"] != "DEAD"}
    actor_id = bytes.fromhex(row["actor_id"])
    if result["killed"]:
        _run(connection, KillActor(actor_id, not restart, "killed by `ftray kill-actor`"))
    record = connection.read(Table.ACTORS, actor_id)
    return result | {"state": "DEAD" if record is None or record.state.name == "DEAD" else "RESTARTING"}


def kill_node(connection: ClusterConnection, node: str) -> dict[str, Any]:
    """Declares the node with this id, host or address dead, without waiting for its timeout. If it runs, it stops.

    Refuses a head without which the GCS would have no majority. `killed` is false if the node was already dead.
    """
    live = ClusterState(connection).list("nodes", [("state", "=", "ALIVE")], LIMIT_MAX)["rows"]
    named = [x for x in live if node in (x["hostname"], x["node_ip"], x["endpoint"].removeprefix("tcp:"))]
    if len(named) > 1:
        raise ValueError(f"{node!r} matches {len(named)} nodes: give the id of one, from `ftray list nodes`")
    row = named[0] if named else find(connection, "nodes", node)["row"]
    result = {"node_id": row["node_id"], "hostname": row["hostname"], "killed": row["state"] != "DEAD"}
    if result["killed"]:
        if row["is_head_node"]:
            _check_majority(connection, row)
        record = connection.read(Table.NODES, bytes.fromhex(row["node_id"]))
        cause = DeathCauseRecord(row["node_id"], record.pid, what="node", reason=KILLED_BY_REQUEST)
        _run(connection, MarkNodeDead(record.node_id, record.incarnation, cause))
    return result


def announce_stop(connection: ClusterConnection) -> None:
    """Ends the sessions of the drivers on other nodes than heads. They would take the heads' end for a restart."""
    heads = [each for each in dict.fromkeys(connection.head_endpoints) if each.startswith("tcp:")]
    connection.ask([(endpoint, AnnounceStop()) for endpoint in heads], connection.timeout_s)


def _check_majority(connection: ClusterConnection, head: dict[str, Any]) -> None:
    heads = connection.heads()[1]
    others = [(endpoint, GetHeadStatus()) for endpoint in heads if endpoint != head["endpoint"]]
    if not others:
        raise FtrayError(
            f"node {head['node_id'][:12]} is the only head, and the cluster would end with it: to end the cluster, run "
            "`ftray stop` on its machines"
        )
    left = sum(not reply.error for reply in connection.ask(others, connection.timeout_s))
    if 2 * left <= len(heads):
        raise FtrayError(
            f"node {head['node_id'][:12]} is a head, and only {left} of {len(heads)} would be left, which is not a "
            "majority: restart or replace the missing heads first (see `ftray heads list`)"
        )


def _run(connection: ClusterConnection, command: AnyCommand) -> None:
    result = connection.command(command)
    if not result.ok:
        raise FtrayError(f"the GCS refused the command: {result.message}")
