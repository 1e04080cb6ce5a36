"""Destructive commands on a real terminal, with two real clusters on one machine."""

from __future__ import annotations

import json
import os
import pty
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.command_line import TIMEOUT_S

from ftray.base.ids import short_object

pytestmark = pytest.mark.heavy

QUESTION = "Continue? [y/N] "
CREATE = """
import ftray, sys
ftray.init(sys.argv[1])
class Cache:
    def ping(self): pass
ftray.get(ftray.remote(Cache).options(name="cache", lifetime="detached").remote().ping.remote())
"""
ON_TERMINAL = "import os, sys; os.login_tty(0); os.dup2(int(sys.argv[1]), 1); os.execv(sys.argv[2], sys.argv[2:])"


def on_terminal(cli, *arguments, keys=None, **environ):
    """Runs a command whose controlling terminal is stdin and stderr, and types `keys` at the question.

    Returns its exit code, the terminal's text, and stdout.
    """
    ours, theirs = pty.openpty()
    reader, writer = os.pipe()
    command = [sys.executable, "-c", ON_TERMINAL, str(writer), *cli.command(*arguments)]
    with (
        subprocess.Popen(command, env={**cli.environ, **environ}, stdin=theirs, pass_fds=[writer]) as process,
        open(ours, "r+b", buffering=0) as terminal,
        open(reader) as stdout,
    ):
        os.close(theirs)
        os.close(writer)
        screen = ""
        while select.select([terminal], [], [], TIMEOUT_S)[0]:
            try:
                screen += terminal.read(4096).decode()
            except OSError:  # The command has closed the terminal.
                return process.wait(), screen, stdout.read()
            if screen.endswith(QUESTION) and keys is not None:
                terminal.write(keys)
        process.send_signal(signal.SIGKILL)
        raise AssertionError(f"the command waits after: {screen}")


def test_destructive_commands_hit_the_named_cluster_and_only_after_a_yes(shell):
    a, b = (shell.start_head("--include-dashboard=false") for _ in range(2))
    backup = f"{shell.root}/a.backup"
    named = {"FTRAY_ADDRESS": a["address"]}
    shell.ask("heads", "backup", backup, **named)
    for cluster in (a, b):
        subprocess.run([sys.executable, "-c", CREATE, cluster["address"]], env=shell.environ, check=True)

    def actors(cluster):
        return len(shell.ask("list", "actors", "--address", cluster["address"])["rows"])

    for keys, expected in ((b"n\n", 1), (b"\x04", 1), (b"\x03", 130)):  # no, Ctrl-D, Ctrl-C
        code, screen, _ = on_terminal(shell, "heads", "restore", backup, keys=keys, **named)
        assert code == expected and "nothing was changed" in screen
        assert f"at {a['address']} (from FTRAY_ADDRESS)" in screen and "'cache'" in screen
    (row,) = shell.ask("list", "actors", "--address", a["address"])["rows"]
    assert f"actor {short_object(row['actor_id'])} 'cache'" in screen  # A job's actors share the start of their ids.

    code, _, stdout = on_terminal(shell, "heads", "restore", backup, "--json", keys=b"y\n", **named)
    assert code == 0 and [row["name"] for row in json.loads(stdout)["stopped"]] == ["cache"]
    assert (actors(a), actors(b)) == (0, 1)

    code, screen, _ = on_terminal(shell, "kill-actor", "cache", "--yes")
    assert code == 0 and QUESTION not in screen
    assert b["address"] in screen.splitlines()[0] and a["address"] in screen.splitlines()[2]

    # From a machine without a node, the only node is found, and refuses to drain.
    token = Path(a["session_dir"], "token").read_text()
    remote = {**named, "FTRAY_TOKEN": token, "FTRAY_SESSION_ROOT": f"{shell.root}/none"}
    assert "can't be drained" in shell.ask("drain", a["node_id"], code=1, **remote)["error"]

    stopped = shell.run("stop", **named)  # without a terminal
    assert a["address"] in stopped.stderr and QUESTION not in stopped.stderr
    shell.run("stop", code=3, **named)
    assert [row["pid"] for row in shell.ask("stop")["stopped"]] == [b["pid"]]
