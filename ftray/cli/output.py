"""Command output: text or one JSON object, and the exit code.

Role: shell. A command's body returns its answer as a dictionary, or raises `Failure`; `finish` prints either.

Rules: with `--json` exactly one object is printed to stdout, `{"ok": true, ...}` or `{"ok": false, "error": ...,
"remedy": ...}`. Otherwise errors and their remedies go to stderr.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import Any, NoReturn

import click

from ftray.exceptions import FtrayError

OK, FAILED, USAGE, NOT_FOUND = 0, 1, 2, 3


class Failure(Exception):
    """A command failed. `remedy` says what the user can do."""

    def __init__(self, message: str, remedy: str = "", exit_code: int = FAILED, **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.remedy = remedy
        self.exit_code = exit_code
        self.details = details
        """More fields for `--json`."""


def no_cluster(root: str, others: bool) -> Failure:
    """The no-cluster failure. `others`: nodes of other containers or machines share the folder."""
    return Failure(
        f"no ftray node runs on this machine (looked in {root})",
        ("the sessions there belong to another container or machine; " if others else "")
        + "start one with `ftray start --head`, or name one with --session-root or --address",
        NOT_FOUND,
    )


def attempt(body: Callable[[], dict[str, Any]]) -> dict[str, Any] | Failure:
    """Runs a command's body and returns its answer or failure."""
    try:
        return body()
    except Failure as failure:
        return failure
    except FtrayError as error:  # its message says what to do
        return Failure(str(error))


def finish(as_json: bool, body: Callable[[], dict[str, Any]], show: Callable[[dict[str, Any]], None]) -> NoReturn:
    """Runs a command's body, prints its answer or its failure, and exits."""
    answer = attempt(body)
    if isinstance(answer, Failure):
        report(as_json, answer)
        sys.exit(answer.exit_code)
    if as_json:
        click.echo(json.dumps(to_json(answer)))
    else:
        show(answer)
    sys.exit(OK)


def to_json(answer: dict[str, Any] | Failure) -> dict[str, Any]:
    """An answer or failure as `--json` prints it."""
    if isinstance(answer, Failure):
        return {"ok": False, "error": answer.message, "remedy": answer.remedy, **answer.details}
    return {"ok": True, **answer}


def report(as_json: bool, failure: Failure) -> None:
    """Prints a failure."""
    if as_json:
        click.echo(json.dumps(to_json(failure)))
        return
    click.secho(f"Error: {failure.message}", err=True, fg="red")
    if failure.remedy:
        click.echo(f"  {failure.remedy}", err=True)
