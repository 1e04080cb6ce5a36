"""Presents stored events as plain data, and groups them into incidents: a fault, its losses, and their outcomes.

Role: pure. Events are linked by the id of their fault, never by time or text. One incarnation of a node may fall silent
and return many times; each return ends an incident, and an outcome belongs to the oldest one that awaits it. Merged
outcomes count at the time of the last, when all their losses have happened.

Rule: an owner that is killed cannot report outcomes. Its open losses count as no longer needed once the history shows
the end of its process, its node or its job.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ftray.base.wire.placement import SCALE_DOWN
from ftray.base.wire.text import counted
from ftray.gcs.history.events import (
    COUNTED,
    ENDS_OF_NODES,
    ERROR,
    EXAMPLES_MAX,
    FAILED,
    FAULTS,
    INFO,
    LOST,
    NOUNS,
    RECOVERED,
    RELEASED,
    WARNING,
    Event,
    severity_of,
)

Row = dict[str, Any]

_UNDECIDED = frozenset(("node_suspect", "node_draining", "leader_changed"))
PROCESS_ENDS = frozenset(("worker_crashed", "worker_out_of_memory", "task_timed_out", "actor_died", "driver_died"))
_AFTERMATH = frozenset(("node_fenced", "node_rejoined"))
_DRAINS = frozenset(("node_draining", "node_drained"))
_MOVES = _DRAINS | {"actors_interrupted", "actors_restarted", "actors_released"}


def event_row(event: Event) -> Row:
    examples = [
        {"id": each.id.hex(), "name": each.name, "node_id": each.node_id.hex(), "after_s": each.after_s}
        for each in event.examples
    ]
    return {
        "time_s": event.time_s,
        "until_s": max(event.time_s, event.until_s),
        "kind": event.kind,
        "severity": severity_of(event.kind),
        "message": event.message or _message_of(event),
        "fault": event.fault,
        "count": event.count,
        **{name: getattr(event, name).hex() for name in ("node_id", "worker_id", "job_id", "actor_id")},
        "examples": examples,
        "error": msgspec.to_builtins(event.error),
    }


def _message_of(event: Event) -> str:
    known = COUNTED.get(event.kind)
    if known is None:
        dropped = event.kind == "events_dropped"
        return f"{counted(event.count, 'event')} not recorded: too many at once" if dropped else event.kind
    names = ", ".join(dict.fromkeys(each.name for each in event.examples if each.name))
    return f"{counted(event.count, NOUNS[known.subject])} {known.phrase}" + (f": {names}" if names else "")


def outcomes_of_jobs(events: Iterable[Row]) -> dict[str, Row]:
    """The times of each job, and whether and why it failed, by job id."""
    jobs: dict[str, Row] = {}
    blank = {"start_s": None, "end_s": None, "failed": False, "reason": "", "error": None, "entrypoint": ""}
    for event in events:
        if event["kind"].startswith("job_"):
            job = jobs.setdefault(event["job_id"], dict(blank))
            for example in event["examples"]:
                job["entrypoint"] = example["name"]
            which = "start_s" if event["kind"] == "job_started" else "end_s"
            job[which] = job[which] or event["time_s"]
            if event["kind"] == "job_failed" and job["error"] is None:
                job.update(failed=True, reason=event["message"].partition(": ")[2], error=event["error"])
    return jobs


class _Episode:
    """The events of one incident."""

    def __init__(self) -> None:
        self.events: list[Row] = []
        self.open: Counter[tuple[str, str, str, str]] = Counter()
        """Losses without an outcome, by `_account`."""
        self.closed = False

    def settle(self, outcome: Row, count: int) -> None:
        """Takes a share of merged outcomes, which may have begun before this incident did."""
        time_s = max(outcome["time_s"], self.events[0]["time_s"]) if self.events else outcome["time_s"]
        insort(self.events, {**outcome, "count": count, "time_s": time_s}, key=lambda each: each["time_s"])
        self.open[_account(outcome)] -= count


def _account(event: Row) -> tuple[str, str, str, str]:
    return COUNTED[event["kind"]].subject, event["worker_id"], event["node_id"], event["job_id"]


def incidents(events: Iterable[Row]) -> list[Row]:
    """The incidents in a history, newest first."""
    faults: dict[str, list[_Episode]] = {}
    ends: dict[str, float] = {}
    for event in sorted(events, key=lambda each: each["until_s" if _is_outcome(each) else "time_s"]):
        kind = event["kind"]
        if kind in ENDS_OF_NODES or kind in PROCESS_ENDS or kind in ("job_finished", "job_failed"):
            ended = "node_id" if kind in ENDS_OF_NODES else "worker_id" if kind in PROCESS_ENDS else "job_id"
            ends[event[ended]] = event["time_s"]
        if event["fault"]:
            _assign(faults.setdefault(event["fault"], []), event)
    ends.pop("", None)
    found = [_incident(each, ends) for episodes in faults.values() for each in episodes if _is_incident(each)]
    return sorted(found, key=lambda each: each["start_s"], reverse=True)


def _is_outcome(event: Row) -> bool:
    known = COUNTED.get(event["kind"])
    return known is not None and known.effect != LOST


def _assign(episodes: list[_Episode], event: Row) -> None:
    is_outcome = _is_outcome(event)
    if not episodes or (episodes[-1].closed and not is_outcome):
        episodes.append(_Episode())
    episode = episodes[-1]
    if is_outcome:
        account = _account(event)
        left = event["count"]
        for earlier in episodes[:-1]:
            if (share := min(left, earlier.open[account])) > 0:
                earlier.settle(event, share)
                left -= share
        if left:
            episode.settle(event, left)
        return
    episode.events.append(event)
    if event["kind"] in COUNTED:
        episode.open[_account(event)] += event["count"]
    episode.closed = event["kind"] == "node_responsive"


def _is_incident(episode: _Episode) -> bool:
    """Whether an episode is an incident. These are not: the routine exit of a driver's node, scaling down that only
    moved actors, and the rest of an incident whose start was trimmed."""
    kinds = {each["kind"] for each in episode.events}
    if kinds <= _MOVES and any(x["kind"] in _DRAINS and f": {SCALE_DOWN}" in x["message"] for x in episode.events):
        return False
    return any(kind in FAULTS or (kind in COUNTED and COUNTED[kind].effect == LOST) for kind in kinds)


def _incident(episode: _Episode, ends: Mapping[str, float]) -> Row:
    events = episode.events
    fault = events[0]["fault"]
    start_s = events[0]["time_s"]
    scope, subject_id = (*fault.split(":"), "")[:2]
    first_of_kind = {each["kind"]: each for each in reversed(events)}
    main = next((first_of_kind[kind] for kind in FAULTS if kind in first_of_kind), None)
    if main is None:
        main = _unreported_fault(scope, subject_id)
    losses = [loss for subject in NOUNS if (loss := _loss(subject, episode, ends)) is not None]
    end_s = _end_of_recovery_s(episode, losses)
    if any(each["failed"] for each in losses):
        state = "lost"
        severity = ERROR
    else:
        state = "recovering" if end_s is None else "recovered"
        severity = INFO if main["severity"] == INFO else WARNING
    return {
        "id": f"{fault}@{start_s:.3f}",
        "fault": fault,
        "kind": main["kind"],
        "title": main["message"],
        "severity": severity,
        "state": state,
        "start_s": start_s,
        "end_s": end_s,
        "recovery_s": end_s - start_s if state == "recovered" and end_s is not None else None,
        "node_id": subject_id if scope == "node" else main["node_id"],
        "worker_id": subject_id if scope == "worker" else "",
        "job_ids": sorted({each["job_id"] for each in events} - {""}),
        "losses": losses,
        "events": events,
    }


def _unreported_fault(scope: str, subject_id: str) -> Row:
    """A stand-in for the event of a fault of which the history has only the consequences."""
    return {
        "kind": "node_suspect" if scope == "node" else "worker_crashed",
        "message": f"{scope} {subject_id[:12]} {'was unreachable' if scope == 'node' else 'ended'}",
        "severity": WARNING,
        "node_id": "",
    }


def _end_of_recovery_s(episode: _Episode, losses: list[Row]) -> float | None:
    """When an incident ended, or None while the fate of its node or of some lost work is open."""
    events = episode.events
    kinds = {each["kind"] for each in events}
    undecided = not _UNDECIDED.isdisjoint(kinds) and ENDS_OF_NODES.isdisjoint(kinds) and not episode.closed
    if undecided or any(each["pending"] for each in losses):
        return None
    # The work may be redone long before a silent node is declared dead.
    steps = [x for x in events if (x["kind"] == "leader_changed" if losses else x["kind"] not in _AFTERMATH)]
    end_s: float = max([events[0]["time_s"], *(x["end_s"] for x in losses), *(x["until_s"] for x in steps)])
    return end_s


def _loss(subject: str, episode: _Episode, ends: Mapping[str, float]) -> Row | None:
    events = [x for x in episode.events if x["kind"] in COUNTED and COUNTED[x["kind"]].subject == subject]
    if not events:
        return None
    start_s = events[0]["time_s"]
    kinds = {each.effect: kind for kind, each in COUNTED.items() if each.subject == subject}
    outcomes: Counter[str] = Counter()
    for event in events:
        if event["kind"] != kinds[LOST]:
            outcomes[event["kind"]] += event["count"]
    released, pending = _open_losses(subject, episode, ends, start_s)
    if released:
        outcomes[kinds[RELEASED]] += released
    lost = pending + outcomes.total()
    parts = [f"{count:,} {COUNTED[kind].phrase}" for kind, count in outcomes.items()]
    if pending:
        parts.append(f"{pending:,} {'to be recovered when needed' if subject == 'objects' else 'waiting'}")
    return {
        "subject": subject,
        "lost": lost,
        **{
            x: sum(n for kind, n in outcomes.items() if COUNTED[kind].effect == x)
            for x in (RECOVERED, FAILED, RELEASED)
        },
        "pending": pending,
        "start_s": start_s,
        "end_s": None if pending else _last_needed_s(events),
        "summary": f"{counted(lost, NOUNS[subject])} {COUNTED[kinds[LOST]].phrase}: {', '.join(parts)}",
        "outcomes": dict(outcomes),
        "examples": _examples(events, kinds[LOST]),
    }


def _open_losses(subject: str, episode: _Episode, ends: Mapping[str, float], start_s: float) -> tuple[int, int]:
    """Counts the losses without an outcome: those whose owner has ended since, and those that are still pending."""
    released = 0
    pending = 0
    for (of, *owner), count in episode.open.items():
        if of == subject and count > 0:
            if any(ends.get(each, 0.0) >= start_s for each in owner):
                released += count
            else:
                pending += count
    return released, pending


def _examples(events: list[Row], loss_kind: str) -> list[Row]:
    """Some of the lost items, each with its latest outcome. Items that have an outcome come first."""
    examples: dict[str, Row] = {}
    for event in events:
        is_loss = event["kind"] == loss_kind
        for example in event["examples"]:
            if not is_loss or example["id"] not in examples:
                examples[example["id"]] = {**example, "outcome": "" if is_loss else event["kind"]}
    return sorted(examples.values(), key=lambda each: not each["outcome"])[:EXAMPLES_MAX]


def _last_needed_s(events: list[Row]) -> float:
    """Nothing waited for a thing that was released, however late."""
    needed = [each["until_s"] for each in events if COUNTED[each["kind"]].effect != RELEASED]
    return float(max(needed, default=events[0]["time_s"]))
