"""`ftray checkpoints`: lists, prunes and deletes the stored results of resumable jobs."""

from __future__ import annotations

from typing import Any

import click

from ftray.base.wire.text import counted, visible
from ftray.cli.confirmation import confirm, yes_option
from ftray.cli.options import prints_answer
from ftray.cli.tables import Rows, console, date_time, size


def _not_empty(context: click.Context, parameter: click.Parameter, value: str) -> str:
    if not value:
        raise click.BadParameter("it is empty: give a folder or a URL")
    return value


directory_argument = click.argument("directory", envvar="FTRAY_CHECKPOINT_DIR", callback=_not_empty)


def _show_list(answer: dict[str, Any]) -> None:
    if not answer["checkpoints"]:
        click.echo(f"no checkpoints in {visible(answer['directory'])}")
        return
    rows = Rows("function", "results", "size", "last written")
    for each in answer["checkpoints"]:
        written = date_time(each["updated_s"]) if each["updated_s"] else ""
        rows.add(each["function"] or "(unknown)", f"{each['results']:,}", size(each["size_bytes"]), written)
    console().print(rows)
    for each in answer["checkpoints"]:
        for problem in each["problems"]:
            console().print(visible(problem), style="yellow", soft_wrap=True)


def _amount(of: dict[str, Any]) -> str:
    return f"{counted(of['results'], 'result')} ({size(of['size_bytes'])})"


def _confirm(answer: dict[str, Any]) -> None:
    functions = (f"  {each['function'] or '(unknown)'}: {_amount(each)}" for each in answer["checkpoints"])
    confirm(f"This deletes the checkpoints of these functions from {answer['directory']}:", *functions)


def _show_deleted(answer: dict[str, Any]) -> None:
    click.echo(f"deleted {_amount(answer)} from {visible(answer['directory'])}")


def _pruned_lines(answer: dict[str, Any]) -> list[str]:
    functions = (each for each in answer["checkpoints"] if each["results"])
    return [f"  {each['function']}: {_amount(each)}, keeping {each['kept']:,}" for each in functions]


def _confirm_pruning(answer: dict[str, Any]) -> None:
    confirm(f"This removes results that current code does not use from {answer['directory']}:", *_pruned_lines(answer))


def _show_pruned(answer: dict[str, Any]) -> None:
    verb = "would prune" if answer["dry_run"] else "pruned"
    lines = [f"{verb} {_amount(answer)} from {answer['directory']}, keeping {answer['kept']:,}"]
    if answer["dry_run"]:
        lines += _pruned_lines(answer)
    if answer["kept"] and not answer["results"]:
        lines.append("An edit counts once the program has run to its end with the same command line.")
    lines += [f"{job} is using the directory, and must end first" for job in answer["running"]]
    if answer["dry_run"]:
        lines += [f"{job} is silent; if it has ended, prune with --assume-ended" for job in answer["silent"]]
    for line in (*lines, *answer["problems"]):
        click.echo(visible(line))


@click.group("checkpoints")
def command() -> None:
    """List, prune or delete the stored results of tasks with checkpoint=True.

    DIRECTORY is the folder or URL given to ftray.init(checkpoint_dir=...); the default is FTRAY_CHECKPOINT_DIR. No
    cluster is needed.

    \b
    Examples:
      ftray checkpoints list /data/checkpoints
      ftray checkpoints prune /data/checkpoints --dry-run
      ftray checkpoints delete /data/checkpoints --function train

    \b
    Exit codes:
      0  success
      1  the directory cannot be read or changed, or has no such function
      2  usage error
    """


@command.command("list")
@directory_argument
@prints_answer(_show_list)
def list_command(directory: str) -> dict[str, Any]:
    """Show how many results of each function DIRECTORY has, and which logs are damaged.

    \b
    Examples:
      ftray checkpoints list /data/checkpoints
      ftray checkpoints list s3://bucket/checkpoints --json

    \b
    Exit codes:
      0  listed
      1  the directory cannot be read
      2  usage error
    """
    from ftray.features.checkpoints.catalog import list_checkpoints
    from ftray.features.checkpoints.locations import open_storage

    return list_checkpoints(open_storage(directory))


@command.command("prune")
@directory_argument
@click.option("--dry-run", is_flag=True, help="Only show what would be removed.")
@click.option("--assume-ended", is_flag=True, help="Declare that the silent jobs on other machines have ended.")
@yes_option
@prints_answer(_show_pruned)
def prune_command(directory: str, dry_run: bool, assume_ended: bool) -> dict[str, Any]:
    """Remove the results in DIRECTORY that current code no longer uses.

    Those are the results of functions that you have edited or removed, the results computed from them, and results that
    newer ones have replaced. An edit counts once every program that has called the old code has run to its end with the
    new code. The command first says what it will remove, and asks on a terminal. It is safe to interrupt.

    \b
    Examples:
      ftray checkpoints prune /data/checkpoints --dry-run
      ftray checkpoints prune s3://bucket/checkpoints --yes --json

    \b
    Exit codes:
      0  pruned, or there was nothing to prune
      1  not confirmed; a job may be using the directory; or it cannot be read or changed
      2  usage error
    """
    from ftray.features.checkpoints.locations import open_storage
    from ftray.features.checkpoints.pruning import prune_checkpoints

    return prune_checkpoints(open_storage(directory), dry_run, _confirm_pruning, assume_ended)


@command.command("delete")
@directory_argument
@click.option(
    "--function",
    "functions",
    metavar="NAME",
    multiple=True,
    help="Delete only the checkpoints of this function; may be repeated.",
)
@yes_option
@prints_answer(_show_deleted)
def delete_command(directory: str, functions: tuple[str, ...]) -> dict[str, Any]:
    """Delete the checkpoints in DIRECTORY, so that their tasks run again. Other files and the folder itself stay.

    It first says what it will delete, and asks on a terminal.

    \b
    Examples:
      ftray checkpoints delete /data/checkpoints
      ftray checkpoints delete /data/checkpoints --function train

    \b
    Exit codes:
      0  deleted, or there were none
      1  not confirmed; a file cannot be deleted; or the directory has no such function
      2  usage error
    """
    from ftray.features.checkpoints.catalog import delete_checkpoints
    from ftray.features.checkpoints.locations import open_storage

    names = [name.encode(errors="replace").decode() for name in functions]
    return delete_checkpoints(open_storage(directory), names, _confirm)
