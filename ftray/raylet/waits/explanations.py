"""The text that says why work waits: for `GetTimeoutError`, warnings, `ftray status` and the dashboard.

Role: pure. An explanation follows one chain of causes, with a line for each step. Where the chain forks, it takes a
branch that leads to a deadlock, or else the first one. The text does not depend on who asks, and has no times in it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec import Struct

from ftray.base.ids import short
from ftray.base.wire.task_reports import QUEUED_IN_ACTOR, amounts, with_reason
from ftray.base.wire.text import visible
from ftray.base.wire.wait_queries import Process, ProcessFacts, Request, SlotFacts, WaitFacts, Work, WorkFacts
from ftray.gcs.state.groups import reason_of
from ftray.gcs.state.tables import ActorState
from ftray.raylet.waits import requests
from ftray.raylet.waits.cycles import knots, reachable
from ftray.raylet.waits.graph import (
    ActorStarts,
    Event,
    GroupIsPlaced,
    ThreadIsFree,
    WaitEnds,
    WaitGraph,
    group_of_call,
)
from ftray.raylet.waits.holders import actor_name, describe_holders, group_name

STEPS_MAX = 1_000
FIRST_LINES = 5
LAST_LINES = 8
LINE_CHARS_MAX = 2_000
WAITS_SHOWN = 12
NAMES_SHOWN = 3
CYCLE = "these waits form a cycle, which lasts until one of them times out or ends in another way"
THREAD_REMEDY = (
    "Return or pass the reference instead of waiting for it, await it in an async method, or raise the actor's "
    "max_concurrency."
)
RESOURCE_REMEDY = (
    "Work that waits releases only its CPUs. Submit the inner work from a caller that does not hold the resource, "
    "request less of it, or add a node that has it."
)


class Deadlock(Struct):
    waits: list[WaitEnds]
    names: list[str]
    """The names of the blocked tasks and methods."""
    job_ids: list[bytes]
    lines: list[str]


class Step(NamedTuple):
    lines: list[str]
    cause: Event | None = None
    lead_in: str = ""
    """The start of the sentence that the cause's first line completes."""


