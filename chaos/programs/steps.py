"""A random program as data: the steps that its driver takes, and the cluster that it is made for.

Role: logic.

Steps name each other's results by the variables of the rendered source: `r3` (a reference, or `r3_0`, `r3_1` of several
returns), `g4` (a generator), `a5` (an actor), `pg6` (a placement group), `q7` (a queue) and `b8` (an account). The
number is the id of the step. Ids grow along the program and do not change when other steps are removed.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from itertools import takewhile
from typing import ClassVar, Literal

import msgspec
from msgspec.structs import replace

ALWAYS = 1_000_000
"""`Call.fails` of a call that raises in every attempt."""
ENDLESS = -1
"""`Call.count` of a generator that never ends."""
REMOTE_AMOUNT = 1_000.0
SIZE_MIN = 16

Kind = Literal[
    "task",
    "parts",
    "stream",
    "dynamic",
    "straggler",
    "nested",
    "caller",
    "put_box",
    "task_box",
    "pass_box",
    "history",
    "recall",
    "view",
]
"""What a call does with its arguments. A *box* is a list whose first element is a reference.

task      returns one value for each of `sizes`
parts     the same, as a generator with a fixed `num_returns`
stream    yields `count` items
dynamic   the same with `num_returns="dynamic"`; its value stands for the concatenation of its items
straggler a speculative task, which sleeps only in its first attempt
nested    passes its arguments to `count` tasks, and combines their results
caller    the same with `count` calls of the actor `handle`
put_box   returns a box with a value that the worker has put
task_box  returns a box with the result of a task that the worker has submitted
pass_box  returns a box with the reference that it was given
history   returns the ids of the calls that the actor's instance has begun
recall    returns the box that a durable actor has made in the call `source`, and removes it from the actor's state
view      a read-only method of a durable actor, which returns one value
"""
BOXES: tuple[Kind, ...] = ("put_box", "task_box", "pass_box")

Place = Literal["default", "spread", "remote", "node", "driver", "scarce", "group"]
"""Where a step runs. `remote`: any node but the driver's; `node`: soft affinity to node `index`; `driver`: the driver's
node; `scarce`: needs the scarce resource; `group`: bundle `index` of `group`."""

Style = Literal["plain", "threaded", "async", "trio"]
CONCURRENCY_GROUPS = {"one": 1, "two": 2}
EVENT_LOOPS: tuple[Style, ...] = ("async", "trio")

Via = Literal["value", "put", "task"]
"""An amount is passed as it is, or as a reference: from `put`, or to the result of a task that the sender submits."""
Receipts = Literal["drop", "wait", "keep"]
"""What a sender does with the references to its deposits: nothing, `get`, or keep them in its state for a `Collect`."""
Wrap = Literal["none", "list", "put"]
"""A reference is passed as it is, inside a list, or inside a list that has been put."""
Maker = Literal["task", "actor", "generator"]


class Shape(msgspec.Struct, frozen=True, kw_only=True):
    """What the cluster offers. A node that is lost must be replaced by one with the same resources."""

    nodes: int = 3
    """Nodes besides the driver's, which must not be lost."""
    cpus: int = 2
    """The CPUs of each node besides the driver's."""
    driver_cpus: int = 0
    store_bytes: int = 64 << 20
    remote: str = "remote"
    """A custom resource of every node but the driver's; empty if there is none."""
    scarce: str = "scarce"
    """A custom resource of which the whole cluster has one unit, on node 0; empty if there is none."""
    inline_bytes: int = 100 * 1024
    """The setting `inline_bytes_max`."""
    lineage_bytes: int = 0
    """The setting `lineage_bytes_max` if it is so small that lineage may be evicted, else 0."""
    calls: int = 20
    """The approximate number of remote calls in a program."""
    durable: bool = False
    """Programs use `copies`, `timeout_s`, durable actors and queues, and owners share more references."""
    checkpoints: bool = False
    """The driver has a `checkpoint_dir`."""

    def resources_of(self, node: int) -> dict[str, float]:
        """The custom resources of a node, counted from 0 without the driver's."""
        resources = {self.remote: REMOTE_AMOUNT} if self.remote else {}
        return {**resources, self.scarce: 1.0} if self.scarce and node == 0 else resources


