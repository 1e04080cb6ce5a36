"""The question before a command destroys something, and `--yes`.

Role: shell. A command calls `confirm` when it has found its target and has changed nothing yet.

Rules: all text goes to stderr. The question needs someone who sees it and can answer: stdin and stderr are a terminal,
and the command is not a background job. Otherwise the command goes on, so scripts never wait.
"""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Callable
from typing import Any, TextIO

import click

from ftray.base.wire.text import visible
from ftray.cli.output import Failure

INTERRUPTED = 130
_YES = "ftray.yes"
_SIGNAL_CHECK_S = 0.1
_HAS_UNIX_TERMINALS = hasattr(os, "tcgetpgrp")
"""A console of Windows has no background jobs, and `select` cannot watch it."""


def yes_option[F: Callable[..., Any]](function: F) -> F:
    """`--yes`. It is not passed to the command: `confirm` reads it."""
    return click.option(
        "-y",
        "--yes",
        is_flag=True,
        expose_value=False,
        callback=_remember_yes,
        help="Do not ask for confirmation. Without a terminal, the command never asks.",
    )(function)


def _remember_yes(context: click.Context, parameter: click.Parameter, yes: bool) -> None:
    context.meta[_YES] = yes


def will_ask() -> bool:
    """Whether `confirm` asks. Details that are costly to find are needed only then."""
    return not click.get_current_context().meta[_YES] and _is_interactive()


def confirm(*lines: str) -> None:
    """Prints what the command is about to destroy, and asks on a terminal. The command needs `yes_option`.

    Raises Failure unless the answer is yes. With `--json`, the lines are printed only to a terminal.
    """
    asks = will_ask()
    if not click.get_current_context().params.get("as_json") or _is_terminal(sys.stderr):
        for line in lines:
            click.echo(visible(line), err=True)
    if not asks:
        return
    try:
        click.echo("Continue? [y/N] ", err=True, nl=False)
        answer = _read_answer()
    except KeyboardInterrupt:
        click.echo(err=True)
        raise Failure("interrupted: nothing was changed", exit_code=INTERRUPTED) from None
    if not answer.endswith(b"\n"):
        click.echo(err=True)
    if answer.strip().lower() not in (b"y", b"yes"):
        raise Failure("not confirmed: nothing was changed", "answer y, or pass --yes")


def _read_answer() -> bytes:
    if not _HAS_UNIX_TERMINALS:
        return sys.stdin.buffer.readline()
    # A Ctrl-C that comes just before a read does not interrupt it: Python runs the handler only when the call returns.
    while _is_terminal(sys.stdin) and not select.select([sys.stdin], [], [], _SIGNAL_CHECK_S)[0]:
        pass
    return sys.stdin.buffer.readline()


def _is_terminal(stream: TextIO | None) -> bool:
    return stream is not None and stream.isatty()


def _is_interactive() -> bool:
    if not (_is_terminal(sys.stdin) and _is_terminal(sys.stderr)):
        return False
    if not _HAS_UNIX_TERMINALS:
        return True
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()  # Reading would suspend a background job.
    except OSError:  # It is not the controlling terminal, so reading is allowed.
        return True
