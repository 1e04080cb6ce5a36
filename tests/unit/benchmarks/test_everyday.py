"""Each system's everyday script uses that system and no other."""

from __future__ import annotations

import ast
from difflib import ndiff

import pytest

from benchmarks.everyday.rows import ROWS
from benchmarks.everyday.run import script_for
from benchmarks.rows import Row

TOOLS = {"ftray", "multiprocessing", "concurrent.futures", "joblib", "mpire"}


def tools_of(source: str) -> set[str]:
    """The tools that a script imports at its top, or in the function that its main guard calls."""
    *body, guard = ast.parse(source).body
    called = {node.id for node in ast.walk(guard) if isinstance(node, ast.Name)}
    inside = [node for each in body if isinstance(each, ast.FunctionDef) and each.name in called for node in each.body]
    modules = [node.module or "" for node in (*body, *inside) if isinstance(node, ast.ImportFrom)]
    return {tool for tool in TOOLS for module in modules if module.startswith(tool)}


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_each_script_imports_its_own_system(row: Row) -> None:
    ours, *alternatives = (system.name for system in row.systems)
    assert "ftray" in tools_of(script_for(row.name, ours, 1.0))
    for system in alternatives:
        assert tools_of(script_for(row.name, system, 1.0)) == {system}


@pytest.mark.parametrize("row", [row for row in ROWS if row.group != "queue"], ids=lambda row: row.name)
def test_on_ftray_only_the_import_or_the_backend_differs(row: Row) -> None:
    original, ours = (script_for(row.name, system, 1.0).splitlines() for system in ("original", "ftray"))
    changed = [line[2:] for line in ndiff(original, ours) if line.startswith("+ ")]
    assert all(line.startswith("from ") or "register_ftray" in line or 'config("ftray"' in line for line in changed)
    assert '"loky"' not in "".join(ours)