class Arg(msgspec.Struct, frozen=True, omit_defaults=True):
    """A reference, a reference inside a list (`nested`), or without `ref` a literal of `size` bytes."""

    ref: str = ""
    nested: bool = False
    size: int = 0


class Where(msgspec.Struct, frozen=True, omit_defaults=True):
    place: Place = "default"
    index: int = 0
    group: str = ""


class _Step(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="do", tag=str.lower):
    id: int
    prefix: ClassVar[str] = ""
    """The prefix of the variable that the step defines, if there is one."""

    @property
    def defines(self) -> tuple[str, ...]:
        return (f"{self.prefix}{self.id}",) if self.prefix else ()

    @property
    def uses(self) -> tuple[str, ...]:
        return ()

    @property
    def children(self) -> range:
        """The ids of the calls that it causes. No step has them."""
        return range(0)


class Put(_Step, frozen=True):
    size: int = SIZE_MIN
    copies: int = 1
    cached: bool = False
    prefix = "r"


class Call(_Step, frozen=True):
    """A task, or with `actor` a call of a method."""

    kind: Kind = "task"
    args: tuple[Arg, ...] = ()
    sizes: tuple[int, ...] = (SIZE_MIN,)
    actor: str = ""
    handle: str = ""
    count: int = 0
    padding: int = 0
    """Bytes in a box besides the reference."""
    sleep_ms: int = 0
    fails: int = 0
    """How many of the first attempts raise ValueError; a generator does so halfway."""
    retries: int | None = None
    """`max_retries`, or `max_task_retries` in place of the actor's."""
    retry_exceptions: Literal["no", "all", "listed"] = "no"
    backpressure: int = 0
    recut: int = 0
    """A generator cuts the same data into this many more items with each attempt."""
    max_calls: int = 0
    where: Where = Where()
    copies: int = 1
    """The number of copies of the results; for `put_box`, of the value that it puts."""
    timeout_ms: int = 0
    hangs: int = 0
    """How many of the first attempts never end."""
    checkpoint: bool = False
    memory: int = 0
    priority: int = 0
    heap_percent: int = 0
    """The share of the machine's memory by which the call's worker grows while it sleeps. Only the simulator uses
    it."""
    source: str = ""
    """The variable whose value `recall` returns. That variable may have been dropped."""
    concurrency_group: Literal["", "one", "two"] = ""
    """The concurrency group of a method, if the actor is not plain. The name is the group's limit."""
    saves: int = 0
    """How often each attempt of the task, or of its children, saves its progress. It loads it before and after."""
    saved_bytes: int = 0
    save_ms: int = 0
    """The time before each save."""
    saved_keys: int = 0
    """The number of keys that the saves use in turn; 0 means that they have no key."""
    saving_calls: int = 0
    """The number of calls in the task's batch, each with its own saves; 0 means that the task is not a batch."""
    retry_delay_ms: int = 0

    @property
    def defines(self) -> tuple[str, ...]:
        if self.kind == "stream":
            return (f"g{self.id}",)
        if len(self.sizes) == 1:
            return (f"r{self.id}",)
        return tuple(f"r{self.id}_{part}" for part in range(len(self.sizes)))

    @property
    def uses(self) -> tuple[str, ...]:
        return tuple(filter(None, (self.actor, self.handle, self.where.group, *(arg.ref for arg in self.args))))

    @property
    def children(self) -> range:
        count = self.count if self.kind in ("nested", "caller") else int(self.kind == "task_box")
        return range(self.id + 1, self.id + 1 + count)


class Actor(_Step, frozen=True):
    style: Style = "plain"
    args: tuple[Arg, ...] = ()
    restarts: int = 0
    retries: int = 0
    cpus: int = 0
    where: Where = Where()
    own_group: bool = False
    """Whether the constructor creates a named placement group with the scarce resource, and runs a task in it."""
    durable: bool = False
    checkpoint_every: int = 0
    detached: bool = False
    prefix = "a"

    @property
    def uses(self) -> tuple[str, ...]:
        return tuple(filter(None, (self.where.group, *(arg.ref for arg in self.args))))


