"""The moves from which random programs are drawn: tasks, generators, actors, groups, and what the driver does.

Role: logic; the source of randomness is an argument.

Swarm testing: each program enables a random subset of the moves and options, with random weights, so that combinations
that would be rare in a uniform mix are common in some programs. Some are *focused*: they repeat only two moves, and use
each enabled option often.

No program can deadlock by its own fault, even while its results are reconstructed:
- Actors and groups together hold at most one CPU for each node, and never all CPUs.
- A method waits inside the actor only for objects that no actor contributes to.
- Only tasks and async actors have generators that wait for their reader.
- The scarce resource is needed by one actor, and by one task whose result only that actor's constructor takes; or
  else by the placement group that one actor creates.
- A call that retries exceptions raises only its own, and with unlimited retries not for ever.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal
from zlib import crc32

from msgspec.structs import replace

from chaos.programs import steps as s
from chaos.programs.steps import ALWAYS, BOXES, ENDLESS, EVENT_LOOPS, SIZE_MIN, Program, Shape, Step, is_box

if TYPE_CHECKING:
    from random import Random


SMALL_THRESHOLDS = (256, 1 << 10, 4 << 10, 8 << 10, 64 << 10)
"""Sizes at which replies, pages, batches of submissions and frames change their path."""
LARGE_THRESHOLDS = {512 << 10: 12.0, 1 << 20: 6.0, 4 << 20: 1.0, 8 << 20: 0.3}
"""Sizes at which transfers, spill files, hashing and copying change their path, with the weight of each size."""
LARGE_BYTES_MAX = 10 << 20
"""What the values of one program that are far above the inline limit may add up to."""
BROADCAST_BYTES = (4 << 20) + 1000
"""From this size on, nodes relay an object to each other while they receive it."""
SMALL_STORE_BYTES = 4 << 20
SLICES = 8
"""The fewest returns that become slices of a container."""
ACTORS_MAX = 4
FOCUSED_SHARE = 0.35
AMOUNTS_ONE_IN = 3


class Swarm[T]:
    """A random subset of some choices, with random weights around the given ones."""

    def __init__(self, rng: Random, weights: Mapping[T, float], *always: T) -> None:
        self._rng = rng
        self._choices = [each for each in weights if weights[each] and (each in always or rng.random() < 0.5)]
        self._choices = self._choices or [next(iter(weights))]
        self._weights = [weights[each] * rng.choice((0.3, 1.0, 3.0)) for each in self._choices]

    def __call__(self) -> T:
        return self._rng.choices(self._choices, self._weights)[0]


@dataclass(slots=True)
class Ref:
    """A variable that holds a reference."""

    name: str
    origin: Literal["put", "task", "method", "item", "opened"]
    box: bool = False
    from_actor: bool = False
    """An actor contributes to it."""
    will_fail: bool = False
    """Whether the result is likely to be an error even without faults, like all that is computed from it."""


@dataclass(slots=True)
class _Stream:
    call: s.Call
    from_actor: bool
    taken: int = 0


def _with_amounts(program: Program) -> Program:
    """In some programs, each task that may run on any node asks for another amount of memory, so that they share
    leases. The choice follows from the program, and leaves the random stream alone."""
    key = crc32(program.to_json())
    if key % AMOUNTS_ONE_IN:
        return program
    steps = list(program.steps)
    for position, step in enumerate(steps):
        if isinstance(step, s.Call) and not step.actor and step.kind != "straggler":
            if step.where.place in ("default", "remote"):
                steps[position] = replace(step, memory=(1 + crc32(b"%d" % step.id, key) % 1000) << 14)
    return Program(program.shape, tuple(steps))


class Drawer:
    def __init__(self, rng: Random, shape: Shape) -> None:
        self._rng = rng
        self._shape = shape
        self._steps: list[Step] = []
        self._next_id = 1
        self._calls = 0
        self._refs: list[Ref] = []
        self._unread: list[str] = []  # variables that can only be read: lists of items, and histories
        self._streams: list[_Stream] = []
        self._actors: list[s.Actor] = []
        self._groups: list[s.Group] = []
        self._actors_left = ACTORS_MAX
        self._cpus_left = min(shape.nodes, shape.nodes * shape.cpus - 1)
        self._large_bytes_left = LARGE_BYTES_MAX
        self._scarce_left = bool(shape.scarce)
        self._long_sleeps_left = int(rng.random() < 0.05)

        moves: dict[Callable[[], object], float] = {
            self._task: 4,
            self._read: 1.5,
            self._drop: 2.5,
            self._pause: 0.8,
            self._put: 1,
            self._wait: 1,
            self._chain: 0.7,
            self._diamond: 0.7,
            self._fan_out: 0.7,
            self._several: 1.5,
            self._stream: 1.5,
            self._nested: 1,
            self._box: 1.5,
            self._method: 3,
            self._caller: 0.7,
            self._end_actor: 1.5,
            self._scarce_actor: 0.4,
            self._group: 0.6,
            self._cancel: 0.6,
            self._exceed_store: 0.4,
            self._group_actor: 0.3,
            self._dynamic: 0.6,
            self._stragglers: 0.2,
            self._prefetch: 0.5,
            self._broadcast: 0.25,
            self._shuffle: 0.7,
            self._stages: 0.7,
        }
        self._move = Swarm(rng, moves, self._task, self._pause)
        self._focused = self._chance(FOCUSED_SHARE)
        if self._focused:
            focus = rng.choices(list(moves), [math.sqrt(weight) for weight in moves.values()], k=2)
            self._move = Swarm(rng, {self._task: 0.5, **dict.fromkeys(focus, 2.0)}, self._task, *focus)
        self._size_class = Swarm(rng, {"stored": 6, "tiny": 2, "small": 1, "edge": 1, "large": 0.4}, "stored")
        places: dict[s.Place, float] = {
            "default": 2,
            "remote": 4 * bool(shape.remote),
            "spread": 2,
            "node": 3,
            "driver": 0.7,
        }
        self._place = Swarm(rng, places)
        limits = self._chance(0.55)  # where all may be retried without limit, the verdict accepts the fewest errors
        self._retries = Swarm[int | None](
            rng, {None: 4, -1: 3, 0: 0.7, 1: 1.5, 2: 0.5, 4: 0.5} if limits else {None: 1, -1: 1}
        )
        if self._focused and limits:
            self._retries = Swarm[int | None](rng, {None: 1, rng.choice((0, 0, 1)): 1}, None, 0, 1)
        self._restarts = Swarm(rng, {-1: 2, 0: 1, 1: 1.5, 3: 1} if limits else {-1: 1})
        self._method_retries = Swarm(rng, {-1: 2, 0: 1.5, 1: 1, 3: 1} if limits else {-1: 1})
        self._style = Swarm[s.Style](rng, {"plain": 2, "threaded": 1, "async": 1, "trio": 0.6})
        self._sleep_ms = Swarm(rng, {0: 5, 1: 1, 5: 1, 30: 1, 80: 0.3}, 0)
        self._arg_count = Swarm(rng, {1: 4, 0: 1, 2: 3, 4: 0.7}, 1)
        self._odds = {
            "nested": self._rate(0.5, 0.3),
            "literal": self._rate(0.3, 0.15),
            "fails": self._rate(0.3, 0.15),
            "consume": self._rate(0.7, 0.7),
            "recent": self._rate(0.7, 0.9),
            "recut": self._rate(0.2, 0.7),
            "endless": self._rate(0.5, 0.4),
            "backpressure": self._rate(0.5, 0.7),
            "actor_stream": self._rate(0.4, 0.6),
            "actor_box": self._rate(0.3, 0.5),
            "cpus": self._rate(0.3, 0.6),
            "override": self._rate(0.2, 0.3),
            "max_calls": self._rate(0.2, 0.8),
            "lend": self._rate(0.6, 0.8),
            "priority": self._rate(0.3, 0.7),
        }

    def draw(self) -> Program:
        while self._calls < self._shape.calls:
            self._next_move()
            if self._streams and self._chance(0.4):
                self._advance(self._rng.choice(self._streams))
        self._finish()
        return _with_amounts(Program(self._shape, tuple(self._steps)))

    def _next_move(self) -> None:
        self._move()()

    def _finish(self) -> None:
        """Lets results come into being, offers a pause, and reads most of what is left in random order."""
        rng = self._rng
        for stream in list(self._streams):
            self._advance(stream)
        if self._chance(0.5):
            for ref in self._refs[:-1]:
                if self._chance(0.4):
                    self._forget(ref)
        if self._chance(0.85):
            self._settle()
        self._add(s.Pause(self._next_id))
        for actor in self._actors:
            self._history(actor)
        names = [ref.name for ref in self._refs if self._chance(0.9)] + self._unread
        names += [each.call.defines[0] for each in self._streams if each.call.count != ENDLESS and self._chance(0.8)]
        rng.shuffle(names)
        again = [name for name in names if name.startswith("r") and self._chance(0.15)]
        pause_odds = 1.5 / (len(names) + 1)
        drop_odds = self._rate(0.5, 1.0)
        for position, name in enumerate(names + again):
            self._add(s.Read(self._next_id, (name,)))
            if (name not in again or position >= len(names)) and self._chance(drop_odds):
                self._add(s.Drop(self._next_id, name))
            if self._chance(pause_odds):
                self._add(s.Pause(self._next_id))

    # --- choices ------------------------------------------------------------------------------------------------------

    def _chance(self, odds: float) -> bool:
        return self._rng.random() < odds

    def _rate(self, enabled: float, most: float) -> float:
        """The odds of an option in this program: 0 unless it is enabled."""
        if self._focused:
            return most if self._chance(max(enabled, 0.5)) else 0.0
        return most * self._rng.uniform(0.3, 1.0) if self._chance(enabled) else 0.0

    def _has(self, option: str) -> bool:
        return self._chance(self._odds[option])

    def _size(self, copies: int = 1) -> int:
        """Draws the size of a value of which there will be `copies`."""
        rng = self._rng
        inline = self._shape.inline_bytes
        size_class = self._size_class()
        near = rng.choice((-64, -33, -16, -1, 0, 1, 64))  # pickling adds some tens of bytes
        if size_class == "tiny":
            return rng.randint(SIZE_MIN, 200)
        if size_class == "small":
            return rng.choice(SMALL_THRESHOLDS) + near
        if size_class == "edge":
            return max(SIZE_MIN, inline + near)
        if size_class == "large":
            size = rng.choices(list(LARGE_THRESHOLDS), list(LARGE_THRESHOLDS.values()))[0] + near
            if self._afford(size * copies):
                return size
        return inline + 1000 * rng.randint(1, 9)

    def _afford(self, size: int) -> bool:
        if size > self._large_bytes_left:
            return False
        self._large_bytes_left -= size
        return True

    def _sleep(self) -> int:
        if self._long_sleeps_left and self._chance(0.1):
            self._long_sleeps_left -= 1
            return self._rng.choice((1200, 2500))
        return self._sleep_ms()

    def _where(self) -> s.Where:
        if self._groups and self._chance(0.5):
            group = self._rng.choice(self._groups)
            return s.Where("group", self._rng.randrange(-1, group.bundles), group.defines[0])
        place = self._place()
        return s.Where(place, self._rng.randrange(self._shape.nodes) if place == "node" else 0)

    def _pick(self, refs: list[Ref]) -> Ref:
        if self._chance(0.9):
            refs = [ref for ref in refs if not ref.will_fail] or refs
        return self._rng.choice(refs[-3:] if self._has("recent") else refs)

    def _inputs(self) -> list[Ref]:
        if not self._refs or (all(ref.will_fail for ref in self._refs) and self._chance(0.7)):
            return []
        return [self._pick(self._refs) for _ in range(self._arg_count())]

    def _args(self, inputs: list[Ref], *, in_actor: bool) -> tuple[s.Arg, ...]:
        args = []
        for ref in inputs:
            may_wait = not (in_actor and ref.from_actor)
            if may_wait or not ref.box:
                args.append(s.Arg(ref.name, nested=may_wait and self._has("lend" if in_actor else "nested")))
        if self._has("literal"):
            args.append(s.Arg(size=self._size()))
        return tuple(args)

    # --- adding steps -------------------------------------------------------------------------------------------------

    def _add(self, step: Step) -> None:
        self._steps.append(step)
        self._next_id += 1 + len(step.children)
        if isinstance(step, s.Call | s.Actor | s.Exit):
            self._calls += 1 + len(step.children)

    def _forget(self, ref: Ref) -> None:
        if ref in self._refs:
            self._refs.remove(ref)
            self._add(s.Drop(self._next_id, ref.name))

    def _consume(self, inputs: list[Ref]) -> None:
        for ref in inputs:
            if self._has("consume"):
                self._forget(ref)

    def _draft(self, kind: s.Kind, inputs: list[Ref], actor: s.Actor | None = None, copies: int = 1) -> s.Call:
        """A call with random options, for the next step."""
        call = s.Call(
            self._next_id,
            kind,
            self._args(inputs, in_actor=actor is not None),
            (self._size(copies),),
            sleep_ms=self._sleep(),
        )
        if actor is None or kind == "caller":
            call = replace(call, retries=self._retries(), where=self._where(), handle=actor.defines[0] if actor else "")
            if self._has("max_calls"):
                call = replace(call, max_calls=self._rng.choice((1, 1, 2)))
            if self._has("priority"):
                call = replace(call, priority=self._rng.choice((-1, 1, 2)))
        else:
            call = replace(
                call, actor=actor.defines[0], retries=self._method_retries() if self._has("override") else None
            )
        if kind in ("task", "stream", "dynamic") and self._has("fails"):
            call = replace(call, fails=self._rng.choice((1, 1, 2, ALWAYS)))
            waits = any(arg.nested for arg in call.args) or any(ref.box or ref.origin == "opened" for ref in inputs)
            retries = actor.retries if actor is not None and call.retries is None else call.retries
            if not waits and not (retries == -1 and call.fails == ALWAYS) and self._chance(0.75):
                call = replace(call, retry_exceptions="all" if self._chance(0.5) else "listed")
        return call

    def _submit(self, call: s.Call, inputs: list[Ref]) -> list[Ref]:
        self._add(call)
        from_actor = bool(call.actor or call.handle) or any(ref.from_actor for ref in inputs)
        if call.kind == "stream":
            self._streams.append(_Stream(call, from_actor))
            return []
        if call.recut:  # a retry may change its value, which only a read of it may show
            self._unread += call.defines
            return []
        will_fail = any(ref.will_fail for ref in inputs) or call.fails > (0 if call.retry_exceptions == "no" else 2)
        origin: Literal["method", "task"] = "method" if call.actor else "task"
        made = [Ref(name, origin, is_box(call), from_actor, will_fail) for name in call.defines]
        self._refs += made
        return made

    def _spend(self, call: s.Call, inputs: list[Ref]) -> list[Ref]:
        """Submits a call, and then perhaps drops its inputs."""
        made = self._submit(call, inputs)
        self._consume(inputs)
        return made

    def _apply(self, inputs: list[Ref]) -> Ref:
        return self._submit(self._draft("task", inputs), inputs)[0]

    def _up_to(self, least: int, most: int) -> int:
        """A number of calls that stays near what the program has left."""
        return self._rng.randint(least, max(least, min(most, self._shape.calls - self._calls)))

    # --- moves: tasks -------------------------------------------------------------------------------------------------

    def _put(self) -> None:
        step = s.Put(self._next_id, self._size())
        self._add(step)
        self._refs.append(Ref(step.defines[0], "put"))

    def _task(self) -> None:
        inputs = self._inputs()
        self._spend(self._draft("task", inputs), inputs)

    def _chain(self) -> None:
        last = self._apply(self._inputs())
        keep_odds = self._rate(0.3, 0.5)
        for _ in range(self._up_to(2, 15)):
            before, last = last, self._apply([last])
            if not self._chance(keep_odds):
                self._forget(before)

    def _diamond(self) -> None:
        top = self._apply(self._inputs())
        sides = [self._apply([top]) for _ in range(self._up_to(2, 3))]
        self._apply(sides)
        self._consume([top, *sides])

    def _fan_out(self) -> None:
        shared = self._pick(self._refs) if self._refs and self._chance(0.4) else self._apply(self._inputs())
        width = self._up_to(3, 12)
        model = self._draft("task", [shared], copies=width) if self._chance(0.6) else None
        for _ in range(width):
            self._submit(replace(model, id=self._next_id) if model else self._draft("task", [shared]), [shared])
        self._forget(shared)

    def _several(self) -> None:
        inputs = self._inputs()
        actor = self._rng.choice(self._actors) if self._actors and self._chance(0.3) else None
        call = self._draft("parts" if actor is None and self._chance(0.25) else "task", inputs, actor)
        more = [self._size() for _ in range(self._rng.randint(1, 2))]
        self._spend(replace(call, sizes=(*call.sizes, *more)), inputs)

    def _exceed_store(self) -> None:
        """A task whose arguments do not fit into a store together."""
        size = self._shape.store_bytes * 2 // 5
        if self._shape.store_bytes <= SMALL_STORE_BYTES and self._afford(3 * size):
            inputs = [self._submit(replace(self._draft("task", []), sizes=(size,)), [])[0] for _ in range(3)]
            self._spend(self._draft("task", inputs), inputs)

    def _shuffle(self) -> None:
        """Tasks with so many returns that these become slices of a container, and tasks that take one of each."""
        rng = self._rng
        inputs = self._inputs()
        sizes = tuple(self._shape.inline_bytes + rng.randint(1, 999) for _ in range(SLICES))
        if not self._afford(2 * sum(sizes)):
            return
        cut = [self._submit(replace(self._draft("task", inputs), sizes=sizes), inputs) for _ in range(2)]
        self._consume(inputs)
        for part, pieces in enumerate(zip(*cut)):
            if part < 3:
                actor = self._rng.choice(self._actors) if self._actors and self._chance(0.3) else None
                self._submit(self._draft("task", list(pieces), actor), list(pieces))
            for piece in pieces:
                if self._chance(0.85):
                    self._forget(piece)

    def _stages(self) -> None:
        """More results than a store takes, and only then their slow readers: the producers are throttled."""
        size = self._shape.store_bytes // 4
        count = self._rng.randint(5, 9)
        if self._shape.store_bytes > SMALL_STORE_BYTES or not self._afford(count * size):
            return
        actor = self._some_actor() if self._chance(0.6) else None  # first: a new one may drop references
        model = replace(self._draft("task", []), sizes=(size,))
        made = [self._submit(replace(model, id=self._next_id), [])[0] for _ in range(count)]
        for ref in made if self._chance(0.7) else reversed(made):
            self._submit(replace(self._draft("task", [ref], actor), sleep_ms=30), [ref])
            self._forget(ref)

    def _broadcast(self) -> None:
        """A large result that all nodes need at the same time."""
        size = self._rng.choice((BROADCAST_BYTES, BROADCAST_BYTES // 3))
        if self._afford(2 * size):
            (shared,) = self._submit(replace(self._draft("task", []), sizes=(size,)), [])
            for node in range(self._shape.nodes):
                self._submit(replace(self._draft("task", [shared]), where=s.Where("node", node)), [shared])
            self._consume([shared])

    def _stragglers(self) -> None:
        """Speculative tasks: quick ones, which give the function its mean duration, then a slow one.

        They have no options, because each `options()` starts a mean of its own.
        """
        inputs = self._inputs()
        for sleep_ms in (0, 0, self._rng.choice((130, 400))):
            args = self._args(inputs, in_actor=False)
            self._submit(s.Call(self._next_id, "straggler", args, (self._size(),), sleep_ms=sleep_ms), inputs)
        self._consume(inputs)

    def _nested(self) -> None:
        inputs = self._inputs()
        count = self._up_to(1, 3)
        self._spend(replace(self._draft("nested", inputs, copies=count + 1), count=count), inputs)

    def _box(self) -> None:
        kind: s.Kind = self._rng.choice(BOXES)
        inputs = [ref for ref in self._inputs() if not ref.box]
        if kind == "pass_box" and inputs:
            args = (s.Arg(inputs[0].name, nested=True),)
            call = s.Call(self._next_id, kind, args, retries=self._retries(), where=self._where())
        elif self._has("actor_box"):
            actor = self._some_actor()
            inputs = self._inputs()
            call = self._draft("put_box", inputs, actor)
        else:
            call = self._draft("task_box" if kind == "task_box" else "put_box", inputs)
        (box,) = self._spend(replace(call, padding=self._size() if self._chance(0.4) else 0), inputs)
        if self._chance(0.6):
            self._open(box)

    def _open(self, box: Ref) -> None:
        step = s.Open(self._next_id, box.name)
        self._add(step)
        self._refs.append(Ref(step.defines[0], "opened", from_actor=box.from_actor))
        self._consume([box])

    # --- moves: generators --------------------------------------------------------------------------------------------

    def _stream(self) -> None:
        actor = self._some_actor() if self._has("actor_stream") else None
        inputs = self._inputs()
        count = self._rng.randint(1, 8)
        call = replace(self._draft("stream", inputs, actor, copies=count + 4), count=count)
        call = replace(call, sleep_ms=min(call.sleep_ms, 80))
        if actor is None or actor.style in EVENT_LOOPS:
            if self._has("endless"):
                call = replace(call, count=ENDLESS, fails=0, retry_exceptions="no")
            if call.count == ENDLESS or self._has("backpressure"):
                call = replace(call, backpressure=self._rng.choice((1, 2, 4)))
        if call.count > 1 and self._has("recut"):
            call = replace(call, recut=self._rng.choice((1, -1)))
        self._spend(call, inputs)

    def _dynamic(self) -> None:
        actor = self._some_actor() if self._has("actor_stream") else None
        inputs = self._inputs()
        count = self._rng.randint(1, 4)
        call = self._draft("dynamic", inputs, actor, copies=count + 2)
        recut = self._rng.choice((1, -1)) if count > 1 and self._has("recut") else 0
        self._spend(replace(call, count=count, sleep_ms=min(call.sleep_ms, 80), recut=recut), inputs)

    def _advance(self, stream: _Stream) -> None:
        """Takes some items of a generator, and perhaps ends it."""
        call = stream.call
        name = stream.call.defines[0]
        left = 0 if call.recut else (8 if call.count == ENDLESS else call.count) - stream.taken
        for _ in range(min(left, self._rng.randint(1, 3))):
            step = s.Take(self._next_id, name)
            self._add(step)
            self._refs.append(Ref(step.defines[0], "item", from_actor=stream.from_actor))
            stream.taken += 1
        if left > 0 and self._chance(0.25):  # an item may be lost while its generator still runs
            self._add(s.Pause(self._next_id))
            self._add(s.Read(self._next_id, (self._refs[-1].name,)))
        end = self._rng.choices(("later", "drop", "read", "list"), (6, 2, 1, 1.5))[0]
        if end == "later":
            return
        self._streams.remove(stream)
        if end == "read" and call.count != ENDLESS:
            self._add(s.Read(self._next_id, (name,)))
        elif end == "list" and call.count != ENDLESS:
            rest = s.Take(self._next_id, name, rest=True)
            self._add(rest)
            self._unread += rest.defines
        if end == "drop" or self._chance(0.6):
            self._add(s.Drop(self._next_id, name))

    # --- moves: actors and groups -------------------------------------------------------------------------------------

    def _some_actor(self) -> s.Actor | None:
        """An actor that the driver holds, or a new one; None if the program has used up its actors."""
        if self._actors_left and (not self._actors or self._chance(0.15)):
            inputs = [ref for ref in self._inputs() if not ref.box and ref.origin != "opened" and self._chance(0.7)]
            where = self._where()
            cpus = int(self._cpus_left > 0 and where.place in ("default", "remote", "spread") and self._has("cpus"))
            self._cpus_left -= cpus
            args = [s.Arg(ref.name) for ref in inputs] + [s.Arg(size=self._size()) for _ in range(self._has("literal"))]
            actor = self._new_actor(tuple(args), where, cpus)
            self._consume(inputs)
            return actor
        return self._rng.choice(self._actors) if self._actors else None

    def _draft_actor(self, args: tuple[s.Arg, ...], where: s.Where, cpus: int, own_group: bool) -> s.Actor:
        style = "plain" if own_group else self._style()
        return s.Actor(self._next_id, style, args, self._restarts(), self._method_retries(), cpus, where, own_group)

    def _new_actor(self, args: tuple[s.Arg, ...], where: s.Where, cpus: int = 0, *, own_group: bool = False) -> s.Actor:
        actor = self._draft_actor(args, where, cpus, own_group)
        self._add(actor)
        self._actors.append(actor)
        self._actors_left = max(0, self._actors_left - 1)
        return actor

    def _scarce_actor(self) -> None:
        """An actor that holds the resource with which its argument is made."""
        if self._scarce_left:
            self._scarce_left = False
            inputs = [ref for ref in self._inputs() if not ref.box]
            call = replace(self._draft("task", inputs), where=s.Where("scarce"))
            self._add(call)
            actor = self._new_actor((s.Arg(call.defines[0]),), s.Where("scarce"))
            if self._chance(0.5):
                self._add(s.Drop(self._next_id, call.defines[0]))
            self._submit(self._draft("task", [], actor), [])

    def _group_actor(self) -> None:
        """An actor whose constructor needs the name and the resource of the previous incarnation's placement group."""
        if self._scarce_left:
            self._scarce_left = False
            where = self._where()
            actor = self._new_actor((), s.Where() if where.group else where, own_group=True)
            self._submit(self._draft("task", [], actor), [])

    def _method(self) -> None:
        actor = self._some_actor()
        for _ in range(self._up_to(1, 4)):
            inputs = self._inputs() if self._chance(0.6) else []
            self._spend(self._draft("task", inputs, actor), inputs)
        if actor is not None and self._chance(0.2):
            self._history(actor)

    def _history(self, actor: s.Actor) -> None:
        call = s.Call(self._next_id, "history", actor=actor.defines[0])
        self._add(call)
        self._unread += call.defines

    def _caller(self) -> None:
        if actor := self._some_actor():
            inputs = self._inputs()
            count = self._up_to(1, 3)
            self._spend(replace(self._draft("caller", inputs, actor, copies=count + 1), count=count), inputs)

    def _end_actor(self) -> None:
        if not self._actors:
            return
        actor = self._rng.choice(self._actors)
        name = actor.defines[0]
        how = self._rng.choice(("drop", "kill", "restart", "restart", "exit"))
        if actor.own_group:  # the end of the program retires it
            how = "restart"
        if how == "exit":
            self._add(s.Exit(self._next_id, name))
        elif how != "drop":
            self._add(s.Kill(self._next_id, name, restart=how == "restart"))
        if how == "drop" or (how != "restart" and self._chance(0.7)):
            self._actors.remove(actor)
            self._add(s.Drop(self._next_id, name))

    def _group(self) -> None:
        if self._groups and self._chance(0.3):
            self._add(s.Drop(self._next_id, self._groups.pop(0).defines[0]))
        elif self._cpus_left > 0:
            strategy = self._rng.choice(("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD"))
            most = min(self._cpus_left, self._shape.cpus if strategy == "STRICT_PACK" else 3)
            group = s.Group(self._next_id, self._rng.randint(1, most), strategy, wait=self._chance(0.5))
            self._add(group)
            self._groups.append(group)
            self._cpus_left -= group.bundles

    # --- moves: the driver --------------------------------------------------------------------------------------------

    def _cancel(self) -> None:
        targets = [(ref.name, ref.origin == "task") for ref in self._refs if ref.origin in ("task", "method")][-3:]
        targets += [(each.call.defines[0], not each.call.actor) for each in self._streams[-1:]]
        if targets:
            name, may_force = self._rng.choice(targets)
            for ref in self._refs:
                ref.will_fail |= ref.name == name
            self._add(
                s.Cancel(self._next_id, name, force=may_force and self._chance(0.35), recursive=self._chance(0.7))
            )

    def _drop(self) -> None:
        if self._refs:
            self._forget(self._rng.choice(self._refs))

    def _read(self) -> None:
        if self._refs:
            refs = self._rng.sample(self._refs, min(len(self._refs), self._rng.choice((1, 1, 1, 2, 4))))
            self._add(s.Read(self._next_id, tuple(ref.name for ref in refs)))

    def _results(self) -> list[str]:
        """Variables that are known to hold different references, as `wait` demands."""
        return [ref.name for ref in self._refs if ref.origin in ("task", "method")]

    def _wait(self) -> None:
        results = self._results()
        if len(results) > 1 and self._chance(0.6):
            names = self._rng.sample(results, self._rng.randint(2, min(len(results), 5)))
            self._add(s.Wait(self._next_id, tuple(names), self._rng.randint(1, len(names)), self._chance(0.5)))
        elif self._refs:
            self._add(s.Wait(self._next_id, (self._pick(self._refs).name,), 1, self._chance(0.5)))

    def _prefetch(self) -> None:
        if self._refs:
            names = dict.fromkeys(self._pick(self._refs).name for _ in range(self._rng.randint(1, 3)))
            self._add(s.Prefetch(self._next_id, tuple(names), wait=self._chance(0.5)))

    def _settle(self) -> None:
        """Waits until the results exist, and leaves them where they are."""
        if results := self._results():
            self._add(s.Wait(self._next_id, tuple(results), len(results)))

    def _pause(self) -> None:
        if self._calls and not isinstance(self._steps[-1], s.Pause):
            if self._chance(0.6):
                self._settle()
            self._add(s.Pause(self._next_id))
