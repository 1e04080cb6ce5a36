"""`ftray memory`: shows objects, their sizes and their holders.

Role: shell around `admin/memory_report.py`.
"""

from __future__ import annotations

from typing import Any

import click

from ftray.base.wire.text import visible
from ftray.cli.options import address_option, json_option, session_root_option
from ftray.cli.output import FAILED, OK, finish
from ftray.cli.tables import Rows, console, show_caveats, size


@click.command("memory")
@address_option
@click.option(
    "-n",
    "--objects",
    "shown",
    type=click.IntRange(min=0),
    default=20,
    show_default=True,
    help="How many objects to show, largest first.",
)
@click.option("--check", is_flag=True, help="Exit with 1 if an object is leaked or missing, or a node does not answer.")
@session_root_option
@json_option
def command(address: str | None, shown: int, check: bool, session_root: str | None, as_json: bool) -> None:
    """Show the objects that the cluster's programs hold in memory and on disk, and why.

    Each object is listed with its holders: local references, unfinished tasks that take it as an argument, objects that
    contain it, and processes that borrow or map it. Start the program with FTRAY_RECORD_CALL_SITES=1 to add the line
    that created each. Unreachable objects are reported as problems.

    \b
    Examples:
      ftray memory
      ftray memory -n 100 --json | jq '.objects[] | select(.size_bytes > 1e6)'
      ftray memory --check || echo "something leaks"

    \b
    Exit codes:
      0  shown (with --check: and nothing is wrong)
      1  the cluster does not answer, or --check found a problem or could not check a node
      3  no cluster was found
    """

    def body() -> dict[str, Any]:
        from ftray.base.wire.filters import LIMIT_MAX
        from ftray.cli.find import connect
        from ftray.operations.admin.state import ClusterState

        with connect(session_root, address) as connection:
            return ClusterState(connection).memory(min(shown, LIMIT_MAX))

    finish(
        as_json, body, _show, lambda answer: FAILED if check and (answer["problems"] or answer["unanswered"]) else OK
    )


def _show(report: dict[str, Any]) -> None:
    from ftray.base.ids import short_object

    out = console()
    for node in report["nodes"]:
        _show_node(node)
    processes = Rows("process", "node", "runs", "objects", "owns", "pending", "inline", "stored")
    silent = [row for row in report["processes"] if "objects" not in row]
    for row in report["processes"]:
        if row in silent:
            processes.add(row["process"], row["node_id"][:12], row["running"], *["?"] * 5)
            continue
        processes.add(
            row["process"],
            row["node_id"][:12],
            row["running"],
            str(row["objects"]),
            str(row["owned"]),
            str(row["pending"]),
            size(row["inline_bytes"]),
            size(row["store_bytes_owned"]),
        )
    out.print(processes)
    for row in silent:
        out.print(visible(f"{row['process']}: {row['error']}"), style="yellow")
    if report["objects"]:
        objects = Rows("object", "size", "where", "owner", "held by")
        for row in report["objects"]:
            why = [_holder(each) for each in row["holders"]]
            where = row["where"] + (f", {row['copies']} copies" if row["copies"] > 1 else "")
            objects.add(short_object(row["object_id"]), size(row["size_bytes"]), where, row["owner"], why)
        out.print(objects)
    more = report["objects_total"] - len(report["objects"])
    if more > 0:
        count = f"and {more:,} more" if report["objects"] else f"{more:,} objects"
        out.print(f"{count} (-n shows them)")
    elif not report["objects"]:
        out.print("no object is held")
    kept = size(report["pinned_bytes"])
    reachable = size(report["reachable_bytes"])
    out.print(f"primary copies: {kept} kept, {reachable} reachable by their owners")
    for problem in report["problems"]:
        what = f"{short_object(problem['object_id'])}, {size(problem['size_bytes'])}"
        out.print(f"{problem['kind']}: {what}: {visible(problem['text'])}", style="red")
    show_caveats(report)


def _show_node(node: dict[str, Any]) -> None:
    out = console()
    store = node["store"]
    out.print(
        f"object store of node {node['node_id'][:12]}: {size(store['used_bytes'])} of "
        f"{size(store['capacity_bytes'])} in use, {size(store['pinned_bytes'])} pinned, "
        f"{size(store['evictable_bytes'])} cached; on disk {size(store.get('spilled_bytes', 0))} in "
        f"{store.get('spilled_objects', 0)} objects"
    )
    if store.get("waiting_creations"):
        out.print(f"{store['waiting_creations']} allocations are waiting for space", style="yellow")
    monitor = node["monitor"]
    if monitor.get("limit_bytes"):
        out.print(
            f"memory: {size(monitor['used_bytes'])} of {size(monitor['limit_bytes'])} of {monitor['where']} in use; "
            f"above {monitor['threshold_percent']:g} % a worker is killed ({monitor['kills']} so far)"
        )


def _holder(holder: dict[str, Any]) -> str:
    made = f", created at {holder['site']}" if holder["site"] else ""
    return f"{holder['process']}: {', '.join(holder['reasons'])}{made}"
