"""Summarizes a code object: what it does, and which globals and modules it names.

Role: pure. The summary leaves out file names, line numbers and docstrings, so comments and moved code do not change it.

Rejected: hashing `co_code` and `co_consts` (a docstring shifts the constants' indexes, and line breaks add NOPs); the
source text (functions from a notebook or `exec` have none).
"""

from __future__ import annotations

import dis
import weakref
from bisect import bisect_left
from collections.abc import Iterator
from hashlib import blake2b
from itertools import takewhile
from types import CodeType
from typing import Any, NamedTuple

_FILLERS = frozenset(("NOP", "EXTENDED_ARG", "CACHE"))
_GLOBAL_READS = frozenset(("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"))
_JUMPS = frozenset(dis.hasjump)
_CONSTANTS = frozenset(dis.hasconst)
_VARIABLES = frozenset((*dis.haslocal, *dis.hasfree))
_NAMED = _VARIABLES.union(dis.hasname)


class Import(NamedTuple):
    """`from module import names`; `level` counts the leading dots."""

    module: str
    level: int
    names: tuple[str, ...]


class Use(NamedTuple):
    """A variable, followed by the attributes and constant subscripts that are read from it: `("args", "scale")`,
    `("CONFIG", ("rate",))`. `CONFIG.get("rate")` is `("CONFIG", "get", ("rate",))`."""

    chain: tuple[Any, ...]
    called: bool


class Summary(NamedTuple):
    """Covers the nested functions, classes and comprehensions too."""

    digest: bytes
    reads: tuple[tuple[str, ...], ...]
    """Each global that is read, followed by the attributes that are read from it: `("config", "LIMIT")`."""
    imports: tuple[Import, ...]
    strings: frozenset[str]
    names: frozenset[str]
    """The names of the globals and attributes that the code uses."""
    globals: tuple[Use, ...]
    variables: tuple[Use, ...]
    """The uses of locals and of the closure's variables."""
    imported: tuple[tuple[int, Use], ...]
    """What the code uses of the modules that it imports: the leading dots, and a chain that starts with a module."""


_summaries: weakref.WeakKeyDictionary[CodeType, Summary] = weakref.WeakKeyDictionary()


def summarize(code: CodeType) -> Summary:
    summary = _summaries.get(code)
    if summary is None:
        summary = _summaries[code] = _summarize(code)
    return summary


def _summarize(code: CodeType) -> Summary:
    bytecode: Any = dis.Bytecode(code)
    steps = [step for step in bytecode if step.opname not in _FILLERS]
    offsets = [step.offset for step in steps]
    arguments = code.co_argcount + code.co_kwonlyargcount
    flags = [name for bit, name in dis.COMPILER_FLAG_NAMES.items() if code.co_flags & bit and name in _MEANINGFUL]
    parts: list[Any] = [code.co_argcount, code.co_posonlyargcount, code.co_varnames[:arguments], flags]
    strings: set[str] = set()
    inners: list[Summary] = []
    for index, step in enumerate(steps):
        operand: Any = step.arg
        if step.opcode in _JUMPS:
            operand = bisect_left(offsets, step.argval)
        elif step.opcode in _CONSTANTS:
            operand = _constant(code.co_consts[step.arg], steps[index + 1 : index + 2], inners, strings)
        elif step.opcode in _NAMED:
            operand = step.argval
        parts.append((step.opname, operand))
    for entry in bytecode.exception_entries:
        parts.append([bisect_left(offsets, offset) for offset in (entry.start, entry.end, entry.target)])
    digest = blake2b(ascii(parts).encode(), digest_size=16).digest()
    return _summary(code, steps, digest, strings, inners)


def _constant(constant: Any, following: list[dis.Instruction], inners: list[Summary], strings: set[str]) -> Any:
    """What is hashed for a constant. Adds nested code to `inners`, and text to `strings`."""
    if type(constant) is CodeType:
        inners.append(inner := summarize(constant))
        strings.update(inner.strings)
        return inner.digest
    if following and following[0].argval == "__firstlineno__":
        return None
    return _text(constant, strings)


