"""Shrinks a failing run: fewer faults first, then simpler ones.

Role: shell around `runner`.

1. Faults are removed, half at a time, then fewer. This is quick, and the remaining ones keep their numbers.
2. hypothesis simplifies the rest (`strategies.simpler`): fewer, earlier, rounder and shorter faults, fewer clients,
   less time. Without hypothesis this step is skipped, and the result says so.

Rules
- A run fails *alike* if it has the same kind of failure (safety, liveness, crash) and its message starts the same,
  ignoring numbers. Otherwise one defect would be shrunk into another.
- Runs and CPU time are bounded. The best result so far is always available, so an interrupt loses nothing.
- Each schedule runs once; repeats from hypothesis are answered from a cache.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Sequence
from dataclasses import replace

from property_tests.searches.heads.faults import Fault
from property_tests.searches.heads.head import Hooks
from property_tests.searches.heads.runner import Outcome, run_seed
from property_tests.searches.heads.world import Options

RUNS_MAX = 300
CPU_S_MAX = 60.0
NOT_INSTALLED = "times and durations were not simplified, because hypothesis is missing: pip install 'ftray[sim]'"
_VARIES = re.compile(r"\bb'[^']*'|\b[0-9a-f]{8,}\b|\d+(\.\d+)?")
"""Keys, identifiers and numbers."""
_HEAD_WORDS = 8


def head_of(message: str) -> str:
    """The start of a message, without the parts that vary between runs."""
    first = message.partition("\n")[0]
    return " ".join(_VARIES.sub("#", first).split()[:_HEAD_WORDS])


def alike(one: Outcome, other: Outcome) -> bool:
    return one.kind == other.kind and head_of(one.message) == head_of(other.message)


class Shrinker:
    """Shrinks one failed run. `best` is the smallest failure so far."""

    def __init__(
        self,
        failed: Outcome,
        hooks_kind: type[Hooks] = Hooks,
        on_progress: Callable[[str], object] = lambda text: None,
        *,
        runs_max: int | None = None,
        cpu_s_max: float = CPU_S_MAX,
    ) -> None:
        """`on_progress` is called with a line of progress after each run. `runs_max` is RUNS_MAX unless it is given."""
        self.best = failed
        self.runs = 0
        self.cpu_s = 0.0
        self.note = ""
        """What could not be done, and why."""
        self._failed = failed
        self._hooks_kind = hooks_kind
        self._on_progress = on_progress
        self._runs_max = RUNS_MAX if runs_max is None else runs_max
        self._cpu_s_max = cpu_s_max
        self._known: dict[tuple[object, ...], Outcome | None] = {}
        """Cached outcomes by input; None if the run passed or failed differently."""
        self._known[self._key(failed.options, failed.faults)] = failed

    def run(self) -> Outcome:
        """Shrinks until done, or until the budget is spent. Returns `best`."""
        self._remove_faults()
        if not self.note:
            self._simplify()
        return self.result()

    def result(self) -> Outcome:
        """`best`, with a note on how it was found."""
        before = len(self._failed.faults)
        after = len(self.best.faults)
        text = f"shrunk from {before} faults to {after} in {self.runs} runs"
        return replace(self.best, shrunk=f"{text}; {self.note}" if self.note else text)

    # --- leaving out --------------------------------------------------------------------------------------------------

    def _remove_faults(self) -> None:
        kept = list(self._failed.faults)
        size = max(1, len(kept) // 2)
        while kept and not self.note:
            shrunk = False
            at = 0
            while at < len(kept):
                fewer = kept[:at] + kept[at + size :]
                numbers = tuple(each.number for each in fewer)
                if self._fails(replace(self._failed.options, only=numbers), fewer):
                    kept = fewer
                    shrunk = True
                else:
                    at += size
            if size > 1:
                size = max(1, size // 2)
            elif not shrunk:
                return

    # --- hypothesis ---------------------------------------------------------------------------------------------------

    def _simplify(self) -> None:
        try:
            import hypothesis
        except ImportError:
            self.note = NOT_INSTALLED
            return
        from property_tests.searches.heads.strategies import simpler

        before = self.best
        start = replace(before.options, schedule=tuple(before.faults), only=None)

        def fails(options: Options) -> bool:
            # Once the budget is spent, every candidate counts as passing, so hypothesis finishes.
            return self._fails(options, options.schedule or ())

        settings = hypothesis.settings(
            max_examples=200,
            deadline=None,
            database=None,
            phases=(hypothesis.Phase.generate, hypothesis.Phase.shrink),
        )
        try:
            found = hypothesis.find(simpler(start), fails, settings=settings, random=random.Random(before.seed))
        except hypothesis.errors.NoSuchExample:
            found = start
        known = self._known[self._key(found, found.schedule or ())]
        assert known is not None
        self.best = self._by_number(known)

    def _by_number(self, found: Outcome) -> Outcome:
        """Expresses the result as `only` numbers of the first schedule, if faults were merely removed."""
        first = self._failed
        same = (found.options.clients, found.options.seconds) == (first.options.clients, first.options.seconds)
        if not same or not all(fault in first.faults for fault in found.faults):
            return found
        return replace(found, options=replace(first.options, only=tuple(each.number for each in found.faults)))

    # --- runs ---------------------------------------------------------------------------------------------------------

    def _key(self, options: Options, faults: Sequence[Fault]) -> tuple[object, ...]:
        return (options.clients, options.seconds, tuple(faults))

    def _fails(self, options: Options, faults: Sequence[Fault]) -> bool:
        """Whether that fails as the first run did. A spent budget is recorded in `note`."""
        key = self._key(options, faults)
        if key not in self._known:
            if self.runs >= self._runs_max or self.cpu_s >= self._cpu_s_max:
                self.note = f"the search ended after {self.runs} runs and {self.cpu_s:.0f} s of CPU time"
                return False
            self.runs += 1
            outcome = run_seed(self._failed.seed, options, self._hooks_kind)
            self.cpu_s += outcome.cpu_s
            self._known[key] = outcome if alike(outcome, self._failed) else None
            if self._known[key] is not None:
                self.best = outcome
            self._on_progress(
                f"shrinking: {len(self._failed.faults)} faults -> {len(self.best.faults)}, {self.runs} runs"
            )
        return self._known[key] is not None
