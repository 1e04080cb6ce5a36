"""The example project's command and tests work, and the example notebook prints the outputs that it has saved."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest
from support.processes import ROOT, Driver

pytestmark = [pytest.mark.slow, pytest.mark.cold_starts]

EXAMPLES = ROOT / "docs" / "examples"
PROJECT = EXAMPLES / "project"


def output_of(code: str) -> str:
    with Driver(code, env={"PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}:{PROJECT / 'src'}"}, flags=()) as driver:
        assert driver.finish(50) == 0, driver.dump()
        driver.check_clean()
        return driver.out


def test_the_projects_command_counts_words(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("The sea, the sky")
    entry = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["scripts"]["wordstats"]
    code = f"import pkgutil, sys; sys.argv[1:] = [{str(tmp_path / 'text')!r}] * 2; pkgutil.resolve_name({entry!r})()"
    assert output_of(code) == "4 the\n2 sea\n2 sky\n"


def test_the_projects_own_tests_pass() -> None:
    assert "1 passed" in output_of(f"import pytest; pytest.main([{str(PROJECT)!r}, '-p', 'no:cacheprovider'])")


def test_the_notebook_prints_its_saved_outputs() -> None:
    cells = [x for x in json.loads((EXAMPLES / "notebook.ipynb").read_text())["cells"] if x["cell_type"] == "code"]
    saved = "".join(line for cell in cells for output in cell["outputs"] for line in output["text"])
    assert output_of("\n".join("".join(cell["source"]) for cell in cells)) == saved
