"""After any edits of its files, a resumed job equals a fresh one, and repeats only the calls that the edits concern.

A job of real processes has many independent *cells*. Each is a folder, with a call that finds and reads items in `in`
and writes their sum to `out`, and a later call that reads the sum back. The reference is the same job without
checkpoints, on a copy of the files. A failure names its cells and their edits, so examples are not shrunk.
"""

from __future__ import annotations

import json
import os
import shutil
import sqlite3
import tempfile
from contextlib import closing
from importlib.util import find_spec
from itertools import count
from pathlib import Path

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from support.plugins.hypothesis_profiles import sequences
from support.programs import file_ways
from support.programs.file_ways import FINDERS, NOT_IN_FORKS, PLACES, PUBLISHERS, remove
from support.projects import Project, drivers

from ftray.cluster_utils import Cluster

pytestmark = [pytest.mark.heavy]

FORMATS = {name: each for name, each in file_ways.FORMATS.items() if find_spec(each.library.partition(".")[0])}
IS_THOROUGH = settings.default is settings.get_profile("thorough")
EXAMPLES = 100 if IS_THOROUGH else 1
PRELOADED = [] if IS_THOROUGH else sorted({each.library for each in FORMATS.values()} - {"os", "duckdb", "polars"})
"""This saves a third of the time. In a long search, the imports are watched too."""
ROUNDS = 2
CALLERS = ("task", "subtask", "stored_subtask", "method", "method_of_task")

CALLS = """
@ftray.remote(checkpoint=True)
def task_{kind}(cell): return stamped(file_ways.convert(cell, {offset}))

@ftray.remote
def unmarked_{kind}(cell): return file_ways.convert(cell, {offset})

@ftray.remote(checkpoint=True)
def subtask_{kind}(cell): return stamped(ftray.get(unmarked_{kind}.remote(cell)))

@ftray.remote(checkpoint=True)
def stored_subtask_{kind}(cell): return stamped(ftray.get(task_{kind}.remote(cell))[0])

@ftray.remote(num_cpus=0)
class Converter_{kind}:
    @ftray.method(checkpoint=True)
    def convert(self, cell): return stamped(file_ways.convert(cell, {offset}))

@ftray.remote(checkpoint=True)
def method_of_task_{kind}(actor, cell): return stamped(ftray.get(actor.convert.remote(cell))[0])
"""
MAIN = """
@ftray.remote(checkpoint=True)
def read_back(name, form): return stamped(file_ways.read_back(name, form))

def submit(cell):
    actor = actors[cell["kind"]]
    if cell["caller"] == "method":
        return actor.convert.remote(cell)
    function = globals()[cell["caller"] + "_" + cell["kind"]]
    return function.remote(actor, cell) if cell["caller"] == "method_of_task" else function.remote(cell)

def outcome(ref):
    try:
        return ftray.get(ref)
    except ftray.exceptions.RayTaskError as error:
        while isinstance(error, ftray.exceptions.RayTaskError):
            error = error.cause
        return "raised " + type(error).__name__, 0

start(runtime_env={"preload": PRELOADED} if PRELOADED and os.environ["TEST_CLUSTER"] != "local" else None)
cells = json.loads(sys.argv[1])
actors = {"stable": Converter_stable.remote(), "edited": Converter_edited.remote()}
# One call at a time, since each parent that waits for a subtask would take a worker of its own.
results = {cell["name"]: outcome(submit(cell)) for cell in cells}
refs = {cell["name"] + " back": read_back.remote(cell["name"], cell["target"]) for cell in cells}
results |= {name: outcome(ref) for name, ref in refs.items()}
with open(os.environ["TEST_RESULTS"], "w") as file:
    json.dump(results, file)
"""


def program(offset):
    """The offset is in the code of the cells whose kind is `edited`."""
    calls = CALLS.format(kind="stable", offset=0) + CALLS.format(kind="edited", offset=offset)
    return f"import file_ways\nPRELOADED = {PRELOADED}\n{calls}{MAIN}"


