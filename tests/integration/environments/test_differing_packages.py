"""A driver and workers with different versions of a package: errors and one warning name both."""

from __future__ import annotations

import os
import sys
import zipfile
from pathlib import Path

import pytest
from support.package_index import build_wheel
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


WARNED = """
import logging, os, sys
import ftray
from ftray.util.multiprocessing import Pool
from support.processes import wait_until
sys.path.append(os.environ["ROOT"] + "/driver")
import early, pooled, same
warns = int(os.environ["FTRAY_WARN_OF_PACKAGE_VERSIONS"])
said = []
logging.getLogger("ftray").addFilter(lambda record: said.append(record.getMessage()))
ftray.init(num_cpus=1, runtime_env={"working_dir": os.environ["ROOT"] + "/node"})

def helper():
    import late
    return late.VERSION

@ftray.remote(max_calls=1)
def versions():
    return early.VERSION, helper(), same.VERSION

assert ftray.get([versions.remote() for _ in range(3)]) == [("1.0",) * 3] * 3
with Pool(1) as pool:
    assert pool.apply(lambda: pooled.VERSION) == "1.0"
    wait_until(lambda: not warns or "pooled 2.0" in str(said), 20)
expected = [
    "versions was defined with late 2.0, early 2.0, but runs with late 1.0, early 1.0",
    "<lambda> was defined with pooled 2.0, but runs with pooled 1.0",
]
assert [text.partition(" on node")[0] for text in said] == expected * warns, said
"""


@pytest.mark.slow
@pytest.mark.parametrize("warns", ["1", pytest.param("0", marks=pytest.mark.long)])
def test_another_version_is_named_once(tmp_path: Path, warns: str) -> None:
    for place, version in (("driver", "2.0"), ("node", "1.0")):
        for name in ("early", "late", "pooled", "unused", "same"):
            with zipfile.ZipFile(build_wheel(tmp_path, name, "1.0" if name == "same" else version)) as wheel:
                wheel.extractall(tmp_path / place)
    environ = {"ROOT": str(tmp_path), "FTRAY_WARN_OF_PACKAGE_VERSIONS": warns, "PYTHONPATH": os.pathsep.join(sys.path)}
    run_driver(WARNED, env=environ).close()
