"""Reads signatures, docstrings and fields, with the same result on each supported Python."""

from __future__ import annotations

import ast
import inspect
import sys
from dataclasses import dataclass
from enum import Enum
from functools import cache
from typing import Any

from released_api import is_ours

LINE_CHARS_MAX = 80


@dataclass(frozen=True)
class Field:
    name: str
    annotation: str
    docstring: str


@cache
def _classes_in(module: str) -> dict[str, ast.ClassDef]:
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}


def fields(cls: type) -> list[Field]:
    """The public attributes that the bodies of the class and of its bases annotate."""
    found = {}
    for base in filter(is_ours, reversed(cls.__mro__)):
        definition = _classes_in(base.__module__).get(base.__name__)
        body = definition.body if definition else []
        for node, following in zip(body, [*body[1:], None]):
            if isinstance(node, ast.AnnAssign) and not (name := node.target.id).startswith("_"):
                has_text = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
                found[name] = Field(name, ast.unparse(node.annotation), following.value.value if has_text else "")
    return list(found.values())


def docstring(value: Any) -> str:
    """For a class, also that of its constructor. Empty if only Python has supplied one."""
    if not inspect.isclass(value):
        return inspect.getdoc(value) or ""
    own = next((base.__doc__ for base in filter(is_ours, value.__mro__) if base.__doc__), "")
    if own.startswith(f"{value.__name__}("):
        return ""
    constructor = vars(value).get("__init__")
    texts = [own, constructor.__doc__ if inspect.isfunction(constructor) else None]
    return "\n\n".join(inspect.cleandoc(text) for text in texts if text)


def parameters(value: Any) -> list[inspect.Parameter]:
    return [each for each in inspect.signature(value).parameters.values() if each.name != "self"]


def signature(name: str, value: Any) -> str:
    """As in a `def`, with one parameter in each line if it is long."""
    parts: list[str] = []
    given = parameters(value)
    for each, following in zip(given, [*given[1:], None]):
        if each.kind is each.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        parts.append(_parameter(each))
        if each.kind is each.POSITIONAL_ONLY and (following is None or following.kind is not each.kind):
            parts.append("/")
    returned = inspect.signature(value).return_annotation
    end = f" -> {returned}" if isinstance(returned, str) and not inspect.isclass(value) else ""
    start = f"async {name}" if inspect.iscoroutinefunction(value) else name
    line = f"{start}({', '.join(parts)}){end}"
    if len(line) <= LINE_CHARS_MAX or not parts:
        return line
    return "\n".join([f"{start}(", *(f"    {part}," for part in parts), f"){end}"])


def _parameter(parameter: inspect.Parameter) -> str:
    text = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}.get(parameter.kind, "") + parameter.name
    if isinstance(parameter.annotation, str):
        text += f": {parameter.annotation}"
    return text if parameter.default is parameter.empty else f"{text} = {literal(parameter.default)}"


def literal(value: Any) -> str:
    """A value as a program writes it, or `...` for a marker of "not given"."""
    if isinstance(value, Enum):
        return value.name
    return "..." if repr(value).startswith("<") else repr(value)
