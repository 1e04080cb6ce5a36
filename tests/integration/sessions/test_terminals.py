"""A program at a terminal: its node and workers are in its session, and have no terminal."""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.processes import ROOT

pytestmark = pytest.mark.cold_starts

PROGRAM = """
import os, ftray

def terminal():
    try:
        os.close(os.open("/dev/tty", os.O_RDWR))
    except OSError as error:
        return error.strerror
    return "open"

@ftray.remote
def look():
    return os.getsid(0), os.getpgid(0), terminal()

ftray.init(num_cpus=1)
session, group, seen = ftray.get(look.remote())
print("RESULT", terminal(), session == os.getsid(0), group == os.getpgid(0), seen)
"""


def test_workers_have_no_terminal_but_the_session_of_their_program() -> None:
    """Between sessions the kernel shares out a busy processor, and the two would wait for others by turns."""
    at_terminal = f"import pty, sys; sys.exit(pty.spawn([sys.executable, '-c', {PROGRAM!r}]) >> 8)"
    done = subprocess.run(
        [sys.executable, "-c", at_terminal], cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True,
        timeout=50, check=False,
    )  # fmt: skip
    (line,) = [line for line in done.stdout.splitlines() if line.startswith("RESULT")] or [done.stdout + done.stderr]
    assert line.split(maxsplit=4)[1:] == ["open", "True", "False", "No such device or address"]
