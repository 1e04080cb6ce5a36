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

from ftray.base.portability.platforms import IS_LINUX
from ftray.exceptions import FtrayError

OK = 0
FAILED = 1
USAGE = 2
NOT_FOUND = 3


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
    if not IS_LINUX:
        remedy = "name a cluster with --address or FTRAY_ADDRESS, and set FTRAY_TOKEN"
        return Failure("no ftray node runs on this machine, because nodes need Linux", remedy, NOT_FOUND)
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


def answer_or_exit(as_json: bool, body: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Runs a command's body and returns its answer. A failure ends the command."""
    answer = attempt(body)
    if isinstance(answer, Failure):
        fail(as_json, answer)
    return answer


def finish(
    as_json: bool,
    body: Callable[[], dict[str, Any]],
    show: Callable[[dict[str, Any]], None],
    exit_code_of: Callable[[dict[str, Any]], int] = lambda answer: OK,
) -> NoReturn:
    """Runs a command's body, prints its answer or its failure, and exits."""
    answer = answer_or_exit(as_json, body)
    if as_json:
        click.echo(json.dumps(to_json(answer)))
    else:
        show(answer)
    sys.exit(exit_code_of(answer))


def to_json(answer: dict[str, Any] | Failure) -> dict[str, Any]:
    """An answer or failure as `--json` prints it."""
    if isinstance(answer, Failure):
        return {"ok": False, "error": answer.message, "remedy": answer.remedy, **answer.details}
    return {"ok": True, **answer}


def fail(as_json: bool, failure: Failure) -> NoReturn:
    """Prints a failure, and exits with its code."""
    if as_json:
        click.echo(json.dumps(to_json(failure)))
    else:
        click.secho(f"Error: {failure.message}", err=True, fg="red")
        if failure.remedy:
            click.echo(f"  {failure.remedy}", err=True)
    sys.exit(failure.exit_code)


def tell(text: str, err: bool = False) -> None:
    """Prints a line of progress, unless the running command has `--json`."""
    if not click.get_current_context().params["as_json"]:
        click.echo(text, err=err)


def warn(*warnings: str) -> None:
    for warning in warnings:
        click.secho(f"Warning: {warning}", err=True, fg="yellow")
