"""The plugin that leaves modules unimported if `-m` selects none of their tests."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.plugins.module_selection import evaluate, known_markers, parse
from support.processes import ROOT

MODULE = "pytestmark = [pytest.mark.large]\n\n@pytest.mark.rare\ndef test_it(): pass\n"


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("", None),
        ("large", True),
        ("rare", None),
        ("other", False),
        ("not rare", None),
        ("not rare and not large", False),
        ("large and not other", True),
        ("large and rare", None),
        ("other or rare", None),
        ("(large or rare) and other", False),
        ("other(name='x')", None),
    ],
)
def test_an_expression_is_decided_only_by_markers_that_all_tests_have_or_lack(expression, value):
    assert evaluate(parse(expression), known_markers(MODULE, {"large", "rare", "other"})) is value


def test_unselected_modules_are_not_imported_and_a_hidden_marker_is_an_error(tmp_path):
    (tmp_path / "test_large.py").write_text(f"raise SystemExit('imported')\n{MODULE}")
    (tmp_path / "test_hidden.py").write_text("import pytest\n@getattr(pytest.mark, 'large')\ndef test_it(): pass")
    command = [sys.executable, "-m", "pytest", "-p", "support.plugins.module_selection", "-m", "not large"]
    environ = {**os.environ, "PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert "test_hidden.py::test_it: the text of its module does not show" in done.stderr, done.stdout
