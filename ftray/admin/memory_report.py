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
    processes = {x["worker_id"]: {**x, "node_id": each["node_id"]} for each in answers for x in each["processes"]}
    known = {worker_id: row["answer"] for worker_id, row in processes.items() if row["answer"] is not None}
    stored = {worker_id: set(reply["stored"]) for worker_id, reply in known.items()}
    expected = {worker_id: set(reply.get("expected", ())) for worker_id, reply in known.items()}
    pinned = {worker_id: set(reply["pinned"]) for worker_id, reply in known.items()}
    holders: dict[str, dict[str, dict[str, Any]]] = {}
    sizes: dict[str, dict[str, Any]] = {}
    for worker_id, reply in known.items():
        name = name_of(processes[worker_id])
        for row in reply["rows"]:
            object_id = row["object_id"]
            _hold(holders, object_id, name, row["reasons"], row["owned"], row["site"])
            if row["owned"] or object_id not in sizes:
                sizes[object_id] = {
                    "object_id": object_id,
                    "size_bytes": row["size_bytes"],
                    "where": row["state"],
                    "owner": row["owner"],
                }
    problems: list[dict[str, Any]] = []
    pinned_bytes = reachable_bytes = 0
    in_store: set[str] = set()
    copies: Counter[str] = Counter()
    for row in [row for each in answers for row in each["objects"]]:
        object_id = row["object_id"]
        owner = row["owner"]
        state = row["state"]
        where = "disk" if state in ("spilled", "lost") else "store"
        if row["primary"] or object_id not in in_store:
            sizes[object_id] = {"object_id": object_id, "size_bytes": row["size"], "where": where, "owner": owner}
        in_store.add(object_id)
        for client, count in row["pins"].items():
            name = name_of(processes[client]) if client in processes else f"process {client[:12]}, which is gone"
            _hold(holders, object_id, name, [f"mapped {count} times" if count > 1 else "mapped"])
            knows = client not in pinned or object_id in pinned[client] or state in SHOWN_STATES
            if client not in processes or not knows:
                problems.append(_problem("stray pin", row, f"{name} holds a pin that it has no record of"))
        if not row["primary"]:
            _hold(holders, object_id, "the store", ["cached, or let go and still looked into"])
            continue
        if state in SHOWN_STATES:
            continue
        pinned_bytes += row["size"]
        copies[object_id] += state != "lost"
        if owner not in processes and complete:
            problems.append(_problem("unreachable", row, f"its owner {owner[:12]} is dead"))
        elif owner not in stored:
            reachable_bytes += row["size"]  # the owner did not answer; assume that it knows the object
        elif object_id in stored[owner] or object_id in expected[owner]:
            reachable_bytes += row["size"]
        else:
            problems.append(_problem("unreachable", row, f"its owner {name_of(processes[owner])} has no record of it"))
    for worker_id, counted_on in stored.items() if complete else ():
        for object_id in sorted(counted_on - in_store):
            row = {"object_id": object_id, "size": 0}
            text = f"{name_of(processes[worker_id])} references it, but it is not in the store of any node"
            problems.append(_problem("lost", row, text))
    objects = [
        {
            **each,
            "owner": name_of(processes[each["owner"]]) if each["owner"] in processes else each["owner"][:12],
            "copies": copies[object_id],
            "holders": list(holders.get(object_id, {}).values()),
        }
        for object_id, each in sizes.items()
    ]
    objects.sort(key=lambda each: -each["size_bytes"])
    return {
        "node_id": answer["node_id"],
        "store": answer["store"],
        "monitor": answer.get("monitor", {}),
        "nodes": [{"node_id": x["node_id"], "store": x["store"], "monitor": x.get("monitor", {})} for x in answers],
        "pinned_bytes": pinned_bytes,
        "reachable_bytes": reachable_bytes,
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
            for row in processes.values()
        ],
        "objects": objects,
        "objects_total": max(len(objects), sum(reply["totals"]["owned"] for reply in known.values())),
        "problems": problems,
    }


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