class Group(_Step, frozen=True):
    """A placement group with one CPU in each bundle."""

    bundles: int = 1
    strategy: str = "PACK"
    wait: bool = False
    prefix = "pg"


class Queue(_Step, frozen=True):
    """A durable queue."""

    where: Where = Where()
    prefix = "q"


class _OnTarget(_Step, frozen=True):
    target: str

    @property
    def uses(self) -> tuple[str, ...]:
        return (self.target,)


class Take(_OnTarget, frozen=True):
    """Takes the next reference from a generator, or with `rest` a list of all that are left."""

    rest: bool = False
    prefix = "r"


class Open(_OnTarget, frozen=True):
    """Takes the reference out of a box."""

    prefix = "r"


class Enqueue(_OnTarget, frozen=True):
    """Puts a box with `ref` into a queue."""

    ref: str

    @property
    def uses(self) -> tuple[str, ...]:
        return self.target, self.ref


class Dequeue(_OnTarget, frozen=True):
    """Takes the oldest reference from a queue."""

    prefix = "r"


class Cancel(_OnTarget, frozen=True):
    force: bool = False
    recursive: bool = True


class Kill(_OnTarget, frozen=True):
    restart: bool = False


class Exit(_OnTarget, frozen=True):
    """Calls a method that calls `exit_actor`."""


class Drop(_OnTarget, frozen=True):
    """Deletes a variable; a placement group is removed."""


class _OnRefs(_Step, frozen=True):
    refs: tuple[str, ...]

    @property
    def uses(self) -> tuple[str, ...]:
        return self.refs


class Read(_OnRefs, frozen=True):
    """Gets the values of references, or all that is left of one generator, and records the outcome."""


class Wait(_OnRefs, frozen=True):
    count: int = 1
    fetch_local: bool = False


class Prefetch(_OnRefs, frozen=True):
    """Has the objects copied to all nodes."""

    wait: bool = False


class Pause(_Step, frozen=True):
    """Calls `probe.pause(id)`, where the harness may inject faults."""


class Payment(msgspec.Struct, frozen=True, omit_defaults=True):
    """A deposit to the first account of `route`. Each account forwards half of what it gets to the next one."""

    route: tuple[str, ...]
    amount: int = 1
    via: Via = "value"
    padding: int = 0
    """Bytes in another argument of each deposit."""
    receipt_bytes: int = 0
    """The size of each deposit's result."""
    sleep_ms: int = 0
    """The sleep in each deposit, and in the task that gives its amount."""


class Account(_Step, frozen=True):
    """A durable actor with a balance. Its constructor makes the `payments`."""

    payments: tuple[Payment, ...] = ()
    where: Where = Where()
    checkpoint_every: int = 0
    detached: bool = False
    prefix = "b"

    @property
    def payer(self) -> str:
        return self.defines[0]

    @property
    def uses(self) -> tuple[str, ...]:
        return _receivers(self.payments)

    @property
    def children(self) -> range:
        return range(self.id + 1, self.id + 1 + len(_receivers(self.payments)))


class Transfer(_OnTarget, frozen=True):
    """One call of the account `target`, which makes the `payments`."""

    payments: tuple[Payment, ...]
    receipts: Receipts = "drop"
    sleep_ms: int = 0
    """The sleep after the deposits have been sent."""
    background: bool = False
    """The driver does not wait for the answer."""

    @property
    def payer(self) -> str:
        return self.target

    @property
    def uses(self) -> tuple[str, ...]:
        return self.target, *_receivers(self.payments)

    @property
    def children(self) -> range:
        return range(self.id + 1, self.id + 1 + len(_receivers(self.payments)))


class Collect(_OnTarget, frozen=True):
    """Has an account read the references that it has kept."""


class Inspect(_OnTarget, frozen=True):
    """Gets an account's statement with a read-only call."""


class Audit(_Step, frozen=True):
    """Waits until all transfers have settled, and gets the statements of all accounts."""