# --- edits ------------------------------------------------------------------------------------------------------------


class Cell:
    """The edits of one cell. Those whose object is gone do nothing."""

    def __init__(self, project, ways):
        self.ways = ways
        self.folder = project.folder / ways["name"]
        self.edits = []
        self._numbers = count(101)
        for name in ("in/a.item", "in/b.item", "other/a.item"):
            self._write(name)
        (self.folder / "current").symlink_to("in/a.item")
        (self.folder / "latest").symlink_to("in")

    def _write(self, name, form="source"):
        remove(path := self.folder / name)
        path.parent.mkdir(parents=True, exist_ok=True)
        FORMATS[self.ways[form]].write(str(path), next(self._numbers))

    def _files(self, name):
        path = self.folder / name
        return [each for each in sorted([path, *path.rglob("*")]) if each.is_file()]

    def replace_input(self):
        self._write("in/a.item")

    def change_input_in_place(self):
        """Only the content and the time of the last change differ, if the format gives equal sizes."""
        self._write("new")
        for path in self._files("in/a.item"):
            before = path.stat()
            if (new := self.folder / "new" / path.relative_to(self.folder / "in/a.item")).is_file():
                path.write_bytes(new.read_bytes())
                os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        remove(self.folder / "new")

    def touch_input(self):
        for path in self._files("in/a.item"):
            os.utime(path, (1e9, 1e9 + next(self._numbers)))

    def add_input(self):
        self._write("in/c.item")

    def add_input_below(self):
        self._write("in/below/d.item")

    def remove_input(self):
        remove(self.folder / "in/a.item")

    def rename_input(self):
        if (source := self.folder / "in/b.item").exists():
            remove(self.folder / "in/c.item")
            source.rename(self.folder / "in/c.item")

    def swap_folders(self):
        (self.folder / "in").mkdir(exist_ok=True)
        for source, target in (("in", "old"), ("other", "in"), ("old", "other")):
            (self.folder / source).rename(self.folder / target)

    def replace_links(self):
        target = "other" if os.readlink(self.folder / "latest") == "in" else "in"
        for name, points_to in (("latest", target), ("current", f"{target}/a.item")):
            (self.folder / name).unlink()
            (self.folder / name).symlink_to(points_to)

    def empty_folder(self):
        self.remove_folder()
        (self.folder / "in").mkdir()

    def remove_folder(self):
        remove(self.folder / "in")

    def replace_output(self):
        self._write("out/sum.item", "target")

    def truncate_output(self):
        for path in self._files("out")[-1:]:
            path.write_bytes(b"")

    def delete_output(self):
        for path in self._files("out")[:1]:
            path.unlink()

    def delete_outputs(self):
        remove(self.folder / "out")

    def toggle_argument(self):
        self.ways["offset"] ^= 1


EDITS = [name for name in vars(Cell) if not name.startswith("_")]


