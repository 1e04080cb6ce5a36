"""Serves CLI requests: this node's status, logs and objects, and the request to stop.

Role: shell. Each `ToolQuery` gets one `ToolReply` with JSON, or with an error that names the valid queries. Cluster
data comes from the GCS (`gcs_tables.py`); without the GCS, a node still reports its own state.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.exceptions import ProtocolError
from ftray.gcs.state.groups import reason_of
from ftray.gcs.state.tables import ActorRecord, GroupRecord, JobRecord, NodeRecord, Table
from ftray.raylet.admin.gcs_tables import Tables, read_tables
from ftray.raylet.admin.listing import actor_rows, job_rows, waiting_actors
from ftray.raylet.admin.process_queries import QUESTIONS, ask_processes
from ftray.raylet.admin.reclaim import settle
from ftray.raylet.admin.worker_queries import Said
from ftray.raylet.base.logs import list_logs, tail_log
from ftray.scheduling.bundles import BundleToken
from ftray.wire.messages import Message, ToolQuery, ToolReply
from ftray.wire.reactor import Link

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

ASK_WAIT_MS = 200.0
"""How long workers may take to report their running task."""
ENDS_WAIT_MS, LAST_ENDS_WAIT_MS = 100.0, 1_000.0
"""How long to wait for exiting workers: for a status query, and for a driver's resource query."""
TAIL_LINES = 100
_LISTED = {"actors": Table.ACTORS, "jobs": Table.JOBS}
_TABLES = (Table.NODES, Table.JOBS, Table.ACTORS, Table.PLACEMENT_GROUPS)