class Payroll(_Step, frozen=True):
    """A durable actor posts `count` results to another one. It crashes halfway, and then posts in reverse order."""

    count: int = 2
    padding: int = 0
    wrap: Wrap = "none"
    maker: Maker = "task"
    stamped: bool = False
    """The values differ in each run."""
    waits: bool = False
    """The results are ready before the first is posted."""


class Backlog(_Step, frozen=True):
    """An actor passes `count` references to one that is busy for `sleep_ms`, and crashes while the calls wait."""

    count: int = 2
    padding: int = 0
    wrap: Literal["list", "put"] = "list"
    style: Style = "plain"
    sleep_ms: int = 0


class Billing(_Step, frozen=True):
    """Several callers charge the same `count` orders to a detached durable actor, with idempotency keys."""

    count: int = 2
    padding: int = 0
    crash_at: int | None = None
    """The order during which the actor crashes."""
    checkpoint_every: int = 0
    durable_dict: bool = False
    checkpoint: bool = False
    """The tasks among the callers are checkpointed."""


Buyer = Literal[
    "driver", "task", "subtasks", "progress", "checkpointed", "method", "actor", "durable", "reserver", "group",
    "trainer", "observer", "array",
]  # fmt: skip


class Purchase(_Step, frozen=True):
    """Callers that run again buy `count` orders from a detached durable actor, without keys (`purchases.py`)."""

    count: int = 2
    padding: int = 0
    callers: tuple[Buyer, ...] = ("task",)
    checkpoint_every: int = 0

    @property
    def children(self) -> range:
        """A caller reports each finished order with this id."""
        return range(self.id + 1, self.id + 2)


Dealer = Literal["returns", "yields", "stream", "dynamic", "split", "picks"]


class Shuffle(_Step, frozen=True):
    """Tasks deal rows to `count` partitions, in another way in each attempt (`shuffles.py`)."""

    count: int = 2
    padding: int = 0
    mappers: int = 1
    dealer: Dealer = "returns"
    """How a mapper gives its pieces. With "split" and "picks" it returns one value, which other tasks divide."""
    reduced_padding: int = 0
    stages: int = 1
    """The number of reducers in a row. With 0 the driver gets the pieces itself."""
    seeded: bool = False
    """The attempts differ only in a timing that no task reads."""
    listed: bool = False
    """The reducers get their pieces as a list of references."""
    reads: bool = False
    """The driver gets the first partitions before the others are submitted."""
    delegated: bool = False
    """A task submits all mappers and reducers, so a successor may own their results."""


Loader = Literal["whole", "parts", "items", "alternating", "boxed"]


class Timing(_Step, frozen=True):
    """A task gives `count` blocks of rows, with timings (`timings.py`)."""

    count: int = 2
    padding: int = 0
    loader: Loader = "whole"
    """The timings are inside the only return, several returns or the items. With "alternating" they are items of their
    own, and so they are with "boxed", whose blocks are references from `put`."""
    seeded: bool = True


PoolInterface = Literal["imap", "imap_unordered", "apply", "apply_async", "executor"]


class Survey(_Step, frozen=True):
    """A pool or an executor runs `count` short calls (`surveys.py`)."""

    count: int = 2
    odd: int = 0
    """The one call to which `padding`, `sleep_ms` and `raises` apply."""
    padding: int = 0
    sleep_ms: int = 0
    raises: bool = False
    interface: PoolInterface = "imap"
    workers: int = 1
    prepares: bool = False
    """The workers have a slow initializer."""
    stops: bool = False
    """With `raises`, the exception is StopIteration."""


RelayRole = Literal["producer", "consumer", "none"]


