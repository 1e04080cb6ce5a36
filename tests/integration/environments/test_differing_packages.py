"""A driver and workers with different versions of a package: every way of passing a value names both."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.processes import run_driver

PROGRAM = """
import os, sys
import ftray
sys.path.append(os.environ["ROOT"] + "/2.0")
from gears import New
ftray.init(num_cpus=1, runtime_env={"working_dir": os.environ["ROOT"] + "/1.0"})

@ftray.remote
def old(size, fail=False):
    from gears import Old
    if fail:
        raise Old()
    return Old(bytes(size))

@ftray.remote
class Plain:
    def __init__(self, value=None): pass
    def take(self, value=None): pass

@ftray.remote
class Capturing:
    def take(self): return New

def check(expected, *refs):
    for number, ref in enumerate(refs):
        try:
            found = ftray.get(ref, timeout=15)
        except ftray.exceptions.FtrayError as error:
            found = error
        assert expected in str(found), (number, found)

take = ftray.remote(lambda value: None).remote
check(
    "gears (writer: 2.0, reader: 1.0)",
    take(New()), take(ftray.put(New())), take(New(bytes(1 << 20))), ftray.remote(lambda: New).remote(),
    Plain.remote().take.remote(New()), Plain.remote(New()).take.remote(), Capturing.remote().take.remote(),
)
nested = ftray.remote(lambda: ftray.get(old.remote(0, True))).remote()
check("gears (writer: 1.0, reader: 2.0)", old.remote(0), old.remote(1 << 20), old.remote(0, True), nested)
"""


@pytest.mark.slow
def test_errors_name_both_versions_in_both_directions(tmp_path: Path) -> None:
    for version, name in (("1.0", "Old"), ("2.0", "New")):
        (tmp_path / version).mkdir()
        (tmp_path / version / "gears.py").write_text(f"__version__ = {version!r}\nclass {name}(Exception): pass\n")
    run_driver(PROGRAM, env={"ROOT": str(tmp_path)}).close()
