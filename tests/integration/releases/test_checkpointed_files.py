"""The results that 0.3.0 has stored are reused while their files are the same, although it recorded them otherwise."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from support.processes import ROOT

pytestmark = [pytest.mark.needs("history"), pytest.mark.slow, pytest.mark.timeout(120)]

RELEASE = "bb2c3bf"
JOB = """
import contextlib, glob, json, pathlib, sqlite3, time
import ftray

@ftray.remote(checkpoint=True)
def plain(name):
    return int(pathlib.Path(f"{name}/plain.txt").read_text()), time.time_ns()

@ftray.remote(checkpoint=True)
def globbed(name):
    return len(glob.glob(f"{name}/parts/*.csv")), time.time_ns()

@ftray.remote(checkpoint=True)
def dataset(name):
    import pyarrow.parquet
    return pyarrow.parquet.read_table(f"{name}/dataset").num_rows, time.time_ns()

@ftray.remote(checkpoint=True)
def database(name):
    with contextlib.closing(sqlite3.connect(f"{name}/data.db")) as connection:
        return connection.execute("select count(*) from t").fetchone()[0], time.time_ns()

@ftray.remote(checkpoint=True)
def output(name):
    pathlib.Path(path := f"{name}/output.txt").write_text("written")
    return path, time.time_ns()

ftray.init(num_cpus=1, checkpoint_dir="../checkpoints")
functions = {"plain": plain, "globbed": globbed, "dataset": dataset, "database": database, "output": output}
refs = {f"{name} {way}": each.remote(name) for name in ("kept", "edited") for way, each in functions.items()}
print(json.dumps([ftray.__path__[0], {name: ftray.get(ref) for name, ref in refs.items()}]))
"""
WAYS = ("plain", "globbed", "dataset", "database", "output")


def add_inputs(folder: Path, number: int) -> None:
    """Afterwards each task that reads them gives this number."""
    parquet = pytest.importorskip("pyarrow.parquet")
    for name in ("parts", "dataset"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    (folder / "plain.txt").write_text(str(number))
    (folder / f"parts/{number}.csv").touch()
    parquet.write_table(sys.modules["pyarrow"].table({"n": [number]}), folder / f"dataset/{number}.parquet")
    with closing(sqlite3.connect(folder / "data.db")) as database:
        database.executescript("create table if not exists t (n); insert into t values (1)")


def test_the_results_of_a_release_are_reused_until_their_files_are_edited(release_at, tmp_path: Path) -> None:
    project = tmp_path / "project"
    stamps: set[int] = set()

    def run(release: Path) -> dict[str, object]:
        """The results that are new."""
        environ = {**os.environ, "PYTHONPATH": str(release), "PYTHONDONTWRITEBYTECODE": ""}
        ended = subprocess.run([sys.executable, "job.py"], cwd=project, env=environ, capture_output=True, text=True)
        assert ended.returncode == 0, ended.stderr
        print(ended.stderr)
        package, results = json.loads(ended.stdout)
        assert package == str(release / "ftray")
        new = {name: value for name, (value, stamp) in results.items() if stamp not in stamps}
        stamps.update(stamp for _, stamp in results.values())
        return new

    for name in ("kept", "edited"):
        add_inputs(project / name, 1)
    (project / "job.py").write_text(JOB)
    assert len(run(release_at(RELEASE))) == 2 * len(WAYS)
    assert run(ROOT) == {}

    add_inputs(project / "edited", 2)
    (project / "edited/output.txt").unlink()
    (project / "kept/parts/unmatched.txt").touch()
    assert run(ROOT) == {f"edited {way}": 2 for way in WAYS} | {"edited output": "edited/output.txt"}
    assert (project / "edited/output.txt").read_text() == "written"
