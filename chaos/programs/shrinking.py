"""Makes a failing program and its faults smaller.

Role: shell around the caller's `fails`, which runs a candidate.

1. Faults and steps are left out, many at a time and then fewer.
2. The remaining steps lose their options and get smaller values.
3. hypothesis, if it is installed, searches among removals and simplifications of steps and faults together.

A candidate is run once. The search ends when `budget` candidates have been run, with the smallest that failed.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Iterator, Sequence

from chaos.programs.simplifying import simpler_steps
from chaos.programs.steps import Program


def shrink[F](
    program: Program,
    faults: Sequence[F],
    fails: Callable[[Program, Sequence[F]], bool],
    budget: int = 150,
    simpler_faults: Callable[[F], Sequence[F]] = lambda fault: (),
) -> tuple[Program, list[F]]:
    """A smaller program and fewer faults for which `fails` holds, as it must for the given ones.

    `fails` is called at most `budget` times. It may get faults for pauses that the program no longer has.
    `simpler_faults` gives simpler variants of a fault, the simplest first.
    """
    search = _Search(program, list(faults), fails, budget)
    search.leave_out()
    search.simplify()
    search.leave_out()
    if search.budget > 0 and importlib.util.find_spec("hypothesis") is not None:
        from chaos.programs.strategies import minimize

        return minimize(search.program, search.faults, search.holds, simpler_faults)
    return search.program, search.faults


def _chunks(count: int) -> Iterator[int]:
    """Yields half of `count`, a quarter, and so on down to 1."""
    while count > 1:
        count = (count + 1) // 2
        yield count


class _Search[F]:
    def __init__(
        self, program: Program, faults: list[F], fails: Callable[[Program, Sequence[F]], bool], budget: int
    ) -> None:
        self.program = program
        self.faults = faults
        self._fails = fails
        self.budget = budget
        self._known: dict[Program, list[tuple[list[F], bool]]] = {program: [(faults, True)]}  # F may be unhashable

    def holds(self, program: Program, faults: list[F]) -> bool:
        """Whether a candidate fails. Once the budget is spent, none does that has not been run."""
        known = self._known.setdefault(program, [])
        for others, failed in known:
            if others == faults:
                return failed
        if self.budget <= 0:
            return False
        self.budget -= 1
        known.append((faults, self._fails(program, faults)))
        return known[-1][1]

    def _try(self, program: Program, faults: list[F]) -> bool:
        if (program, faults) == (self.program, self.faults) or not self.holds(program, faults):
            return False
        self.program = program
        self.faults = faults
        return True

    def leave_out(self) -> None:
        self._leave_out_faults()
        for size in _chunks(len(self.program.steps)):
            ids = [step.id for step in self.program.steps]
            for end in range(len(ids), 0, -size):  # from the end, where nothing depends on what is removed
                self._try(self.program.without(ids[max(0, end - size) : end]), self.faults)
        self._leave_out_faults()

    def _leave_out_faults(self) -> None:
        for size in _chunks(2 * len(self.faults)):
            for end in range(len(self.faults), 0, -size):
                self._try(self.program, self.faults[: max(0, end - size)] + self.faults[end:])

    def simplify(self) -> None:
        for step_id in [step.id for step in self.program.steps]:
            tried = 0  # variants before this one have been refused, and their like would be again
            while step := next((each for each in self.program.steps if each.id == step_id), None):
                variants = simpler_steps(self.program, step)
                if tried >= len(variants):
                    break
                if not self._try(self.program.replacing(variants[tried]), self.faults):
                    tried += 1
