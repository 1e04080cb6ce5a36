"""A step whose tasks consume a filled `Queue`, with `take` or with `get`: its source, its drawing and its oracle.

Role: logic; the source of randomness is an argument.

With `take`, the consumers are retried without a limit. Some items fail in their first block, and one may fail in all.
A block reports its items as its last action, and the step's result is the items that were set aside. Each item must be
finished or set aside. It may be finished again only after the end of the process that has finished it before.
Beside a durable queue, each block first books its items with a durable actor, which must get each item once. That call
shares an object, so a consumer that crashes has a successor.

With `get`, the consumers have the default retries, and return their items. The step's result is all of these. It must
have each item once, or be an error. With `collect`, they do the same in blocks of `take`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, get_args

from chaos.programs import expectations as e
from chaos.programs import steps as s
from chaos.programs.records import FaultSummary, Outcome, Run, Violation

if TYPE_CHECKING:
    from random import Random

FLAKY_EVERY = 7

SOURCE = f"""\
class Tally:
    def __init__(self):
        self.items = []

    def add(self, items, box):
        self.items += items
        self.box = box

    def repeated(self):
        return [item for item in set(self.items) if self.items.count(item) > 1]


def work_on(block, items, plan):
    if block is not None and plan["durable"]:
        if block.is_repeated and plan["aim_at"] in items:
            time.sleep(0.6)  # Meanwhile the actor asks whether it may forget the first delivery.
        ftray.get(plan["tally"].add.remote(items, [ftray.put(0)]))
    if plan["aim_at"] in items:
        if plan["aims_at_queue"]:
            plan["queue"].actor.__ftray_call__.remote(lambda _, step=plan["step"]: report(step))
        else:
            report(plan["step"])
    time.sleep(plan["sleep"])
    if block is None:
        return
    if plan["poison"] in items or (not block.is_repeated and items[0] % {FLAKY_EVERY} == 3):
        raise ZeroDivisionError
    for item in items:
        report(plan["step"] + 1, sequence=item)


async def take_in_coroutine(block, plan):
    async with block as item:
        work_on(block, [item], plan)


def take_items(plan):
    queue = plan["queue"]
    while queue.unfinished():
        block = queue.take_batch(plan["batch"], timeout=0.2) if plan["batch"] > 1 else queue.take(timeout=0.2)
        with contextlib.suppress(Empty, ZeroDivisionError):
            if plan["is_async"] and plan["batch"] == 1:
                asyncio.run(take_in_coroutine(block, plan))
                continue
            with block as taken:
                work_on(block, taken if plan["batch"] > 1 else [taken], plan)


def get_items(plan, depth):
    if depth:
        return ftray.get(ftray.remote(num_cpus=0)(get_items).remote(plan, depth - 1))
    queue = plan["queue"]
    items = []
    while plan["method"] == "collect" and queue.unfinished():
        with contextlib.suppress(Empty), queue.take_batch(plan["batch"], timeout=0.2) as got:
            work_on(None, got, plan)
            items += got
    with contextlib.suppress(Empty):
        while plan["method"] == "get":
            if plan["is_async"]:
                got = [asyncio.run(queue.get_async(block=False))]
            else:
                got = queue.get_nowait_batch(plan["batch"]) if plan["batch"] > 1 else [queue.get_nowait()]
            items += got
            work_on(None, got, plan)
    return items, bytes(plan["size"])


def consumption(count, max_attempts, home, consumers, depth, **plan):
    here = ftray.get_runtime_context().get_node_id()
    others = [n["NodeID"] for n in ftray.nodes() if n["Alive"] and n["Resources"].get("CPU") and n["NodeID"] != here]
    nodes = [here, *others]

    def on(node):
        return dict(num_cpus=0, scheduling_strategy=NodeAffinitySchedulingStrategy(nodes[node % len(nodes)], soft=True))

    queue = plan["queue"] = Queue(0, on(home), durable=plan["durable"], max_attempts=max_attempts)
    try:
        queue.put_nowait_batch(range(count))
        if plan["method"] == "take":
            plan["tally"] = plan["durable"] and ftray.remote(durable=True, **on(0))(Tally).remote()
            ftray.get([ftray.remote(max_retries=-1, **on(node))(take_items).remote(plan) for node in consumers])
            repeated = ftray.get(plan["tally"].repeated.remote()) if plan["tally"] else []
            return (*(failed.item for failed in queue.failed_items()), *repeated, *repeated)
        refs = [ftray.remote(**on(node))(get_items).remote(plan, depth) for node in consumers]
        ftray.wait(refs, num_returns=len(refs), fetch_local=False)
        time.sleep(0.05)  # A stored result may be lost here.
        items = [item for got, _ in ftray.get(refs) for item in got]
        items += [failed.item for failed in queue.failed_items()]
        return tuple(sorted(items + queue.get_nowait_batch(queue.qsize())))
    finally:
        queue.shutdown(force=True)
