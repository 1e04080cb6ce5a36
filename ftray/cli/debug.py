"""`ftray debug`: a terminal for tasks and actors that wait at a breakpoint.

Role: shell. `worker/diagnostics/debugging.py` is the server and defines the protocol. If stdin is a terminal, the
command keeps running and attaches to each new breakpoint.
"""

from __future__ import annotations

import json
import socket
import sys
import time
from collections.abc import Callable
from glob import escape, glob
from typing import Any

import click

from ftray.base.wire.text import visible
from ftray.cli.options import address_option, json_option, session_root_option
from ftray.cli.output import OK, Failure, fail, finish

ASK = b"\x05"
ATTACH = b"attach\n"
SOCKETS = "b-*.sock"
"""The pattern of the debuggers' sockets. It is copied from `worker/diagnostics/debugging.py`, which would be slow to
import."""
POLL_S = 0.2
ANSWER_S = 5.0


@click.command("debug")
@click.argument("pid", type=int, required=False)
@address_option
@session_root_option
@json_option
def command(pid: int | None, address: str | None, session_root: str | None, as_json: bool) -> None:
    """Attach to a task or actor at a breakpoint on this machine, or to process PID.

    breakpoint() and pdb.set_trace() in a task wait for this command, which takes pdb's commands. `c` continues the task
    and `q` fails it. Ctrl-D detaches and leaves it paused, so you can attach again. On a terminal the command waits for
    further breakpoints until Ctrl-C.

    \b
    Examples:
      ftray debug
      ftray debug --json       # list breakpoints without attaching

    \b
    Exit codes:
      0  success
      1  process PID is not at a breakpoint
      3  no cluster was found on this machine
    """
    from ftray.cli.find import local_sessions

    def found() -> list[dict[str, Any]]:
        folders = [escape(session["session_dir"]) for session in local_sessions(session_root, address)]
        rows = [_poll(path) for folder in folders for path in glob(f"{folder}/sockets/{SOCKETS}")]
        wanted = [row for row in rows if row is not None and pid in (None, row["pid"])]
        return sorted(wanted, key=lambda row: float(row["since"]))

    if as_json:
        finish(True, lambda: {"breakpoints": found()}, lambda answer: None)
    try:
        _serve(found, pid)
    except Failure as failure:
        fail(False, failure)
    except KeyboardInterrupt:
        click.echo()
    sys.exit(OK)


def _poll(path: str) -> dict[str, Any] | None:
    """Reads a breakpoint's description; None if it is gone."""
    try:
        with socket.socket(socket.AF_UNIX) as peer:
            peer.settimeout(ANSWER_S)
            peer.connect(path)
            about: dict[str, Any] = json.loads(peer.makefile("rb").readline())
            return {**about, "socket": path}
    except OSError, ValueError:
        return None


def _serve(found: Callable[[], list[dict[str, Any]]], pid: int | None) -> None:
    """Attaches to current breakpoints, then to new ones. Raises Failure."""
    stays = pid is None and sys.stdin.isatty()
    announced = False
    while True:
        try:
            rows = found()
        except Failure:
            if not stays:
                raise
            rows = []  # the program may not have started yet
        if rows:
            announced = False
            if len(rows) > 1:
                click.echo(f"{len(rows)} active breakpoints, oldest first")
            if not _attach(rows[0]) or not stays:
                return
        elif pid is not None:
            raise Failure(f"process {pid} is not at a breakpoint", "`ftray debug --json` lists the active breakpoints")
        else:
            if not announced:
                announced = True
                click.echo("no active breakpoints: waiting for one (Ctrl-C to stop)")
            time.sleep(POLL_S)


def _attach(row: dict[str, Any]) -> bool:
    """Relays a debugger session until the task continues. False if the user detaches first."""
    if sys.stdin.isatty():
        import readline  # noqa: F401  gives `input` history and line editing
    who = f"{visible(row['name']) or 'a worker'}, process {row['pid']}"
    with socket.socket(socket.AF_UNIX) as peer:
        try:
            peer.connect(row["socket"])
            peer.makefile("rb", buffering=0).readline()  # skip the description
            peer.sendall(ATTACH)
            click.secho(f"{who}, at {visible(row['where'])}", bold=True)
            text = b""
            while data := peer.recv(65536):
                text += data
                while ASK in text:
                    shown, _, text = text.partition(ASK)
                    before, end, prompt = shown.decode("utf-8", "replace").rpartition("\n")
                    click.echo(before + end, nl=False)
                    line = _ask(prompt)
                    if line is None:
                        click.echo(f"{who} stays at its breakpoint")
                        return False
                    peer.sendall(line.encode("utf-8", "replace") + b"\n")
        except OSError:
            pass  # the process exited, or another client attached first
    click.echo(f"{who} has left its breakpoint")
    return True


def _ask(prompt: str) -> str | None:
    """Reads a line from the user; None at the end of input."""
    while True:
        try:
            return input(prompt)
        except KeyboardInterrupt:
            click.echo()
        except EOFError:
            click.echo()
            return None
