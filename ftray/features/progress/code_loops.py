"""Finds the loops of a function in its bytecode, since a worker may lack its source.

Role: pure.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterator, Sequence
from functools import lru_cache
from inspect import getargs
from itertools import takewhile
from types import CodeType
from typing import NamedTuple

_STORES = ("STORE_FAST", "STORE_DEREF", "UNPACK_")


class CodeLoop(NamedTuple):
    start: int
    end: int
    """The offsets of the loop's first and last instruction."""
    targets: tuple[str, ...]
    """The variables that a `for` statement assigns; empty for other loops."""
    sources: tuple[str, ...]
    """The variables that a `for` statement reads to make its iterator."""
    saves: bool
    """Whether the loop's own code names `save_progress`."""
    catches: bool

    def has(self, offset: int) -> bool:
        return self.start <= offset <= self.end


class Outline(NamedTuple):
    loops: tuple[CodeLoop, ...]
    """Ordered by their ends, so that an inner loop precedes the one around it."""
    saves: bool
    arguments: tuple[str, ...]
    """The parameters, and the variables of enclosing functions."""
    assigned: frozenset[str]

    def around(self, offset: int) -> list[CodeLoop]:
        """The loops that contain an instruction, from the inside."""
        return [loop for loop in self.loops if loop.has(offset)]

    def begun_by(self, offset: int) -> CodeLoop | None:
        """The loop that a load at this instruction begins: the next one that saves, unless it contains the load.

        A load in a `while` loop begins none, because that loop may be waiting for the loaded value to change. If it
        catches exceptions, it is taken for a loop of retries.
        """
        around = self.around(offset)
        if any(not (loop.targets or loop.catches) for loop in around):
            return None
        limit = around[0].end if around else sys.maxsize
        following = [loop for loop in self.loops if loop.saves and offset < loop.start and loop.end <= limit]
        return min(following, default=None)


@lru_cache(maxsize=256)
def outline_of(code: CodeType) -> Outline:
    steps = list(dis.get_instructions(code))
    saves = [step.offset for step in steps if step.argval == "save_progress"]
    handlers = [step.offset for step in steps if step.opname == "CHECK_EXC_MATCH"]
    loops = []
    for start, end in _spans(steps).items():
        targets = tuple(_targets([step for step in steps if step.offset >= start]))
        found = (any(start <= offset <= end for offset in offsets) for offsets in (saves, handlers))
        loops.append(CodeLoop(start, end, targets, tuple(_sources(steps, start)) if targets else (), *found))
    positional, *starred = getargs(code)
    return Outline(
        tuple(sorted(loops, key=lambda loop: (loop.end, -loop.start))),
        bool(saves),
        (*positional, *filter(None, starred), *code.co_freevars),
        frozenset(name for step in steps for name in _stored(step)),
    )


def _spans(steps: Sequence[dis.Instruction]) -> dict[int, int]:
    """The last instruction of each loop, by its first."""
    spans = {}
    for step in steps:
        if step.opname == "PUSH_EXC_INFO":
            break  # The exception handlers follow, which jump back without being loops.
        if "JUMP_BACKWARD" in step.opname and "NO_INTERRUPT" not in step.opname:
            spans[step.argval] = step.offset
    return spans


def _targets(body: Sequence[dis.Instruction]) -> Iterator[str]:
    first, *rest = (step for step in body if step.opname != "EXTENDED_ARG")
    if first.opname == "FOR_ITER":
        for step in takewhile(lambda step: step.opname.startswith(_STORES), rest):
            yield from _stored(step)
            if step.opname == "STORE_FAST_LOAD_FAST":
                return


def _sources(steps: Sequence[dis.Instruction], start: int) -> Iterator[str]:
    line = next(step.line_number for step in steps if step.offset == start) or 0
    header = reversed([step for step in steps if step.offset < start])
    for step in takewhile(lambda step: (step.line_number or 0) >= line, header):
        if step.opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
            yield from step.argval if isinstance(step.argval, tuple) else (step.argval,)


def _stored(step: dis.Instruction) -> tuple[str, ...]:
    if not step.opname.startswith(("STORE_FAST", "STORE_DEREF")):
        return ()
    names = step.argval if isinstance(step.argval, tuple) else (step.argval,)
    return names[:1] if step.opname == "STORE_FAST_LOAD_FAST" else names
