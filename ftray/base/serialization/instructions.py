"""Reads a function's bytecode for the globals that it uses, the names that it changes, and the modules that it imports.

Role: pure. The answers are cached for each code object. `dis` is imported only when it is needed.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator
from itertools import pairwise
from opcode import opmap
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dis import Instruction

Use = tuple[str, tuple[bool, Any] | None]
"""A global that some code reads. It comes with (True, key) if only that constant item is used, with (False, name) if
only that attribute is, and else with None."""

_IMPORT_NAME = opmap["IMPORT_NAME"]
_STORES = "STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR", "STORE_SUBSCR"
_NAMING = "STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR", "LOAD_GLOBAL", "LOAD_DEREF", "LOAD_ATTR"
_ADDERS = "add", "append", "appendleft", "extend", "insert", "setdefault", "update"


def codes_of(code: CodeType) -> Iterator[CodeType]:
    """The code, and all that is nested in it."""
    yield code
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from codes_of(constant)


def uses_of_globals(function: FunctionType) -> list[Use]:
    return [use for code in codes_of(function.__code__) for use in _uses(code)]


@functools.lru_cache(maxsize=1024)
def _uses(code: CodeType) -> tuple[Use, ...]:
    return _uses_in(_steps(code))


def _steps(code: CodeType) -> list[Instruction]:
    import dis

    return [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]


def _uses_in(steps: list[Instruction]) -> tuple[Use, ...]:
    uses: dict[Use, None] = {}
    padded = steps + 2 * steps[-1:]
    for load, second, third in zip(steps, padded[1:], padded[2:]):
        if load.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            is_constant = second.opname in ("LOAD_CONST", "LOAD_SMALL_INT") and type(second.argval) in (str, int)
            if is_constant and (third.opname == "STORE_SUBSCR" or third.argrepr == "[]"):
                uses[load.argval, (True, second.argval)] = None
            else:
                uses[load.argval, (False, second.argval) if second.opname == "LOAD_ATTR" else None] = None
    return tuple(uses)


def names_changed_by(function: FunctionType) -> list[str]:
    """The globals, closure variables and attributes that the function assigns, or whose values it adds to."""
    return [name for code in codes_of(function.__code__) for name, _ in _changes(code)]


@functools.lru_cache(maxsize=1024)
def _changes(code: CodeType) -> tuple[tuple[str, int], ...]:
    """Each changed name, with the offset of its instruction."""
    steps = _steps(code)
    starts = [each.positions and each.positions[::2] for each in steps]  # `a.b[c]` starts where `a` and `a.b` do.
    targets = {start for each, start in zip(steps, starts) if each.opname in _STORES or each.argval in _ADDERS}
    return tuple((x.argval, x.offset) for x, start in zip(steps, starts) if start in targets and x.opname in _NAMING)


@functools.lru_cache(maxsize=1024)
def reads_to_fill(code: CodeType, name: str) -> tuple[tuple[Use, ...], frozenset[str]] | None:
    """What code reads to give a name its value: the globals, and the closure variables and attributes. It is None if
    the code calls a local variable, which may read anything."""
    changes = [(each, offset) for each in codes_of(code) for changed, offset in _changes(each) if changed == name]
    steps = [step for each, offset in changes for step in _filling_steps(_steps(each), offset)]
    inner = [each for step in steps if type(step.argval) is CodeType for each in codes_of(step.argval)]
    steps += [step for each in inner for step in _steps(each)]
    if any("LOAD_FAST" in step.opname and after.opname == "PUSH_NULL" for step, after in pairwise(steps)):
        return None
    others = frozenset(each.argval for each in steps if each.opname in ("LOAD_DEREF", "LOAD_ATTR"))
    return _uses_in(steps), others


def _filling_steps(steps: list[Instruction], offset: int) -> list[Instruction]:
    """The outermost `if` block around an instruction, after the statements that assign its local variables. Without
    such a block, all steps if the change may be skipped, and else none."""
    guard = next((x for x in steps if "_IF_" in x.opname and x.offset < offset <= x.argval), None)
    if guard is None:
        may_skip = any(x.argval == "setdefault" or (x.opname.startswith("RETURN") and x.offset < offset) for x in steps)
        return steps if may_skip else []
    taken = [each for each in steps if guard.offset < each.offset < guard.argval]
    needed = {name for each in taken for name in _locals_of(each)}
    first_line = sys.maxsize
    for step in reversed(steps[: steps.index(guard)]):
        line = (step.positions and step.positions.lineno) or 0
        if step.opname.startswith("STORE_FAST") and _locals_of(step)[0] in needed:
            first_line = line
        if line >= first_line:
            taken.insert(0, step)
            needed.update(_locals_of(step))
        else:
            first_line = sys.maxsize
    return taken


def _locals_of(step: Instruction) -> tuple[str, ...]:
    """One instruction may name two."""
    if "_FAST" not in step.opname:
        return ()
    return step.argval if type(step.argval) is tuple else (step.argval,)


def modules_imported_by(function: FunctionType) -> list[str]:
    """The modules in the function's own `import` statements."""
    importing = [code for code in codes_of(function.__code__) if _IMPORT_NAME in code.co_code[::2]]
    return [name for code in importing for name in _imports(code)]


@functools.lru_cache(maxsize=1024)
def _imports(code: CodeType) -> tuple[str, ...]:
    return tuple(each.argval for each in _steps(code) if each.opcode == _IMPORT_NAME)
