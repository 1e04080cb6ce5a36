"""`ftray stack`: shows the stacks of the cluster's drivers and workers.

Role: shell.
"""

from __future__ import annotations

import re
from typing import Any

import click

from ftray.cli.options import address_option, json_option, session_root_option
from ftray.cli.output import finish
from ftray.cli.tables import show_caveats
from ftray.wire.text import visible

_FILE = re.compile(r'(?: *File ")?(.*?)[:"]')
"""Matches the file name of a frame, in a process's answer or a signal dump."""
_OURS = re.compile(r".*/ftray/(system|(api|raylet|serialization|session|util|wire|worker)/[a-z_/]+)\.py")
_CALLERS = re.compile(r".*/((asyncio|trio|concurrent/futures)/[a-z_/]+|threading|selectors|socket|cmd|bdb|pdb)\.py")
"""Library modules that call user code in threads and event loops, or in which it blocks."""
_START = "<string>"
"""The outermost frame of a worker."""


@click.command("stack")
@click.argument("pid", type=int, required=False)
@click.option("--node", metavar="ID", default="", help="Only the node whose id starts with this.")
@address_option
@click.option("-a", "--all", "everything", is_flag=True,
              help="Include idle workers and the runtime's threads and frames.")  # fmt: skip
@session_root_option
@json_option
def command(
    pid: int | None, node: str, address: str | None, everything: bool, session_root: str | None, as_json: bool
) -> None:
    """Show the stack of every driver and worker of the cluster, or of the process PID.

    The innermost call comes first. A worker whose interpreter is busy in C code does not answer; its stack is taken
    through a signal instead, which does not disturb it.

    \b
    Examples:
      ftray stack
      ftray stack 4711 --all

    \b
    Exit codes:
      0  shown
      1  the cluster does not answer, or has no such process
      3  no cluster was found
    """

    def body() -> dict[str, Any]:
        from ftray.admin.state import ClusterState
        from ftray.cli.find import connect

        with connect(session_root, address) as connection:
            return ClusterState(connection).stacks(pid, node)

    finish(as_json, body, lambda answer: _show(answer, everything, idle_too=everything or pid is not None))


def of_user(frames: list[str], worker: bool) -> list[str]:
    """The user's frames of a stack, innermost first; empty if there are none.

    In a worker, drops the calling frames of the runtime, event loops and threads. Of the frames in which user code
    blocks, keeps only the call that it made.
    """
    files = [match[1] if (match := _FILE.match(frame)) else "" for frame in frames]
    end = len(frames)
    if worker:
        for at in reversed(range(len(frames) - (files[-1:] == [_START]))):
            if _OURS.fullmatch(files[at]):
                end = at
            elif not _CALLERS.fullmatch(files[at]):
                break
        else:
            return []
    inner = 0
    while inner < end and (_OURS.fullmatch(files[inner]) or _CALLERS.fullmatch(files[inner])):
        inner += 1
    return frames[max(0, inner - 1) : end]


def _dump_of_user(dump: str) -> list[str]:
    """`of_user` for a signal dump, whose blocks each have a heading and frames."""
    lines: list[str] = []
    for block in filter(None, dump.strip().split("\n\n")):
        heading, *frames = block.splitlines()
        shown = of_user(frames, worker=True)
        if shown or not frames:
            lines += [heading, *shown]
    return lines


def _show(answer: dict[str, Any], everything: bool, idle_too: bool) -> None:
    idle = 0
    several = len({row.get("node_id") for row in answer["processes"]}) > 1
    for row in answer["processes"]:
        answered = row["answer"]
        running = visible((answered or {}).get("running") or row["running"])
        worker = row["kind"] != "driver"
        if answered is not None and row["kind"] == "worker" and not answered.get("running") and not idle_too:
            idle += 1
            continue
        runs = "leased for" if answered is None and row["kind"] == "worker" else "runs"
        where = f" on node {row['node_id'][:12]} ({visible(row['hostname'])})" if several else ""
        click.secho(f"{row['kind']} {row['pid']}{where}" + (f", {runs} {running}" if running else ""), bold=True)
        if answered is None:
            click.echo(f"  {row['error']}")
            if row.get("dump"):
                click.echo("  stack dumped by signal:")
                lines = row["dump"].rstrip().splitlines() if everything else _dump_of_user(row["dump"])
                click.echo("\n".join(f"    {visible(line)}" for line in lines))
            continue
        threads = [(each["thread"], each["frames"]) for each in answered["threads"]]
        if not everything:
            threads = [(name, of_user(frames, worker or name.startswith("ftray-"))) for name, frames in threads]
        for name, frames in threads:
            if frames:
                click.echo("\n    ".join([f"  {visible(name)}", *map(visible, frames)]))
        if not any(frames for _, frames in threads):
            click.echo("  waits for " + ("calls" if row["kind"] == "actor" else "tasks"))
    if idle:
        click.echo(f"{idle} idle worker{' is' if idle == 1 else 's are'} left out (--all shows them)")
    show_caveats(answer)
