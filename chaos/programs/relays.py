"""A step that passes numbered items through an ordinary `Queue`: its source, its drawing and its oracle.

Role: logic; the source of randomness is an argument.

The *parties* are producers and consumers, which are tasks without retries, and the driver. Those on the queue's node
pass enough items to open a channel. The driver always takes what the consumers leave, so the death of a party blocks no
other one. A party stops at its first error, and the step's result has a status for each party.

Each consumer reports an item as soon as it has received it, so the oracle also knows the items of consumers that died.
Rejected: returning the items as the consumer's result (one death would excuse the loss of any number of items).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, get_args

from chaos.programs import expectations as e
from chaos.programs import steps as s
from chaos.programs.records import FaultSummary, Outcome, Run, Violation

if TYPE_CHECKING:
    from random import Random

STATUSES = (
    "finished", e.ACTOR_DIED, e.UNAVAILABLE, e.CRASHED, e.NODE_DIED, e.NO_MEMORY, e.LOST, e.NOT_REBUILT, *e.NO_ROOM,
)  # fmt: skip
"""How a party may end. Any other error fails the whole step."""
FINISHED = 0
ABOVE_CHANNEL_BYTES = 99_000
"""The size of an item that needs a call."""

SOURCE = f"""\
RELAY_STATUSES = {list(STATUSES)}


def status_of(function, *args):
    try:
        function(*args)
    except ftray.exceptions.FtrayError as error:
        cause = error
        while isinstance(cause, ftray.exceptions.TaskError) and cause.cause is not None:
            cause = cause.cause
        if type(cause).__name__ not in RELAY_STATUSES:
            raise
        return RELAY_STATUSES.index(type(cause).__name__)
    return {FINISHED}


def reach_item(queue, plan, party, index):
    if index == plan["aim_at"] and party == plan["aim"]:
        if plan["aims_at_queue"]:
            queue.actor.__ftray_call__.remote(lambda _: report(plan["step"]))
        else:
            report(plan["step"])
    if plan["sleep"] and (index + 7 * party) % 29 == 28:
        time.sleep(plan["sleep"])


def relay_items(plan, producer):
    for index in range(plan["count"]):
        yield producer * plan["count"] + index, bytes(plan["size"] if index % 80 == plan["large_at"] else 0)


def produce_items(queue, plan, party):
    for index, item in enumerate(relay_items(plan, party)):
        reach_item(queue, plan, party, index)
        queue.put(item)


def consume_items(queue, plan, party):
    for index, (number, _) in enumerate(iter(queue.get, None)):
        report(plan["step"] + 1, party, number)
        reach_item(queue, plan, party, index)


def have_ended(refs, timeout=0):
    return not refs or len(ftray.wait(refs, num_returns=len(refs), timeout=timeout)[0]) == len(refs)


def attend_relay(queue, plan, role, producers, consumers):
    def take_all(timeout):
        with contextlib.suppress(Empty):
            while item := queue.get(timeout=timeout):
                report(plan["step"] + 1, len(producers) + len(consumers), item[0])

    def put(item):
        while True:
            with contextlib.suppress(Full):
                return queue.put(item, timeout=0.5)
            if have_ended(consumers):
                take_all(0)

    if role == "producer":
        for item in relay_items(plan, len(producers)):
            put(item)
    while not have_ended(producers, timeout=0 if role == "consumer" else 0.5):
        if role == "consumer" or have_ended(consumers):
            take_all(0.2)
    for _ in consumers:
        put(None)
    have_ended(consumers, timeout=None)
    while not queue.empty():
        take_all(0)


def relay(home, producers, consumers, role, maxsize, **plan):
    here = ftray.get_runtime_context().get_node_id()
    others = [n["NodeID"] for n in ftray.nodes() if n["Alive"] and n["Resources"].get("CPU") and n["NodeID"] != here]
    nodes = [here, *others]

    def on(node):
        return dict(num_cpus=0, scheduling_strategy=NodeAffinitySchedulingStrategy(nodes[node % len(nodes)], soft=True))

    def start(function, places, first):
        task = ftray.remote(max_retries=0)(function)
        return [task.options(**on(node)).remote(queue, plan, party) for party, node in enumerate(places, first)]

    queue = Queue(maxsize, on(home))
    producing = start(produce_items, producers, 0)
    consuming = start(consume_items, consumers, len(producers))
    try:
        own_status = status_of(attend_relay, queue, plan, role, producing, consuming)
    finally:
        queue.shutdown(force=True)
    return (*(status_of(ftray.get, ref) for ref in producing + consuming), own_status)