@st.composite
def jobs(draw):
    """The ways of each cell, and its edits in each round. Every format is read in one cell, and written in one."""

    def pick(options, start):
        """Even the simplest example, which is always the first, goes through all options."""
        return list(options)[(start + draw(st.integers(0, len(options) - 1))) % len(options)]

    cells = []
    for index, (source, target) in enumerate(zip(FORMATS, draw(st.permutations(list(FORMATS))), strict=True)):
        may_fork = not source.startswith(NOT_IN_FORKS) and not target.startswith(NOT_IN_FORKS)
        is_light = {FORMATS[source].library, FORMATS[target].library} <= {"os", "numpy"}
        ways = {
            "name": f"cell{index}", "source": source, "target": target, "offset": 0,
            "finder": pick(FINDERS, index),
            "look": pick(["content"] * 5 + ["name", "stat"], index),
            "publisher": pick(["direct", *PUBLISHERS], index // 2),
            "place": pick([each for each in PLACES if may_fork or each != "child"], index),
            "caller": pick(CALLERS, index),
            "kind": pick(["stable", "stable", "edited"][: 2 + is_light], index),  # One actor imports the libraries.
            "catches": pick([False, True], index // 3),
        }  # fmt: skip
        counts = [pick([1, 1, 2, 0], index + turn) for turn in range(ROUNDS)]
        edits = [[pick(EDITS, index + 7 * turn + 3 * n) for n in range(counts[turn])] for turn in range(ROUNDS)]
        cells.append((ways, edits))
    return cells


# --- the comparison ---------------------------------------------------------------------------------------------------


def content_of(path):
    if path.is_symlink():
        return os.readlink(path)
    if path.is_dir():
        return None
    if not (content := path.read_bytes()).startswith(b"SQLite format 3"):
        return content
    with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as database:
        return list(database.iterdump())


def outcomes(project, run, name):
    folder = project.folder / name
    files = {str(path.relative_to(folder)): content_of(path) for path in folder.rglob("*")}
    return {"result": run.values[name], "read back": run.values[f"{name} back"], **files}


def describe(cell, problem):
    return f"{problem}\n    ways: {cell.ways}\n    edits: {cell.edits}"


def differences(cells, resumed, fresh):
    for cell in cells:
        found, expected = (outcomes(*each, cell.ways["name"]) for each in (resumed, fresh))
        for key in sorted(found.keys() | expected.keys()):
            if (pair := [each.get(key, "nothing") for each in (found, expected)])[0] != pair[1]:
                yield describe(cell, f"{key} is {pair[0]!r:.100} instead of {pair[1]!r:.100}")


def repetitions(cells, run):
    """A call that raises is not stored, and has no stamp that could be new."""
    for cell in cells:
        if repeated := run.ran & {cell.ways["name"], cell.ways["name"] + " back"}:
            yield describe(cell, f"{sorted(repeated)} ran again, with the result {run.values[cell.ways['name']]}")


def check(problems, run):
    assert not (found := list(problems)), "\n".join([*found, run.log])


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=0, head_num_cpus=1, fsync=False) as cluster, drivers(cluster.environ) as process:
        yield process, cluster.address


@pytest.mark.timeout(6000 if IS_THOROUGH else 180)
@settings(sequences(), max_examples=EXAMPLES, phases=[Phase.generate], database=None)
@given(jobs())
def test_a_resumed_job_equals_a_fresh_one_and_repeats_only_what_was_edited(cluster, job):
    with tempfile.TemporaryDirectory() as folder:
        project = Project(*cluster, Path(folder, "resumed"))
        reference = Project(cluster[0], "local", Path(folder, "fresh"))  # One process imports the libraries only once.
        project.write({"job.py": program(0), "file_ways.py": Path(file_ways.__file__).read_text()})
        cells = [Cell(project, dict(ways)) for ways, _ in job]

        def run(project, **options):
            return project.run(json.dumps([cell.ways for cell in cells]), **options)

        first = run(project)
        failed = [cell for cell in cells if not isinstance(first.values[cell.ways["name"] + " back"], int)]
        check((describe(cell, f"it gives {first.values[cell.ways['name']]}") for cell in failed), first)
        for turn in range(ROUNDS):
            project.write({"job.py": program(1 - turn % 2)})  # Every second round reverts the edit of the code.
            for cell, (_, edits) in zip(cells, job, strict=True):
                cell.edits.append(edits[turn])
                for edit in edits[turn]:
                    getattr(cell, edit)()
            remove(reference.folder)
            shutil.copytree(project.folder, reference.folder, symlinks=True)
            resumed = run(project)
            check(differences(cells, (project, resumed), (reference, run(reference, fresh=True))), resumed)
            untouched = [cell for cell in cells if not cell.edits[-1] and cell.ways["kind"] == "stable"]
            check(repetitions(untouched, resumed), resumed)
        unchanged = run(project)
        check(repetitions(cells, unchanged), unchanged)
