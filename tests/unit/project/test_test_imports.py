"""Test modules do not import each other: what they share is in `tests/support`.

An imported test module is compiled and run although its tests are deselected, and it can't be changed or moved alone.
"""

from __future__ import annotations

import re

import pytest
from support.processes import ROOT

IMPORT_OF_TESTS = re.compile(
    r"^(?:from [\w.]+ )?import (?:[\w.]*\.)?test_\w+|^from (?:[\w.]*\.)?test_\w+ ", re.MULTILINE
)
RUNS_OTHER_TESTS = "tests/simulated/sim/test_replanted_bugs.py"
"""This module checks that regression tests fail when their bugs are planted again."""


def test_no_module_imports_a_test_module():
    paths = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("property_tests/*.py")]
    found = [str(path.relative_to(ROOT)) for path in paths if IMPORT_OF_TESTS.search(path.read_text("utf-8"))]
    assert sorted(found) == [RUNS_OTHER_TESTS]


@pytest.mark.parametrize(
    "line", ["from unit.gcs.test_state import A", "from unit.gcs import test_state", "import test_state as state"]
)
def test_each_form_of_import_is_found(line):
    assert IMPORT_OF_TESTS.search(f"import os\n{line}\n")