"""


def with_relay(rng: Random, program: s.Program) -> s.Program:
    """Appends a relay to the program. Most of its tasks run on the queue's node."""
    home = rng.choice((0, 1, 1, 2))
    role = rng.choice(get_args(s.RelayRole))

    def draw_places(may_be_none: bool) -> tuple[int, ...]:
        count = rng.choice((0, 1) if may_be_none else (1, 1, 2))
        return tuple(home if rng.random() < 0.7 else rng.randrange(3) for _ in range(count))

    producers = draw_places(role == "producer")
    consumers = draw_places(role == "consumer")
    count = rng.choice((60, 60, 120))
    step = s.Relay(
        1 + max(step.id + len(step.children) for step in program.steps),
        count,
        home=home,
        producers=producers,
        consumers=consumers,
        role=role,
        maxsize=rng.choice((0, 1, 3, 30)),
        padding=rng.choice((0, 0, ABOVE_CHANNEL_BYTES, program.shape.inline_bytes + 1_000)),
        large_at=rng.randrange(30, 60),
        sleep_ms=rng.choice((0, 1, 3, 20)),
        aim=rng.randrange(len(producers) + len(consumers)),
        aim_at=rng.randrange(15, count // 2),
        aims_at_queue=rng.random() < 0.3,
    )
    return s.Program(program.shape, (*program.steps, step))


def line_of(step: s.Relay) -> str:
    parties = f'home={step.home}, producers={step.producers}, consumers={step.consumers}, role="{step.role}"'
    items = f"count={step.count}, size={step.padding}, large_at={step.large_at}, sleep={step.sleep_ms / 1000}"
    aim = f"aim={step.aim}, aim_at={step.aim_at}, aims_at_queue={step.aims_at_queue}"
    return f"probe.read({step.id}, lambda: relay({parties}, maxsize={step.maxsize}, step={step.id}, {items}, {aim}))"


def check(step: s.Relay, outcome: Outcome, runs: Sequence[Run], faults: FaultSummary) -> Iterator[Violation]:
    """In a run of the step's child, `incarnation` is the consumer and `sequence` the item that it has received."""
    receipts = [(run.incarnation, run.sequence) for run in runs if run.step in step.children]
    yield from _check_receipts(step, receipts)
    allowed = _errors(step, faults)
    if outcome.error:
        if outcome.error != e.NO_HEAD or not (faults.head_faults or faults.silences):
            yield Violation("error", step.id, f"the relay raised {outcome.error}. {outcome.text}", outcome.error)
        return
    statuses = outcome.history or ()
    for party, status in enumerate(statuses):
        if status != FINISHED and (error := STATUSES[status]) not in allowed:
            yield Violation("error", step.id, f"party {party} of the relay raised {error}", error)
    yield from _check_losses(step, statuses, {number for _, number in receipts})


def _check_receipts(step: s.Relay, receipts: list[tuple[int, int]]) -> Iterator[Violation]:
    counts = Counter(number for _, number in receipts)
    if repeated := sorted(number for number, count in counts.items() if count > 1):
        yield Violation("value", step.id, f"the relay has repeated the items {repeated}", "repeated")
    latest: dict[tuple[int, int], int] = {}  # by consumer and producer
    for consumer, number in receipts:
        key = consumer, number // step.count
        if number < latest.get(key, 0):
            yield Violation("order", step.id, f"party {consumer} of the relay got item {number} after {latest[key]}")
        latest[key] = number


def _check_losses(step: s.Relay, statuses: tuple[int, ...], received: set[int]) -> Iterator[Violation]:
    """A consumer that fails may lose the one item that was on its way to it. A producer's last items may be missing if
    it has failed, or if the driver has, which then could not empty the queue."""
    own_status = statuses[-1]
    producers = [*statuses[: len(step.producers)], *([own_status] if step.role == "producer" else [])]
    lost: list[int] = []
    for producer, status in enumerate(producers):
        numbers = range(producer * step.count, (producer + 1) * step.count)
        if status != FINISHED or own_status != FINISHED:
            numbers = range(numbers.start, max(received.intersection(numbers), default=numbers.start))
        lost += [number for number in numbers if number not in received]
    failed = sum(status != FINISHED for status in statuses[len(step.producers) :])
    if len(lost) > failed:
        message = f"the relay has lost the items {lost}, although only {failed} consumers have failed"
        yield Violation("value", step.id, message, "lost")


def _errors(step: s.Relay, faults: FaultSummary) -> set[str]:
    errors: set[str] = set()
    has_lost_node = faults.node_deaths or faults.drains
    if faults.worker_kills or has_lost_node:
        errors.update((e.ACTOR_DIED, e.UNAVAILABLE, e.CRASHED))
    if has_lost_node:
        errors.add(e.NODE_DIED)
    if faults.memory_kills:
        errors.add(e.NO_MEMORY)
    if step.padding and (faults.node_deaths or faults.corruptions):
        errors.update((e.LOST, e.NOT_REBUILT))
    if faults.disk_full:
        errors.update(e.NO_ROOM)
    if errors:  # The driver shuts the queue down after an error of its own.
        errors.add(e.ACTOR_DIED)
    return errors
