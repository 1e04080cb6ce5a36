"""A drill for calls without keys: its source, its line and its drawing. `drills.py` judges it.

Role: logic; the source of randomness is an argument.

Each order draws a ticket from a detached shop, is sold under that ticket, and is counted. So a repetition must get the
first ticket, and equal calls must match one by one. Each attempt also reads the shop a different number of times.
Every caller fails once after its purchases, by its own error or by that of a call which must then run again. The driver
is one start of a job that the simulator may restart. The result lists an order once for each sale, and -1 for each
ticket or count too many or too few. One caller buys only under a reservation, which its failed attempt has released.
Another holds a placement group and a CPU while it awaits the subtask that buys, so a crash must free the group.
A third buys only after a task has trained a model, from whose reads its retry must compute the same changes.
A fourth buys only after a task has read more than the actor keeps: its retry must get the same series, or an error.
A fifth passes an array whose padding differs in each attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, get_args

from msgspec.structs import replace

from chaos.programs import steps as s

if TYPE_CHECKING:
    from random import Random

OBSERVER_SETTINGS = {"held_state_bytes_max": 96_000_000}
"""Leaves a durable actor room for the outcomes of a shop, but only for 750 KB of reads. The observer makes more."""

SOURCE = """\
class Shop:
    def __init__(self):
        self.sales = []
        self.tickets = self.counted = self.claims = 0
        self.refused = set()
        self.holds = set()

    def ticket(self):
        self.tickets += 1
        return self.tickets

    def sell(self, step, order, ticket, size):
        report(step)
        self.sales.append(order)
        return order, bytes(size)

    def count(self, amount, note):
        self.counted += amount

    def close(self, orders):
        if tuple(orders) not in self.refused:
            self.refused.add(tuple(orders))
            raise ZeroDivisionError("try again")

    def hold(self, name):
        self.holds.add(name)

    def claim(self, name):
        self.claims += 1
        return name in self.holds

    def release(self, name):
        self.holds.discard(name)

    @ftray.method(read_only=True)
    def has_sold(self, orders):
        return set(orders) <= set(self.sales)

    def summary(self):
        return sorted(self.sales) + [-1] * (abs(self.tickets - len(self.sales)) + abs(self.counted - len(self.sales)))


def attempt():
    return ftray.get_runtime_context().get_attempt_number() or 0


def buy(step, shop, orders, size, note=None):
    for order in orders:
        ftray.get([shop.summary.remote() for _ in range(2 - min(attempt(), 2))])
        assert ftray.get(shop.sell.remote(step, order, shop.ticket.remote(), size)) == (order, bytes(size))
        ftray.get(shop.count.remote(1, note))
        report(step + 1)


