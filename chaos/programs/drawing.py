"""Draws random programs, with the moves of `moves.py` and those that use the features of docs/reference/durability.md.

Role: logic; the source of randomness is an argument.

What the oracle relies on:
- A durable actor's methods do not depend on the attempt if they can be replayed or repeated after they have ended.
- A task with a timeout waits for nothing while it runs, and does not raise.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from chaos.programs import steps as s
from chaos.programs.moves import Drawer, Ref, Swarm
from chaos.programs.steps import ENDLESS, EVENT_LOOPS, SIZE_MIN, Program, Shape, Step
from chaos.programs.transfer_moves import TransferDrawer

if TYPE_CHECKING:
    from random import Random

TIMEOUT_MS = 2_000
"""Added to the time that a task sleeps."""
HANGS_MAX = 3
TRANSFERS_SHARE = 0.4
SLOW_SAVERS_MAX = 2
SLOW_SAVE_MS = 700
PARTS_BYTES = (4 << 20) + 1_000
"""Progress of this size is sent in two parts."""


def transfers_stream(rng: Random, wanted: bool | None = None) -> Random | None:
    """The argument `transfers` of `draw_program`. Unless `wanted` says whether there are any, `rng` decides."""
    drawn = rng.random() < TRANSFERS_SHARE
    return rng if (drawn if wanted is None else wanted) else None


def draw_program(rng: Random, shape: Shape, transfers: Random | None = None, *, cycles: bool = False) -> Program:
    """A program for a cluster of this shape. It depends on nothing but the state of the random streams.

    With `transfers` and a durable shape, it also has accounts that pay each other, which are drawn from that stream.
    With `cycles`, its durable actors also keep results of tasks that hold their handle.
    """
    if not shape.durable:
        return Drawer(rng, shape).draw()
    if transfers is None:
        return _DurableDrawer(rng, shape, cycles).draw()
    return _DrawerWithTransfers(rng, shape, cycles, transfers).draw()


def with_concurrency_groups(rng: Random, program: Program) -> Program:
    """Puts calls of concurrent actors into groups. A generator that waits for its reader would block its group."""
    concurrent = {step.defines[0] for step in program.steps if isinstance(step, s.Actor) and step.style != "plain"}
    steps = list(program.steps)
    for position, step in enumerate(steps):
        if isinstance(step, s.Call) and step.actor in concurrent and not step.backpressure:
            steps[position] = replace(step, concurrency_group=rng.choice(("", "one", "one", "two")))
    return Program(program.shape, tuple(steps))


def with_retry_delays(rng: Random, program: Program) -> Program:
    """Lets most calls wait before a retry, some for long enough that a fault or a later step finds them waiting."""
    steps = list(program.steps)
    for position, step in enumerate(steps):
        if isinstance(step, s.Call):
            steps[position] = replace(step, retry_delay_ms=rng.choice((0, 2, 30, 200)))
    return Program(program.shape, tuple(steps))


def with_cached_puts(program: Program) -> Program:
    steps = (replace(step, cached=True) if isinstance(step, s.Put) else step for step in program.steps)
    return Program(program.shape, tuple(steps))


def with_hungry_tasks(rng: Random, program: Program) -> Program:
    """Lets some tasks take much of their node's memory, for long enough to be measured."""
    steps = list(program.steps)
    for position, step in enumerate(steps):
        if isinstance(step, s.Call) and step.kind in ("task", "nested", "caller"):
            if not (step.actor or step.timeout_ms) and (percent := rng.choice((0, 0, 30, 60, 110))):
                steps[position] = replace(step, heap_percent=percent, sleep_ms=max(step.sleep_ms, 30))
    return Program(program.shape, tuple(steps))


def with_progress(rng: Random, program: Program) -> Program:
    """Lets some tasks save their progress. A few take so long that an attempt on a silent node meets its successor."""
    steps = list(program.steps)
    slow_left = SLOW_SAVERS_MAX
    large_left = int(program.shape.store_bytes > PARTS_BYTES)
    able = [position for position, step in enumerate(steps) if isinstance(step, s.Call) and s.may_save(step)]
    for position in rng.sample(able, min(len(able), rng.choice((1, 2, 4)))):
        call = steps[position]
        saves = rng.randint(1, 4)
        assert isinstance(call, s.Call)
        size = rng.choice((0, 1_000, program.shape.inline_bytes + 1_000))
        save_ms = rng.choice((0, 5, 30))
        if not call.timeout_ms and slow_left and rng.random() < 0.6:
            slow_left = slow_left - 1
            saves = saves + 2
            save_ms = SLOW_SAVE_MS
        if not (call.timeout_ms or call.children) and large_left and rng.random() < 0.15:
            large_left = 0
            size = PARTS_BYTES
        steps[position] = replace(call, saves=saves, saved_bytes=size, save_ms=save_ms)
    return Program(program.shape, tuple(steps))


