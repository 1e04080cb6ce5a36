"""Ray's libraries run on ftray, from each tested version of Ray. The programs in ray_libraries/ check their results."""

from __future__ import annotations

import importlib.metadata
import re
import sys
from pathlib import Path

import pytest
from external.libraries.harness import run_to_end

from ftray.compat.raylibs.versions import SUPPORTED, TESTED_VERSIONS

PROGRAMS = Path(__file__).parent / "ray_libraries"
UNTESTED_VERSION = "2.60.1"


def with_ray(version: str) -> dict[str, str]:
    """The environment that selects one of the versions which `make install-libraries` has installed."""
    if version == importlib.metadata.version("ray"):
        return {}
    folder = Path(sys.prefix, "rays", version)
    assert folder.is_dir(), f"Ray {version} is not installed: run `make install-libraries`"
    return {"PYTHONPATH": str(folder)}


@pytest.mark.parametrize("faults", [False, True], ids=["undisturbed", "faults"])
@pytest.mark.parametrize("library", ["tune", "train", "data", "serve", "rllib", "collective"])
@pytest.mark.parametrize("version", TESTED_VERSIONS)
def test_cases(version: str, library: str, faults: bool, tmp_path: Path) -> None:
    program = PROGRAMS / f"{library}_cases.py"
    names = re.findall(r"^def case_(\w+)", program.read_text(), re.MULTILINE)
    cases = [name for name in names if name.startswith("killed_") == faults]
    assert cases
    run_to_end([str(program), *cases], tmp_path, with_ray(version))


@pytest.mark.parametrize("version", TESTED_VERSIONS)
def test_all_helpers_load_and_no_used_name_is_missing(version: str, tmp_path: Path) -> None:
    program = f"""
import importlib, ray
from ftray.compat.raylibs import finder, installed, used_names

assert ray.__version__ == {version!r} and ray.__commit__
for name in finder.HELPERS:
    importlib.import_module(name)
for library in {list(SUPPORTED)}:
    importlib.import_module("ray." + library)
    missing = used_names.missing_names(installed.installed_ray().folder, library)
    assert not missing, (library, missing)
"""
    run_to_end(["-c", program], tmp_path, with_ray(version))


def test_an_untested_version_runs_with_a_warning(tmp_path: Path) -> None:
    output = run_to_end([str(PROGRAMS / "serve_cases.py"), "handles"], tmp_path, with_ray(UNTESTED_VERSION))
    assert output.count(f"Ray {UNTESTED_VERSION} is not tested") == 1
