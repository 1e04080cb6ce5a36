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
"""

from __future__ import annotations

import enum

from msgspec.structs import replace

from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.tables import ActorRecord, ActorState, DeathKind, Leftover


class ActorEvent(enum.Enum):
    PLACE = "place"
    START = "start"
    UNPLACE = "unplace"
    FAIL = "fail"
    MOVE = "move"
    END = "end"


TRANSITIONS: dict[tuple[ActorState, ActorEvent], ActorState] = {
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
}
"""All legal transitions. Any other is a late or invalid command, which is rejected, or a bug."""

WAITING = (ActorState.PENDING, ActorState.RESTARTING)
"""States in which an actor waits to be placed."""

ON_NODE = (ActorState.PLACING, ActorState.ALIVE)
"""States in which an actor holds resources of a node."""


class IllegalTransition(Exception):
    """The event is illegal in the actor's state; the command is rejected."""


def step(actor: ActorRecord, event: ActorEvent) -> ActorState:
    """The state after `event`. Raises IllegalTransition."""
    after = TRANSITIONS.get((actor.state, event))
    if after is None:
        raise IllegalTransition(f"actor {actor.actor_id.hex()} is {actor.state.name}: {event.value} is not possible")
    return after


def placed(actor: ActorRecord, node_id: bytes) -> ActorRecord:
    """Waiting -> PLACING on a node."""
    return replace(actor, state=step(actor, ActorEvent.PLACE), node_id=node_id)


def started(actor: ActorRecord, worker_id: bytes, endpoint: str, pid: int) -> ActorRecord:
    """PLACING -> ALIVE."""
    return replace(actor, state=step(actor, ActorEvent.START), worker_id=worker_id, endpoint=endpoint, pid=pid)


def unplaced(actor: ActorRecord, cause: DeathCauseRecord | None) -> ActorRecord:
    """PLACING -> PENDING: it never ran there."""
    return _next_incarnation(replace(actor, state=step(actor, ActorEvent.UNPLACE), cause=cause or actor.cause))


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
    """Its node is drained: RESTARTING for free, or DEAD if it has an owner and no restarts left."""
    state = step(actor, ActorEvent.MOVE)
    if not (actor.detached or restarts_left(actor)):
        return ended(actor, DeathKind.DRAINED, cause, None)
    return _next_incarnation(replace(actor, state=state, kind=DeathKind.DRAINED, cause=cause))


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
    )


def leftover_of(actor: ActorRecord, graceful: bool) -> Leftover | None:
    """The process that may still run if the current incarnation ends without its node's confirmation."""
    if actor.state in ON_NODE:
        return Leftover(actor.incarnation, actor.node_id, actor.worker_id, graceful)
    return actor.leftover


def _next_incarnation(actor: ActorRecord) -> ActorRecord:
    return replace(actor, incarnation=actor.incarnation + 1, node_id=b"", worker_id=b"", endpoint="", pid=0)
