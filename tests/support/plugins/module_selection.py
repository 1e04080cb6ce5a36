"""A plugin that does not import a test module if its text shows that `-m` selects none of its tests.

pytest imports all modules before it looks at markers, in each of its processes. For a run of a few marked tests that
takes longer than the tests, and `make test` would import the large libraries of the heavy modules.

Rules: a module has a marker only if its text contains `mark.NAME`, and all its tests have those on its `pytestmark`
line. Both are checked for each module that is imported, so no test can drop out of all runs unnoticed.

Rejected: lists of files for each run (they go stale when a test moves); parsing the modules (seconds for each process).
"""

from __future__ import annotations

import ast
import functools
import re
from pathlib import Path

import pytest

MARKER = re.compile(r"\bmark\.(\w+)")
MODULE_MARKERS = re.compile(r"^pytestmark = .*", re.MULTILINE)


def known_markers(text: str, names: set[str]) -> dict[str, bool]:
    """Maps a name to True if all tests of a module have that marker, and to False if none has. Omits the rest."""
    on_all = set(MARKER.findall(" ".join(MODULE_MARKERS.findall(text))))
    on_none = names - set(MARKER.findall(text))
    return dict.fromkeys(names & on_all, True) | dict.fromkeys(on_none, False)


def evaluate(expression: ast.expr, known: dict[str, bool]) -> bool | None:
    """The value of a marker expression for all tests of a module, or None if it may differ between them."""
    match expression:
        case ast.Name(id=name):
            return known.get(name)
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            value = evaluate(operand, known)
            return None if value is None else not value
        case ast.BoolOp(op=operator, values=operands):
            deciding = isinstance(operator, ast.Or)
            values = [evaluate(operand, known) for operand in operands]
            if deciding in values:
                return deciding
            return None if None in values else not deciding
    return None


@functools.cache
def parse(text: str) -> ast.expr:
    try:
        return ast.parse(text, mode="eval").body
    except SyntaxError:  # There is no expression, or pytest reports what is wrong with it.
        return ast.Constant(None)


@functools.cache
def known_for(path: Path, expression: ast.expr) -> dict[str, bool]:
    names = {node.id for node in ast.walk(expression) if isinstance(node, ast.Name)}
    return known_markers(path.read_text(encoding="utf-8"), names) if names else {}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if not collection_path.match("test_*.py"):
        return None
    expression = parse(config.getoption("markexpr"))
    return True if evaluate(expression, known_for(collection_path, expression)) is False else None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    expression = parse(config.getoption("markexpr"))
    for item in items:
        for name, is_expected in known_for(item.path, expression).items():
            if (item.get_closest_marker(name) is not None) != is_expected:
                raise pytest.UsageError(
                    f"{item.nodeid}: the text of its module does not show whether it has the marker {name!r}, so a run "
                    f"could miss it. Write `pytest.mark.{name}` in the module, and no condition in `pytestmark`."
                )