def buy_and_fail(step, shop, orders, size, work):
    works = dict(subtasks=buy_in_subtasks, progress=buy_with_progress, actor=buy_in_new_actor, array=buy_with_array)
    works.get(work, buy)(step, shop, orders, size)
    if len(orders) % 2:
        ftray.get(shop.close.remote(orders))
    return bytes(size // attempt())


def buy_in_subtasks(step, shop, orders, size):
    subtask = ftray.remote(num_cpus=0, max_retries=-1)(buy)
    # A subtask without a predecessor is known only by its place, so the order changes once all have one.
    is_reversed = ftray.get(shop.has_sold.remote(orders)) and attempt() % 2
    ftray.get([subtask.remote(step, shop, [order], size) for order in orders[:: -1 if is_reversed else 1]])


def buy_with_progress(step, shop, orders, size):
    for done in range(ftray.load_progress(0), len(orders)):
        buy(step, shop, orders[done : done + 1], size)
        if not done % 2:
            ftray.save_progress(done + 1)


def buy_with_array(*args):
    import numpy

    note = numpy.frombuffer(bytearray([attempt()]) * 16, numpy.dtype("i1, f8", align=True))
    note["f0"] = note["f1"] = 1
    buy(*args, note)


def reserve(shop):
    ftray.get(shop.hold.remote("shelf"))
    try:
        1 // attempt()
        return ftray.get(shop.claim.remote("shelf"))
    finally:
        ftray.get(shop.release.remote("shelf"))


def buy_reserved(step, shop, orders, size):
    task = ftray.remote(num_cpus=0, max_retries=-1, retry_exceptions=[ZeroDivisionError])(reserve)
    try:
        if not ftray.get(task.remote(shop)):
            return
    except ftray.exceptions.RepeatedCallError:
        pass
    buy(step, shop, orders, size)


def buy_in_group(step, *args):
    import asyncio

    async def bought():
        await ftray.remote(max_retries=-1)(buy).remote(step, *args)

    group = ftray.util.placement_group([{"memory": 1}])
    try:
        report(step + 1)
        asyncio.run(bought())
    finally:
        ftray.util.remove_placement_group(group)


class Learner:
    def __init__(self, size):
        self.value, self.padding = 0, bytes(size)

    def read(self):
        return self.value, self.padding

    def apply(self, change):
        self.value += change

    def has_restarted(self):
        return ftray.get_runtime_context().was_current_actor_reconstructed


def train(model):
    apply = ftray.remote(num_cpus=0, max_retries=-1)(lambda model, change: ftray.get(model.apply.remote(change)))
    for _ in range(3):
        ftray.get(apply.remote(model, ftray.get(model.read.remote())[0] + 1))
    1 // attempt()


def buy_trained(step, shop, orders, size):
    model = ftray.remote(durable=True)(Learner).remote(min(size, 40_000))
    try:
        ftray.get(ftray.remote(num_cpus=0, max_retries=-1, retry_exceptions=[ZeroDivisionError])(train).remote(model))
        is_right = ftray.get(model.read.remote())[0] == 7
    except ftray.exceptions.RepeatedCallError:
        is_right = size and ftray.get(model.has_restarted.remote())
    if is_right:
        buy(step, shop, orders, size)


def observe(model, count):
    series = []
    for _ in range(count):
        series.append(ftray.get(model.read.remote())[0])
        ftray.get(model.apply.remote(1))
    1 // attempt()
    return series


def buy_observed(step, shop, orders, size):
    model = ftray.remote(durable=True)(Learner).remote(40_000 if size else 30_000)
    task = ftray.remote(num_cpus=0, max_retries=-1, retry_exceptions=[ZeroDivisionError])(observe)
    try:
        if ftray.get(task.remote(model, 27)) != list(range(27)):
            return
    except ftray.exceptions.RepeatedCallError:
        pass
    buy(step, shop, orders, size)


class Buyer:
    def run(self, work, *args):
        return work(*args)


def buy_in_new_actor(*args):
    ftray.get(ftray.remote(max_restarts=-1, max_task_retries=-1)(Buyer).remote().run.remote(buy, *args))


def start_purchase(caller, *args):
    retries = dict(retry_exceptions=[ZeroDivisionError])
    if caller == "driver":
        return ftray.put(buy(*args))
    if caller == "reserver":
        return ftray.put(buy_reserved(*args))
    if caller == "trainer":
        return ftray.put(buy_trained(*args))
    if caller == "observer":
        return ftray.put(buy_observed(*args))
    if caller == "group":
        return ftray.remote(max_retries=-1)(buy_in_group).remote(*args)
    if caller == "method":
        buyer = ftray.remote(max_restarts=-1, max_task_retries=-1)(Buyer).remote()
        return buyer.run.options(**retries).remote(buy_and_fail, *args, caller)
    if caller == "durable":
        return ftray.remote(durable=True)(Buyer).remote().run.remote(buy, *args)
    task = ftray.remote(num_cpus=0, max_retries=-1, checkpoint=caller == "checkpointed", **retries)(buy_and_fail)
    return task.remote(*args, caller.replace("checkpointed", "progress"))


def purchase(step, count, callers, size, pause, **options):
    get_core().repetitions.begin_job(b"purchase", b"", is_restart=True)
    named = ftray.remote(durable=True, name=f"shop {step}", lifetime="detached", get_if_exists=True, **options)
    shop = named(Shop).remote()
    try:
        parts = [list(range(count))[at :: len(callers)] for at in range(len(callers))]
        refs = [start_purchase(caller, step, shop, part, size) for caller, part in zip(callers, parts)]
        ftray.wait(refs, num_returns=len(refs), fetch_local=False)
        pause(step)
        ftray.get(refs)
        if error := job_outcome.unrepeated_call(get_core()):
            raise error
        return tuple(ftray.get(shop.summary.remote()))
    finally:
        ftray.kill(shop)
"""


def with_purchase(rng: Random, program: s.Program) -> s.Program:
    """Appends a purchase to the program."""
    callers = tuple(rng.sample(get_args(s.Buyer), rng.randint(1, 3)))
    step = s.Purchase(
        1 + max(step.id + len(step.children) for step in program.steps),
        rng.randint(2, 8),
        padding=rng.choice((0, 0, program.shape.inline_bytes + 1_000)),
        callers=callers,
        checkpoint_every=rng.choice((0, 0, 3, 100)),
    )
    shape = replace(program.shape, checkpoints=program.shape.checkpoints or "checkpointed" in callers)
    return s.Program(shape, (*program.steps, step))


def settings_for(program: s.Program) -> dict[str, int]:
    """The settings under which the program's purchase reaches the limits that it tests."""
    is_observed = any(isinstance(step, s.Purchase) and "observer" in step.callers for step in program.steps)
    return OBSERVER_SETTINGS if is_observed else {}


def line_of(step: s.Purchase) -> str:
    how = f"count={step.count}, callers={step.callers}, size={step.padding}, pause=probe.pause"
    if step.checkpoint_every:
        how += f", checkpoint_every={step.checkpoint_every}"
    return f"probe.read({step.id}, lambda: purchase({step.id}, {how}))"
