"""hypothesis strategies for programs. Only this module of the package needs hypothesis.

Role: shell around hypothesis.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import hypothesis
from hypothesis import strategies as st

from chaos.programs.drawing import draw_program
from chaos.programs.simplifying import simpler_steps
from chaos.programs.steps import Program, Shape

UNCHANGED = 1 << 30
"""Nearly all draws up to this number leave a step or fault as it is. Shrinking them towards 0 simplifies it."""


def _variant[F](draw: st.DrawFn, original: F, simpler: Sequence[F]) -> F | None:
    """Draws None, which stands for removal, one of `simpler`, or the original."""
    choice = draw(st.integers(0, UNCHANGED))
    if choice > len(simpler):
        return original
    return simpler[choice - 1] if choice else None


@st.composite
def _reduced(draw: st.DrawFn, program: Program) -> Program:
    """The program with some steps removed or simplified. It draws once for each step, so that nothing shifts."""
    removed = []
    for step in program.steps:
        variant = _variant(draw, step, simpler_steps(program, step))
        if variant is None:
            removed.append(step.id)
        elif variant != step:
            program = program.replacing(variant)
    return program.without(removed)


@st.composite
def programs(draw: st.DrawFn, shape: Shape) -> Program:
    """Random programs for a shape, which shrink by losing steps and options."""
    return draw(_reduced(draw_program(random.Random(draw(st.integers(0, 1 << 32))), shape)))


def minimize[F](
    program: Program,
    faults: list[F],
    fails: Callable[[Program, list[F]], bool],
    simpler_faults: Callable[[F], Sequence[F]],
) -> tuple[Program, list[F]]:
    """Lets hypothesis shrink a failing program and its faults together."""

    @st.composite
    def cases(draw: st.DrawFn) -> tuple[Program, list[F]]:
        variants = [_variant(draw, fault, simpler_faults(fault)) for fault in faults]
        return draw(_reduced(program)), [fault for fault in variants if fault is not None]

    settings = hypothesis.settings(
        max_examples=200, deadline=None, database=None, phases=(hypothesis.Phase.generate, hypothesis.Phase.shrink)
    )
    try:
        return hypothesis.find(cases(), lambda case: fails(*case), settings=settings, random=random.Random(0))
    except hypothesis.errors.NoSuchExample:
        return program, faults