class ToolHandler:
    """Handler of links with ROLE_TOOL."""

    def __init__(self, raylet: Raylet, stop: Callable[[str], None]) -> None:
        self._raylet = raylet
        self._stop = stop

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if type(message) is not ToolQuery:
            raise ProtocolError(f"a raylet takes no {type(message).__name__} from a tool")
        arguments = message.arguments
        try:
            if message.what == "status":
                settle(self._raylet, b"", ENDS_WAIT_MS, lambda: self._status(link, message.request))
                return
            if message.what == "resources":
                self._resources(link, message.request, arguments)
                return
            if message.what == "list":
                self._list(link, message.request, arguments)
                return
            if message.what == "drain":
                self._raylet.draining.asked(link, message.request, arguments)
                return
            if message.what == "drain_watch":
                self._raylet.draining.watched(link, message.request)
                return
            if message.what in QUESTIONS:
                ask_processes(
                    self._raylet, message.what, arguments, lambda answer: _reply(link, message.request, answer)
                )
                return
            answer = self._simple(message.what, arguments)
        except ValueError as error:
            link.send(ToolReply(message.request, str(error)))
            return
        _reply(link, message.request, answer)
        if message.what == "stop":
            link.flush()
            self._stop("a tool asked this node to stop")

    def on_closed(self, link: Link, reason: str) -> None:
        self._raylet.draining.watcher_gone(link)

    def _simple(self, what: str, arguments: dict[str, Any]) -> Any:
        raylet = self._raylet
        if what == "logs":
            return {"directory": raylet.logs.directory, "files": list_logs(raylet.logs.directory)}
        if what == "log_tail":
            name, lines = arguments.get("file"), arguments.get("lines", TAIL_LINES)
            if not isinstance(name, str) or not isinstance(lines, int):
                raise ValueError("log_tail needs the name of a file, and the number of lines as a whole number")
            return {"file": name, "lines": tail_log(raylet.logs.directory, name, lines)}
        if what == "node":
            return self.local_status({})
        if what == "stop":
            return {"stopping": True, "pid": system.getpid()}
        known = ", ".join(("status", "node", "resources", "list", "logs", "log_tail", "drain", *QUESTIONS))
        raise ValueError(f"{what!r} is no query: ask for {known} or stop")

    def _resources(self, link: Link, request: int, arguments: dict[str, Any]) -> None:
        """Replies with the cluster's total and free resources, after reclaiming those of finished work."""
        raylet = self._raylet

        def answer() -> None:
            scheduler = raylet.leases.scheduler
            total, available = _of_node(scheduler.total), _of_node(scheduler.available)
            for node_id, (has, free) in raylet.cluster.dividing.view.amounts().items():
                if node_id != raylet.node_id:
                    _add(total, _of_node(has))
                    _add(available, _of_node(free))
            _reply(link, request, {"total": total, "available": available})

        def settled() -> None:
            raylet.cluster.ask_loads(answer)

        asker = arguments.get("asker", "")
        if not isinstance(asker, str):
            raise ValueError(f"asker must be the id of a driver or worker, not {asker!r}")
        settle(self._raylet, bytes.fromhex(asker), LAST_ENDS_WAIT_MS, settled)

    # --- status -------------------------------------------------------------------------------------------------------

    def _status(self, link: Link, request: int) -> None:
        running: list[dict[bytes, str]] = []
        read: list[dict[str, Any] | None] = []

        def answer_if_all() -> None:
            if running and read:
                _reply(link, request, {**self.local_status(running[0]), "gcs": read[0]})

        def got(tables: Tables, source: dict[str, Any]) -> None:
            cluster = self._raylet.cluster
            status = _gcs_status(tables, cluster.peers.suspicion.suspects, cluster.dividing.avoided)
            read.append({**status, **source} if tables else None)
            answer_if_all()

        def heard(said: list[Said]) -> None:
            running.append({each.worker_id: each.answer.get("running", "") for each in said if each.answer is not None})
            answer_if_all()

        # Only a worker knows its running task; the node knows just its lease.
        raylet = self._raylet
        clients = raylet.clients.by_id.values()
        leased = [each for each in clients if each.lease_id and raylet.actors.in_worker(each.worker_id) is None]
        raylet.asking.ask(leased, "running", {}, ASK_WAIT_MS, heard)
        read_tables(raylet.gcs, _TABLES, got)

    def _list(self, link: Link, request: int, arguments: dict[str, Any]) -> None:
        """The rows of one kind of records."""
        table = _LISTED.get(arguments.get("kind", ""))
        if table is None:
            raise ValueError(f"list needs a kind: {', '.join(_LISTED)}")

        def got(tables: Tables, source: dict[str, Any]) -> None:
            records = tables.get(table, {})
            if table is Table.JOBS:
                rows = job_rows(records)
            else:
                rows = actor_rows(records, self._raylet.actors.hosted.values(), bool(arguments.get("ended")))
                reasons = {row["actor_id"]: row["reason"] for row in waiting_actors(tables)}
                for row in rows:
                    if row["actor_id"] in reasons:
                        row["reason"] = reasons[row["actor_id"]]
            _reply(link, request, {"rows": rows, **source})

        read_tables(self._raylet.gcs, (table, Table.NODES), got)

    def local_status(self, running: dict[bytes, str]) -> dict[str, Any]:
        """This node's own status, with the tasks that its workers reported in `running`."""
        raylet = self._raylet
        info, scheduler = raylet.info, raylet.leases.scheduler
        return {
            "node": {
                "node_id": info.node_id.hex(),
                "pid": system.getpid(),
                "head": info.head,
                "labels": info.labels,
                "session_dir": info.session_dir,
                "raylet_endpoint": info.raylet_endpoint,
                "gcs_endpoints": list(info.gcs_endpoints),
                "gcs_connected": raylet.gcs.connected,
            },
            "resources": {"total": _of_node(scheduler.total), "available": _of_node(scheduler.available)},
            "bundles": [
                {
                    "group_id": row.group_id.hex(),
                    "attempt": row.attempt,
                    "stage": row.stage,
                    "bundles": {str(index): resources for index, resources in row.bundles.items()},
                    "reason": row.reason,
                }
                for row in raylet.groups.bundles.rows()
            ],
            "workers": self._workers(running),
            "drivers": [
                {
                    "worker_id": client.worker_id.hex(),
                    "pid": client.pid,
                    "job_id": client.job_id.hex(),
                    "entrypoint": client.entrypoint,
                    "namespace": job.namespace if (job := raylet.clients.jobs.get(client.job_id)) is not None else "",
                }
                for client in raylet.clients.by_id.values()
                if client.driver
            ],
            "leases": [self._lease(row) for row in scheduler.leases()],
            "demands": [self._demand(row) for row in scheduler.demands()],
            "infeasible": [
                {
                    "client": client_id.hex(),
                    "class_id": class_id,
                    "name": self._class(client_id, class_id),
                    "missing": text,
                }
                for (client_id, class_id), text in raylet.leases.infeasible.items()
            ],
            "waiting_tasks": raylet.cluster.dividing.awaiting(),
            "actors": [
                {
                    "actor_id": actor.actor_id.hex(),
                    "incarnation": actor.incarnation,
                    "class_name": actor.class_name,
                    "stage": actor.stage.name,
                    "job_id": actor.job_id.hex(),
                    "worker_id": actor.worker_id.hex(),
                    "stopping": actor.stopping,
                }
                for actor in raylet.actors.hosted.values()
            ],
            "store": raylet.store.usage(),
            "transfers": raylet.pulls.usage(),
        }

    def _workers(self, running: dict[bytes, str]) -> list[dict[str, Any]]:
        raylet = self._raylet
        rows = []
        for worker in raylet.leases.pool.workers.values():
            process = raylet.processes.by_id.get(worker.worker_id)
            client = raylet.clients.by_id.get(worker.worker_id)
            actor = raylet.actors.in_worker(worker.worker_id)
            runs = running.get(worker.worker_id)
            if runs is None:
                runs = raylet.what_it_runs(client) if client is not None else ""
            rows.append(
                {
                    "worker_id": worker.worker_id.hex(),
                    "pid": process.pid if process is not None else 0,
                    "state": worker.state.name,
                    "job_id": worker.job_id.hex(),
                    "blocked": worker.blocked,
                    "lease_id": client.lease_id if client is not None else 0,
                    "running": runs,
                    "actor_id": actor.actor_id.hex() if actor is not None else "",
                    "node_id": raylet.node_id.hex(),
                }
            )
        return rows

    def _lease(self, row: Any) -> dict[str, Any]:
        lease = self._raylet.leases.given.get(row.lease_id)
        return {
            "lease_id": row.lease_id,
            "owner": row.client.hex(),
            "name": "a placement group" if type(row.token) is BundleToken else self._class(row.client, row.class_id),
            "actor": _token(row.token),
            "job_id": row.job_id.hex(),
            "worker_id": lease.worker_id.hex() if lease is not None else "",
            "resources": dict(row.resources),
            "blocked": row.blocked,
            "recalled": row.recalled,
            "gpus": list(row.gpus),
        }

    def _demand(self, row: Any) -> dict[str, Any]:
        return {
            "client": row.client.hex(),
            "class_id": row.class_id,
            "name": "a placement group" if type(row.token) is BundleToken else self._class(row.client, row.class_id),
            "actor": _token(row.token),
            "job_id": row.job_id.hex(),
            "want": row.want,
            "held": row.held,
            "resources": dict(row.resources),
            "missing": row.missing,
        }

    def _class(self, client_id: bytes, class_id: int) -> str:
        client = self._raylet.clients.owner(client_id)
        return client.class_names.get(class_id, "") if client is not None else ""


