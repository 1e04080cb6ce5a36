"""Both tools find the bug of each program in docs/examples/faults, and raise no alarm for its fix."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.processes import ROOT

from ftray.chaos.record import Run, decode

FOLDER = ROOT / "docs" / "examples" / "faults"
CULPRITS = {
    "sales": "Totals", "billing": "charge", "stock": "ship", "export": "export", "inbox": "process",
    "backlog": "count_words", "licence": "solve", "scoring": "Model", "split": "shuffle",
}  # fmt: skip
TOOLS = {
    "sim": ("sim", "run", "--seeds", "0..39", "--fail-fast"),
    "chaos": ("chaos", "run", "--seed", os.environ.get("FTRAY_TEST_SEED", "1")),
}
SHORTER = {"sim": ("--seeds", "0..9"), "chaos": ("--duration", "8")}
"""For the fixes. A search ends at the first failure, so only these would take their whole time."""
LONGER = {("chaos", "licence"): ("--duration", "90")}
"""Most kills hit a task that only waits for the lock, so the default of about eight faults can miss its holder."""
ONE_AT_A_TIME = {"sim": ("--jobs", "1"), "chaos": ()}
"""For the bugs. Further jobs would run seeds beyond the first failure, whose results are discarded."""
LATER_SEEDS = {
    ("sim", "licence"): ("--seeds", "6..39"),
    ("sim", "split"): ("--seeds", "16..39"),
}
"""No earlier seed shows the bug, so searching those would only take time."""
BUGS_IN_CI = {"sim": ["sales", "billing", "inbox", "split"], "chaos": ["export"]}
FIXES_IN_CI = {"sim": ["sales", "billing"], "chaos": []}
"""The others are `long`: the tools share their verdicts, which test_chaos_programs.py checks on real processes."""


def cases(in_ci) -> list:
    return [
        pytest.param(tool, name, marks=[] if name in in_ci[tool] else pytest.mark.long)
        for tool in TOOLS
        for name in CULPRITS
    ]


def test_each_program_has_a_fix_and_a_row() -> None:
    names = {f"{name}{suffix}.py" for name in CULPRITS for suffix in ("", "_fixed")}
    assert {path.name for path in FOLDER.glob("*.py")} == names
    table = (FOLDER / "README.md").read_text()
    assert all(f"({name})" in table for name in names)


def verdict(tool: str, name: str, folder, *options: str) -> Run:
    program = str(FOLDER / f"{name}.py")
    command = [sys.executable, "-m", "ftray.cli", *TOOLS[tool], *options, "--report", "run.html", program]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, env=environment)
    print(done.stdout, done.stderr)
    run = decode((folder / "run.json").read_bytes())
    assert done.returncode == run.exit_code
    return run


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("tool", "name"), cases(BUGS_IN_CI))
def test_the_bug_is_found(tool, name, tmp_path) -> None:
    options = (*ONE_AT_A_TIME[tool], *LONGER.get((tool, name), ()), *LATER_SEEDS.get((tool, name), ()))
    run = verdict(tool, name, tmp_path, *options)
    assert run.exit_code == 1 and run.diagnosis.check == "results"
    assert CULPRITS[name] in run.diagnosis.culprit


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("tool", "name"), cases(FIXES_IN_CI))
def test_the_fix_holds(tool, name, tmp_path) -> None:
    run = verdict(tool, f"{name}_fixed", tmp_path, *SHORTER[tool])
    (results,) = (check for check in run.checks if check.name == "results")
    assert (run.exit_code, results.verdict) == (0, "held")
