"""A step that asks pools of actors with a checkpointed method: its source, its drawing and its oracle.

Role: logic; the source of randomness is an argument.

There are two models, which differ only in a constructor's argument, and each is asked about the same numbers. The
step's result is the answers, by question. Up to three jobs run the step. An *earlier* one stores some answers, so that
the faults of the *first* meet lookups that succeed, and actors that have put off their constructors. The job that
resumes it asks in reverse order, of larger pools, and may add a question. Equal calls are numbered, so in the same
order a key that confuses the two models would still find the right answers.

A run of the method is reported with the step's id, a delivery with the next id, and a constructor with the one after.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, get_args

from msgspec.structs import replace

from chaos.programs import expectations as e
from chaos.programs import steps as s
from chaos.programs.records import FaultSummary, Job, Outcome, Run, Violation

if TYPE_CHECKING:
    from random import Random

SOURCE = """\
class Model:
    def __init__(self, step, parity):
        report(step + 2)
        time.sleep(0.02)
        self.step = step
        self.parity = parity

    def answer(self, number, size):
        report(self.step, sequence=2 * number + self.parity)
        return 2 * number + self.parity, bytes(size if number % 2 else 0)

    @ftray.method(checkpoint=True)
    def predict(self, number, size):
        time.sleep(0.005)
        return self.answer(number, size)


class AsyncModel(Model):
    @ftray.method(checkpoint=True)
    async def predict(self, number, size):
        await asyncio.sleep(0.005)
        return self.answer(number, size)


@ftray.remote(num_cpus=0, max_retries=-1)
def look_up(number):
    return number


def predict(model, question, size, pending):
    return model.predict.remote(look_up.remote(question // 2) if pending else question // 2, size)


@ftray.remote(num_cpus=0, max_retries=-1)
def consult(*args):
    return ftray.get(predict(*args))


def inference(step, job, counts, size, kind, members, caller, pending, **options):
    questions = range(counts[job])[:: -1 if job == "resumed" else 1]
    members += job == "resumed"
    remote = ftray.remote(max_restarts=-1, max_task_retries=-1, scheduling_strategy="SPREAD", **options)(kind)
    models = [[remote.remote(step, parity) for _ in range(members)] for parity in range(2)]
    if caller == "pool":
        pools = [ActorPool(each) for each in models]
        for x in questions:
            pools[x % 2].submit(lambda model, question: predict(model, question, size, pending), x)
        results = (pools[x % 2].get_next() for x in questions)
    else:
        ask = consult.remote if caller == "task" else predict
        results = map(ftray.get, [ask(models[x % 2][x // 2 % members], x, size, pending) for x in questions])
    answers = {}
    for question, (answer, _) in zip(questions, results):
        report(step + 1, sequence=question)
        answers[question] = answer
    return tuple(answers[question] for question in sorted(answers))
"""


def with_inference(rng: Random, program: s.Program) -> s.Program:
    """Appends an inference to the program, which then has checkpoints."""
    count = rng.choice((2, 4, 8, 14))
    step = s.Inference(
        1 + max(step.id + len(step.children) for step in program.steps),
        count,
        stored=rng.choice((0, 1, rng.randint(1, count), rng.randint(1, count))),
        grows=rng.random() < 0.5,
        padding=rng.choice((0, program.shape.inline_bytes + 1_000)),
        style=rng.choice(get_args(s.ModelStyle)),
        members=rng.choice((1, 1, 2)),
        caller=rng.choice(get_args(s.ModelCaller)),
        pending=rng.random() < 0.3,
    )
    return s.Program(replace(program.shape, checkpoints=True), (*program.steps, step))


def line_of(step: s.Inference) -> str:
    kind = "AsyncModel" if step.style == "async" else "Model"
    counts = ", ".join(f"{job}={count}" for job, count in _counts(step).items())
    how = f'size={step.padding}, kind={kind}, members={step.members}, caller="{step.caller}", pending={step.pending}'
    if step.style == "threaded":
        how += ", max_concurrency=3"
    return f"probe.read({step.id}, lambda: inference({step.id}, probe.job, dict({counts}), {how}))"


def earlier_part(program: s.Program) -> s.Program:
    """The steps that an earlier job runs."""
    return s.Program(program.shape, tuple(x for x in program.steps if isinstance(x, s.Inference) and x.stored))


def check(step: s.Inference, job: Job, outcome: Outcome, faults: FaultSummary) -> Iterator[Violation]:
    count = _counts(step)[job]
    if outcome.error:
        if outcome.error not in _errors(faults):
            yield Violation("error", step.id, f"the inference raised {outcome.error}. {outcome.text}", outcome.error)
    elif outcome.history != tuple(range(count)):
        yield Violation("value", step.id, f"the models have answered {outcome.history}, not 0 to {count - 1}")


def judge_reuse(
    program: s.Program, job: Job, before: Sequence[Run], runs: Sequence[Run], faults: FaultSummary
) -> Iterator[Violation]:
    """Checks that a job has done no needless work. `before` has the runs of the jobs before it."""
    for step in program.steps:
        if not isinstance(step, s.Inference):
            continue
        known = {run.sequence for run in before if run.step == step.id + 1}
        computed = Counter(run.sequence for run in runs if run.step == step.id)
        if again := sorted(known & computed.keys()):
            yield Violation("runs", step.id, f"computed the delivered answers {again} again", "delivered")
        if not (faults.total or faults.stalls) and max(computed.values(), default=0) > 1:
            yield Violation("runs", step.id, f"computed an answer twice without faults: {dict(computed)}", "twice")
        # The driver's death also ends an actor's wait, just before the actor ends with its job.
        must_sleep = known.issuperset(range(_counts(step)[job])) and not faults.driver_lost
        if must_sleep and any(run.step == step.id + 2 for run in runs):
            yield Violation("runs", step.id, "ran a constructor, although all answers were stored", "constructor")


def _counts(step: s.Inference) -> dict[Job, int]:
    return {"earlier": step.stored, "first": step.count, "resumed": step.count + step.grows}


def _errors(faults: FaultSummary) -> set[str]:
    errors: set[str] = set()
    if faults.disk_full:
        errors.update(e.NO_ROOM)
    return errors