def with_progress_loops(rng: Random, program: Program) -> Program:
    """Gives keys to some of the tasks that save their progress, and makes some of them batches of calls."""
    steps = list(program.steps)
    for position, step in enumerate(steps):
        if isinstance(step, s.Call) and step.saves and not step.timeout_ms:
            steps[position] = replace(step, saved_keys=rng.choice((0, 2, 3)), saving_calls=rng.choice((0, 0, 2)))
    return Program(program.shape, tuple(steps))


class _DurableDrawer(Drawer):
    def __init__(self, rng: Random, shape: Shape, cycles: bool) -> None:
        super().__init__(rng, shape)
        self._cycles = cycles
        moves: dict[Callable[[], object], float] = {
            self._escape: 3,
            self._method: 2,
            self._keep: 2,
            self._recall: 1,
            self._caller: 0.7,
            self._enqueue: 1.5,
        }
        self._durable_move = Swarm(rng, moves)
        self._odds |= {
            "durable_move": rng.uniform(0.15, 0.6),
            "durable": self._rate(0.85, 1.0),
            "logged": self._rate(0.5, 1.0),
            "copies": self._rate(0.5, 0.7),
            "timeout": self._rate(0.35, 0.5),
            "checkpoint": self._rate(1.0, 0.9) * shape.checkpoints,
        }
        self._made: dict[str, s.Actor] = {}
        self._kept: list[s.Call] = []
        self._queue: s.Queue | None = None
        self._queued: deque[Ref] = deque()
        self._hangs_left = HANGS_MAX

    def _next_move(self) -> None:
        (self._durable_move if self._has("durable_move") else self._move)()()

    def _finish(self) -> None:
        if self._kept or self._queued:
            self._pause()
        for _ in range(len(self._kept)):
            if self._chance(0.8):
                self._recall()
        while self._queued and self._chance(0.9):
            self._dequeue()
        super()._finish()

    # --- options ------------------------------------------------------------------------------------------------------

    def _add(self, step: Step) -> None:
        super()._add(replace(step, copies=2) if isinstance(step, s.Put) and self._has("copies") else step)

    def _draft_actor(self, args: tuple[s.Arg, ...], where: s.Where, cpus: int, own_group: bool) -> s.Actor:
        actor = super()._draft_actor(args, where, cpus, own_group)
        if not own_group and self._has("durable"):
            every = self._rng.choice((2, 3, 100)) if self._has("logged") else 0
            actor = replace(actor, style="plain", restarts=-1, retries=-1, durable=True, checkpoint_every=every)
        self._made[actor.defines[0]] = actor
        return actor

    def _submit(self, call: s.Call, inputs: list[Ref]) -> list[Ref]:
        actor = self._made.get(call.actor)
        if actor is not None and actor.durable:
            call = replace(call, retries=None, recut=0)
            if actor.checkpoint_every or call.fails > 2:
                call = replace(call, fails=0, retry_exceptions="no")
        if actor is None:
            call = self._with_task_options(call, inputs)
        if call.kind == "put_box" and (actor is None or actor.style not in EVENT_LOOPS) and self._has("copies"):
            call = replace(call, copies=2)
        return super()._submit(call, inputs)

    def _with_task_options(self, call: s.Call, inputs: list[Ref]) -> s.Call:
        if call.kind in ("task", "parts", "nested", "stream", "dynamic") and self._has("copies"):
            call = replace(call, copies=2)
        if call.kind in ("task", "nested") and self._has("checkpoint"):
            call = replace(call, checkpoint=True)
        waits = any(arg.nested for arg in call.args) or any(ref.box or ref.origin == "opened" for ref in inputs)
        simple = call.kind in ("task", "parts", "stream") and call.count != ENDLESS and not (call.fails or call.recut)
        if simple and not waits and self._has("timeout"):
            hangs = int(self._hangs_left > 0 and self._chance(0.6))
            self._hangs_left -= hangs
            call = replace(call, timeout_ms=TIMEOUT_MS + call.sleep_ms * max(1, call.count), hangs=hangs)
        return call

    # --- moves --------------------------------------------------------------------------------------------------------

    def _escape(self) -> None:
        """A reference leaves its owner, a worker or an actor, and the driver soon offers a pause."""
        actor = self._some_actor() if self._chance(0.35) else None
        box = self._make_box(actor, ("put_box", "task_box"))[1]
        if self._chance(0.8):
            self._open(box)
        if self._chance(0.5):
            self._add(s.Pause(self._next_id))

    def _make_box(self, actor: s.Actor | None, kinds: tuple[s.Kind, ...]) -> tuple[s.Call, Ref]:
        kind = "put_box" if actor is not None and actor.style in EVENT_LOOPS else self._rng.choice(kinds)
        inputs = [ref for ref in self._inputs() if not ref.box]
        may_cycle = self._cycles and actor is not None and actor.durable
        if may_cycle and "pass_box" in kinds and self._chance(0.6):
            kind = "pass_box"
            inputs = self._submit(replace(self._draft("caller", [], actor), count=1), [])
        if kind == "pass_box" and inputs and actor is not None and (may_cycle or not inputs[0].from_actor):
            call = s.Call(self._next_id, kind, (s.Arg(inputs[0].name, nested=True),), actor=actor.defines[0])
        else:
            call = self._draft("task_box" if kind == "task_box" else "put_box", inputs, actor)
            if kind == "task_box" and self._chance(0.5):  # its result is then still pending at a fault
                call = replace(call, sleep_ms=self._rng.choice((30, 200)))
        (box,) = self._spend(call, inputs)
        return call, box

    def _keep(self) -> None:
        """A reference that soon exists only in the state of a durable actor."""
        actor = self._some_actor()
        call, box = self._make_box(actor, ("put_box", "task_box", "pass_box"))
        if actor is not None and actor.durable:
            self._kept.append(call)
            if self._chance(0.7):
                self._forget(box)

    def _recall(self) -> None:
        if not self._kept:
            return self._keep()
        kept = self._kept.pop(self._rng.randrange(len(self._kept)))
        if self._made[kept.actor] in self._actors:
            self._submit(s.Call(self._next_id, "recall", actor=kept.actor, source=kept.defines[0]), [])
        return None

    def _enqueue(self) -> None:
        if self._queue is None:
            where = self._where()
            self._queue = s.Queue(self._next_id, s.Where() if where.group else where)
            self._add(self._queue)
        for ref in [ref for ref in self._inputs() if not ref.box] or [self._apply([])]:
            if ref in self._refs:
                self._add(s.Enqueue(self._next_id, self._queue.defines[0], ref.name))
                self._queued.append(ref)
                self._calls += 1
                self._consume([ref])
        if self._chance(0.3):
            self._add(s.Pause(self._next_id))
        while self._queued and self._chance(0.4):
            self._dequeue()

    def _dequeue(self) -> None:
        assert self._queue is not None
        item = self._queued.popleft()
        step = s.Dequeue(self._next_id, self._queue.defines[0])
        self._add(step)
        self._refs.append(Ref(step.defines[0], "opened", from_actor=item.from_actor, will_fail=item.will_fail))


class _DrawerWithTransfers(_DurableDrawer):
    def __init__(self, rng: Random, shape: Shape, cycles: bool, transfers: Random) -> None:
        super().__init__(rng, shape, cycles)
        self._extra_rng = transfers
        self._transfers = TransferDrawer(transfers, shape, lambda: self._next_id)

    def _next_move(self) -> None:
        super()._next_move()
        while self._transfers.left and self._extra_rng.random() < 0.4:
            self._transfer()

    def _finish(self) -> None:
        while self._transfers.left:
            self._transfer()
        super()._finish()
        self._add(s.Audit(self._next_id))

    def _transfer(self) -> None:
        """A transfer, and at times a call of another durable actor that is read-only or has a large result."""
        for step in self._transfers.transfer():
            self._add(step)
        rng = self._extra_rng
        durable = [actor for actor in self._actors if actor.durable]
        if durable and rng.random() < 0.4:
            kind: s.Kind = "view" if rng.random() < 0.6 else "task"
            size = SIZE_MIN if kind == "view" and rng.random() < 0.5 else self._transfers.large_size()
            self._submit(s.Call(self._next_id, kind, sizes=(size,), actor=rng.choice(durable).defines[0]), [])