class Explainer:
    """Explains what work waits for. It calls a cycle a deadlock only if all its waits are in `confirmed`."""

    def __init__(self, graph: WaitGraph, confirmed: Collection[Event]) -> None:
        self._graph = graph
        self._snapshot = graph.snapshot
        self._steps: dict[Event, Step] = {}
        self.deadlocks: list[Deadlock] = []
        for knot in knots(graph.stuck):
            waits = [event for event in knot if isinstance(event, WaitEnds)]
            if waits and all(wait in confirmed for wait in waits):
                self.deadlocks.append(self._deadlock(min(waits, key=self._waiter)))
        self.deadlocks.sort(key=lambda deadlock: deadlock.lines)
        self._deadlock_of = {wait: deadlock for deadlock in self.deadlocks for wait in deadlock.waits}

    def explain(self, event: Event) -> list[str]:
        """The lines of the explanation. There are none if the work has ended, or nothing is known of it."""
        lines, last = self._follow(event, self._deadlock_of)
        if isinstance(last, WaitEnds) and last in self._deadlock_of:
            return lines + self._deadlock_of[last].lines
        return lines

    def _follow(self, start: Event, stops: Collection[Event]) -> tuple[list[str], Event | None]:
        """The lines up to one of `stops` or the end of the chain, and the event at which they end."""
        lines: list[str] = []
        seen: set[Event] = set()
        event: Event | None = start
        lead_in = ""
        while event is not None and len(seen) < STEPS_MAX:
            seen.add(event)
            if event not in self._steps:
                self._steps[event] = self._step(event)
            step = self._steps[event]
            if step.lines:
                lines += [lead_in + step.lines[0], *step.lines[1:]]
            elif lead_in:
                lines.append(lead_in + "work that has just ended, or whose owner does not answer")
            event = step.cause
            lead_in = step.lead_in
            if event in stops:
                break
            if event in seen:
                lines.append(CYCLE)
                break
        if (skipped := len(lines) - FIRST_LINES - LAST_LINES) > 1:
            lines[FIRST_LINES:-LAST_LINES] = [f"({skipped:,} more steps)"]
        return [visible(line, LINE_CHARS_MAX) for line in lines], event

    def _deadlock(self, first: WaitEnds) -> Deadlock:
        knot = reachable(self._graph.stuck, first, set())
        waits = [event for event in knot if isinstance(event, WaitEnds)]
        facts = [self._graph.wait(wait) for wait in waits]
        names = [visible(name, LINE_CHARS_MAX) for name in dict.fromkeys(each.name for each in facts)]
        if len(waits) == 1:
            title = f"{names[0]} waits for work that cannot start until the waiting call itself has ended"
        elif len(names) == 1:
            title = f"{len(waits)} calls of {names[0]} wait for each other"
        else:
            title = f"{_listed(names)} wait for each other"
        steps = [line for wait in waits[:WAITS_SHOWN] for line in self._follow(wait, waits)[0]]
        lines = [f"deadlock: {title}", *dict.fromkeys(steps)]
        if len(waits) > WAITS_SHOWN:
            lines.append(f"and {len(waits) - WAITS_SHOWN} more waits")
        if any(isinstance(event, ThreadIsFree) for event in knot):
            lines.append(THREAD_REMEDY)
        if any(isinstance(event, Request) for event in knot):
            lines.append(RESOURCE_REMEDY)
        return Deadlock(waits, names, sorted({each.job_id for each in facts}), lines)

    def _step(self, event: Event) -> Step:
        match event:
            case Work():
                facts = self._snapshot.work(event)
                return Step([]) if facts is None else self._work(facts)
            case WaitEnds():
                wait = self._graph.wait(event)
                return Step([], self._choose(wait.awaited), f"{self._waiter(event)} waits in {wait.call} for ")
            case Request():
                if (group := requests.unplaced_group(self._snapshot, event)) is not None:
                    return Step([], GroupIsPlaced(group.group_id))
                return Step(describe_holders(self._snapshot, [event]), self._stuck_cause(event))
            case ActorStarts():
                return self._actor(event)
            case GroupIsPlaced():
                return self._group(event)
            case _:
                return Step([], self._stuck_cause(event))

    def _work(self, facts: WorkFacts) -> Step:
        lines = [with_reason(facts.name, facts.reason)]
        if facts.worker is not None:
            return self._at_worker(facts, facts.worker)
        if facts.actor is not None:
            return Step(lines, ActorStarts(facts.actor.task_id, facts.actor.owner))
        if facts.group_id:
            return Step(lines, GroupIsPlaced(facts.group_id))
        if facts.behind is not None:
            return Step(lines, facts.behind, "calls run in order, and an earlier one is ")
        if facts.inputs:
            return Step(lines, self._choose(facts.inputs), f"an argument of {facts.name} comes from ")
        return Step(lines, facts.request)

    def _at_worker(self, facts: WorkFacts, process: Process) -> Step:
        worker = self._snapshot.process(process)
        if worker is None:
            return Step([with_reason(facts.name, facts.reason)])
        group = group_of_call(worker, facts.task_id)
        slots = worker.slots[group] if group is not None else None
        is_async = slots is not None and slots.is_event_loop
        blocking = [wait for wait in worker.waits if group is not None and wait.group == group]
        waits: list[WaitFacts] = []
        reason = facts.reason
        if facts.task_id in worker.running:
            if worker.actor_class:
                reason = f"running on worker pid {worker.pid}"
            waits = blocking if is_async and blocking else [x for x in worker.waits if x.task_id == facts.task_id]
        elif slots is not None and facts.task_id not in worker.ended and (worker.running or blocking):
            names = sorted({wait.name for wait in blocking}.union(worker.running_names))
            reason = f"{QUEUED_IN_ACTOR} (pid {worker.pid}) behind {_listed(names) or 'other calls'}"
            waits = _waits_ahead(worker, slots, blocking)
        return Step([with_reason(facts.name, reason)], self._choose([WaitEnds(process, x.number) for x in waits]))

    def _actor(self, event: ActorStarts) -> Step:
        actor = self._snapshot.actor(event.actor_id)
        if actor is None:
            return Step([], None if event.creator is None else Work(event.actor_id, event.creator))
        if actor.state in (ActorState.ALIVE, ActorState.DEAD) or actor.parked:
            return Step([])
        name = actor_name(actor.class_name, actor.name)
        lease = requests.lease_of_actor(self._snapshot, actor)
        if lease is None:
            request = requests.actor_request(actor)
            return Step([f"{name} waits for {amounts(request.resources) if request.resources else 'a node'}"], request)
        process = Process(actor.node_id, lease.worker_id)
        worker = self._snapshot.process(process) if lease.is_blocked else None
        waits = [WaitEnds(process, wait.number) for wait in worker.waits] if worker is not None else []
        return Step([f"{name} is starting on node {short(actor.node_id)}"], self._choose(waits))

    def _group(self, event: GroupIsPlaced) -> Step:
        group = self._snapshot.group(event.group_id)
        if group is None or not (wanted := requests.bundle_requests(group)):
            return Step([])
        line = f"{group_name(group.group_id, group)} is not placed ({reason_of(group)})"
        request = self._stuck_cause(event)
        cause = None if request is None else self._stuck_cause(request)
        return Step([line, *describe_holders(self._snapshot, wanted)], cause)

    def _waiter(self, event: WaitEnds) -> str:
        pid = self._snapshot.processes[event.process].pid
        return f"{self._graph.wait(event).name} (pid {pid} on node {short(event.process.node_id)})"

    def _choose(self, events: Sequence[Event]) -> Event | None:
        return min(events, key=lambda event: event not in self._graph.stuck, default=None)

    def _stuck_cause(self, event: Event) -> Event | None:
        return next(iter(self._graph.stuck.get(event, ())), None)


def _waits_ahead(worker: ProcessFacts, slots: SlotFacts, blocking: list[WaitFacts]) -> list[WaitFacts]:
    """The waits that keep a queued call from starting. Empty if some call ahead of it is not blocked."""
    if len(blocking) >= slots.threads:
        return blocking
    if slots.is_event_loop and {wait.task_id for wait in worker.waits}.issuperset(worker.running):
        return [wait for wait in worker.waits if wait.task_id in worker.running]
    return []


def _listed(names: list[str]) -> str:
    if len(names) > NAMES_SHOWN:
        return f"{', '.join(names[:NAMES_SHOWN])} and {len(names) - NAMES_SHOWN} more"
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)
