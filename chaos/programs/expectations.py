"""Which outcomes the documentation allows for each read, given the faults that happened.

Role: logic.

The errors of an object are those of its own call and of its whole ancestry. A cancellation, a kill or a removal counts
only for reads that come after it. The rules restate docs/reference/recovery.md, docs/reference/clusters.md
("Taking a node away"), docs/reference/actors.md ("Restarts", "Ending") and docs/reference/durability.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import NamedTuple

from chaos.programs import steps as s
from chaos.programs.oracle import item_ranges
from chaos.programs.records import FaultSummary, Run
from chaos.programs.steps import ALWAYS, BOXES, Program, Step, is_box
from ftray.base.config import Config

DEFAULT_RETRIES = Config().task_max_retries
OOM_RETRIES = Config().task_oom_retries
PICKLE_BYTES = 256
"""More than pickling adds to a value."""
SHORT_CALL_S = 1.0
"""The time in which a call that waits for nothing is expected to end, besides its sleep."""

PLANNED = "ValueError"
CANCELLED = "TaskCancelledError"
CRASHED = "WorkerCrashedError"
NODE_DIED = "NodeDiedError"
ACTOR_DIED = "ActorDiedError"
UNAVAILABLE = "ActorUnavailableError"
OWNER_DIED = "OwnerDiedError"
LOST = "ObjectLostError"
NOT_REBUILT = "ObjectReconstructionFailedError"
DIFFERED = "AttemptsDifferError"
EXHAUSTED = "ObjectReconstructionFailedMaxAttemptsExceededError"
EVICTED = "ObjectReconstructionFailedLineageEvictedError"
NO_ROOM = ("OutOfDiskError", "ObjectStoreFullError")
NO_HEAD = "GcsUnavailableError"
NO_COPIES = "CopiesUnavailableError"
TIMED_OUT = "TaskTimeoutError"
NO_MEMORY = "OutOfMemoryError"
NO_RAYLET = "LocalRayletDiedError"
NOT_KEPT = "KeyError"
CRASHES_FATAL = 5
"""A call of a durable actor may fail once this many of the actor's processes have died."""


class Expected(NamedTuple):
    value: bool = True
    """Whether the right value is a possible outcome."""
    errors: frozenset[str] = frozenset()


def _all_of(parts: Iterable[Expected]) -> Expected:
    """The outcomes of something that needs all of these."""
    value = True
    errors = frozenset[str]()
    for part in parts:
        value = value and part.value
        errors = errors | part.errors
    return Expected(value, errors)


def _may(*errors: str) -> Expected:
    return Expected(True, frozenset(errors))


def _exceeds(spent: int, budget: int) -> bool:
    return 0 <= budget < spent