class Relay(_Step, frozen=True):
    """Each producer passes `count` items through an ordinary queue (`relays.py`). Node 0 is the driver's."""

    count: int = 60
    home: int = 0
    """The queue's node."""
    producers: tuple[int, ...] = (0,)
    """The node of each task that produces."""
    consumers: tuple[int, ...] = (0,)
    """The node of each task that consumes."""
    role: RelayRole = "none"
    """The driver's role while these tasks run."""
    maxsize: int = 0
    padding: int = 0
    large_at: int = 0
    """The index of a producer's first item with `padding`. Every 80th item after it has that too."""
    sleep_ms: int = 0
    """The length of the tasks' occasional pauses."""
    aim: int = 0
    """The task that reports the step's run, at which a fault is aimed. Producers are counted first."""
    aim_at: int = 0
    """The index of the item at which that task reports."""
    aims_at_queue: bool = False
    """That task has the queue's actor report instead."""

    @property
    def children(self) -> range:
        """Consumers report their items with this id."""
        return range(self.id + 1, self.id + 2)


QueueMethod = Literal["take", "get", "collect"]


class Consumption(_Step, frozen=True):
    """Tasks consume a queue of `count` items (`consumptions.py`). Node 0 is the driver's."""

    count: int = 8
    method: QueueMethod = "take"
    durable: bool = False
    home: int = 0
    """The queue's node."""
    consumers: tuple[int, ...] = (0,)
    """The node of each task that consumes."""
    batch: int = 1
    is_async: bool = False
    max_attempts: int = 5
    poison: int | None = None
    """The item whose blocks always raise."""
    depth: int = 0
    """How many tasks lie between the driver and a task that calls `get`."""
    padding: int = 0
    """The size of that task's result."""
    sleep_ms: int = 0
    aim_at: int = 0
    """The item whose consumer reports the step's run, at which a fault is aimed."""
    aims_at_queue: bool = False
    """That consumer has the queue's actor report instead."""

    @property
    def children(self) -> range:
        """Blocks report their items with this id."""
        return range(self.id + 1, self.id + 2)


ModelStyle = Literal["plain", "threaded", "async"]
ModelCaller = Literal["driver", "pool", "task"]


class Inference(_Step, frozen=True):
    """Actors with a checkpointed method answer `count` questions (`inferences.py`)."""

    count: int = 2
    stored: int = 0
    """How many of them an earlier job has asked. With 0 there is no such job, and the directory is new."""
    grows: bool = False
    """The resumed program asks one more."""
    padding: int = 0
    style: ModelStyle = "plain"
    members: int = 1
    """The number of equal actors of each model."""
    caller: ModelCaller = "driver"
    pending: bool = False
    """The method's argument is the result of a task."""

    @property
    def children(self) -> range:
        """Deliveries are reported with the first of these ids, and constructors with the second."""
        return range(self.id + 1, self.id + 3)


Drill = Payroll | Backlog | Billing | Purchase


def _receivers(payments: Iterable[Payment]) -> tuple[str, ...]:
    return tuple(name for payment in payments for name in payment.route)


Step = (
    Put
    | Call
    | Actor
    | Group
    | Take
    | Open
    | Cancel
    | Kill
    | Exit
    | Drop
    | Read
    | Wait
    | Prefetch
    | Pause
    | Queue
    | Enqueue
    | Dequeue
    | Account
    | Transfer
    | Collect
    | Inspect
    | Audit
    | Drill
    | Shuffle
    | Timing
    | Survey
    | Relay
    | Consumption
    | Inference
)


