"""`ftray status`: the cluster's state.

Role: shell. Queries all nodes and shows tables; `--json` prints the answer unchanged. `status_watch.py` repeats this.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import click

from ftray.base.wire.text import visible
from ftray.cli import status_autoscaler
from ftray.cli.options import Finite, address_option, json_option, session_root_option
from ftray.cli.output import finish
from ftray.cli.tables import Rows, amount, console, size
from ftray.exceptions import FtrayError

if TYPE_CHECKING:
    from rich.console import RenderableType

WORKERS_SHOWN = 40
GROUPS_SHOWN = 10
WAITS_SHOWN = 10
INTERVAL_S = 2.0
_UNUSED = ("IDLE", "STARTING", "LEAVING")


@click.command("status")
@address_option
@click.option("-w", "--watch", is_flag=True, help="Refresh until Ctrl-C; with --json, one object per line.")
@click.option(
    "--interval",
    type=Finite(min=0.1),
    metavar="SECONDS",
    help=f"With --watch: the refresh interval.  [default: {INTERVAL_S:g}]",
)
@session_root_option
@json_option
def command(address: str | None, watch: bool, interval: float | None, session_root: str | None, as_json: bool) -> None:
    """Show the nodes, resources, workers, jobs and actors of the cluster, and what its autoscaler does.

    Queries the cluster of the newest node on this machine, or the one at --address. On a machine without a node, set
    FTRAY_TOKEN.

    \b
    Examples:
      ftray status
      ftray status --watch
      ftray status --address 10.0.0.5:6380
      ftray status --json | jq .cluster.resources

    \b
    Exit codes:
      0  shown
      1  the cluster does not answer
      2  usage error
      3  no cluster was found
    """

    def body() -> dict[str, Any]:
        from ftray.cli.find import connect
        from ftray.operations.admin.heads import read_heads
        from ftray.operations.admin.state import ClusterState

        with connect(session_root, address) as connection:
            answer = ClusterState(connection).status()
            if len([each for each in answer["node"]["gcs_endpoints"] if each.startswith("tcp:")]) > 1:
                with contextlib.suppress(FtrayError):
                    answer["heads"] = read_heads(connection)
            return answer

    if watch:
        from ftray.cli.status_watch import watch as go_on

        go_on(as_json, body, interval or INTERVAL_S, parts)
    if interval is not None:
        raise click.UsageError("--interval requires --watch")
    finish(as_json, body, _show)


def _show(status: dict[str, Any]) -> None:
    out = console()
    for part in parts(status):
        out.print(part)


def parts(status: dict[str, Any]) -> Iterator[RenderableType]:
    """Renders a status as lines and tables."""
    gcs = status.get("gcs") or {}
    answers = status["nodes"]
    yield from _heading(status)
    heads_report = status.get("heads", {"heads": [], "problem": ""})
    yield from _heads(heads_report)
    nodes = [each for each in gcs["nodes"] if not each.get("drained")] if gcs else []
    if len(nodes) > 1:
        roles = {each["endpoint"]: each["role"] for each in heads_report["heads"]}
        yield _nodes(nodes, answers, roles)
    yield from _node_warnings(answers, status["unanswered"])
    yield _resources(status["cluster"]["resources"], status["cluster"]["store"])
    if gcs:
        yield _counts(gcs)
    yield from _workers(answers)
    yield from _waiting_work(answers, gcs.get("waiting_actors", ()))
    yield from _unplaced_groups(gcs.get("placement_groups", ()))
    yield from _reasons_for_waiting(answers, status.get("waits", ()))
    if status.get("autoscaler"):
        yield from status_autoscaler.parts(status["autoscaler"])


def _heading(status: dict[str, Any]) -> Iterator[RenderableType]:
    """The node that answered, and the problems of the cluster as a whole."""
    from rich.text import Text

    node = status["node"]
    kind = "head" if node["head"] else "node"
    heads = ", ".join(each.removeprefix("tcp:") for each in node["gcs_endpoints"] if each.startswith("tcp:"))
    where = f", heads {heads}" if heads else ""
    yield Text.assemble((f"{kind} {node['node_id'][:12]}", "bold"), f", process {node['pid']}{where}")
    if certificates := [found for each in status["nodes"] if (found := each["node"].get("certificate"))]:
        first = min(certificates, key=lambda each: each["end_s"])
        if not first["warning"]:
            yield f"the TLS certificates are valid until {time.strftime('%Y-%m-%d', time.gmtime(first['end_s']))}"
    if not node.get("gcs_connected", True):
        yield Text("the GCS is not connected: tasks continue, new actors and jobs wait", "red")
    problems = status.get("problems", ())
    for problem in problems[:WAITS_SHOWN]:
        lead = f"{problem['title'].lower()}: " if problem["incident_id"] else ""
        yield Text(lead + _indented(problem["reason"]), "red" if problem["severity"] == "error" else "yellow")
    if len(problems) > WAITS_SHOWN:
        yield f"and {len(problems) - WAITS_SHOWN} more problems (ftray status --json)"
    gcs = status.get("gcs")
    if gcs and gcs.get("note"):
        yield Text(f"cluster {gcs['note']}", "yellow")


def _node_warnings(answers: list[dict[str, Any]], unanswered: list[dict[str, str]]) -> Iterator[RenderableType]:
    from rich.text import Text

    from ftray.operations.admin.nodes import describe_unanswered

    for row in unanswered:
        yield Text(visible(describe_unanswered(row)), "yellow")
    for each in answers:
        for line in each.get("exposed", ()):
            yield Text(f"node {each['node']['node_id'][:12]}: {visible(line)}", "yellow")


def _waiting_work(answers: list[dict[str, Any]], actors: Sequence[dict[str, Any]]) -> Iterator[RenderableType]:
    from rich.text import Text

    for demand in _all(answers, "demands"):
        lack = demand.get("missing")
        waiting = demand["want"] - demand["held"]
        if waiting > 0:
            name = visible(demand["name"]) or "an actor"
            yield f"waiting: {waiting} more of {name}" + (f" ({visible(lack)})" if lack else "")
    awaiting = [*_all(answers, "waiting_tasks"), *actors]
    for line in dict.fromkeys(f"{row['name']} {row['reason']}" for row in awaiting):
        yield Text(visible(line), "yellow")


def _unplaced_groups(groups: Sequence[dict[str, Any]]) -> Iterator[RenderableType]:
    unplaced = [group for group in groups if group["state"] not in ("CREATED", "REMOVED")]
    for group in unplaced[:GROUPS_SHOWN]:
        name = visible(group["name"]) or group["group_id"][:12]
        why = f" ({visible(group['reason'])})" if group["reason"] else ""
        yield f"placement group {name} is {group['state'].lower()}{why}"
    if len(unplaced) > GROUPS_SHOWN:
        yield f"and {len(unplaced) - GROUPS_SHOWN} more placement groups (ftray list placement-groups)"


def _reasons_for_waiting(answers: list[dict[str, Any]], waits: Sequence[dict[str, Any]]) -> Iterator[RenderableType]:
    from rich.text import Text

    for row in _all(answers, "infeasible"):
        yield Text.assemble(("infeasible:", "red"), f" {visible(row['name']) or 'a task'}: {visible(row['missing'])}")
    for wait in waits[:WAITS_SHOWN]:
        yield Text(f"why: {_indented(wait['reason'])}")
    if len(waits) > WAITS_SHOWN:
        yield f"and {len(waits) - WAITS_SHOWN} more reasons (ftray status --json)"


def _indented(reason: str) -> str:
    return reason.replace("\n", "\n    ")


def _all(answers: list[dict[str, Any]], key: str) -> list[dict[str, Any]]:
    return [row for answer in answers for row in answer.get(key, ())]


def _heads(report: dict[str, Any]) -> Iterator[RenderableType]:
    """The leader of replicated heads, and those that are missing or cannot write."""
    from rich.text import Text

    heads = [each | {"at": each["endpoint"].removeprefix("tcp:")} for each in report["heads"]]
    if len(heads) < 2:
        return
    missing = [each for each in heads if each["role"] == "away"]
    leader = next((f"the leader is {each['at']}" for each in heads if each["role"] == "leader"), "there is no leader")
    yield Text(
        f"{len(heads) - len(missing)} of {len(heads)} heads answer; {leader}", "red" if report["problem"] else ""
    )
    for each in missing:
        remedy = "start it again, or see `ftray heads replace`"
        yield Text(f"head {each['at']} is missing ({visible(each['why'])}): {remedy}", "yellow")
    for each in heads:
        if each["disk_full"]:
            yield Text(f"head {each['at']} cannot write its journal, and has no vote: free space on its disk", "yellow")


def _counts(gcs: dict[str, Any]) -> str:
    """The GCS counts a drained node as dead, and a failed or stopped job as finished."""
    counts = {table: Counter(states) for table, states in gcs["counts"].items()}
    if "jobs" in counts:
        counts["jobs"]["ENDED"] = counts["jobs"].pop("FINISHED", 0)
    if drained := sum(bool(each.get("drained")) for each in gcs["nodes"]):
        counts["nodes"].update(DEAD=-drained, DRAINED=drained)
    return "  ".join(
        f"{table}: " + (", ".join(f"{count} {state.lower()}" for state, count in states.items() if count) or "none")
        for table, states in counts.items()
    )


def _nodes(nodes: list[dict[str, Any]], answers: list[dict[str, Any]], roles: dict[str, str]) -> Rows:
    """The table of nodes. `roles` has the roles of replicated heads, by endpoint."""
    available = {each["node"]["node_id"]: each["resources"]["available"] for each in answers}
    heads = {each["node"]["node_id"] for each in answers if each["node"]["head"]}
    rows = Rows("node", "state", "role", "host", "process", "resources", "in use")
    for node in sorted(nodes, key=lambda node: (node["state"], node["node_id"])):
        offers = ", ".join(f"{amount(name, each)} {name}" for name, each in sorted(node["resources"].items()))
        state = node["state"].lower()
        if state == "alive":
            state = "suspect" if node.get("suspect") else "avoided" if node.get("avoided") else state
        free = available.get(node["node_id"])
        used = {name: each - free.get(name, 0) for name, each in node["resources"].items()} if free is not None else {}
        in_use = ", ".join(f"{amount(name, each)} {name}" for name, each in sorted(used.items()) if each > 0)
        role = roles.get(node.get("endpoint", ""), "")
        if role != "leader" or state == "dead":
            role = "head" if role or node["node_id"] in heads else ""
        row = (node["node_id"][:12], state, role, node["hostname"], str(node["pid"]), offers, in_use)
        rows.add(*row, style={"alive": "", "dead": "dim"}.get(state, "yellow"))
    return rows


def _resources(resources: dict[str, dict[str, float]], store: dict[str, Any]) -> Rows:
    rows = Rows("resource", "in use", "total")
    total = resources["total"]
    available = resources["available"]
    for name in sorted(total):
        used = total[name] - available.get(name, 0)
        rows.add(name, amount(name, used), amount(name, total[name]))
    stored = store.get("used_bytes")
    capacity = store.get("capacity_bytes")
    if isinstance(stored, int) and isinstance(capacity, int):
        rows.add("object store", size(stored), size(capacity))
    return rows


def _workers(answers: list[dict[str, Any]]) -> Iterator[RenderableType]:
    """A row for each worker that runs a task or has an actor, busy ones first. The others are counted."""
    several = len(answers) > 1
    actors = {actor["actor_id"]: actor["class_name"] for actor in _all(answers, "actors")}
    workers = [each for each in _all(answers, "workers") if each["state"] not in _UNUSED]
    workers.sort(key=lambda worker: bool(worker.get("idle")))
    rows = Rows("worker", *(["node"] if several else []), "process", "state", "job", "runs")
    for worker in workers[:WORKERS_SHOWN]:
        runs = actors.get(worker["actor_id"], "") or worker["running"]
        state = "idle" if worker.get("idle") else worker["state"].lower() + ", waits in get" * worker["blocked"]
        node = [worker["node_id"][:12]] if several else []
        rows.add(worker["worker_id"][:12], *node, str(worker["pid"]), state, worker["job_id"], runs)
    if workers:
        yield rows
    unused = Counter(each["state"].lower() for each in _all(answers, "workers") if each["state"] in _UNUSED)
    counts = [f"{len(workers) - WORKERS_SHOWN} more in use"] if len(workers) > WORKERS_SHOWN else []
    if counts := counts + [f"{count} {state}" for state, count in sorted(unused.items())]:
        yield f"{'other ' if workers else ''}workers: {', '.join(counts)} (ftray list workers)"