"""


def with_consumption(rng: Random, program: s.Program) -> s.Program:
    """Appends a consumption to the program. Its longer ones let a consumer on the queue's node open a channel."""
    home = rng.choice((0, 0, 1, 2))
    count = rng.choice((8, 20, 45))
    step = s.Consumption(
        1 + max(step.id + len(step.children) for step in program.steps),
        count,
        method=rng.choice(("take", *get_args(s.QueueMethod))),
        durable=program.shape.durable and rng.random() < 0.7,
        home=home,
        consumers=tuple(rng.choice((home, 1, 1, 2)) for _ in range(rng.choice((1, 2, 2, 3)))),
        batch=rng.choice((1, 1, 1, 3)),
        is_async=rng.random() < 0.25,
        max_attempts=rng.choice((2, 5, 5)),
        poison=rng.randrange(count) if rng.random() < 0.4 else None,
        depth=rng.choice((0, 0, 1)),
        padding=rng.choice((0, program.shape.inline_bytes + 1_000)),
        sleep_ms=rng.choice((0, 1, 5)),
        aim_at=rng.randrange(count),
        aims_at_queue=rng.random() < 0.3,
    )
    return s.Program(program.shape, (*program.steps, step))


def line_of(step: s.Consumption) -> str:
    names = ("method", "count", "durable", "max_attempts", "home", "consumers", "depth", "batch", "is_async", "poison")
    how = ", ".join(f"{name}={getattr(step, name)!r}" for name in (*names, "aim_at", "aims_at_queue"))
    sizes = f"size={step.padding}, sleep={step.sleep_ms / 1000}"
    return f"probe.read({step.id}, lambda: consumption({how}, step={step.id}, {sizes}))"


def check(step: s.Consumption, outcome: Outcome, runs: Sequence[Run], faults: FaultSummary) -> Iterator[Violation]:
    """In a run of the step's child, `sequence` is the item whose block is about to end."""
    finished = [run for run in runs if run.step in step.children]
    yield from _check_repeats(step, finished, faults)
    if outcome.error:
        if outcome.error not in _errors(step, faults):
            yield Violation("error", step.id, f"the consumption raised {outcome.error}. {outcome.text}", outcome.error)
        return
    result = outcome.history or ()
    if len(set(result)) < len(result):
        yield Violation("value", step.id, f"the consumption has returned or booked an item twice: {result}", "twice")
    done = {run.sequence for run in finished}
    if lost := sorted(set(range(step.count)) - done - set(result)):
        yield Violation("value", step.id, f"the consumers have lost the items {lost} with `{step.method}`", "lost")
    if step.method == "take":
        yield from _check_set_aside(step, set(result), done, faults)


def _check_repeats(step: s.Consumption, finished: list[Run], faults: FaultSummary) -> Iterator[Violation]:
    """A consumer that is cut off may go on after it was declared dead, or after a backup has replaced it."""
    if faults.node_deaths or faults.silences:
        return
    last_position = {run.worker: position for position, run in enumerate(finished)}
    finisher: dict[int, str] = {}
    for position, run in enumerate(finished):
        earlier = finisher.get(run.sequence)
        if earlier is not None and (not faults.total or last_position[earlier] >= position):
            message = f"item {run.sequence} was finished again, although its first consumer was alive"
            yield Violation("value", step.id, message, "repeated")
        finisher[run.sequence] = run.worker


def _check_set_aside(
    step: s.Consumption, set_aside: set[int], done: set[int], faults: FaultSummary
) -> Iterator[Violation]:
    """A fault ends each consumer at most once, and the item may pass through all of them meanwhile."""
    if 1 + faults.total * len(step.consumers) >= step.max_attempts:
        return
    poisoned = () if step.poison is None else range(step.poison - step.batch + 1, step.poison + step.batch)
    if early := sorted(item for item in set_aside if item not in poisoned or item in done):
        yield Violation("value", step.id, f"the items {early} were set aside before their last attempt", "set aside")


def _errors(step: s.Consumption, faults: FaultSummary) -> set[str]:
    errors: set[str] = set()
    has_deaths = faults.worker_kills or faults.node_deaths or faults.drains
    if faults.may_lose_all_copies or (has_deaths and not step.durable):
        errors.update((e.ACTOR_DIED, e.UNAVAILABLE))
    if faults.in_turn >= e.CRASHES_FATAL or (step.method != "take" and has_deaths):
        errors.add(e.CRASHED)
    if faults.memory_kills:
        errors.add(e.NO_MEMORY)
    if step.method != "take" and step.padding and (faults.node_deaths or faults.corruptions):
        errors.add(e.NOT_REBUILT)
    if faults.disk_full:
        errors.update(e.NO_ROOM)
    if faults.head_faults or faults.silences:
        errors.add(e.NO_HEAD)
    return errors