class Expectations:
    def __init__(self, program: Program, faults: FaultSummary, runs: Sequence[Run] = ()) -> None:
        self._program = program
        self._faults = faults
        self._runs = runs
        self._makers = program.makers()
        self._ranges = item_ranges(program)
        self._dequeued = program.dequeued()
        self._losses = faults.node_deaths + faults.corruptions
        self._events: list[s.Cancel | s.Kill | s.Exit | s.Drop] = []
        """The steps that end work, up to the read that is being evaluated."""
        self._known: dict[str, Expected] = {}
        self._takes_effect: dict[int, bool] = {}

    def of_reads(self) -> dict[int, Expected]:
        """The allowed outcomes of each read. Afterwards, all steps that end work count."""
        return self._of_reads

    @cached_property
    def _of_reads(self) -> dict[int, Expected]:
        self._known.clear()
        expected = {}
        for step in self._program.steps:
            if isinstance(step, s.Cancel | s.Kill | s.Exit) or (
                isinstance(step, s.Drop) and isinstance(self._makers[step.target], s.Actor | s.Group)
            ):
                self._events.append(step)
                self._known.clear()
            elif isinstance(step, s.Read):
                if step.id in self._ranges:
                    expected[step.id] = self._of_items(step.refs[0], self._ranges[step.id], to_end=True)
                else:
                    expected[step.id] = _all_of(map(self._of, step.refs))
        return expected

    def of_abort(self) -> frozenset[str]:
        """What a step that is no read may raise."""
        faults = self._faults
        steps = self._program.steps
        errors = set(NO_ROOM if faults.disk_full else ())
        if faults.head_faults:
            errors.add(NO_HEAD)
        if any(isinstance(step, s.Put | s.Call) and step.copies > 1 for step in steps):
            errors |= self._of_copying().errors
        if any(isinstance(step, s.Queue) for step in steps):
            if self.may_lose_state(0):
                errors.add(ACTOR_DIED)
            if faults.in_turn >= CRASHES_FATAL:
                errors.add(CRASHED)
        return frozenset(errors)

    def must_take_effect(self, call: s.Call) -> bool:
        """Whether nothing in the whole program can keep a method from running, if its actor lives."""
        if call.id not in self._takes_effect:
            self._takes_effect[call.id] = self._must_take_effect(call)
        return self._takes_effect[call.id]

    def _must_take_effect(self, call: s.Call) -> bool:
        self.of_reads()
        # A dropped generator is cancelled.
        ends = (s.Cancel, s.Drop) if call.kind in ("stream", "dynamic") else (s.Cancel,)
        cancelled = any(isinstance(step, ends) and step.uses[0] in call.defines for step in self._program.steps)
        return not (cancelled or self._of_arguments(call).errors or self._faults.in_turn >= CRASHES_FATAL)

    def is_stored(self, size: int) -> bool:
        return size + PICKLE_BYTES > self._program.shape.inline_bytes

    def is_permanent(self, name: str) -> bool:
        """Whether a value that the driver has read once can be read again."""
        maker = self._makers[name]
        if isinstance(maker, s.Open | s.Dequeue) or is_box(maker):
            return False
        if isinstance(maker, s.Call) and not self.is_stored(maker.sizes[maker.defines.index(name)]):
            return True
        return not self._losses and not self._faults.disk_full

    def retries_of(self, call: s.Call) -> int:
        """The budget for crashes and exceptions; -1 is unlimited."""
        if call.retries is not None:
            return call.retries
        return self.actor(call.actor).retries if call.actor else DEFAULT_RETRIES

    def planned_retries(self, call: s.Call) -> int:
        """How often a call is retried because of its own exceptions and timeouts."""
        wanted = max(call.hangs, 0 if call.retry_exceptions == "no" else call.fails)
        budget = self.retries_of(call)
        return wanted if budget < 0 else min(wanted, budget)

    def may_time_out(self, call: s.Call) -> bool:
        """Whether attempts that do not hang may exceed the timeout."""
        return bool(call.timeout_ms and (self._faults.stalls or self._faults.silences or self._faults.disk_full))

    @cached_property
    def own_kills(self) -> int:
        """The most workers that the program itself kills, by timeouts, cancellations and removals of groups."""
        steps = self._program.steps
        timeouts = sum(ALWAYS if self.may_time_out(x) else x.hangs for x in steps if isinstance(x, s.Call))
        return timeouts + sum(isinstance(x, s.Group) or (isinstance(x, s.Cancel) and x.force) for x in steps)

    def is_durable(self, actor: str) -> bool:
        return bool(actor) and self.actor(actor).durable

    def actor(self, name: str) -> s.Actor:
        actor = self._makers[name]
        assert isinstance(actor, s.Actor)
        return actor

    # --- objects ------------------------------------------------------------------------------------------------------

    def _of(self, name: str) -> Expected:
        """Evaluates the arguments first, in a loop, since a chain of calls may be longer than Python's stack."""
        left = [name]
        while left:
            if (current := left[-1]) not in self._known:
                maker = self._makers[current]
                args = maker.args if isinstance(maker, s.Call | s.Actor) else ()
                if unknown := [arg.ref for arg in args if arg.ref and arg.ref not in self._known]:
                    left += unknown
                    continue
                self._known[current] = self._evaluate(current, maker)
            left.pop()
        return self._known[name]

    def _evaluate(self, name: str, maker: Step) -> Expected:
        if isinstance(maker, s.Put):
            return self._of_put(maker.size)
        if isinstance(maker, s.Open):
            return self._of(maker.target)
        if isinstance(maker, s.Dequeue):
            return self._of(self._dequeued[maker.id])
        if isinstance(maker, s.Take):
            return self._of_items(maker.target, self._ranges[maker.id], to_end=maker.rest)
        if isinstance(maker, s.Actor):
            needs_head = maker.own_group and self._faults.head_faults > 0
            return _all_of([self._of_arguments(maker), _may(NO_HEAD) if needs_head else _may()])
        assert isinstance(maker, s.Call)
        if maker.kind == "dynamic":
            return self._of_items(name, range(maker.count), to_end=True)
        if maker.kind == "recall":
            return self._of_recall(maker)
        size = maker.padding if maker.kind in BOXES else maker.sizes[maker.defines.index(name)]
        return _all_of([self._of_call(maker, self.is_stored(size)), self._planned(maker)])

    def _of_recall(self, call: s.Call) -> Expected:
        """What a durable actor's state refers to survives the actor's restarts, also those by `ftray.kill`."""
        source = self._makers[call.source]
        assert isinstance(source, s.Call)
        events = self._events
        self._events = [x for x in events if not (isinstance(x, s.Kill) and x.restart and x.id < call.id)]
        kept = self._of_children(source)
        self._events = events
        made = _all_of([self._of_arguments(source), self._of_cancelling(source, False)])
        parts = [self._of_call(call, False), kept, made, _may(NOT_KEPT) if made.errors or kept.errors else _may()]
        return _all_of(parts)

    def _of_copying(self) -> Expected:
        """`copies=2` needs two nodes that take copies, at the time of the call."""
        faults = self._faults
        too_few = faults.node_deaths + faults.drains >= self._program.shape.nodes
        return _may(NO_COPIES) if too_few or faults.silences or faults.disk_full else _may()

    def _of_put(self, size: int) -> Expected:
        """What the driver has put is on its node, which only the disk can fail."""
        if not self.is_stored(size):
            return Expected()
        errors = [LOST] if self._faults.corruptions else []
        if self._faults.disk_full:
            errors += NO_ROOM
        return _may(*errors)

    def _of_arguments(self, step: s.Call | s.Actor) -> Expected:
        literals = sum(arg.size for arg in step.args)
        return _all_of([self._of_put(literals), *(self._of(arg.ref) for arg in step.args if arg.ref)])

    def _of_items(self, name: str, items: range, *, to_end: bool) -> Expected:
        call = self._makers[name]
        assert isinstance(call, s.Call)
        stored = self.is_stored(call.sizes[0] * (call.count if call.recut else 1))
        parts = [self._of_call(call, stored)]
        planned = self._planned(call)
        if to_end or items.stop > call.count // 2:
            parts.append(planned)
        elif self.may_time_out(call):
            parts.append(_may(*planned.errors))
        if planned.errors and stored and self._losses and call.retry_exceptions != "no":
            parts.append(_may(EXHAUSTED))  # its exceptions have spent the retries
        if call.recut and (self._faults.total or self.planned_retries(call) or self._restarts(call.actor)):
            parts.append(_may(DIFFERED))
        return _all_of(parts)

    def _planned(self, call: s.Call) -> Expected:
        """The exception that the call raises on purpose, or its timeout."""
        if call.timeout_ms:  # it raises nothing else
            budget = self.retries_of(call)
            faults = self._faults
            spent = call.hangs + faults.total + self.own_kills * bool(faults.total) + ALWAYS * self.may_time_out(call)
            ends = not _exceeds(call.hangs, budget) or bool(faults.total)
            return Expected(
                ends,
                frozenset([TIMED_OUT] if _exceeds(spent, budget) and (call.hangs or self.may_time_out(call)) else []),
            )
        if call.fails <= self.planned_retries(call):
            return Expected()
        retried = self._faults.total or self._restarts(call.actor) or self._workers_killed()  # in a later attempt
        return Expected(bool(retried) and call.fails != ALWAYS, frozenset((PLANNED,)))

    # --- calls --------------------------------------------------------------------------------------------------------

    def _of_call(self, call: s.Call, stored: bool) -> Expected:
        faults = self._faults
        stored = stored and not self.is_durable(call.actor)  # its results are part of its replies
        lost = stored and self._losses > 0
        if call.copies > 1 and call.kind != "put_box" and not (faults.may_lose_all_copies or faults.corruptions):
            lost = lost and faults.lacked_copies
        parts = [self._of_arguments(call), self._of_method(call, lost) if call.actor else self._of_task(call, lost)]
        if call.children or call.kind == "put_box":
            parts.append(self._of_children(call))
        if self._losses and self._program.shape.lineage_bytes and stored:
            parts.append(_may(EVICTED))
        if faults.disk_full and (stored or self.is_stored(call.sizes[0])):
            parts.append(_may(*NO_ROOM))
        if faults.head_faults:
            parts.append(_may(NO_HEAD) if call.children or call.actor else _may())
        return _all_of([*parts, self._of_cancelling(call, lost)])

    def _of_cancelling(self, call: s.Call, lost: bool) -> Expected:
        if any(isinstance(event, s.Cancel) and event.target in call.defines for event in self._events):
            return _may(CANCELLED, NOT_REBUILT) if lost else _may(CANCELLED)
        return Expected()

    def _node_retries(self) -> int:
        """The most retries that the faults of nodes can cost one task."""
        faults = self._faults
        return self._losses + faults.silences + (ALWAYS if faults.disk_full else 0)

    def _cut_by_drain(self, call: s.Call) -> bool:
        """Whether a call may still have been running at the deadline of a drain."""
        faults = self._faults
        waits = call.children or call.saves or call.backpressure or call.args or faults.total > faults.drains
        seconds = SHORT_CALL_S + (call.sleep_ms * max(1, call.count) + call.hangs * call.timeout_ms) / 1000
        return faults.drains > 0 and (bool(waits) or seconds > faults.drain_deadline_s)

    def _of_task(self, call: s.Call, lost: bool) -> Expected:
        faults = self._faults
        # With retries, an attempt that has not been reported may have been sent to a node that died.
        spared = call.where.place == "driver" or (call.retries == 0 and self._is_spared(call))
        kills = faults.worker_kills - (faults.memory_kills if self.retries_of(call) else 0)  # a budget of their own
        crashes = kills + (0 if spared or call.retries is None else faults.node_deaths)
        spent = self.planned_retries(call) + kills + ALWAYS * self.may_time_out(call)
        if call.retries is not None:
            spent += self._node_retries()
        errors = [NO_MEMORY] if faults.memory_kills > (OOM_RETRIES if self.retries_of(call) else 0) else []
        if _exceeds(spent, self.retries_of(call)):
            if crashes:
                errors.append(CRASHED)
            if crashes > kills:
                errors.append(NODE_DIED)
            if lost:
                errors += self._errors_of_lost_result(call, spared)
        if call.retries == 0 and not spared and self._cut_by_drain(call):
            errors += [CRASHED, NODE_DIED]
        if self._is_removed(call.where.group):
            errors.append("TaskPlacementGroupRemoved")
            if lost:
                errors.append(NOT_REBUILT)
        return _may(*errors)

    def _errors_of_lost_result(self, call: s.Call, spared: bool) -> list[str]:
        """The errors for the lost result of a task that has no retries left."""
        if call.retries is None:
            return []
        error = NOT_REBUILT if call.retries == 0 else EXHAUSTED
        if self._faults.corruptions:
            return [error, LOST]
        return [] if call.retries == 0 and spared else [error]

    def _is_spared(self, step: s.Call | s.Actor) -> bool:
        """Whether it is known that a step's runs, results and owned objects were on no node that died."""
        dead = self._faults.dead_nodes
        if step.where.place == "driver":
            return True
        nodes = [run.node for run in self._runs if run.step == step.id]
        return dead is not None and not self._faults.drains and bool(nodes) and not any(x in dead for x in nodes)

    def _of_children(self, call: s.Call) -> Expected:
        """What a worker has put or submitted, and owns."""
        faults = self._faults
        lost = self._losses > 0 and self.is_stored(call.sizes[0])
        parts = []
        if call.kind == "caller":
            parts.append(
                self._of_method(s.Call(call.id, actor=call.handle, count=1, backpressure=1), lost, ordered=False)
            )
        elif call.children and faults.worker_kills > DEFAULT_RETRIES:
            parts.append(_may(CRASHED))
        if call.children and self._losses and self._program.shape.lineage_bytes:
            parts.append(_may(EVICTED))
        if faults.corruptions:  # values that it has put, or passed on as arguments
            parts.append(_may(LOST, NOT_REBUILT))
        if faults.disk_full:
            parts.append(_may(*NO_ROOM))
        if call.copies > 1 and call.kind == "put_box":
            parts.append(self._of_copying())
        if call.kind in ("put_box", "task_box"):
            parts.append(self._of_escaped(call))
        return _all_of(parts)

    def _of_escaped(self, call: s.Call) -> Expected:
        """An object outlives its owner, unless the program kills that actor or all copies are lost together."""
        faults = self._faults
        owner = self.actor(call.actor) if call.actor else call
        errors = []
        if call.actor and (self._ends(s.Kill, call.actor) or self._is_removed(owner.where.group)):
            errors.append(OWNER_DIED)
        if faults.may_lose_all_copies:
            moves = faults.worker_kills or self.own_kills or self.is_durable(call.actor)
            if moves or not self._is_spared(owner):
                errors += [OWNER_DIED, LOST, NOT_REBUILT]
        return _may(*errors)

    # --- actors -------------------------------------------------------------------------------------------------------

    def _of_method(self, call: s.Call, lost: bool, *, ordered: bool = True) -> Expected:
        faults = self._faults
        name = call.actor
        actor = self.actor(name)
        deaths, spared = self._deaths_of(name)
        constructor = self._of(name)
        kills = [each for each in self._ends(s.Kill, name) if isinstance(each, s.Kill) and not each.restart]
        in_order = ordered and actor.style == "plain" and not faults.total and not deaths and not call.fails
        drained = faults.drains > 0 and actor.where.place != "driver"
        may_be_dead = bool(kills) or self._may_be_dead(call, deaths + drained, in_order)
        errors = list(constructor.errors)
        if self._is_removed(actor.where.group):
            errors.append("ActorPlacementGroupRemoved")
        if may_be_dead:
            errors.append(ACTOR_DIED)
        if actor.durable and deaths + faults.drains - faults.simultaneous >= CRASHES_FATAL:
            errors.append(CRASHED)
        interruptions = deaths + (faults.drains if drained and self._cut_by_drain(call) else 0)
        errors += self._errors_of_retries(call, interruptions, spared, may_be_dead, lost)
        endings = [*kills, *self._ends(s.Exit, name)] if in_order else kills
        too_late = any(each.id < call.id for each in endings)
        return Expected(constructor.value and not too_late, frozenset(errors))

    def _deaths_of(self, name: str) -> tuple[int, bool]:
        """How often an actor's process may have died, and whether the deaths of nodes have spared it."""
        faults = self._faults
        actor = self.actor(name)
        deaths = faults.worker_kills + self._restarts(name)
        spared = actor.where.place == "driver" or (not deaths and not actor.restarts and self._is_spared(actor))
        if not spared:
            deaths += faults.node_deaths
        if actor.where.group and faults.node_deaths and sum(isinstance(x, s.Group) for x in self._program.steps) > 1:
            deaths += 1  # its bundle may be given up to repair another group
        if actor.durable:  # it is moved as soon as its node is suspect
            deaths += faults.silences
        return deaths, spared

    def _may_be_dead(self, call: s.Call, restarts_needed: int, in_order: bool) -> bool:
        """Whether the actor may have ended for good before it answers the call, other than by `ftray.kill`."""
        name = call.actor
        actor = self.actor(name)
        return (
            bool(self._of(name).errors)
            or self._is_removed(actor.where.group)
            or any(not in_order or each.id < call.id for each in self._ends(s.Exit, name))
            or _exceeds(restarts_needed, actor.restarts)
            or (actor.durable and self.may_lose_state(self._restarts(name)))
        )

    def _errors_of_retries(
        self, call: s.Call, interruptions: int, spared: bool, may_be_dead: bool, lost: bool
    ) -> list[str]:
        """The errors that a method call may raise if it cannot be retried, or its lost result cannot be rebuilt."""
        faults = self._faults
        budget = self.retries_of(call)
        spent = interruptions + self.planned_retries(call) + faults.corruptions
        spent += faults.node_deaths if spared else 0  # it may run again for a lost result that was made from its own
        spent += ALWAYS if faults.disk_full else 0
        errors: list[str] = []
        if (interruptions or may_be_dead) and _exceeds(spent + may_be_dead, budget):
            errors.append(ACTOR_DIED)
            if interruptions or self.actor(call.actor).restarts:
                errors.append(UNAVAILABLE)
        if lost and (may_be_dead or self._ends(s.Drop, call.actor)):
            errors += [NOT_REBUILT, ACTOR_DIED]
        if lost and _exceeds(spent, budget):
            errors.append(EXHAUSTED if budget else NOT_REBUILT)
            if faults.corruptions:
                errors.append(LOST)
        return errors

    def may_lose_state(self, restarts: int) -> bool:
        """A durable actor's state is in its process and on one other node."""
        faults = self._faults
        if faults.stable_nodes_served:
            return False
        return faults.may_lose_all_copies or bool(faults.node_deaths and faults.worker_kills + restarts)

    def _ends(self, how: type[s.Kill | s.Exit | s.Drop], name: str) -> list[Step]:
        return [event for event in self._events if isinstance(event, how) and event.target == name]

    def _restarts(self, name: str) -> int:
        return sum(isinstance(event, s.Kill) and event.restart for event in self._ends(s.Kill, name))

    def _is_removed(self, group: str) -> bool:
        return bool(group and self._ends(s.Drop, group))

    def _workers_killed(self) -> bool:
        """Whether the program itself may have killed a worker, which may have owned objects."""
        return any(
            (isinstance(event, s.Cancel) and event.force) or isinstance(self._makers[event.target], s.Group)
            for event in self._events
        )
