"""`ftray status --watch`: in place on a terminal, one after another elsewhere, and Ctrl-C ends it well."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import sys
from typing import Any

import pytest
from support.processes import ROOT

SESSION = {"num_cpus": 1}
UP = b"\x1b[1A"
CURSOR_BACK = b"\x1b[?25h"


def command(session: Any, *options: str) -> list[str]:
    watch = ["status", "--watch", "--interval", "0.1", "--address", session.session_dir]
    return [sys.executable, "-m", "ftray.cli", *watch, *options]


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # The child only calls exec.
def test_on_a_terminal_it_redraws_in_place(session: Any) -> None:
    pid, terminal = pty.fork()
    if pid == 0:
        os.chdir(ROOT)
        os.execve(sys.executable, command(session), {**os.environ, "TERM": "xterm"})
    seen = b""
    interrupted = False
    while True:
        try:
            seen += os.read(terminal, 65536)
        except OSError:  # it has ended
            break
        if seen.count(UP) > 50 and not interrupted:
            interrupted = True
            os.write(terminal, b"\x03")
    os.close(terminal)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0, seen.decode()
    assert session.node_id[:12].encode() in seen and seen.rindex(CURSOR_BACK) > seen.rindex(UP)


def test_for_scripts_it_prints_one_object_a_line(session: Any) -> None:
    with subprocess.Popen(command(session, "--json"), cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in (process.stdout.readline(), process.stdout.readline()):
            assert json.loads(line)["node"]["node_id"] == session.node_id
        process.send_signal(signal.SIGINT)
        process.stdout.read()
        assert process.wait() == 0


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_who_has_read_enough_ends_it_quietly(session: Any, options: tuple[str, ...]) -> None:
    with subprocess.Popen(
        command(session, *options), cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None and process.stderr is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.stderr.read() == ""
        assert process.wait() == 1
