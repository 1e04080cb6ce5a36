"""The actor lifecycle: one table of legal transitions, and pure functions from record to record.

Role: pure. This module decides a failure's effect on one actor; `failures.py` decides which actors it reaches.

    PENDING ──PLACE──► PLACING ──START──► ALIVE
       ▲                 │  │              │
       └────UNPLACE──────┘  └──FAIL──┐     │ FAIL
                                     ▼     ▼
               PLACING ◄──PLACE── RESTARTING          any but DEAD ──END──► DEAD

Rules: the incarnation number rises whenever an incarnation ends, so stale messages are recognised. Only FAIL spends a
restart. An actor is placed again for free if its node died or rejected it before it ran, or is drained (MOVE, which
leads to the same state as FAIL).

A durable actor that cannot load its state also starts again for free (LOAD_FAIL), until it is PARKED (PARK). Only
RESTART and END leave that state.
"""

from __future__ import annotations

import enum

from msgspec.structs import replace

from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.tables import ActorRecord, ActorState, DeathKind, Leftover, Parked

LOADS_MAX = 10
"""Failed loads in a row that park an actor. Part of the state machine: all replicas must agree."""
PARKED = "PARKED"
"""The state of a record that is RESTARTING and `parked`."""


class ActorEvent(enum.Enum):
    PLACE = "place"
    START = "start"
    UNPLACE = "unplace"
    FAIL = "fail"
    MOVE = "move"
    LOAD_FAIL = "fail to load"
    PARK = "park"
    RESTART = "restart"
    END = "end"


TRANSITIONS: dict[tuple[ActorState | str, ActorEvent], ActorState | str] = {
    (ActorState.PENDING, ActorEvent.PLACE): ActorState.PLACING,
    (ActorState.PENDING, ActorEvent.END): ActorState.DEAD,
    (ActorState.PLACING, ActorEvent.START): ActorState.ALIVE,
    (ActorState.PLACING, ActorEvent.UNPLACE): ActorState.PENDING,
    (ActorState.PLACING, ActorEvent.FAIL): ActorState.RESTARTING,
    (ActorState.PLACING, ActorEvent.MOVE): ActorState.RESTARTING,
    (ActorState.PLACING, ActorEvent.END): ActorState.DEAD,
    (ActorState.ALIVE, ActorEvent.FAIL): ActorState.RESTARTING,
    (ActorState.ALIVE, ActorEvent.MOVE): ActorState.RESTARTING,
    (ActorState.ALIVE, ActorEvent.END): ActorState.DEAD,
    (ActorState.RESTARTING, ActorEvent.PLACE): ActorState.PLACING,
    (ActorState.RESTARTING, ActorEvent.END): ActorState.DEAD,
    # Durable actors only. One that is alive loads its state to roll a call back.
    (ActorState.PENDING, ActorEvent.PARK): PARKED,
    (ActorState.PENDING, ActorEvent.RESTART): ActorState.RESTARTING,
    (ActorState.PLACING, ActorEvent.LOAD_FAIL): ActorState.RESTARTING,
    (ActorState.PLACING, ActorEvent.RESTART): ActorState.RESTARTING,
    (ActorState.ALIVE, ActorEvent.LOAD_FAIL): ActorState.RESTARTING,
    (ActorState.ALIVE, ActorEvent.RESTART): ActorState.RESTARTING,
    (ActorState.RESTARTING, ActorEvent.PARK): PARKED,
    (ActorState.RESTARTING, ActorEvent.RESTART): ActorState.RESTARTING,
    (PARKED, ActorEvent.RESTART): ActorState.RESTARTING,
    (PARKED, ActorEvent.END): ActorState.DEAD,
}
"""All legal transitions. Any other is a late or invalid command, which is rejected, or a bug."""

WAITING = (ActorState.PENDING, ActorState.RESTARTING)
"""States in which an actor has no node. It waits for one unless it is parked."""

ON_NODE = (ActorState.PLACING, ActorState.ALIVE)
"""States in which an actor holds resources of a node."""


class IllegalTransition(Exception):
    """The event is illegal in the actor's state; the command is rejected."""


def step(actor: ActorRecord, event: ActorEvent) -> ActorState:
    """The record's `state` after `event`. Raises IllegalTransition."""
    after = TRANSITIONS.get((PARKED if actor.parked else actor.state, event))
    if after is None:
        raise IllegalTransition(f"actor {actor.actor_id.hex()} is {actor.condition}: {event.value} is not possible")
    return after if isinstance(after, ActorState) else ActorState.RESTARTING


