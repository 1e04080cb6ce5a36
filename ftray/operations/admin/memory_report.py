"""Builds the memory report: the holders of each object, and inconsistencies.

Role: pure. Each node's store reports its objects and their pins; each process reports its references. Joining them
gives the holders of every object in memory or on disk, and finds these problems:

- *unreachable*: the store keeps a primary copy that its owner does not know, or whose owner is gone;
- *lost*: an owner expects an object in a store, and no node has it;
- *stray pin*: a process pins an object that it does not know of.

While a node does not answer, any missing owner or object may be there, and is no problem.
The inputs are not one snapshot, so a problem counts only if a second poll finds it too (`confirmed`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

SHOWN_STATES = ("creating",)
"""Transient store states, in which only one side may know the object."""


def build(answer: Mapping[str, Any], *others: Mapping[str, Any], complete: bool = True) -> dict[str, Any]:
    """The report: `store`, `processes`, `objects` (largest first), `problems`, and the two sums that must agree.

    `objects_total` includes unlisted objects: each process lists only its largest. `store` and `monitor` are those of
    the first node's `answer`, and `nodes` has them for all. `complete`: every live node has answered.
    """
    answers = (answer, *others)
    join = _Join({x["worker_id"]: {**x, "node_id": each["node_id"]} for each in answers for x in each["processes"]})
    join.add_references()
    for each in answers:
        for row in each["objects"]:
            join.add_stored(row, complete)
    if complete:
        join.find_lost()
    objects = join.objects()
    return {
        "node_id": answer["node_id"],
        "store": answer["store"],
        "monitor": answer["monitor"],
        "nodes": [{"node_id": x["node_id"], "store": x["store"], "monitor": x["monitor"]} for x in answers],
        "pinned_bytes": join.pinned_bytes,
        "reachable_bytes": join.reachable_bytes,
        "processes": [
            {
                "process": name_of(row),
                "pid": row["pid"],
                "kind": row["kind"],
                "running": row["running"],
                "node_id": row["node_id"],
                "error": row["error"],
                **(row["answer"] or {}).get("totals", {}),
            }
            for row in join.processes.values()
        ],
        "objects": objects,
        "objects_total": max(len(objects), sum(reply["totals"]["owned"] for reply in join.known.values())),
        "problems": join.problems,
    }


class _Join:
    """Joins the processes' references with the stores' objects. `processes` has each one's row, by worker id."""

    def __init__(self, processes: dict[str, dict[str, Any]]) -> None:
        self.processes = processes
        self.known = {worker_id: row["answer"] for worker_id, row in processes.items() if row["answer"] is not None}
        """The answers of the processes that gave one."""
        self.problems: list[dict[str, Any]] = []
        self.pinned_bytes = 0
        self.reachable_bytes = 0
        self._stored = {worker_id: set(reply["stored"]) for worker_id, reply in self.known.items()}
        self._expected = {worker_id: set(reply["expected"]) for worker_id, reply in self.known.items()}
        self._pinned = {worker_id: set(reply["pinned"]) for worker_id, reply in self.known.items()}
        self._holders: dict[str, dict[str, dict[str, Any]]] = {}
        self._sizes: dict[str, dict[str, Any]] = {}
        self._in_store: set[str] = set()
        self._copies: Counter[str] = Counter()

    def add_references(self) -> None:
        for worker_id, reply in self.known.items():
            name = name_of(self.processes[worker_id])
            for row in reply["rows"]:
                object_id = row["object_id"]
                _hold(self._holders, object_id, name, row["reasons"], row["owned"], row["site"])
                if row["owned"] or object_id not in self._sizes:
                    self._describe(object_id, row["size_bytes"], row["state"], row["owner"])

    def add_stored(self, row: dict[str, Any], complete: bool) -> None:
        """Adds one store's copy of an object."""
        object_id = row["object_id"]
        if row["primary"] or object_id not in self._in_store:
            where = "disk" if row["state"] in ("spilled", "lost") else "store"
            self._describe(object_id, row["size"], where, row["owner"])
        self._in_store.add(object_id)
        self._add_pins(row)
        if not row["primary"]:
            _hold(self._holders, object_id, "the store", ["a cached copy, or a freed object that is still mapped"])
        elif row["state"] not in SHOWN_STATES:
            self._add_primary(row, complete)

    def _describe(self, object_id: str, size_bytes: int, where: str, owner: str) -> None:
        self._sizes[object_id] = {"object_id": object_id, "size_bytes": size_bytes, "where": where, "owner": owner}

    def _add_pins(self, row: dict[str, Any]) -> None:
        object_id = row["object_id"]
        if row.get("locked"):
            _hold(self._holders, object_id, "a forked child, or a process that has left the node", ["mapped"])
        for client, count in row["pins"].items():
            process = self.processes.get(client)
            name = f"process {client[:12]}, which is gone" if process is None else name_of(process)
            _hold(self._holders, object_id, name, [f"mapped {count} times" if count > 1 else "mapped"])
            knows = client not in self._pinned or object_id in self._pinned[client] or row["state"] in SHOWN_STATES
            if process is None or not knows:
                self.problems.append(_problem("stray pin", row, f"{name} holds a pin that it has no record of"))

    def _add_primary(self, row: dict[str, Any], complete: bool) -> None:
        object_id = row["object_id"]
        owner = row["owner"]
        self.pinned_bytes += row["size"]
        self._copies[object_id] += row["state"] != "lost"
        if owner not in self.processes and complete:
            self.problems.append(_problem("unreachable", row, f"its owner {owner[:12]} is dead"))
        elif owner not in self._stored:
            self.reachable_bytes += row["size"]  # The owner did not answer. Assume that it knows the object.
        elif object_id in self._stored[owner] or object_id in self._expected[owner]:
            self.reachable_bytes += row["size"]
        else:
            text = f"its owner {name_of(self.processes[owner])} has no record of it"
            self.problems.append(_problem("unreachable", row, text))

    def find_lost(self) -> None:
        for worker_id, counted_on in self._stored.items():
            for object_id in sorted(counted_on - self._in_store):
                text = f"{name_of(self.processes[worker_id])} references it, but it is not in the store of any node"
                self.problems.append(_problem("lost", {"object_id": object_id, "size": 0}, text))

    def objects(self) -> list[dict[str, Any]]:
        """A row for each object, largest first."""
        rows = []
        for object_id, each in self._sizes.items():
            process = self.processes.get(each["owner"])
            owner = each["owner"][:12] if process is None else name_of(process)
            holders = list(self._holders.get(object_id, {}).values())
            rows.append({**each, "owner": owner, "copies": self._copies[object_id], "holders": holders})
        return sorted(rows, key=lambda row: -row["size_bytes"])


