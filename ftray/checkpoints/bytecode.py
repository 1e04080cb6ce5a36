"""Summarizes a code object: what it does, and which globals and modules it names.

Role: pure. The summary leaves out file names, line numbers and docstrings, so comments and moved code do not change it.

Rejected: hashing `co_code` and `co_consts` (a docstring shifts the constants' indexes, and line breaks add NOPs); the
source text (functions from a notebook or `exec` have none).
"""

from __future__ import annotations

import dis
import weakref
from bisect import bisect_left
from hashlib import blake2b
from types import CodeType
from typing import Any, NamedTuple

_FILLERS = frozenset(("NOP", "EXTENDED_ARG", "CACHE"))
_GLOBAL_READS = frozenset(("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"))
_ATTRIBUTE_READS = frozenset(("LOAD_ATTR", "LOAD_METHOD"))
_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))
_CONSTANTS = frozenset(dis.hasconst)
_NAMED = frozenset((*dis.hasname, *dis.haslocal, *dis.hasfree))


class Import(NamedTuple):
    """`from module import names`; `level` counts the leading dots."""

    module: str
    level: int
    names: tuple[str, ...]


class Summary(NamedTuple):
    """Covers the nested functions, classes and comprehensions too."""

    digest: bytes
    reads: tuple[tuple[str, ...], ...]
    """Each global that is read, followed by the attributes that are read from it: `("config", "LIMIT")`."""
    imports: tuple[Import, ...]
    strings: frozenset[str]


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
    reads: set[tuple[str, ...]] = set()
    imports: set[Import] = set()
    strings: set[str] = set()
    for index, step in enumerate(steps):
        operand: Any = step.arg
        if step.opcode in _JUMPS:
            operand = bisect_left(offsets, step.argval)
        elif step.opcode in _CONSTANTS:
            constant = code.co_consts[step.arg]
            if type(constant) is CodeType:
                inner = summarize(constant)
                reads.update(inner.reads)
                imports.update(inner.imports)
                strings.update(inner.strings)
                operand = inner.digest
            elif steps[index + 1 : index + 2] and steps[index + 1].argval == "__firstlineno__":
                operand = None
            else:
                operand = _text(constant, strings)
        elif step.opcode in _NAMED:
            operand = step.argval
        parts.append((step.opname, operand))
        if step.opname in _GLOBAL_READS:
            end = index + 1
            while steps[end].opname in _ATTRIBUTE_READS:
                end += 1
            reads.add(tuple(each.argval for each in steps[index:end]))
        elif step.opname == "IMPORT_NAME":
            imports.add(Import(step.argval, steps[index - 2].argval, steps[index - 1].argval or ()))
    for entry in bytecode.exception_entries:
        parts.append([bisect_left(offsets, offset) for offset in (entry.start, entry.end, entry.target)])
    digest = blake2b(ascii(parts).encode(), digest_size=16).digest()
    return Summary(digest, tuple(sorted(reads)), tuple(sorted(imports)), frozenset(strings))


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
