"""Small projects of several files, whose `job.py` runs again and again on one cluster. Run as a program, this module
forks a driver for each line of its input, which saves starting Python and importing ftray."""

from __future__ import annotations

import json
import os
import runpy
import subprocess
import sys
import textwrap
import traceback
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

HEAD = """\
import json, os, sys, time
import ftray

def stamped(value):
    return value, time.time_ns()

def start(**options):
    address = os.environ["TEST_CLUSTER"]
    place = {"local_mode": True} if address == "local" else {"address": address or None}
    ftray.init(**place, **options)

def show(**refs):
    with open(os.environ["TEST_RESULTS"], "w") as file:
        json.dump({name: ftray.get(ref) for name, ref in refs.items()}, file)

"""
"""The start of each `job.py`. Its tasks return `stamped` values, so that a run can tell which results are new."""


class Run(NamedTuple):
    values: dict[str, Any]
    ran: set[str]
    """The results that no earlier run of the project has shown."""
    log: str


class Project:
    def __init__(self, drivers: subprocess.Popen[str], address: str, folder: Path) -> None:
        self._drivers = drivers
        self.address = address
        self.folder = folder / "project"
        self.checkpoints = folder / "checkpoints"
        self.stamps: set[int] = set()
        self.variables: dict[str, str] = {}

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (path := self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(HEAD * (name == "job.py") + textwrap.dedent(text))
        for cache in self.folder.rglob("*.pyc"):  # Python would miss an edit of the same size within a second.
            cache.unlink()

    def run(self, *arguments: str, fresh: bool = False) -> Run:
        results = self.folder.with_name("results")
        log = self.folder.with_name("log")
        variables = {
            "TEST_CLUSTER": self.address, "TEST_RESULTS": str(results),
            "FTRAY_CHECKPOINT_DIR": "" if fresh else str(self.checkpoints), **self.variables,
        }  # fmt: skip
        print(json.dumps([str(self.folder), arguments, variables, str(log)]), file=self._drivers.stdin, flush=True)
        assert self._drivers.stdout.readline() == "0\n", log.read_text()
        return self._outcome(log.read_text())

    def run_on_release(self, release: Path) -> Run:
        """Runs the job in a session of its own, with the package in another folder."""
        variables = {
            "PYTHONPATH": str(release), "TEST_CLUSTER": "", "TEST_RESULTS": str(self.folder.with_name("results")),
            "FTRAY_CHECKPOINT_DIR": str(self.checkpoints), "PYTHONDONTWRITEBYTECODE": "",
        }  # fmt: skip
        environ = {**os.environ, **variables}
        done = subprocess.run([sys.executable, "job.py"], cwd=self.folder, env=environ, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return self._outcome(done.stderr)

    def _outcome(self, log: str) -> Run:
        shown = json.loads(self.folder.with_name("results").read_text())
        ran = {name for name, (_, stamp) in shown.items() if stamp not in self.stamps}
        self.stamps.update(stamp for _, stamp in shown.values())
        return Run({name: value for name, (value, _) in shown.items()}, ran, log)


@contextmanager
def drivers(variables: dict[str, str]):
    environment = {**os.environ, **variables}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-P", __file__], env=environment, **pipes) as process:
        yield process


def _drive(folder: str, arguments: list[str], variables: dict[str, str], log: str) -> None:
    import ftray

    for stream in (1, 2):
        os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND), stream)
    os.chdir(folder)
    os.environ.update(variables)
    sys.path.insert(0, folder)
    sys.argv = ["job.py", *arguments]
    try:
        runpy.run_path("job.py", run_name="__main__")
    finally:
        ftray.shutdown()
        sys.stdout.flush()


PRELOADED = (
    "ftray.api.lifecycle",
    "ftray.driver.joining",
    "ftray.api.checkpoints.functions",
    "ftray.api.remote_function",
)

if __name__ == "__main__":
    for module in PRELOADED:
        __import__(module)
    for line in sys.stdin:
        if (pid := os.fork()) == 0:
            try:
                _drive(*json.loads(line))
                os._exit(0)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
        print(os.waitpid(pid, 0)[1], flush=True)