class Program(msgspec.Struct, frozen=True):
    shape: Shape
    steps: tuple[Step, ...]

    @property
    def pauses(self) -> tuple[int, ...]:
        """The numbers with which the program calls `probe.pause`, in order."""
        return tuple(step.id for step in self.steps if isinstance(step, Pause))

    @property
    def calls(self) -> int:
        """The number of remote calls in a run without faults."""
        callers = Call | Actor | Exit | Enqueue | Account | Transfer | Collect | Inspect
        return sum(isinstance(step, callers) + len(step.children) for step in self.steps)

    def makers(self) -> dict[str, Step]:
        """The step that defines each variable."""
        return {name: step for step in self.steps for name in step.defines}

    def dequeued(self) -> dict[int, str]:
        """The variable whose reference each `Dequeue` gets. One that finds its queue empty is left out."""
        items: defaultdict[str, deque[str]] = defaultdict(deque)
        found = {}
        for step in self.steps:
            if isinstance(step, Enqueue):
                items[step.target].append(step.ref)
            elif isinstance(step, Dequeue) and items[step.target]:
                found[step.id] = items[step.target].popleft()
        return found

    def to_json(self) -> bytes:
        return msgspec.json.encode(self)

    @staticmethod
    def from_json(text: bytes | str) -> Program:
        return msgspec.json.decode(text, type=Program)

    def without(self, ids: Iterable[int]) -> Program:
        """A valid program without these steps.

        An argument whose task is removed becomes that task's own first argument, so a chain gets shorter and stays a
        chain. Other uses of a removed variable are left out, with their steps if those need it.
        """
        removed = frozenset(ids)
        makers = self.makers()
        names: dict[str, str] = {}  # variables that exist -> themselves; removed ones -> their substitute
        kept: list[Step] = []
        queued: Counter[str] = Counter()
        for step in self.steps:
            repaired = None if step.id in removed else _repaired(step, names)
            if isinstance(repaired, Dequeue) and not queued[repaired.target]:
                repaired = None
            if isinstance(repaired, Audit) and not any(isinstance(each, Account) for each in kept):
                repaired = None
            if repaired is not None:
                kept.append(repaired)
                if isinstance(repaired, Enqueue | Dequeue):
                    queued[repaired.target] += 1 if isinstance(repaired, Enqueue) else -1
                names.update((name, name) for name in repaired.defines)
            elif isinstance(step, Call):
                inputs = [names[arg.ref] for arg in step.args if arg.ref in names]
                plain = [name for name in inputs if not is_box(makers[name])]
                names.update((name, plain[0]) for name in step.defines if plain)
        return Program(self.shape, _without_early_drops(kept))

    def replacing(self, step: Step) -> Program:
        """A valid program with this in place of the step with the same id."""
        return Program(self.shape, tuple(step if each.id == step.id else each for each in self.steps)).without(())


def may_save(call: Call) -> bool:
    """Whether a call's work is done by tasks that can have progress."""
    return call.kind == "task_box" or (not call.actor and call.kind in ("task", "nested", "put_box"))


def is_box(step: Step) -> bool:
    """Whether a step's value contains references, for which a reader has to wait."""
    return isinstance(step, Call) and step.kind in (*BOXES, "recall", "dynamic")


def _repaired(step: Step, names: dict[str, str]) -> Step | None:
    """The step with only such variables as exist, or None if it cannot do without the others."""

    def exists(name: str) -> bool:
        return not name or names.get(name) == name

    if isinstance(step, Call | Actor):
        return _repaired_call(step, names, exists)
    if isinstance(step, Account | Transfer):
        routes = ((payment, tuple(takewhile(exists, payment.route))) for payment in step.payments)
        payments = tuple(replace(payment, route=route) for payment, route in routes if route)
        if isinstance(step, Transfer) and not (payments and exists(step.target)):
            return None
        return replace(step, payments=payments)
    if isinstance(step, _OnRefs):
        refs = tuple(filter(exists, step.refs))
        if not refs:
            return None
        if isinstance(step, Wait):
            return replace(step, refs=refs, count=min(step.count, len(refs)))
        return replace(step, refs=refs)
    return step if all(map(exists, step.uses)) else None


def _repaired_call(step: Call | Actor, names: dict[str, str], exists: Callable[[str], bool]) -> Step | None:
    args = tuple(replace(arg, ref=names.get(arg.ref, "")) for arg in step.args if not arg.ref or arg.ref in names)
    where = step.where if exists(step.where.group) else Where()
    if isinstance(step, Call):
        if not all(map(exists, (step.actor, step.handle, step.source))) or (step.kind == "pass_box" and not args):
            return None
    return replace(step, args=args, where=where)


def _without_early_drops(steps: list[Step]) -> tuple[Step, ...]:
    """Leaves out each `Drop` of a variable that a later step uses, as a substitute for a removed variable."""
    last_use = {name: step.id for step in steps for name in step.uses if not isinstance(step, Drop)}
    return tuple(step for step in steps if not isinstance(step, Drop) or last_use.get(step.target, -1) < step.id)
