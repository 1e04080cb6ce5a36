"""Decides what keeps a cluster from being healthy, for `ftray status` and the dashboard's Overview.

Role: pure. Both views add the heads and nodes that do not answer them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import filterfalse
from typing import Any, NamedTuple

from ftray.base.wire.text import visible
from ftray.gcs.history.events import ERROR, INFO, WARNING
from ftray.raylet.waits.explanations import CYCLE

Row = dict[str, Any]

RECENT_S = 600
"""How long a fault counts after its end, or after its start if it has none."""


class Problem(NamedTuple):
    severity: str
    title: str
    reason: str
    incident_id: str = ""


def problems(status: Row, incidents: Iterable[Row], now_s: float, has_parked_actors: bool = False) -> list[Row]:
    """The problems in a cluster's status and its history. Errors come first."""
    if not has_parked_actors:
        incidents = filterfalse(_has_only_parked, incidents)
    found = [*_of_waits(status), *_of_faults(incidents, now_s), *_of_nodes(status)]
    return [each._asdict() for each in sorted(found, key=lambda each: each.severity != ERROR)]


def _has_only_parked(incident: Row) -> bool:
    """A parked actor has lost nothing once it is restarted."""
    losses = incident["losses"]
    return incident["state"] == "lost" and all(x["failed"] == x["outcomes"].get("actors_parked", 0) for x in losses)


def _of_waits(status: Row) -> Iterator[Problem]:
    """A cycle that is no deadlock has a timeout or an `await`. Each member reports it, so one stands for all."""
    yield from (Problem(ERROR, "Deadlock", each["reason"]) for each in status["deadlocks"])
    if cycles := [each["reason"] for each in status["waits"] if each["reason"].endswith(CYCLE)]:
        yield Problem(WARNING, "Cycle of waits", cycles[0])


def _of_faults(incidents: Iterable[Row], now_s: float) -> Iterator[Problem]:
    """A fault counts if it has taken a job with it, or its work is not recovered. A drain is planned."""
    for incident in incidents:
        if (incident["end_s"] or incident["start_s"]) < now_s - RECENT_S:
            continue
        reason = "\n".join(map(visible, [incident["title"], *(loss["summary"] for loss in incident["losses"])]))
        if incident["state"] == "lost":
            yield Problem(ERROR, "Work was lost", reason, incident["id"])
        elif any(loss["subject"] == "drivers" and loss["recovered"] for loss in incident["losses"]):
            yield Problem(WARNING, "Job restarted", reason, incident["id"])
        elif incident["state"] == "recovering" and incident["severity"] != INFO:
            yield Problem(WARNING, "Recovering", reason, incident["id"])


def _of_nodes(status: Row) -> Iterator[Problem]:
    if certificates := [found for each in status["nodes"] if (found := each["node"].get("certificate"))]:
        if warning := min(certificates, key=lambda each: each["end_s"])["warning"]:
            yield Problem(ERROR, "Certificate expires", visible(warning))
    for node in status["gcs"]["nodes"] if status["gcs"] else ():
        if node.get("avoided") and node["state"] == "ALIVE":
            yield Problem(WARNING, "Node avoided", f"node {node['node_id'][:12]} is {visible(node['reason'])}")