def confirmed(first: Mapping[str, Any], second: Mapping[str, Any]) -> dict[str, Any]:
    """The second report, with only those problems that the first had too."""
    before = {(each["kind"], each["object_id"]) for each in first["problems"]}
    left = [each for each in second["problems"] if (each["kind"], each["object_id"]) in before]
    return {**second, "problems": left}


def name_of(row: Mapping[str, Any]) -> str:
    """A process's display name."""
    runs = f" ({row['running']})" if row["kind"] == "actor" and row["running"] else ""
    return f"{row['kind']} {row['pid']}{runs}"


def _hold(
    holders: dict[str, dict[str, dict[str, Any]]],
    object_id: str,
    process: str,
    reasons: list[str],
    owner: bool = False,
    site: str = "",
) -> None:
    found = holders.setdefault(object_id, {}).setdefault(
        process, {"process": process, "owner": False, "reasons": [], "site": ""}
    )
    found["owner"] |= owner
    found["reasons"] = [*found["reasons"], *(each for each in reasons if each not in found["reasons"])]
    found["site"] = found["site"] or site


def _problem(kind: str, row: Mapping[str, Any], text: str) -> dict[str, Any]:
    return {"kind": kind, "object_id": row["object_id"], "size_bytes": row["size"], "text": text}
