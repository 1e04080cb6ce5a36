"""`ftray stack`: shows the stacks of the cluster's drivers and workers.

Role: shell.
"""

from __future__ import annotations

from typing import Any

import click

from ftray.base.wire.text import visible
from ftray.cli.options import address_option, json_option, session_root_option
from ftray.cli.output import Failure, finish
from ftray.cli.tables import show_caveats


@click.command("stack")
@click.argument("pid", metavar="[TARGET]", required=False)
@click.option(
    "--node", metavar="NODE", default="", help="Only this node: its id or the start of it, its host, or its address."
)
@address_option
@click.option(
    "-a", "--all", "everything", is_flag=True, help="Include idle workers and the runtime's threads and frames."
)
@session_root_option
@json_option
def command(
    pid: str | None, node: str, address: str | None, everything: bool, session_root: str | None, as_json: bool
) -> None:
    """Show the stack of every driver and worker of the cluster, or only those of TARGET.

    TARGET is a process id, the id of a task, actor, job or worker, a unique prefix, an actor's name or a submission id.
    Write task:, actor:, job: or worker: before one that is ambiguous.

    The innermost call comes first. A process whose interpreter is busy in C code does not answer. py-spy reads its
    stack instead, or else a signal does. Neither disturbs it.

    \b
    Examples:
      ftray stack
      ftray stack train-model
      ftray stack 4711 --all

    \b
    Exit codes:
      0  shown
      1  the cluster does not answer, or the target does not run
      3  no cluster was found
    """

    def body() -> dict[str, Any]:
        from ftray.cli.find import connect
        from ftray.operations.admin.actions import find
        from ftray.operations.admin.profiles import find_target, is_pid, stacks
        from ftray.operations.admin.state import ClusterState

        with connect(session_root, address) as connection:
            connection.refuse_viewer()
            is_id = not node.lower().strip("0123456789abcdef")
            node_id = node if is_id else find(connection, "nodes", node)["row"]["node_id"]
            if pid is None or is_pid(pid):
                return ClusterState(connection).stacks(None if pid is None else int(pid), node_id)
            try:
                return stacks(connection, find_target(connection, pid), node_id)
            except ValueError as error:
                raise Failure(visible(str(error))) from None

    def show(answer: dict[str, Any]) -> None:
        _show(answer, everything, idle_too=everything or (pid is not None and len(answer["processes"]) == 1))

    finish(as_json, body, show)


def _show(answer: dict[str, Any], everything: bool, idle_too: bool) -> None:
    from ftray.operations.admin.user_frames import is_supervisor, shown_threads

    idle = 0
    several = len({row.get("node_id") for row in answer["processes"]}) > 1
    for row in answer["processes"]:
        answered = row["answer"]
        threads = shown_threads(row, everything)
        where = f" on node {row['node_id'][:12]} ({visible(row['hostname'])})" if several else ""
        if is_supervisor(row) and not everything:
            if threads:
                click.secho(f"entrypoint of a submitted job{where}", bold=True)
                _show_threads(threads)
            continue
        if answered is not None and row["kind"] == "worker" and not answered.get("running") and not idle_too:
            idle += 1
            continue
        _show_process(row, where, bool(threads))
        _show_threads(threads)
    if idle:
        click.echo(f"{idle} idle worker{' is' if idle == 1 else 's are'} left out (--all shows them)")
    for note in answer.get("notes", ()):
        click.secho(visible(note), fg="yellow")
    show_caveats(answer)


def _show_process(row: dict[str, Any], where: str, has_threads: bool) -> None:
    """Prints a process's heading, and the reason if it did not answer or has no threads to show."""
    answered = row["answer"]
    running = visible((answered or {}).get("running") or row["running"])
    runs = "leased for" if answered is None and row["kind"] == "worker" else "runs"
    click.secho(f"{row['kind']} {row['pid']}{where}" + (f", {runs} {running}" if running else ""), bold=True)
    if answered is None:
        click.echo(f"  {row['error']}")
        if row.get("dump_error"):
            click.echo(f"  {visible(row['dump_error'])}")
        if row.get("dump"):
            click.echo(f"  stack dumped by {row.get('dumped_by', 'signal')}:")
    elif not has_threads:
        click.echo("  waits for " + ("calls" if row["kind"] == "actor" else "tasks"))


def _show_threads(threads: list[dict[str, Any]]) -> None:
    for each in threads:
        click.echo("\n    ".join([f"  {visible(each['thread'])}", *map(visible, each["frames"])]))