def waits_for_node(actor: ActorRecord) -> bool:
    return actor.state in WAITING and not actor.parked


def placed(actor: ActorRecord, node_id: bytes) -> ActorRecord:
    """Waiting -> PLACING on a node."""
    return replace(actor, state=step(actor, ActorEvent.PLACE), node_id=node_id)


def started(actor: ActorRecord, worker_id: bytes, endpoint: str, pid: int) -> ActorRecord:
    """PLACING -> ALIVE."""
    state = step(actor, ActorEvent.START)
    return replace(actor, state=state, worker_id=worker_id, endpoint=endpoint, pid=pid, failed_loads=0)


def unplaced(actor: ActorRecord, cause: DeathCauseRecord) -> ActorRecord:
    """PLACING -> PENDING: it never ran there."""
    return _next_incarnation(replace(actor, state=step(actor, ActorEvent.UNPLACE), cause=cause))


def restarts_left(actor: ActorRecord) -> bool:
    return actor.max_restarts < 0 or actor.restarts < actor.max_restarts


def failed(actor: ActorRecord, kind: DeathKind, cause: DeathCauseRecord, leftover: Leftover | None) -> ActorRecord:
    """An incarnation failed: RESTARTING, or DEAD if no restarts are left."""
    if not restarts_left(actor):
        spent = f"; its {actor.max_restarts} restarts are spent" if actor.max_restarts else ""
        return ended(actor, kind, replace(cause, reason=cause.reason + spent), leftover)
    return _next_incarnation(
        replace(
            actor,
            state=step(actor, ActorEvent.FAIL),
            restarts=actor.restarts + 1,
            kind=kind,
            cause=cause,
            leftover=leftover,
        )
    )


def moved(actor: ActorRecord, cause: DeathCauseRecord) -> ActorRecord:
    """The record of an actor whose node is drained: RESTARTING without spending a restart, or DEAD if it has an owner
    and no restarts left. A node reports a detached one as dead instead, if it would lose its state without a restart
    left."""
    state = step(actor, ActorEvent.MOVE)
    if not (actor.detached or restarts_left(actor)):
        return ended(actor, DeathKind.DRAINED, cause, None)
    return _next_incarnation(replace(actor, state=state, kind=DeathKind.DRAINED, cause=cause))


def load_failed(actor: ActorRecord, cause: DeathCauseRecord) -> ActorRecord:
    """An incarnation could not load the saved state: RESTARTING for free, or PARKED if that keeps happening."""
    state = step(actor, ActorEvent.LOAD_FAIL)
    kind = DeathKind.CREATION_FAILED
    count = actor.failed_loads + 1
    actor = _next_incarnation(replace(actor, state=state, kind=kind, cause=cause, failed_loads=count))
    return parked(actor, Parked.FAILED, kind, cause) if count >= LOADS_MAX else actor


def parked(actor: ActorRecord, why: Parked, kind: DeathKind, cause: DeathCauseRecord) -> ActorRecord:
    """Waiting -> PARKED."""
    return replace(actor, state=step(actor, ActorEvent.PARK), parked=why, kind=kind, cause=cause)


def restarted(actor: ActorRecord, cause: DeathCauseRecord) -> ActorRecord:
    """Any live state -> RESTARTING, by request and for free. A live process may finish its running call."""
    leftover = leftover_of(actor, graceful=True)
    actor = replace(actor, state=step(actor, ActorEvent.RESTART), parked=Parked.NO, failed_loads=0)
    return _next_incarnation(replace(actor, kind=DeathKind.NONE, cause=cause, leftover=leftover))


def ended(actor: ActorRecord, kind: DeathKind, cause: DeathCauseRecord, leftover: Leftover | None) -> ActorRecord:
    """Any live state -> DEAD, for good."""
    return replace(
        actor,
        state=step(actor, ActorEvent.END),
        incarnation=actor.incarnation + 1,
        kind=kind,
        cause=cause,
        leftover=leftover,
        creation=b"",
        parked=Parked.NO,
    )


def leftover_of(actor: ActorRecord, graceful: bool) -> Leftover | None:
    """The process that may still run if the current incarnation ends without its node's confirmation."""
    if actor.state in ON_NODE:
        return Leftover(actor.incarnation, actor.node_id, actor.worker_id, graceful)
    return actor.leftover if graceful or actor.leftover is None else replace(actor.leftover, graceful=False)


def _next_incarnation(actor: ActorRecord) -> ActorRecord:
    return replace(actor, incarnation=actor.incarnation + 1, node_id=b"", worker_id=b"", endpoint="", pid=0)
