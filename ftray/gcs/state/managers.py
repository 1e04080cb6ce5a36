"""The leader's actor and job managers: they derive the next effects from the tables.

Role: pure. `on_changes` takes the change feed, `plan` returns effects. A binding decision is a command first
(`ActorPlacing`), and an effect (`StartActor`) only after its commit. So the leader may die at any point: the next one
builds its managers from the tables alone.

Rules: a leader issues each effect for an incarnation once, unless the node reconnects and may have lost it. A manager
never waits for a reply: it acts on the current tables.

Rejected: managers with a to-do list (the list dies with the leader); placement by command alone, with raylets watching
the actors table (every raylet would read every actor).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from math import inf

import msgspec

from ftray.base.backoff import Backoff
from ftray.base.ids import group_among
from ftray.base.wire.messages import JobEnded, StartActor, StopActor
from ftray.base.wire.placement import Where
from ftray.base.wire.usage import Launchable
from ftray.gcs.state.commands import OUT_OF_SCOPE, ActorDied, ActorPlacing, AnyCommand, KillActor
from ftray.gcs.state.durable_actors import durable_where, is_durable
from ftray.gcs.state.effects import Effect, ReportInfeasible, Submit, ToNode
from ftray.gcs.state.failures import SICK_NODE
from ftray.gcs.state.fatal_constructors import REVIEW_MS, FatalConstructors
from ftray.gcs.state.lifecycle import ON_NODE, WAITING, restarts_left, waits_for_node
from ftray.gcs.state.lost_resources import LostResources, bare_heads, never_fitted, off_heads
from ftray.gcs.state.placement import Placement, to_units
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.submissions import NAMESPACE as SUBMISSIONS
from ftray.gcs.state.tables import (
    ActorRecord,
    ActorState,
    Change,
    DeathKind,
    GroupState,
    JobRecord,
    JobState,
    NodeRecord,
    NodeState,
    Result,
    Table,
)
from ftray.gcs.state.waiting_lines import WaitingLines

INFEASIBLE_AFTER_MS = 2_000
QUICK_FAILURE_MS = 300
"""An actor that fails sooner than this after its start may be in a crash loop."""
QUICK_FAILURES_FREE = 50
"""Consecutive short-lived incarnations that restart at once; later restarts back off exponentially.

A user may be killing the actor on purpose to test restarts.
"""
RESTART_DELAY_MS = Backoff(50.0, 1_000.0)
LOAD_DELAY_MS = Backoff(100.0, 3_000.0)
"""The pause after a failed load; `lifecycle.LOADS_MAX` attempts take 15 s."""
SICK_RETRY_MS = 10_000.0
"""How long an actor waits for room elsewhere before it tries the nodes again that have given it back."""


Shape = tuple[tuple[tuple[str, int], ...], Where | None]
"""An actor's resources and placement constraints."""


class _Tracked(msgspec.Struct, eq=False):
    """The manager's state for one actor. Lost with the leader, at the cost of a duplicate effect."""

    sent: set[tuple[str, int, bool]] = set()
    proposed: int = -1
    """The incarnation for which a node has been proposed."""
    waits: int = -1
    """The incarnation that was found waiting last."""
    alive_ms: float | None = None
    due_ms: float = 0.0
    quick_failures: int = 0
    infeasible_ms: float | None = None
    reported: bool = False
    durable: bool = False
    has_run: bool = False
    sick: list[str] = []
    """The nodes that have given it back, by hexadecimal id."""
    sick_until_ms: float = inf
    reason: str = ""


