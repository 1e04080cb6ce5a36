"""`ftray token`: shows and rotates the tokens of a running cluster.

Role: shell. Standard output gets only the token, so that a script can capture it.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

from ftray.base.portability.platforms import IS_LINUX
from ftray.base.wire.text import visible
from ftray.base.wire.tokens import Phase, Tokens
from ftray.cli.confirmation import yes_option
from ftray.cli.options import Amount, Connect, on_cluster
from ftray.cli.output import Failure, tell, warn
from ftray.exceptions import FtrayError
from ftray.operations.admin.autoscaling import read_spec
from ftray.operations.admin.rotation import WAIT_S, NodesMissingError, Rotation, read_tokens

UNFINISHED = {
    "offered": "A rotation was interrupted, and the old token is still in use. `ftray token rotate` finishes it.",
    "switched": "The old token is still accepted. When nothing uses it any more, run `ftray token retire`.",
}

wait_option = click.option(
    "--wait",
    type=Amount(),
    default=WAIT_S,
    metavar="SECONDS",
    help=f"How long each step waits for nodes and heads that do not answer.  [default: {WAIT_S:g}]",
)
force_option = click.option(
    "--force", is_flag=True, help="After that wait, go on without them. They need a restart with the new token."
)


@click.group("token")
def command() -> None:
    """Show the cluster's token or its viewer token, or replace them while the cluster runs.

    The cluster's token can run code on every node. The viewer token opens the dashboard, the metrics and the commands
    that inspect, and changes nothing. These commands need the cluster's token.

    \b
    Examples:
      ftray token show --viewer         # for colleagues and Prometheus
      ftray token rotate                # prints the new token; the old one stops working
      ftray token rotate --keep-old     # both work until `ftray token retire`

    \b
    Exit codes:
      0  success
      1  refused, or a node does not answer; the cluster works on, and the same command continues
      2  usage error
      3  no cluster was found
    """


def _describe(tokens: Tokens, viewer: bool) -> dict[str, Any]:
    shown = tokens.of_viewers() if viewer else tokens
    return {"token": shown.in_use.hex(), "phase": tokens.phase.name.lower(), "rotations": tokens.rotation}


def _show(answer: dict[str, Any]) -> None:
    click.echo(answer["token"])
    if answer["phase"] in UNFINISHED:
        click.echo(UNFINISHED[answer["phase"]], err=True)


def _show_outcome(answer: dict[str, Any]) -> None:
    warn(*(f"{visible(each)} was left out: start it again with the new token" for each in answer["left_out"]))
    click.echo(UNFINISHED.get(answer["phase"], "No earlier token is accepted."), err=True)


@contextmanager
def _explained(again: str, **details: Any) -> Iterator[None]:
    try:
        yield
    except NodesMissingError as error:
        remedy = f"the cluster works on. Run {again} when they are back or removed, or add --force to leave them out"
        raise Failure(visible(str(error)), remedy, **details) from None
    except FtrayError as error:
        raise Failure(visible(str(error)), **details) from None


def _update_records(tokens: Tokens) -> None:
    """Puts the new token where `ftray up` has stored the old one on this machine."""
    if not IS_LINUX:
        return
    from ftray.operations.ssh.record import replace_token

    try:
        for path in replace_token(tokens.old.hex(), tokens.new.hex()):
            tell(f"In this shell, run: source {shlex.quote(str(path))}", err=True)
    except OSError as error:
        warn(f"the token that `ftray up` has stored cannot be updated ({error}): run `ftray up` again")


@command.command("show")
@click.option("--viewer", is_flag=True, help="Print the viewer token instead.")
@on_cluster(_show)
def show(connect: Connect, viewer: bool) -> dict[str, Any]:
    """Print the token that the cluster uses now."""
    with connect() as connection:
        return _describe(read_tokens(connection), viewer)


@command.command("rotate")
@click.option("--viewer", is_flag=True, help="Replace and print only the viewer token.")
@click.option("--keep-old", is_flag=True, help="Accept the old token too, until `ftray token retire`.")
@wait_option
@force_option
@yes_option
@on_cluster(_show_outcome)
def rotate(connect: Connect, viewer: bool, keep_old: bool, wait: float, force: bool) -> dict[str, Any]:
    """Replace the token and the viewer token, and print the new token.

    Running nodes, programs and jobs get the new token by themselves. Update your own copies: FTRAY_TOKEN, the files and
    Secrets from which nodes start, and Prometheus. If a rotation is unfinished, this command continues it.
    """
    with connect(f"Replace the {'viewer token' if viewer else 'token and the viewer token'}") as connection:
        rotation = Rotation(connection, wait, force)
        spec = read_spec(connection)
        if spec is not None and spec.provider == "kubernetes" and not (viewer or keep_old):
            raise Failure(
                "new pods take their token from a Secret, so they could not join after this rotation",
                "add --keep-old, put the new token into the Secret, and then run `ftray token retire`",
            )
        with _explained("this command again"):
            rotation.switch(viewer)
        token = _describe(rotation.tokens, viewer)["token"]
        tell(token)  # The user has it before the old one stops working.
        if not viewer:
            tell("Put it into FTRAY_TOKEN, and wherever nodes start from. The viewer token is new too.", err=True)
            _update_records(rotation.tokens)
        if not keep_old:
            with _explained("`ftray token retire` with the new token", token=token):
                rotation.retire()
    return {**_describe(rotation.tokens, viewer), "left_out": list(rotation.left_out.values())}


@command.command("retire")
@wait_option
@force_option
@yes_option
@on_cluster(_show_outcome)
def retire(connect: Connect, wait: float, force: bool) -> dict[str, Any]:
    """Stop accepting the old token, after `ftray token rotate --keep-old`."""
    with connect("Retire the old token") as connection, _explained("this command again"):
        rotation = Rotation(connection, wait, force)
        rotation.retire()
    left_out = list(rotation.left_out.values())
    return {"phase": Phase.SETTLED.name.lower(), "rotations": rotation.tokens.rotation, "left_out": left_out}
