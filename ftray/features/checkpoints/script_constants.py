"""Finds the globals of a script whose values only an edit can change.

Role: pure. Any other global may come from a variable or a file, so the same code may use its earlier values again.
"""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Iterator

_IMMUTABLE = ast.Constant, ast.Tuple, ast.UnaryOp, ast.BinOp, ast.unaryop, ast.operator, ast.Load


def constants_in(script: ast.Module) -> dict[str, str]:
    """Describes the value of each name that the script binds only once, at its top level, to an immutable literal."""
    bindings = Counter(_bound_names(script))
    constants = {}
    for statement in script.body:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                if bindings[name] == 1 and all(isinstance(node, _IMMUTABLE) for node in ast.walk(value)):
                    constants[name] = ast.dump(value)
    return {} if "*" in bindings else constants


def _bound_names(script: ast.Module) -> Iterator[str]:
    for node in ast.walk(script):
        match node:
            case ast.Name(name, ast.Store()) | ast.arg(name):
                yield name
            case ast.alias():
                yield node.asname or node.name