class ActorManager:
    """Places actors, and asks nodes to start and stop them."""

    __slots__ = (
        "_dirty", "_infeasible_after_ms", "_lost", "placement", "_queued", "_changed_groups", "_waiting", "_tracked",
        "is_connected", "_bare_heads", "_fatal",
    )  # fmt: skip

    def __init__(
        self,
        state: GcsState,
        is_connected: Callable[[bytes], bool],
        infeasible_after_ms: float = INFEASIBLE_AFTER_MS,
        fatal_node_losses: int = 0,
    ) -> None:
        self._fatal = FatalConstructors(fatal_node_losses)
        self.is_connected = is_connected
        """Whether a node has a link to the leader."""
        self._infeasible_after_ms = infeasible_after_ms
        self.placement = Placement()
        """The resource holds by node; `GroupManager` shares it."""
        self._lost = LostResources()
        self._tracked: dict[bytes, _Tracked] = {}
        self._dirty: dict[bytes, None] = {}
        self._waiting = WaitingLines(self.placement)
        """Actors that did not fit, or whose restart is delayed."""
        self._changed_groups: dict[bytes, None] = {}
        self._queued: list[Effect] = []
        self._bare_heads: tuple[str, ...] | None = None
        """None after a node's record has changed."""
        for node in state.store.nodes.values():
            self._on_node(node.node_id, node)
        for actor in state.store.actors.values():
            self._on_actor(actor.actor_id, actor)

    # --- events ------------------------------------------------------------------------------------------------------

    def on_changes(self, changes: Iterable[Change]) -> None:
        for change in changes:
            if change.table is Table.ACTORS:
                assert change.record is None or isinstance(change.record, ActorRecord)
                self._on_actor(change.key, change.record)
            elif change.table is Table.NODES:
                assert change.record is None or isinstance(change.record, NodeRecord)
                self._on_node(change.key, change.record)
                self._bare_heads = None
            elif change.table is Table.PLACEMENT_GROUPS:
                self._changed_groups[change.key] = None

    def on_load(self, node_id: bytes, available: Mapping[str, float], avoided: bool = False) -> None:
        """A node's available resources, from a heartbeat. Used to rank nodes, and lost with the leader."""
        self.placement.report(node_id, available, avoided)

    def set_launchable(self, types: tuple[Launchable, ...]) -> None:
        """Actors that one of the autoscaler's node types fits wait for it."""
        self._lost.launchable = types
        self._waiting.on_freed(None)

    def on_result(self, command: AnyCommand, result: Result) -> None:
        """The result of a submitted command. A rejected one is reconsidered in the next plan.

        An incarnation that the leader has given up before it was alive is stopped: it may never reach the fence.
        """
        if isinstance(command, ActorDied) and result.ok and not command.cause.worker_id:
            stop = StopActor(command.actor_id, command.incarnation, False, command.cause.reason)
            self._queued.append(ToNode(bytes.fromhex(command.cause.node_id), stop))
        if isinstance(command, ActorPlacing) and not result.ok:
            tracked = self._tracked.get(command.actor_id)
            if tracked is not None and tracked.proposed == command.incarnation:
                tracked.proposed = -1
                self.placement.release(command.actor_id)
                self._dirty[command.actor_id] = None

    def on_node_report(self, state: GcsState, node_id: bytes, hosted: Sequence[tuple[bytes, int]]) -> None:
        """A newly connected raylet reports its actor incarnations, including starting ones.

        Earlier requests are resent, unwanted actors are stopped, and missing ones are reported dead.
        """
        here = set(hosted)
        self._waiting.on_freed(None)  # A durable actor may have waited for it.
        store = state.store
        for actor in store.actors_on(node_id):
            if actor.state is ActorState.ALIVE and (actor.actor_id, actor.incarnation) not in here:
                cause = actor.death("its node does not have it any more")
                self._queued.append(Submit(ActorDied(actor.actor_id, actor.incarnation, cause)))
            elif actor.state is ActorState.PLACING:
                self._resend(actor.actor_id)
        for actor in store.leftovers_on(node_id):
            self._resend(actor.actor_id)
        for actor_id, incarnation in hosted:
            known = store.actors.get(actor_id)
            if known is not None:
                if known.node_id == node_id and known.incarnation == incarnation and known.state in ON_NODE:
                    continue
                if known.leftover is not None and known.leftover.incarnation == incarnation:
                    continue
            reason = "the GCS does not know this actor" if known is None else "this incarnation of the actor has ended"
            self._queued.append(ToNode(node_id, StopActor(actor_id, incarnation, False, reason)))

    def _resend(self, actor_id: bytes) -> None:
        tracked = self._tracked.get(actor_id)
        if tracked is not None:
            tracked.sent.clear()
        self._dirty[actor_id] = None

    def _on_node(self, node_id: bytes, node: NodeRecord | None) -> None:
        if node is not None:
            self._fatal.on_node(node)
        if node is not None and node.state is NodeState.ALIVE:
            self.placement.set_node(node_id, node.resources, node.labels)
            self.placement.leave(node_id, bool(node.draining))
        else:
            self.placement.drop_node(node_id)
            if node is not None:
                self._lost.on_node(node)
        self._waiting.on_freed(None)  # A node that left may also have made actors infeasible.

    def _on_actor(self, actor_id: bytes, actor: ActorRecord | None) -> None:
        self._fatal.on_actor(actor_id, actor)
        if actor is not None and actor.state in ON_NODE:
            self.placement.hold(actor_id, actor.node_id, to_units(actor.resources))
        elif actor is None or not self._is_proposed(actor):
            self.placement.release(actor_id)
        last_life = actor_id + b"/last"
        if actor is not None and actor.leftover is not None:
            self.placement.hold(last_life, actor.leftover.node_id, to_units(actor.resources))
        else:
            self.placement.release(last_life)
        if actor is None:
            self._forget(actor_id)
        else:
            self._dirty[actor_id] = None

    def _is_proposed(self, actor: ActorRecord) -> bool:
        """Whether a node has been proposed for the actor's next incarnation."""
        tracked = self._tracked.get(actor.actor_id)
        return tracked is not None and waits_for_node(actor) and tracked.proposed == actor.incarnation

    def _forget(self, actor_id: bytes) -> None:
        self._tracked.pop(actor_id, None)
        self._dirty.pop(actor_id, None)
        self._waiting.leave(actor_id)

    # --- plan --------------------------------------------------------------------------------------------------------

    def plan(self, state: GcsState, now_ms: float) -> list[Effect]:
        """Returns the effects that are due. Call it after events, and by `next_wake_ms`."""
        effects, self._queued = self._queued, []
        self._fatal.tick(now_ms)
        no_room: dict[Shape, str] = {}  # with `Placement.missing`
        due = self._waiting.due
        self._waiting.collect(now_ms)
        for group_id in self._changed_groups:
            actors = state.store.actors_in_group(group_id)
            due.update((actor.actor_id, None) for actor in actors if actor.actor_id in self._waiting)
        due.update(self._dirty)
        self._changed_groups.clear()
        self._dirty.clear()
        while due:
            actor_id, _ = due.popitem(last=False)
            actor = state.store.actors.get(actor_id)
            if actor is None or (actor.state is ActorState.DEAD and actor.leftover is None):
                self._forget(actor_id)
                continue
            tracked = self._tracked.get(actor_id)
            if tracked is None:
                tracked = self._tracked[actor_id] = _Tracked()
            effects += self._reconcile(state, actor, tracked, now_ms, no_room)
        return effects

    def next_wake_ms(self) -> float:
        """When `plan` has work without a further event; infinity if never."""
        return self._waiting.next_wake_ms()

    def pending_reason(self, actor_id: bytes) -> str:
        """A human-readable reason why the actor is not running yet; empty if none."""
        tracked = self._tracked.get(actor_id)
        return tracked.reason if tracked is not None else ""

    def _wake_ms(self, tracked: _Tracked) -> float:
        if tracked.infeasible_ms is not None:
            return inf if tracked.reported else tracked.infeasible_ms + self._infeasible_after_ms
        return tracked.sick_until_ms

    def _reconcile(
        self, state: GcsState, actor: ActorRecord, tracked: _Tracked, now_ms: float, no_room: dict[Shape, str]
    ) -> Iterator[Effect]:
        left = actor.leftover
        if left is not None:
            if _once(tracked, "stop", left.incarnation, left.graceful):
                reason = actor.cause.reason if actor.cause is not None else str(actor.kind)
                restarts = actor.state in WAITING
                killed = actor.kind is DeathKind.KILLED and reason != OUT_OF_SCOPE
                stop = StopActor(actor.actor_id, left.incarnation, left.graceful, reason, restarts, killed)
                yield ToNode(left.node_id, stop)
            tracked.reason = "waits until its previous process has exited" if actor.state in WAITING else ""
        elif actor.parked:
            tracked.reason = ""
            tracked.infeasible_ms = None
            tracked.reported = False
        elif actor.state in WAITING:
            if tracked.proposed != actor.incarnation:
                yield from self._place(state, actor, tracked, now_ms, no_room)
            return
        elif actor.state is ActorState.PLACING:
            tracked.reason = "is being started"
            if _once(tracked, "start", actor.incarnation, False):
                tried = {*tracked.sick, actor.node_id.hex()}
                start = StartActor(
                    actor.actor_id,
                    actor.incarnation,
                    actor.job_id,
                    actor.resources,
                    actor.class_name,
                    actor.owner_worker_id or b"",
                    restarts_left(actor),
                    actor.where,
                    self.placement.has_alternative(to_units(actor.resources), actor.where, tried),
                    _is_restart(actor, tracked),
                )
                yield ToNode(actor.node_id, start, actor.creation)
        else:
            tracked.reason = ""
            tracked.sent.clear()
            tracked.sick.clear()
            tracked.has_run = True
            if tracked.alive_ms is None:
                tracked.alive_ms = now_ms
        self._waiting.leave(actor.actor_id)

    def _place(
        self, state: GcsState, actor: ActorRecord, tracked: _Tracked, now_ms: float, no_room: dict[Shape, str]
    ) -> Iterator[Effect]:
        if tracked.waits != actor.incarnation:
            tracked.waits, tracked.durable = actor.incarnation, is_durable(actor)
            tracked.sent.clear()  # earlier incarnations: a failing constructor causes many
            tracked.due_ms = self._due_ms(actor, tracked, now_ms)
            if sick := _given_back_by(actor):
                tracked.sick.append(sick)
                tracked.sick_until_ms = now_ms + SICK_RETRY_MS
        if now_ms >= tracked.sick_until_ms:
            tracked.sick.clear()
            tracked.sick_until_ms = inf
        if verdict := self._fatal.verdict(actor, now_ms):
            self._waiting.leave(actor.actor_id)
            if tracked.durable:  # It is parked if it has a state.
                yield ReportInfeasible(actor.actor_id, actor.incarnation, verdict)
            else:
                yield Submit(KillActor(actor.actor_id, True, verdict))
            return
        if self._fatal.awaits_trial(actor.actor_id, now_ms):
            tracked.reason = "has lost several nodes while it started, and waits to start apart from other such actors"
            tracked.due_ms = now_ms + REVIEW_MS
            self._waiting.wait(actor.actor_id, actor.actor_id, {}, tracked.due_ms)
            return
        if tracked.due_ms > now_ms:
            count = actor.failed_loads or tracked.quick_failures
            tracked.reason = f"failed {count} times right after its start: the next start is delayed"
            self._waiting.wait(actor.actor_id, actor.actor_id, {}, tracked.due_ms)
            return
        tracked.due_ms = 0.0
        asked = to_units(actor.resources)
        where = actor.where
        if tracked.durable:
            where = durable_where(state.store, actor, self.placement, self.is_connected)
        wanted = actor.where
        if (types := self._lost.launchable) and "CPU" not in asked:
            if self._bare_heads is None:
                self._bare_heads = bare_heads(state.store.nodes.values())
            where, wanted = (off_heads(actor.resources, each, self._bare_heads, types) for each in (where, wanted))
        usable = wanted
        if tracked.sick:
            where, usable = ((each or Where()).without(tracked.sick) for each in (where, wanted))
        shape = (tuple(sorted(asked.items())), where)
        node_id = None if shape in no_room else self._choose_node(actor, asked, where, usable)
        if node_id is not None:
            tracked.proposed = actor.incarnation
            tracked.infeasible_ms = None
            tracked.reported = False
            tracked.reason = "is being placed"
            self.placement.hold(actor.actor_id, node_id, asked)
            self._waiting.leave(actor.actor_id)
            self._fatal.on_placed(actor.actor_id, node_id, now_ms)
            yield Submit(ActorPlacing(actor.actor_id, actor.incarnation, node_id))
            return
        if shape not in no_room:
            no_room[shape] = self.placement.missing(asked, wanted)
        yield from self._explain_wait(state, actor, tracked, asked, no_room[shape], now_ms)
        self._waiting.wait(actor.actor_id, (shape, tracked.durable), asked, self._wake_ms(tracked))

    def _choose_node(
        self, actor: ActorRecord, asked: dict[str, int], where: Where | None, wanted: Where | None
    ) -> bytes | None:
        """`wanted` are the actor's own constraints, and `where` adds those of its saved state."""
        crashed = actor.kind is DeathKind.WORKER_DIED or actor.failed_loads > 0
        crashed_on = actor.cause.node_id if actor.cause is not None and crashed else ""
        node_id = self.placement.choose(asked, actor.owner_node_id, where, crashed_on)
        if node_id is None and actor.namespace == SUBMISSIONS and wanted is not None:
            # A submitted job prefers the nodes that are not heads, but does not wait for them.
            node_id = self.placement.choose(asked, actor.owner_node_id, Where(hard=wanted.hard), crashed_on)
        return node_id

    def _explain_wait(
        self, state: GcsState, actor: ActorRecord, tracked: _Tracked, asked: dict[str, int], missing: str, now_ms: float
    ) -> Iterator[Effect]:
        """Says why an actor was not placed, and reports it once no node could have held it for too long."""
        if reason := self._temporary_reason(state, actor, asked, missing):
            tracked.infeasible_ms = None
            tracked.reported = False
            tracked.reason = reason
            return
        tracked.reason = missing = self._lost.explained(missing)
        if tracked.infeasible_ms is None:
            tracked.infeasible_ms = now_ms
        if not tracked.reported and now_ms - tracked.infeasible_ms >= self._infeasible_after_ms:
            tracked.reported = True
            why = never_fitted(missing, self._infeasible_after_ms)
            yield ReportInfeasible(actor.actor_id, actor.incarnation, why)

    def _temporary_reason(self, state: GcsState, actor: ActorRecord, asked: dict[str, int], missing: str) -> str:
        """Why an actor waits, if that does not make it infeasible; otherwise empty."""
        if not missing:
            silent = self.placement.silent()
            return "waits until other actors or placement groups release resources" + (
                f", or until the {silent} silent nodes respond" if silent else ""
            )
        group_id = group_among(asked)
        if group_id is not None:
            group = state.group(group_id)  # not removed, or the actor would have ended with it
            if group is not None and group.state is not GroupState.CREATED:
                return f"waits until its placement group {group_id.hex()} is ready" + (
                    f", which can't be placed: {group.missing}" if group.missing else ""
                )
        return self._lost.reason(actor.resources, actor.where)

    @staticmethod
    def _due_ms(actor: ActorRecord, tracked: _Tracked, now_ms: float) -> float:
        """When the next incarnation may start: at once, unless the actor is in a crash loop."""
        if actor.state is not ActorState.RESTARTING:
            return 0.0
        lived_ms = now_ms - tracked.alive_ms if tracked.alive_ms is not None else 0.0
        tracked.alive_ms = None
        if actor.failed_loads:
            return now_ms + LOAD_DELAY_MS.pause(actor.failed_loads - 1)
        tracked.quick_failures = tracked.quick_failures + 1 if lived_ms < QUICK_FAILURE_MS else 0
        delays = tracked.quick_failures - QUICK_FAILURES_FREE
        if delays <= 0:
            return 0.0
        return now_ms + RESTART_DELAY_MS.pause(delays - 1)


