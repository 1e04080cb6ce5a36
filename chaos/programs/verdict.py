"""Judges one run of a program: its outcomes, how often each call ran, and the order and state of its actors.

Role: logic.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from chaos.programs import consumptions, drills, inferences, relays, shuffles, surveys, timings
from chaos.programs.durable_histories import DurableHistories
from chaos.programs.expectations import NO_RAYLET, Expectations, Expected
from chaos.programs.ledger import Ledger, Reading, is_reading
from chaos.programs.oracle import expected_values
from chaos.programs.records import FaultSummary, Outcome, Run, Violation
from chaos.programs.steps import (
    Actor,
    Call,
    Consumption,
    Drill,
    Exit,
    Inference,
    Kill,
    Program,
    Put,
    Read,
    Relay,
    Shuffle,
    Step,
    Survey,
    Timing,
)


def judge(program: Program, outcomes: Sequence[Outcome], runs: Sequence[Run], faults: FaultSummary) -> list[Violation]:
    """All that the documentation forbids in a run that has ended. `runs` are in the order in which they began."""
    case = _Case(program, outcomes, runs, faults)
    return [*case.check_outcomes(), *case.check_run_counts(), *case.check_retries(), *case.check_actors()]


def judge_resumed(
    program: Program, earlier: Sequence[Outcome], outcomes: Sequence[Outcome], runs: Sequence[Run]
) -> list[Violation]:
    """Judges a second run, without faults, that has the checkpoints of a run with the outcomes `earlier`.

    A checkpoint may stand in for a task that would now fail. One that has been read must spare its task the run.
    """
    case = _Case(program, outcomes, runs, FaultSummary(), resumed=True)
    makers = program.makers()
    ran = {run.step for run in runs}
    succeeded = {each.step for each in earlier if not each.error}
    read = [makers[name] for step in program.steps if step.id in succeeded for name in step.uses]

    def has_key(step: Step) -> bool:
        if isinstance(step, Call):
            return step.checkpoint and all(has_key(makers[arg.ref]) for arg in step.args if arg.ref)
        return isinstance(step, Put)

    again = sorted({step.id for step in read if step.id in ran and has_key(step)})
    return [
        *case.check_outcomes(),
        *(Violation("runs", step, "ran again in spite of its checkpoint") for step in again),
    ]


class _Case:
    def __init__(
        self,
        program: Program,
        outcomes: Sequence[Outcome],
        runs: Sequence[Run],
        faults: FaultSummary,
        resumed: bool = False,
    ) -> None:
        self._resumed = resumed
        self._program = program
        self._outcomes = outcomes
        self._runs = runs
        self._faults = faults
        self._expectations = Expectations(program, faults, runs)
        self._makers = program.makers()
        self._steps = {step.id: step for step in program.steps}
        self._calls = [step for step in program.steps if isinstance(step, Call)]
        self._counts = Counter(run.step for run in runs)
        self._durable = DurableHistories(program, self._expectations, outcomes, self._counts)
        self._lives: dict[tuple[str, int, str], list[Run]] = {}
        """The runs of methods, by actor, incarnation and worker."""
        actors = {step.id: step.target for step in program.steps if isinstance(step, Exit)}
        for call in self._calls:
            actors.update(dict.fromkeys(call.children, call.handle) if call.handle else {call.id: call.actor})
        for run in runs:
            if (actor := actors.get(run.step)) and not self._expectations.is_durable(actor):
                self._lives.setdefault((actor, run.incarnation, run.worker), []).append(run)

    # --- outcomes -----------------------------------------------------------------------------------------------------

    def check_outcomes(self) -> Iterator[Violation]:
        values = expected_values(self._program)
        expectations = self._expectations.of_reads()
        seen: set[str] = set()  # variables that have been read, and cannot be lost
        ledger = Ledger(self._program, self._faults)
        end = None
        for outcome in self._outcomes:
            step = outcome.step
            if self._faults.driver_lost and outcome.error == NO_RAYLET:
                continue
            if outcome.aborted:
                end = step
                if outcome.error not in self._expectations.of_abort():
                    yield Violation("error", step, f"{outcome.error} ended the program: {outcome.text}", outcome.error)
                continue
            read = self._steps[step]
            if isinstance(read, Reading):
                yield from ledger.check(read, outcome)
                continue
            if isinstance(read, Drill):
                yield from drills.check(read, outcome, self._faults)
                continue
            if isinstance(read, Shuffle):
                yield from shuffles.check(read, self._program.shape, outcome, self._faults)
                continue
            if isinstance(read, Timing):
                yield from timings.check(read, self._program.shape, outcome, self._faults)
                continue
            if isinstance(read, Survey):
                yield from surveys.check(read, outcome, self._faults)
                continue
            if isinstance(read, Relay):
                yield from relays.check(read, outcome, self._runs, self._faults)
                continue
            if isinstance(read, Consumption):
                yield from consumptions.check(read, outcome, self._runs, self._faults)
                continue
            if isinstance(read, Inference):
                yield from inferences.check(read, "resumed" if self._resumed else "first", outcome, self._faults)
                continue
            assert isinstance(read, Read)
            expected = Expected() if seen.issuperset(read.refs) else expectations[step]
            yield from self._check_read(read, outcome, expected, values.get(step), seen)
        if not self._faults.driver_lost:
            yield from self._check_complete(expectations, end)

    def _check_read(
        self, read: Read, outcome: Outcome, expected: Expected, value: str | None, seen: set[str]
    ) -> Iterator[Violation]:
        """Checks one read. `value` is the digest that it must give, or None for an actor's history.

        Adds the variables that can no longer be lost to `seen`.
        """
        step = outcome.step
        allowed = " or ".join((["the value"] if expected.value else []) + sorted(expected.errors))
        what = f"reading {', '.join(read.refs)}"
        if outcome.error:
            if outcome.error not in expected.errors:
                message = f"{what} raised {outcome.error}; allowed: {allowed}. {outcome.text}"
                yield Violation("error", step, message, outcome.error)
        elif not expected.value and not self._resumed:
            yield Violation("value", step, f"{what} returned a value; allowed: {allowed}")
        elif value is None:
            yield from self._check_history(read, outcome)
        elif outcome.value != value:
            yield Violation("value", step, f"{what} gave {outcome.value}, not {value} (length:checksum)")
        else:
            seen.update(name for name in read.refs if self._expectations.is_permanent(name))
            yield from self._check_ran(read)

    def _check_complete(self, reads: Iterable[int], end: int | None) -> Iterator[Violation]:
        """Checks that each read has an outcome, up to the step `end` at which the program was aborted."""
        recorded = {outcome.step for outcome in self._outcomes}
        for step in [*reads, *(each.id for each in self._program.steps if is_reading(each))]:
            if step not in recorded and (end is None or step < end):
                yield Violation("missing", step, "the read has no outcome")

    def _check_ran(self, read: Read) -> Iterator[Violation]:
        for name in read.refs:
            call = self._makers[name]
            if isinstance(call, Call) and not self._counts[call.id] and not (self._resumed and call.checkpoint):
                yield Violation("runs", call.id, f"{name} has a value, but no run was reported")

    # --- run counts ---------------------------------------------------------------------------------------------------

    def check_run_counts(self) -> Iterator[Violation]:
        faults = self._faults
        for step in self._program.steps:
            limits: list[tuple[int, int | None]] = []
            if isinstance(step, Actor):
                budget = step.restarts + (self._unfinished_starts(step) if step.restarts >= 0 else 0)
                limits.append((step.id, self._limit(budget, self._restarts(step.defines[0]))))
            elif isinstance(step, Exit):
                limits.append((step.id, self._call_limit(Call(step.id, actor=step.target))))
            elif isinstance(step, Call):
                limits.append((step.id, self._call_limit(step)))
                each = self._call_limit(Call(step.id, actor=step.handle)) if step.children else None
                if each is not None and step.kind == "task_box":  # a successor of its owner submits it again
                    each += self._expectations.own_kills + self._restarts(step.actor)
                    each += self._ends_with_successor(step.actor)
                    each += faults.drains  # A drain may end its first run, and a second later replace its owner.
                    if self._expectations.is_durable(step.actor):  # and so may the actor's next incarnation
                        each += faults.worker_kills + faults.node_deaths + self._restarts(step.actor)
                limits += [(child, None if each is None else each * self._counts[step.id]) for child in step.children]
            for step_id, limit in limits:
                if limit is not None and self._counts[step_id] > limit:
                    when = "with these faults" if faults.total else "without faults"
                    yield Violation("runs", step_id, f"ran {self._counts[step_id]} times; the limit {when} is {limit}")

    def check_retries(self) -> Iterator[Violation]:
        """Checks that, without faults, a call whose exception reaches the driver has had all its retries."""
        texts = "".join(outcome.text for outcome in self._outcomes)
        for call in self._calls if not self._faults.total else ():
            if call.fails and f"step {call.id} fails" in texts and not self._restarts(call.actor):
                runs = self._counts[call.id]
                expected = 1 + self._expectations.planned_retries(call)
                if runs < expected:
                    yield Violation("runs", call.id, f"failed after {runs} runs, but its retries allow {expected}")

    def _restarts(self, actor: str) -> int:
        return sum(isinstance(step, Kill) and step.target == actor and step.restart for step in self._program.steps)

    def _ends_with_successor(self, actor: str) -> bool:
        """`exit_actor` does not wait for the actor's tasks. The references in a durable actor's state and replies
        survive even its last kill."""
        if any(isinstance(x, Exit) and x.target == actor for x in self._program.steps):
            return True
        kills = (x for x in self._program.steps if isinstance(x, Kill) and x.target == actor and not x.restart)
        return self._expectations.is_durable(actor) and any(kills)

    def _unfinished_starts(self, actor: Actor) -> int:
        """The most runs of its constructor whose node died before the actor was known to be alive: these are free."""
        served = {worker for _, _, worker in self._lives}
        dead = self._faults.dead_nodes
        unused = [run for run in self._runs if run.step == actor.id and run.worker not in served]
        return min(self._faults.node_deaths, sum(dead is None or run.node in dead for run in unused))

    def _call_limit(self, call: Call) -> int | None:
        if self._expectations.may_time_out(call):
            return None
        explicit = call.actor or call.retries is not None
        budget = self._expectations.retries_of(call) if explicit else -1
        planned = self._expectations.planned_retries(call) + self._restarts(call.actor)
        if call.recut:  # A retry's items cannot replace lost ones that it has skipped, so each may cost another run.
            planned += call.count * self._faults.node_deaths
        if call.actor and budget > 0:
            budget += self._faults.node_deaths  # Lost nodes have a budget of their own.
        limit = self._limit(budget, planned)
        return limit and limit * (2 if call.kind == "straggler" else 1)  # each attempt may have a backup

    def _limit(self, budget: int, planned: int) -> int | None:
        """The most runs with this budget of repetitions, of which the program itself causes `planned`."""
        faults = self._faults
        limits = []
        if budget >= 0:
            limits.append(1 + budget + (faults.drains + faults.memory_kills if budget else 0))
        if not (faults.silences or faults.disk_full or faults.corruptions or faults.head_faults):
            limits.append(1 + planned + faults.total)  # one fault costs a call at most one more run
        return min(limits, default=None)

    # --- actors -------------------------------------------------------------------------------------------------------

    def check_actors(self) -> Iterator[Violation]:
        first_runs = {run.step: run for run in reversed(self._runs)}
        for (name, incarnation, _), runs in self._lives.items():
            style = self._expectations.actor(name).style
            who = f"incarnation {incarnation} of {name}"
            if style != "threaded":
                for position, run in enumerate(runs):
                    if run.sequence != position:
                        message = f"{who} had begun {position} calls before this one, but remembers {run.sequence}"
                        yield Violation("state", run.step, message)
                        break
            if style == "plain":
                yield from self._check_order(who, [x for x in runs if x is first_runs[x.step] or self._keeps_turn(x)])

    def _keeps_turn(self, run: Run) -> bool:
        """Whether a repeated call is in the caller's order, as it is unless it reconstructs or follows an exception."""
        step = self._steps.get(run.step)
        faults = self._faults
        if not isinstance(step, Call) or step.fails or faults.disk_full:
            return False
        stored = step.recut or any(map(self._expectations.is_stored, (*step.sizes, step.padding)))
        return not (stored and (faults.node_deaths or faults.corruptions))

    def _check_order(self, who: str, runs: list[Run]) -> Iterator[Violation]:
        callers = {child: call.id for call in self._calls for child in call.children}
        last: dict[int, int] = {}  # by the calling task, or 0 for the driver
        for run in runs:
            caller = callers.get(run.step, 0)
            if caller and self._counts[caller] > 1:  # each of its attempts is another caller
                continue
            if run.step < last.get(caller, 0):
                yield Violation(
                    "order", run.step, f"{who} ran it after step {last[caller]}, a later call of its caller"
                )
            last[caller] = run.step

    def _check_history(self, read: Read, outcome: Outcome) -> Iterator[Violation]:
        """What an actor remembers must be the calls that one of its incarnations had begun by then."""
        call = self._makers[read.refs[0]]
        assert isinstance(call, Call)
        history = list(outcome.history or ())
        if self._expectations.is_durable(call.actor):
            yield from (Violation("state", read.id, problem) for problem in self._durable.problems(call, history))
            return
        threaded = self._expectations.actor(call.actor).style == "threaded"
        for (name, _, _), runs in self._lives.items():
            steps = [run.step for run in runs]
            if name != call.actor or call.id not in history:
                continue
            if Counter(history) <= Counter(steps) if threaded else history == steps[: len(history)]:
                if threaded or history[-1] == call.id:
                    return
        yield Violation("state", read.id, f"{call.actor} remembers the calls {history}, which no incarnation of it ran")
