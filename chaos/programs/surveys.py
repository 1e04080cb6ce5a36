"""A step that maps many short calls over a pool or an executor: its source, its drawing and its oracle.

Role: logic; the source of randomness is an argument.

The calls are short enough to travel in bundles. One of them is odd: it raises, is slow, or has a large result, and so
ends its bundle. Faults are aimed at that call, or at a slow initializer. The step's result is the numbers from 0 to
`count - 1`. If the odd call raises StopIteration, `imap` must raise RuntimeError in its place, and then continue.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, get_args

from chaos.programs import expectations as e
from chaos.programs import steps as s
from chaos.programs.records import FaultSummary, Outcome, Violation

if TYPE_CHECKING:
    from random import Random

RETRIES = 3
"""Of a batch whose worker dies, as the manual promises."""

SOURCE = """\
def prepare(step, is_slow):
    if is_slow:
        report(step)
        time.sleep(0.2)


def answer(question):
    if isinstance(question, int):
        return question, b""
    step, number, size, sleep, raises = question
    report(step)
    time.sleep(sleep)
    if raises:
        raise raises(number)
    return number, bytes(size)


def survey(step, count, odd, size, sleep, raises, interface, workers, prepares):
    is_replaced = raises is StopIteration and interface.startswith("imap")

    def number_from(get):
        try:
            return get()[0]
        except (ZeroDivisionError, StopIteration) as error:
            if type(error) is StopIteration and (is_replaced or not error.args):
                raise AssertionError("the results have ended early") from error
            return error.args[0]
        except RuntimeError as error:
            if not (is_replaced and "raised StopIteration" in str(error)):
                raise
            return odd

    questions = list(range(count))
    questions[odd] = (step, odd, size, sleep, raises)
    if interface == "executor":
        with FtrayExecutor(workers, initializer=prepare, initargs=(step, prepares)) as executor:
            futures = [executor.submit(answer, each) for each in questions]
            return tuple(number_from(future.result) for future in futures)
    with Pool(workers, prepare, (step, prepares)) as pool:
        if interface == "apply":
            return tuple(number_from(lambda: pool.apply(answer, (each,))) for each in questions)
        if interface == "apply_async":
            results = [pool.apply_async(answer, (each,)) for each in questions]
            pool.close()
            return tuple(number_from(result.get) for result in results)
        answers = getattr(pool, interface)(answer, questions)
        numbers = [number_from(answers.next) for _ in questions]
        numbers += [number for number, _ in answers]
        return tuple(numbers if interface == "imap" else sorted(numbers))
"""


def with_survey(rng: Random, program: s.Program) -> s.Program:
    """Appends a survey to the program."""
    interface = rng.choice(get_args(s.PoolInterface))
    count = 5 if interface == "apply" else rng.choice((5, 40, 200, 600))
    step = s.Survey(
        1 + max(step.id + len(step.children) for step in program.steps),
        count,
        odd=rng.randrange(count),
        padding=rng.choice((0, program.shape.inline_bytes + 1_000)),
        sleep_ms=rng.choice((0, 0, 10, 200)),
        raises=(chance := rng.random()) < 0.25,
        stops=chance < 0.12,
        interface=interface,
        workers=rng.choice((1, 1, 2, 3, 8)),
        prepares=rng.random() < 0.25,
    )
    return s.Program(program.shape, (*program.steps, step))


def line_of(step: s.Survey) -> str:
    error = "StopIteration" if step.stops else "ZeroDivisionError"
    odd = f"odd={step.odd}, size={step.padding}, sleep={step.sleep_ms / 1000}, raises={error if step.raises else None}"
    how = f'count={step.count}, {odd}, interface="{step.interface}", workers={step.workers}, prepares={step.prepares}'
    return f"probe.read({step.id}, lambda: survey({step.id}, {how}))"


def check(step: s.Survey, outcome: Outcome, faults: FaultSummary) -> Iterator[Violation]:
    if outcome.error:
        if outcome.error not in _errors(faults):
            yield Violation("error", step.id, f"the survey raised {outcome.error}. {outcome.text}", outcome.error)
    elif outcome.history != tuple(range(step.count)):
        yield Violation("value", step.id, f"the survey has delivered {outcome.history}, not 0 to {step.count - 1}")


def _errors(faults: FaultSummary) -> set[str]:
    errors: set[str] = set()
    if faults.total > RETRIES:
        errors.update((e.ACTOR_DIED, "CallCrashedError"))
    if faults.driver_lost:
        errors.update(("BrokenPoolError", "BrokenFtrayExecutor"))
    if faults.disk_full:
        errors.update(e.NO_ROOM)
    return errors
