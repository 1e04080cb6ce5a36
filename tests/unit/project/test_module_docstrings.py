"""Each module opens with a docstring that says what it is for."""

from __future__ import annotations

import ast
import functools
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TREES = ("ftray", "chaos", "fuzz", "tests", "property_tests", ".ci")
OPENS_WITH_TEXT = re.compile(r'"""[^\s"\\]')


def lacks_docstring(source: str) -> bool:
    """Whether a module has code and yet does not begin with a docstring."""
    if OPENS_WITH_TEXT.match(source):  # Parsing every module would take seconds.
        return False
    tree = ast.parse(source)
    return bool(tree.body) and not (ast.get_docstring(tree) or "").strip()


@functools.cache
def modules() -> dict[str, str]:
    """Source of each module of the project, by its path."""
    paths = (path for tree in TREES for path in (ROOT / tree).rglob("*.py"))
    return {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in sorted(paths)}


def test_each_module_opens_with_a_docstring() -> None:
    found = [name for name, source in modules().items() if lacks_docstring(source)]
    assert not found, f"no docstring that says what the module is for and by what rules: {found}"


def test_a_missing_or_empty_docstring_is_detected() -> None:
    assert "tests/unit/project/test_module_docstrings.py" in modules()
    assert lacks_docstring("import ast\n")
    assert lacks_docstring('"""   """\nimport ast\n')
    assert not lacks_docstring("# only a comment\n")
    assert not lacks_docstring('"""Role."""\nimport ast\n')
