"""Classes, exceptions and functions of the program itself come back from workers as what they are in the program."""

from __future__ import annotations

import pytest
from support.processes import ROOT, run_driver


@pytest.mark.slow
def test_own_things_go_everywhere_and_come_back() -> None:
    path = str(ROOT / "tests" / "support" / "programs" / "own_things.py")
    ways = "task, actor pool, apply, apply_async, map, starmap, imap, imap_unordered, executor, joblib, dask"
    with run_driver(f"import runpy; runpy.run_path({path!r}, run_name='__main__')", timeout_s=50) as driver:
        assert driver.out.splitlines() == ways.split(", ")
