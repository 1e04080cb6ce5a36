"""A progress bar on a real terminal."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, ftray
from support.processes import wait_for_file

folder = sys.argv[1]

@ftray.remote
def step(name, text):
    wait_for_file(f"{folder}/{name}")
    print(text)
    wait_for_file(f"{folder}/end")

with ftray.init(num_cpus=2):
    ftray.get([ftray.put(0), step.remote("print", "from the worker")])
    print("the driver goes on")
"""


def rows(output: bytes) -> list[str]:
    """What a terminal shows."""
    text = re.sub(r"\x1b\[[0-9;]*m", "", output.decode(errors="replace"))
    return [line.rpartition("\r\x1b[K")[2] for line in text.split("\r\n")]


def test_a_bar_stays_below_the_output_of_workers(tmp_path):
    ours, theirs = pty.openpty()
    environ = {**os.environ, "FTRAY_PROGRESS": "1", "TERM": "xterm", "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    output = b""
    with (
        subprocess.Popen(command, stdout=theirs, stderr=theirs, env=environ),
        open(ours, "rb", buffering=0) as terminal,
    ):
        os.close(theirs)
        for expected, then in (
            ("get: 1/2 ", "print"),
            ("from the worker\r\nget: 1/2 ", "end"),
            ("goes on\r\n", "over"),
        ):
            while expected.encode() not in output:
                output += terminal.read(4096)
            (tmp_path / then).touch()
    worker, bar, driver, last = rows(output)
    assert re.fullmatch(r"\(step pid=\d+\) from the worker", worker)
    assert re.fullmatch(r"get: 2/2 [━-]+ 100%, .* elapsed", bar)
    assert (driver, last) == ("the driver goes on", "")
