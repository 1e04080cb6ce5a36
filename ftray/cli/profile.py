"""`ftray profile`: samples a running task, actor or job, and writes its flame graph.

Role: shell around `admin/profiles.py`.
"""

from __future__ import annotations

import os
from typing import Any

import click

from ftray.base.private_files import private_opener
from ftray.base.wire.profiles import DURATION_MAX_S, DURATION_S
from ftray.base.wire.text import visible
from ftray.cli.options import Connect, on_cluster
from ftray.cli.output import Failure
from ftray.cli.tables import console, show_caveats

LINES_SHOWN = 10


def _title(answer: dict[str, Any]) -> str:
    target = answer["target"]
    count = len(answer["processes"])
    return (
        f"{target['kind']} {target['id' if target['kind'] == 'job' else 'name']}: {answer['samples']:,} samples of "
        f"{'CPU' if answer['cpu_only'] else 'wall-clock'} time in {answer['duration_s']} s, from {count} "
        f"process{'es' if count != 1 else ''}"
    )


def _show(answer: dict[str, Any]) -> None:
    out = console()
    out.print(visible(_title(answer)), style="bold", soft_wrap=True)
    for line in answer["lines"][:LINES_SHOWN]:
        where = f"  {line['file']}:{line['line']}" if line["file"] else ""
        click.echo(visible(f"{line['samples'] / answer['samples']:6.1%}  {line['function']}{where}"))
    if not answer["samples"]:
        out.print("it ran none of the program's code" + (": without --cpu-only, waits are shown" * answer["cpu_only"]))
    for note in answer["notes"]:
        out.print(visible(note), style="yellow", soft_wrap=True)
    show_caveats(answer)
    if answer["output"]:
        click.echo(f"wrote the flame graph to {visible(answer['output'])}: open it in a browser")


@click.command("profile")
@click.argument("target")
@click.option(
    "-d",
    "--duration",
    "duration_s",
    metavar="SECONDS",
    type=click.IntRange(1, DURATION_MAX_S),
    default=DURATION_S,
    show_default=True,
    help="How long to sample.",
)
@click.option(
    "-o",
    "--output",
    metavar="FILE",
    type=click.Path(dir_okay=False, writable=True),
    help="Write the flame graph to this SVG file.",
)
@click.option("--cpu-only", is_flag=True, help="Leave out the time in which threads wait.")
@click.option("-a", "--all", "everything", is_flag=True, help="Include the runtime's threads and frames.")
@on_cluster(_show)
def command(
    connect: Connect, target: str, duration_s: int, output: str | None, cpu_only: bool, everything: bool
) -> dict[str, Any]:
    """Sample a running task, actor or job with py-spy, and show the lines that take its time.

    TARGET is the id of a task, actor, job or worker, a unique prefix, an actor's name, a submission id, or the process
    id of a driver or worker. Write task:, actor:, job: or worker: before one that is ambiguous. The target is not
    paused.

    \b
    Examples:
      ftray profile 3fa85f..02000000
      ftray profile train-model --duration 20 --output train.svg

    \b
    Exit codes:
      0  shown
      1  the target does not run, py-spy cannot read it, or the cluster does not answer
      2  usage error
      3  no cluster was found
    """
    from ftray.cli.flame_svg import flame_svg
    from ftray.operations.admin.profiles import find_target, profile

    if output and not os.access(os.path.dirname(output) or ".", os.W_OK):
        raise Failure(f"cannot write {visible(output)}: its folder is missing or read-only", "choose another --output")
    with connect() as connection:
        try:
            answer = profile(connection, find_target(connection, target), duration_s, cpu_only, everything)
        except ValueError as error:
            raise Failure(visible(str(error))) from None
    if output:
        try:
            with open(output, "w", encoding="utf-8", opener=private_opener) as file:
                file.write(flame_svg(answer, _title(answer)))
        except OSError as error:
            raise Failure(f"cannot write {visible(output)}: {error.strerror}", "choose another --output") from None
    return answer | {"output": output}
