"""Finds the globals, closure variables and class attributes that a function writes, from its bytecode.

Role: shell. It finds assignments, and calls of the methods that change built-in containers. Writes through a local
variable or in other ways are left to `audit.py`, which compares values.

The instructions of an expression such as `a.b[c].d = e` start at the same place in the source. That groups them
without a model of the stack, which differs between Python versions.
"""

from __future__ import annotations

import dis
from collections.abc import Callable, Container, Iterator
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any

from ftray.base.serialization.instructions import codes_of
from ftray.base.serialization.reached_code import UserCode, Variable, attribute_of, closure_of, global_of

_MUTATORS = frozenset((
    "append", "appendleft", "extend", "extendleft", "insert", "remove", "pop", "popleft", "popitem", "clear", "add",
    "discard", "update", "setdefault", "subtract", "sort", "reverse", "rotate", "move_to_end", "fill",
))  # fmt: skip
_SETS = frozenset(("STORE_ATTR", "DELETE_ATTR"))
_CHANGES = _SETS | {"STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE"}
_REBINDS = frozenset(("STORE_GLOBAL", "DELETE_GLOBAL", "STORE_DEREF", "DELETE_DEREF"))
_INSTANCE = object()

Chain = list[tuple[str, Any]]
"""Operations and their arguments; the first loads a name."""


def _chains(code: CodeType) -> list[Chain]:
    chains: dict[tuple[Any, Any], Chain] = {}
    last: tuple[str, Any] = ("", None)
    for step in dis.get_instructions(code):
        name = step.opname
        place = step.positions
        if place is not None and place.col_offset is not None:
            start = place.lineno, place.col_offset
            if name in _REBINDS or name in ("LOAD_GLOBAL", "LOAD_DEREF"):
                chains.setdefault(start, []).append((name, step.argval))
            elif name == "LOAD_ATTR" or name in _CHANGES:
                # An instruction that loads two locals has the position of the first.
                chains.setdefault(start, [last]).append((name, step.argval))
            elif name.startswith("LOAD_FAST") and isinstance(step.argval, str):
                chains.setdefault(start, [("LOAD_FAST", step.argval)])
            elif name in ("CALL", "CALL_KW") and start in chains:
                chains[start].append(("CALL", last[1]))
        if "LOAD_FAST" in name or name == "LOAD_DEREF":
            last = "LOAD_FAST", step.argval if isinstance(step.argval, str) else step.argval[-1]
        elif name not in ("EXTENDED_ARG", "COPY"):
            last = "", None
    return list(chains.values())


class Writes:
    """Finds the variables that the functions of an actor's class write. `own` has the instance's attributes;
    `is_mutable` selects the values whose changes count."""

    def __init__(self, cls: type, own: Container[str], is_mutable: Callable[[Any], bool]) -> None:
        self._cls = cls
        self._own = own
        self._is_mutable = is_mutable
        self._user = UserCode(cls)

    def of(self, functions: list[FunctionType]) -> Iterator[tuple[FunctionType, Variable]]:
        chains = [(each, chain) for each in functions for code in codes_of(each.__code__) for chain in _chains(code)]
        assigned = {name for _, chain in chains if chain[0][1] == "self" for op, name in chain[1:2] if op in _SETS}
        for function, chain in chains:
            if (variable := self._written(function, chain, assigned)) is not None:
                yield function, variable

    def _written(self, function: FunctionType, chain: Chain, assigned: set[str]) -> Variable | None:
        (operation, name), *rest = chain
        variable = global_of(function.__globals__, name) if "GLOBAL" in operation else None
        if "DEREF" in operation:
            variable = closure_of(function).get(name)
        if operation in _REBINDS or (rest and rest[-1][0] in _REBINDS and rest[-1][1] == name):
            return variable
        is_method = function.__qualname__.split(".")[-2:-1] in ([each.__name__] for each in self._cls.__mro__)
        value: Any
        if name == "type" and rest[:1] == [("CALL", "self")] and is_method:
            variable = None
            value = self._cls
            rest = rest[1:]
        elif variable is not None:
            value = variable.value
        elif name in ("self", "cls") and is_method:
            value = _INSTANCE if name == "self" else self._cls
        else:
            return None
        return self._follow(rest, variable, value, assigned)

    def _follow(self, rest: Chain, variable: Variable | None, value: Any, assigned: set[str]) -> Variable | None:
        """Applies the operations to a variable's value, and returns the variable that they write, if any."""
        if len(rest) > 1 and rest[-1][0] in _SETS and rest[-2][1] == rest[-1][1]:  # as in `a.b += 1`
            del rest[-2]
        for (operation, name), (following, _) in pairwise([*rest, ("", "")]):
            if self._is_decorated_class(variable, value):
                value = self._cls
            if operation == "CALL":
                return None
            if value is _INSTANCE:
                if operation != "LOAD_ATTR" or name in self._own or name in assigned:
                    return None
                variable = attribute_of(self._cls, name)
                value = self._cls if name == "__class__" else variable.value
            elif (inner := self._variable_in(value, name)) is not None:
                if operation in _SETS:
                    return inner
                variable = inner
                value = inner.value
            elif not self._is_mutable(value):
                return None
            elif operation in _CHANGES:
                return variable
            elif name in _MUTATORS and following == "CALL":
                return None if self._user.has_class(type(value)) else variable
        return None

    def _is_decorated_class(self, variable: Variable | None, value: Any) -> bool:
        """In the actor's methods, the name of its class means the result of the `remote` decorator."""
        return type(value).__name__ == "ActorClass" and variable is not None and variable.name == self._cls.__name__

    def _variable_in(self, scope: Any, name: str | None) -> Variable | None:
        if name is None:
            return None
        if type(scope) is ModuleType and self._user.has_module(scope.__name__):
            return global_of(vars(scope), name)
        return attribute_of(scope, name) if issubclass(type(scope), type) and self._user.has_class(scope) else None
