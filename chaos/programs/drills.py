"""Steps that crash a process of their own at one exact point: their source, their drawing and their oracle.

Role: logic; the source of randomness is an argument.

A *drill* needs a coincidence that random faults would almost never produce. It creates its own actors and uses no
variable of the program, so its crash excuses nothing in other steps. Its result is the numbers from 0 to `count - 1`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, get_args

from chaos.programs import expectations as e
from chaos.programs import steps as s
from chaos.programs.records import FaultSummary, Outcome, Violation

if TYPE_CHECKING:
    from random import Random

SOURCE = """\
def crash():
    system.kill(system.getpid(), 9)


def wait_until(condition):
    for _ in range(200):  # After another fault it may never hold.
        if condition():
            return
        time.sleep(0.05)


def all_calls_are_sent():
    core = get_core()
    with core.runtime.lock:
        return all(task.state.name == "SENT" for task in core.submitter.table.by_id.values())


def wrapped(ref, wrap):
    return ref if wrap == "none" else [ref] if wrap == "list" else ftray.put([ref])


def slip(number, size, stamped):
    time.sleep(0.02)
    return number, bytes(size), stamped and ftray.get_runtime_context().get_task_id()


def slips(count, size, stamped):
    for number in range(count):
        yield slip(number, size, stamped)


class Clerk:
    def __init__(self):
        self.numbers = []

    def slip(self, *args):
        return slip(*args)

    def post(self, value):
        self.numbers.append((ftray.get(value[0]) if isinstance(value, list) else value)[0])

    def read(self):
        return sorted(self.numbers)

    def pay(self, step, book, clerk, count, wrap, size, maker, stamped, waits):
        report(step)
        restarted = ftray.get_runtime_context().was_current_actor_reconstructed
        if maker == "generator":
            refs = list(ftray.remote(num_cpus=0)(slips).remote(count, size, stamped))
        else:
            make = clerk.slip if maker == "actor" else ftray.remote(num_cpus=0)(slip)
            refs = [make.remote(number, size, stamped) for number in range(count)]
        if waits:
            ftray.wait(refs, num_returns=count, fetch_local=False)
        for ref in refs[::-1] if restarted else refs[: count // 2]:
            ftray.get(book.post.remote(wrapped(ref, wrap)))
        if not restarted:
            crash()

    def send(self, step, sink, count, wrap, size, busy):
        report(step)
        ftray.get(sink.read.remote())
        for _ in range(2):
            sink.work.remote(busy)
        for number in range(count):
            sink.keep.remote(wrapped(ftray.put((number, bytes(size))), wrap))
        wait_until(all_calls_are_sent)

    def crash(self):
        crash()


class Sink:
    def __init__(self):
        self.boxes = []

    def work(self, seconds):
        time.sleep(seconds)

    def keep(self, box):
        self.boxes.append(box)

    def read(self):
        return self.boxes


class AsyncSink(Sink):
    async def work(self, seconds):
        await asyncio.sleep(seconds)


class TrioSink(Sink):
    async def work(self, seconds):
        await trio.sleep(seconds)


def payroll(step, **how):
    book, payer = [ftray.remote(durable=True)(Clerk).remote() for _ in range(2)]
    clerk = ftray.remote(max_restarts=-1, max_task_retries=-1)(Clerk).remote()
    ftray.get(payer.pay.remote(step, book, clerk, **how))
    return tuple(ftray.get(book.read.remote()))


def backlog(step, sink, **how):
    sender = ftray.remote(Clerk).remote()
    ftray.get(sender.send.remote(step, sink, **how))
    ftray.wait([sender.crash.remote()])
    wait_until(lambda: len(ftray.get(sink.read.remote())) >= how["count"])
    return tuple(sorted(ftray.get(ref)[0] for [ref] in ftray.get(sink.read.remote())))
"""

_SINKS: dict[s.Style, str] = {
    "plain": "ftray.remote(Sink)",
    "threaded": "ftray.remote(max_concurrency=2)(Sink)",
    "async": "ftray.remote(max_concurrency=2)(AsyncSink)",
    "trio": 'ftray.remote(max_concurrency=2, event_loop="trio")(TrioSink)',
}


def with_drill(rng: Random, program: s.Program) -> s.Program:
    """Appends a drill to the program."""
    step_id = 1 + max(step.id + len(step.children) for step in program.steps)
    count = rng.randint(2, 4)
    padding = rng.choice((0, 0, program.shape.inline_bytes + 1_000))
    drill: s.Drill
    if rng.random() < 0.6:
        wrap = rng.choice(get_args(s.Wrap))
        maker = rng.choice(get_args(s.Maker))
        stamped = rng.random() < 0.5 and maker != "generator"  # A repeated method computes its items again.
        drill = s.Payroll(step_id, count, padding, wrap, maker, stamped, waits=rng.random() < 0.5)
    else:
        style = rng.choice(get_args(s.Style))
        drill = s.Backlog(step_id, count, padding, rng.choice(("list", "put")), style, rng.choice((2_000, 15_000)))
    return s.Program(program.shape, (*program.steps, drill))


def line_of(step: s.Payroll | s.Backlog) -> str:
    how = f'count={step.count}, wrap="{step.wrap}", size={step.padding}'
    if isinstance(step, s.Payroll):
        call = f'payroll({step.id}, {how}, maker="{step.maker}", stamped={step.stamped}, waits={step.waits})'
    else:
        call = f"backlog({step.id}, {_SINKS[step.style]}.remote(), {how}, busy={step.sleep_ms / 1000})"
    return f"probe.read({step.id}, lambda: {call})"


def check(step: s.Drill, outcome: Outcome, faults: FaultSummary) -> Iterator[Violation]:
    """Other faults excuse some errors, and calls that never reached an ordinary actor. They excuse no wrong payroll."""
    name = type(step).__name__.lower()
    if outcome.error:
        if outcome.error not in _errors(step, faults):
            yield Violation("error", step.id, f"the {name} raised {outcome.error}. {outcome.text}", outcome.error)
        return
    found = list(outcome.history or ())
    expected = list(range(step.count))
    if isinstance(step, s.Backlog) and (faults.total or faults.stalls):
        expected = [number for number in expected if number in found]
    if found != expected:
        yield Violation("value", step.id, f"the {name} has delivered {found}, not {expected}")


def _errors(step: s.Drill, faults: FaultSummary) -> set[str]:
    if not faults.total:
        return set()
    # A restarted job's reservation may meet no exception, and then leaves out the cleanup of the first start.
    strays = {"RepeatedCallError"} if isinstance(step, s.Purchase) and "reserver" in step.callers else set()
    if isinstance(step, s.Billing | s.Purchase) and faults.total == faults.driver_lost and not faults.stalls:
        return set()
    errors = strays | {e.ACTOR_DIED, e.UNAVAILABLE, e.CRASHED, e.NODE_DIED, e.NO_HEAD, e.NO_MEMORY, *e.NO_ROOM}
    if isinstance(step, s.Payroll) or faults.may_lose_all_copies or faults.corruptions:
        errors.update((e.OWNER_DIED, e.LOST, e.NOT_REBUILT, e.EXHAUSTED, e.EVICTED))
    if isinstance(step, s.Payroll) and step.stamped and faults.node_deaths:
        errors.add("RepeatedCallError")  # A slip that was lost has another stamp when it is made again.
    if isinstance(step, s.Billing) and step.checkpoint:
        errors.add("ValueError")  # A till that has died is not found by its name.
    return errors
