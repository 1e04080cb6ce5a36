"""Runs a program under the faults of many seeds, judges the runs, and shrinks what fails.

Role: shell around the pure judge that `ftray chaos run` uses too. Threads only wait for runs. Results are judged in
the order of their seeds, so the verdict does not depend on the number of jobs.

Rules
- A difference counts only if it is not explained by the same seed without faults, nor by delays in place of its faults.
- The first undisturbed run, each reported failure and a sample of the rest are repeated in another interpreter. If the
  traces differ, the verdict says that runs may not replay.
- If workers draw random numbers or runs do not replay, a difference may be chance. It must then recur with the same
  faults under other seeds.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace

import msgspec

from ftray.chaos import aiming
from ftray.chaos.aiming import Aim
from ftray.chaos.faults import FaultKind
from ftray.chaos.verdicts.diagnosis import Finding
from ftray.chaos.verdicts.facts import Fact
from ftray.chaos.verdicts.judge import Judge, Trial, failure_of
from ftray.exceptions import CheckpointError
from ftray.raylet.session import checkpoint_copies
from ftray.sim.kernel.engine import Simulation
from ftray.sim.user.interpreters import Interpreters
from ftray.sim.user.records import Order, Outcome, Program, SimulationError

PROBES_MAX = 5
PLAIN_RUNS = 4
"""The number of undisturbed runs at the start."""
MORE_PLAIN_RUNS = 12
"""The number of further undisturbed runs before a difference is believed."""
DELAYS_MS = (60.0, 1_700.0)
REPEAT_EVERY = 16
OTHER_SEEDS = 12
RECURRENCES_MIN = 2
EXPLAINED_MAX = 3
"""The most distinct failures that are shrunk and reported."""
ENDLESS_MAX = 3
"""The search ends after this many runs that had to be stopped, because each takes many seconds."""
STEPS_FACTOR = 20
STEPS_EXTRA = 50_000
"""A run under faults may take `STEPS_FACTOR` times the steps of an undisturbed run, and this many more."""
CPU_FACTOR = 20.0
"""The CPU limit of a run under faults, as a multiple of what an undisturbed run takes."""
CPU_MIN_S = 15.0
"""The lowest CPU limit of a run under faults."""


@dataclass
class Attempt:
    """A run, and how it came about."""

    order: Order
    outcome: Outcome
    interpreter: int
    repeated: bool = False


@dataclass
class Failure:
    """A failed seed, with the fewest faults that make it fail. Without any, the program fails by itself."""

    attempt: Attempt
    finding: Finding
    planned: int = 0
    """The number of faults before shrinking."""


class UndisturbedRunError(Exception):
    def __init__(self, failure: Failure) -> None:
        self.failure = failure


@dataclass
class Tally:
    """What the seeds have shown so far."""

    seeds: int = 0
    failed: list[int] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)
    excused: Counter[str] = field(default_factory=Counter)
    spared: dict[str, None] = field(default_factory=dict)
    interrupted: set[str] = field(default_factory=set)
    repeated: int = 0
    endless: int = 0
    last: Attempt | None = None
    called: set[str] = field(default_factory=set)
    """The functions and methods that any seed has run. `interrupted` has those that a fault has interrupted."""


class Search:
    """One program. `first` is its undisturbed run of seed 0, which the faults are aimed by."""

    def __init__(self, program: Program, kinds: Sequence[FaultKind], interpreters: Interpreters, jobs: int) -> None:
        self.program = program
        self.kinds = tuple(kinds)
        self.judge = Judge()
        self.tally = Tally()
        self.first: Attempt | None = None
        self.unrepeatable: tuple[Attempt, Outcome] | None = None
        """The run of the lowest seed that went otherwise when it was repeated, and that repetition."""
        self._interpreters = interpreters
        self._jobs = jobs
        self._base = Order(
            program=program,
            seed=0,
            spot=any(kind.takes_group for kind in kinds),
            libraries=program.libraries,
            cpu_limit_s=program.cpu_limit_s,
        )
        self._plain_runs = 0
        self._seen: set[tuple[str, ...]] = set()

    # --- single runs --------------------------------------------------------------------------------------------------

    def _run(self, order: Order, terminal: Sequence[int] = (), avoid: int = -1) -> Attempt:
        outcome, interpreter = self._interpreters.run(order, terminal, avoid)
        if outcome.quit:
            raise KeyboardInterrupt
        return Attempt(order, outcome, interpreter)

    def _attempt(self, seed: int, faults: tuple[Aim, ...] = (), twice: bool = False) -> Attempt:
        attempt = _accepted(self._run(replace(self._base, seed=seed, faults=faults)))
        return self._repeat(attempt) if twice else attempt

    def _repeat(self, attempt: Attempt) -> Attempt:
        if not (attempt.repeated or attempt.outcome.out_of_time):
            order = replace(attempt.order, debug=False, breakpoints=())
            second = _accepted(self._run(order, avoid=attempt.interpreter)).outcome
            if second.trace != attempt.outcome.trace and not second.out_of_time:
                if self.unrepeatable is None or order.seed < self.unrepeatable[0].order.seed:
                    self.unrepeatable = attempt, second
            attempt.repeated = True
            self.tally.repeated += 1
        return attempt

    def _in_order[T](self, jobs: Iterable[Callable[[], T]]) -> Iterator[T]:
        assert self.first is not None
        if self._jobs == 1 or self.first.outcome.outside:  # Runs that share files must not overlap.
            yield from (job() for job in jobs)
            return
        pool = ThreadPoolExecutor(self._jobs, "ftray-sim")
        ahead: deque[Future[T]] = deque()
        try:
            for job in jobs:
                ahead.append(pool.submit(job))
                if len(ahead) >= 2 * self._jobs:
                    yield ahead.popleft().result()
            while ahead:
                yield ahead.popleft().result()
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    # --- without faults -----------------------------------------------------------------------------------------------

    def probe(self) -> None:
        """Runs seed 0 until it is known which libraries and checkpoints it needs, and which files are not inputs."""
        for _ in range(PROBES_MAX):
            self.first = first = self._run(order := self._base)
            outcome = first.outcome
            libraries = tuple(dict.fromkeys((*order.libraries, *outcome.libraries)))
            downloads = (*order.downloads, *(self._download(x) for x in outcome.urls if x not in dict(order.downloads)))
            left_out = (*order.left_out, *outcome.overwritten)
            self._base = replace(order, libraries=libraries, left_out=left_out, downloads=downloads)
            if self._base == order or outcome.out_of_time:
                break
        self._base = order
        _accepted(first)
        if self.kinds and not outcome.observation.hang:
            cpu_limit_s = min(max(CPU_MIN_S, CPU_FACTOR * outcome.cpu_s), 3 * order.cpu_limit_s)
            self._base = replace(order, steps_max=STEPS_FACTOR * outcome.steps + STEPS_EXTRA, cpu_limit_s=cpu_limit_s)

    def _download(self, url: str) -> tuple[str, str]:
        try:
            checkpoint_copies.copy(url, folder := self._interpreters.new_folder())
        except CheckpointError as error:
            raise SimulationError(str(error)) from None
        return url, folder

    def calibrate(self) -> None:
        """Teaches the judge what varies anyway. Raises UndisturbedRunError."""
        assert self.first is not None
        if self._plain_runs or not self.kinds:
            return
        self._learn(self._repeat(self.first))
        self._plain_runs = 1
        self._learn_plain_runs(PLAIN_RUNS)
        self._learn_delays((seed, _as_pauses(self.plan(seed), ms)) for seed, ms in enumerate(DELAYS_MS * 2))

    def _learn_plain_runs(self, count: int) -> None:
        seeds = range(self._plain_runs, count)
        self._plain_runs = max(count, self._plain_runs)
        for attempt in self._in_order(lambda seed=seed: self._attempt(seed) for seed in seeds):
            self._learn(attempt)

    def _learn(self, attempt: Attempt) -> None:
        if (finding := failure_of(attempt.outcome.observation)) is not None:
            raise UndisturbedRunError(Failure(self._repeat(attempt), finding))
        self.judge.learn(attempt.outcome.observation)

    def _learn_delays(self, runs: Iterable[tuple[int, tuple[Aim, ...]]]) -> None:
        for attempt in self._in_order(lambda run=run: self._attempt(*run) for run in runs):
            self.judge.learn(msgspec.structs.replace(attempt.outcome.observation, slowed=True))

    # --- under faults -------------------------------------------------------------------------------------------------

    def plan(self, seed: int) -> tuple[Aim, ...]:
        assert self.first is not None
        outcome = self.first.outcome
        resumable = Fact("resumable") in outcome.observation.facts
        return aiming.drawn(seed, Simulation(seed).stream, outcome.sites, self.kinds, resumable)

    def run_seeds(self, seeds: Iterable[int], twice: bool, shrink: bool) -> Iterator[int]:
        """Yields each seed once it has been judged."""
        self.calibrate()
        jobs = (
            lambda seed=seed, index=index: self._attempt(seed, self.plan(seed), twice or index % REPEAT_EVERY == 0)
            for index, seed in enumerate(seeds)
        )
        for attempt in self._in_order(jobs):
            self._judge(attempt, shrink)
            yield attempt.order.seed
            if self.tally.endless >= ENDLESS_MAX:
                return

    def run_seed(
        self,
        seed: int,
        only: Sequence[int] | None,
        shrink: bool,
        terminal: Sequence[int],
        breakpoints: Sequence[tuple[str, int, str | None]],
    ) -> None:
        """Runs one seed, in which breakpoints stop. `only` has the numbers of the faults to keep."""
        faults = self.plan(seed)
        if unknown := [number for number in only or () if not 1 <= number <= len(faults)]:
            raise SimulationError(f"seed {seed} has no fault number {unknown[0]}: it has {len(faults)}, counted from 1")
        faults = tuple(each for each in faults if only is None or each.number in only)
        order = replace(self._base, seed=seed, faults=faults, debug=bool(terminal), breakpoints=tuple(breakpoints))
        attempt = self.tally.last = self._repeat(_accepted(self._run(order, terminal)))
        if faults:
            self.calibrate()
        self._judge(attempt, shrink and only is None, replays=only is not None)

    def _finding(self, outcome: Outcome) -> Finding | None:
        if not outcome.hits:
            return failure_of(outcome.observation)
        return self.judge.fault_of(outcome.observation, lossy=any(each.node for each in outcome.hits))

    def _judge(self, attempt: Attempt, shrink: bool, replays: bool = False) -> None:
        tally = self.tally
        outcome = attempt.outcome
        seed = attempt.order.seed
        tally.seeds = tally.seeds + 1
        tally.last = attempt
        tally.faults.update(each.kind for each in outcome.fired)
        tally.called.update(outcome.sites)
        tally.spared.update(dict.fromkeys(outcome.spared))
        finding = self._finding(outcome)
        if finding is not None and not outcome.hits:
            raise UndisturbedRunError(Failure(self._repeat(attempt), finding))
        if finding is not None and outcome.excuse:
            tally.excused[outcome.excuse] += 1
            return
        tally.interrupted.update(each.victim for each in outcome.fired if each.interrupts)
        if finding is not None and self._is_new(attempt, finding):
            finding = self._confirmed(attempt, finding)
            if finding is not None and not replays and self._may_be_chance(attempt, finding):
                self.judge.doubted.add(f"seed {seed}")
                finding = None
            if finding is not None:
                failure = self._shrunk(attempt, finding) if shrink else Failure(attempt, finding)
                self._repeat(failure.attempt)
                self._seen.add(_signature(attempt, finding))
                if all(
                    _signature(x.attempt, x.finding) != _signature(failure.attempt, finding) for x in tally.failures
                ):
                    tally.failures.append(failure)
                    outcome = failure.attempt.outcome
        if finding is not None:
            tally.failed.append(seed)
            tally.endless += outcome.out_of_time or outcome.steps > (attempt.order.steps_max or outcome.steps)
        self.judge.add(Trial(outcome.observation, tuple(outcome.hits), f"seed {seed}"))

    def _is_new(self, attempt: Attempt, finding: Finding) -> bool:
        """Whether a failure deserves more runs: none of its faults is known to cause the like."""
        known = {(each.finding.kind, x.victim) for each in self.tally.failures for x in each.attempt.outcome.fired}
        if len(self.tally.failures) >= EXPLAINED_MAX or _signature(attempt, finding) in self._seen:
            return False
        return known.isdisjoint((finding.kind, each.victim) for each in attempt.outcome.fired)

    def _confirmed(self, attempt: Attempt, finding: Finding) -> Finding | None:
        """What remains of a finding once more is known about the program without faults."""
        seed = attempt.order.seed
        outcome = attempt.outcome
        plain = self._attempt(seed)
        self._learn(plain)
        if finding.kind in ("output", "file") and self._finding(outcome) is not None:
            late_ms = max(outcome.observation.duration_s - plain.outcome.observation.duration_s, 0.001) * 1000.0
            self._learn_delays((seed, _as_pauses(outcome.fired, ms)) for ms in (late_ms, 3 * late_ms, *DELAYS_MS))
            if self._finding(outcome) is not None:
                self._learn_plain_runs(PLAIN_RUNS + MORE_PLAIN_RUNS)
        return self._finding(outcome)

    def _may_be_chance(self, attempt: Attempt, finding: Finding) -> bool:
        if finding.kind not in ("output", "file") or not (self.unrepeatable or self.judge.facts.callees("random")):
            return False
        seed = attempt.order.seed
        faults = attempt.order.faults
        others = (self._attempt(other, faults).outcome for other in range(seed + 1, seed + 1 + OTHER_SEEDS))
        differing = (each for each in others if each.hits and not each.excuse and self._finding(each))
        return len(list(itertools.islice(differing, RECURRENCES_MIN))) < RECURRENCES_MIN

    def _shrunk(self, attempt: Attempt, finding: Finding) -> Failure:
        """Tries all smaller sets of the seed's few faults, the smallest first."""
        planned = attempt.order.faults
        fired = [each for each in planned if each.number in {x.number for x in attempt.outcome.fired}]
        for count in range(1, min(len(fired) + 1, len(planned))):
            for faults in itertools.combinations(fired, count):
                smaller = self._attempt(attempt.order.seed, faults)
                found = self._finding(smaller.outcome) if smaller.outcome.hits else None
                if found is not None and found.kind == finding.kind and not smaller.outcome.excuse:
                    return Failure(smaller, found, len(planned))
        return Failure(attempt, finding, len(planned))

    def has_same_start(self) -> bool:
        """Whether the program still does what it did when it was probed."""
        assert self.first is not None
        if self._base.downloads or self.judge.read_only():
            return False
        again = self._run(self.first.order).outcome
        first = self.first.outcome
        return (again.trace, again.observation.log) == (first.trace, first.observation.log)

    def start_over(self) -> None:
        """Forgets the seeds, and keeps what the undisturbed runs have taught."""
        self.tally = Tally()
        self.judge.trials = []
        self._seen = set()
        self.judge.doubted = set()


def _as_pauses(faults: Iterable[Aim], duration_ms: float) -> tuple[Aim, ...]:
    """Returns pauses at the moments of faults. They change timings and the order of results too, and lose nothing."""
    return tuple(replace(x, kind=FaultKind.FREEZE_WORKER, duration_ms=duration_ms) for x in faults if not x.again)


def _signature(attempt: Attempt, finding: Finding) -> tuple[str, ...]:
    return finding.kind, *sorted({each.victim for each in attempt.outcome.fired})


def _accepted(attempt: Attempt) -> Attempt:
    if attempt.outcome.refusal:
        faults = "".join(f"\nIt happened in seed {attempt.order.seed}, after {x}." for x in attempt.outcome.story[-1:])
        raise SimulationError(attempt.outcome.refusal + faults)
    return attempt