def _summary(
    code: CodeType, steps: list[dis.Instruction], digest: bytes, strings: set[str], inners: list[Summary]
) -> Summary:
    """Joins what the steps read and import with the same of the nested code."""
    reads = {read for inner in inners for read in inner.reads}
    imports = {each for inner in inners for each in inner.imports}
    for index, step in enumerate(steps):
        if step.opname in _GLOBAL_READS:
            end = index + 1
            while steps[end].opname == "LOAD_ATTR":
                end += 1
            reads.add(tuple(each.argval for each in steps[index:end]))
        elif step.opname == "IMPORT_NAME":
            imports.add(Import(step.argval, steps[index - 2].argval, steps[index - 1].argval or ()))
    of_globals, of_variables = _uses(steps)
    of_globals += [use for inner in inners for use in inner.globals]
    of_variables += [use for inner in inners for use in inner.variables]
    imported = [*_imported(steps, of_variables), *(each for inner in inners for each in inner.imported)]
    return Summary(
        digest,
        tuple(sorted(reads)),
        tuple(sorted(imports)),
        frozenset(strings),
        frozenset(code.co_names).union(*(inner.names for inner in inners)),
        tuple(dict.fromkeys(of_globals)),
        tuple(dict.fromkeys(of_variables)),
        tuple(dict.fromkeys(imported)),
    )


def _uses(steps: list[dis.Instruction]) -> tuple[list[Use], list[Use]]:
    """The uses of globals, and those of other variables."""
    of_globals: list[Use] = []
    of_variables: list[Use] = []
    for index, step in enumerate(steps):
        is_global = step.opname in _GLOBAL_READS
        if not is_global and not ("LOAD" in step.opname and step.opcode in _VARIABLES):
            continue
        *before, name = step.argval if type(step.argval) is tuple else (step.argval,)  # some steps do two things
        if not step.opname.startswith("STORE"):
            of_variables += [Use((each,), False) for each in before]
        chain = [name]
        end = index + 1
        while True:
            if steps[end].opname == "LOAD_ATTR":
                chain.append(steps[end].argval)
                end += 1
            elif steps[end].opname == "LOAD_CONST" and type(steps[end].argval) is str and _subscribes(steps[end + 1]):
                chain.append((steps[end].argval,))
                end += 2
            else:
                break
        called = "NULL" in step.argrepr + steps[end - 1].argrepr or steps[end].opname == "PUSH_NULL"
        if chain[1:][-1:] == ["get"] and _passes_key(steps[end : end + 3]):
            chain.append((steps[end].argval,))
        (of_globals if is_global else of_variables).append(Use(tuple(chain), called))
    return of_globals, of_variables


def _passes_key(steps: list[dis.Instruction]) -> bool:
    """Whether these instructions call something with a string, and at most a constant after it."""
    constants = len(list(takewhile(lambda step: step.opname in ("LOAD_CONST", "LOAD_SMALL_INT"), steps)))
    if not 0 < constants < len(steps) or type(steps[0].argval) is not str:
        return False
    return steps[constants].opname == "CALL" and steps[constants].arg == constants


def _subscribes(step: dis.Instruction) -> bool:
    return step.opname == "BINARY_OP" and step.argrepr == "[]"


def _imported(steps: list[dis.Instruction], variables: list[Use]) -> Iterator[tuple[int, Use]]:
    level = 0
    module = ""
    names = ()
    for index, step in enumerate(steps):
        if step.opname == "IMPORT_NAME":
            level = steps[index - 2].argval
            module = step.argval
            names = steps[index - 1].argval
            yield level, Use((module, "__name__"), False)  # It is loaded, even if nothing is taken from it.
            origin: tuple[str, ...] = (module.partition(".")[0],)
        elif step.opname == "IMPORT_FROM":
            origin = (module, step.argval) if names else (module,)
        else:
            continue
        store = steps[index + 1]
        if store.opname.startswith("STORE") and store.opcode in _VARIABLES:
            name = store.argval[0] if type(store.argval) is tuple else store.argval
            yield from ((level, Use((*origin, *x.chain[1:]), x.called)) for x in variables if x.chain[0] == name)
        elif store.opname.startswith("STORE"):
            yield level, Use(origin, False)


_MEANINGFUL = frozenset(("VARARGS", "VARKEYWORDS", "GENERATOR", "COROUTINE", "ASYNC_GENERATOR"))


def _text(constant: Any, strings: set[str]) -> str:
    """A constant as text that does not depend on the hash seed. Adds its strings to `strings`."""
    if type(constant) is tuple:
        return f"({','.join(_text(item, strings) for item in constant)})"
    if type(constant) is frozenset:
        return f"{{{','.join(sorted(_text(item, strings) for item in constant))}}}"
    if type(constant) is str:
        strings.add(constant)
    return hex(constant) if type(constant) is int else ascii(constant)