def _add(amounts: dict[str, float], more: dict[str, float]) -> None:
    for name, amount in more.items():
        amounts[name] = amounts.get(name, 0.0) + amount


def _of_node(amounts: dict[str, float]) -> dict[str, float]:
    """The amounts without the resources that placement group bundles add."""
    return {name: amount for name, amount in amounts.items() if "_group_" not in name}


def _group(group: GroupRecord) -> dict[str, Any]:
    return {
        "group_id": group.group_id.hex(),
        "name": group.name,
        "namespace": group.namespace,
        "state": group.state.name,
        "strategy": group.strategy.value,
        "job_id": group.job_id.hex(),
        "detached": group.detached,
        "attempt": group.attempt,
        "bundles": [
            {"resources": each.resources, "state": each.state.name, "node_id": each.node_id.hex()}
            for each in group.bundles
        ],
        "nodes": len({each.node_id for each in group.bundles if each.node_id}),
        "reason": reason_of(group),
    }


def _token(token: Any) -> str:
    return token[0].hex() if isinstance(token, tuple) and type(token) is not BundleToken else ""


def _gcs_status(tables: Tables, suspects: Collection[bytes], avoided: Mapping[bytes, str]) -> dict[str, Any]:
    counts: dict[str, dict[str, int]] = {}
    nodes = []
    groups: list[dict[str, Any]] = []
    for table, rows in tables.items():
        states: dict[str, int] = {}
        for record in rows.values():
            if isinstance(record, GroupRecord):
                groups.append(_group(record))
            if isinstance(record, NodeRecord | JobRecord | ActorRecord | GroupRecord):
                state = record.condition if isinstance(record, NodeRecord) else record.state.name
                states[state] = states.get(state, 0) + 1
            if isinstance(record, NodeRecord):
                suspect, why = record.node_id in suspects, avoided.get(record.node_id, "")
                note = "suspect: its heartbeats are missing" if suspect else why and f"avoided: {why}"
                nodes.append(
                    {
                        "node_id": record.node_id.hex(),
                        "state": record.condition,
                        "hostname": record.hostname,
                        "pid": record.pid,
                        "endpoint": record.endpoint,
                        "resources": record.resources,
                        "labels": record.labels,
                        "reason": record.cause.reason if record.cause is not None else record.draining or note,
                        "suspect": suspect,
                        "avoided": bool(why),
                    }
                )
        if states or table is not Table.PLACEMENT_GROUPS:  # few programs create any
            counts[table.value] = states
    return {"counts": counts, "nodes": nodes, "placement_groups": groups, "waiting_actors": waiting_actors(tables)}


def _reply(link: Link, request: int, answer: Any) -> None:
    link.send(ToolReply(request), json.dumps(answer).encode())