def _given_back_by(actor: ActorRecord) -> str:
    """The hexadecimal id of the sick node that could not start the last incarnation, or ''."""
    cause = actor.cause
    return cause.node_id if cause is not None and cause.reason.startswith(SICK_NODE) else ""


def _is_restart(actor: ActorRecord, tracked: _Tracked) -> bool:
    if _given_back_by(actor):
        return actor.kind is not DeathKind.NONE or tracked.has_run
    return actor.incarnation > 0


def _once(tracked: _Tracked, what: str, incarnation: int, graceful: bool) -> bool:
    key = (what, incarnation, graceful)
    if key in tracked.sent:
        return False
    tracked.sent.add(key)
    return True


class JobManager:
    """Notifies nodes of finished jobs so that they clean up. The state machine itself ends the jobs' actors."""

    __slots__ = ("_finished", "_nodes", "_queued")

    def __init__(self, state: GcsState) -> None:
        self._queued: list[Effect] = []
        self._nodes = {node.node_id for node in state.store.nodes.values() if node.state is NodeState.ALIVE}
        self._finished = {job.job_id for job in state.store.jobs.values() if job.state is JobState.FINISHED}

    def on_changes(self, changes: Iterable[Change]) -> None:
        for change in changes:
            record = change.record
            if change.table is Table.NODES:
                if isinstance(record, NodeRecord) and record.state is NodeState.ALIVE:
                    self._nodes.add(change.key)
                else:
                    self._nodes.discard(change.key)
            elif change.table is Table.JOBS:
                if not isinstance(record, JobRecord):
                    self._finished.discard(change.key)
                elif record.state is JobState.FINISHED and change.key not in self._finished:
                    self._finished.add(change.key)
                    self._queued += [ToNode(node_id, JobEnded(change.key)) for node_id in sorted(self._nodes)]

    def plan(self) -> list[Effect]:
        """Returns the effects that are due."""
        effects, self._queued = self._queued, []
        return effects
