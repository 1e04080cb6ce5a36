"""Each module opens with a docstring that says what it is for, and each docstring of ftray names its subject."""

from __future__ import annotations

import ast
import functools
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TREES = ("ftray", "chaos", "benchmarks", "tests", "property_tests", ".ci")
PRONOUN = re.compile(r"\s*(It|Its|Those|These|They)\b")
OPENS_WITH_TEXT = re.compile(r'"""[^\s"\\]')


def lacks_docstring(source: str) -> bool:
    """Whether a module has code and yet does not begin with a docstring."""
    if OPENS_WITH_TEXT.match(source):  # Parsing every module would take seconds.
        return False
    tree = ast.parse(source)
    return bool(tree.body) and not (ast.get_docstring(tree) or "").strip()


def lines_of_docstrings_without_subject(source: str) -> list[int]:
    """The lines of the docstrings that begin with a pronoun, including those of attributes and constants."""
    if not re.search('"""' + PRONOUN.pattern, source):  # Parsing every module would take seconds.
        return []
    return sorted(
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Expr)
        and isinstance(node.value, ast.Constant)
        and isinstance(node.value.value, str)
        and PRONOUN.match(node.value.value)
    )


@functools.cache
def modules() -> dict[str, str]:
    """Source of each module of the project, by its path."""
    paths = (path for tree in TREES for path in (ROOT / tree).rglob("*.py"))
    return {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in sorted(paths)}


def test_each_module_opens_with_a_docstring() -> None:
    found = [name for name, source in modules().items() if lacks_docstring(source)]
    assert not found, f"no docstring that says what the module is for and by what rules: {found}"


def test_no_docstring_of_ftray_begins_with_a_pronoun() -> None:
    found = [
        f"{name}:{line}"
        for name, source in modules().items()
        if name.startswith("ftray/")
        for line in lines_of_docstrings_without_subject(source)
    ]
    assert not found, f"a first sentence must name its subject, so that it can be read alone: {found}"


def test_pronouns_are_found_in_every_kind_of_docstring() -> None:
    source = '''"""These are helpers."""
class Lease:
    """It is granted by a node."""
    owner: bytes
    """Its owner."""
    def holders(self):
        """
        Those that hold it."""
LIMITS = ()
"""They are soft."""
def items():
    """Iterates over the items. It never blocks."""
    return "It is a value, not a docstring."
'''
    assert lines_of_docstrings_without_subject(source) == [1, 3, 5, 7, 10]


def test_a_missing_or_empty_docstring_is_detected() -> None:
    assert "tests/unit/project/test_module_docstrings.py" in modules()
    assert lacks_docstring("import ast\n")
    assert lacks_docstring('"""   """\nimport ast\n')
    assert not lacks_docstring("# only a comment\n")
    assert not lacks_docstring('"""Role."""\nimport ast\n')
