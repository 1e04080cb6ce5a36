"""Stacks and profiles of a running task, actor, job or process, as JSON-ready data.

Role: shell. It finds the target's processes, and their nodes run py-spy (`raylet/admin/profiles.py`). Functions raise
NotFoundError, ValueError for bad arguments or a target that does not run, and FtrayError if no head answers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from ftray.base.wire.node_queries import GetStacks, TakeProfile
from ftray.base.wire.profiles import DURATION_MAX_S, FINISH_S, PROCESSES_MAX, RATE_MAX_HZ
from ftray.base.wire.task_reports import RUNNING, SUBMITTED_TO_WORKER
from ftray.exceptions import FtrayError
from ftray.gcs.state.tables import ActorState, Table
from ftray.operations.admin.actions import NotFoundError
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.flame_graph import FlameGraph
from ftray.operations.admin.jobs import JobTable
from ftray.operations.admin.kinds import kind_of
from ftray.operations.admin.nodes import describe_unanswered, process_rows, read_view
from ftray.operations.admin.rows import Row
from ftray.operations.admin.state import ClusterState
from ftray.operations.admin.usage import ClusterUsage
from ftray.operations.admin.user_frames import is_job_guard, user_part

KINDS = ("job", "actor", "worker", "task")
PID_DIGITS_MAX = 7
"""A job id has eight digits."""
NODE_RATE_HZ, RATE_MIN_HZ = 800, 10
"""The samples per second for all processes of the busiest node together, and the least for one process."""
RUNTIME = ("(ftray)", "", 0)


@dataclass(slots=True)
class Target:
    kind: str
    id: str
    name: str
    processes: dict[str, Row] = field(default_factory=dict)
    """By worker id: `node_id`, `kind` and `name`."""
    job_ids: list[str] = field(default_factory=list)
    """All processes of these jobs belong to it too."""
    notes: list[str] = field(default_factory=list)

    def describe(self) -> Row:
        return {"target": {"kind": self.kind, "id": self.id, "name": self.name}, "notes": self.notes}


def is_pid(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= PID_DIGITS_MAX


def find_target(connection: ClusterConnection, text: str) -> Target:
    """`text` is an id, a unique prefix, an actor's name, a submission id or a pid. `KIND:` may precede it."""
    state, (kind, colon, rest) = ClusterState(connection), text.partition(":")
    if is_pid(text):
        rows = state.list("workers", [("pid", "=", int(text)), ("is_alive", "=", True)])["rows"]
        if not rows:
            raise NotFoundError(f"no driver or worker of this cluster has the process id {text}: see `ftray usage`")
        if len(rows) > 1:
            raise ValueError(f"{len(rows)} nodes have a process {text}: give its id, from `ftray list workers`")
        return _target(connection, "worker", rows[0])
    kinds, identifier = ((kind,), rest) if colon and kind in KINDS else (KINDS, text)
    found: dict[str, tuple[str, Row]] = {}
    problems: list[str] = []
    missing: dict[str, None] = {}
    for kind in kinds:
        try:
            answer = state.get(f"{kind}s", identifier)
        except ValueError as error:
            problems.append(str(error))
            continue
        missing |= dict.fromkeys(map(describe_unanswered, answer["unanswered"]))
        if (row := answer["row"]) is not None:
            id_key, _, name_key = kind_of(f"{kind}s")
            if identifier in (row[id_key], row.get(name_key)):
                return _target(connection, kind, row)
            found.setdefault(row[id_key], (kind, row))  # A constructor has its actor's id.
    if len(found) > 1:
        problems.append(f"{text!r:.100} matches a {' and a '.join(x for x, _ in found.values())}: give the full id")
    if problems:
        raise ValueError(problems[0])
    if not found:
        what = " or ".join(kinds)
        why = "".join(f"; {each}" for each in missing)
        raise NotFoundError(f"no {what} matches {identifier!r:.100}{why}: see `ftray usage` or `ftray list`")
    return _target(connection, *found.popitem()[1])


def _target(connection: ClusterConnection, kind: str, row: Row) -> Target:
    if kind == "job":
        return _job_target(connection, row)
    name = row["name" if kind == "task" else "class_name" if kind == "actor" else "running"]
    target = Target(kind, row[f"{kind}_id"], name)
    runs = row["state"] in (RUNNING, SUBMITTED_TO_WORKER) if kind == "task" else row["state"] != "DEAD"
    if not runs or not row["worker_id"] or not row["node_id"]:
        state = row["state"].lower().replace("_", " ") + (f" ({row['reason']})" if row.get("reason") else "")
        raise ValueError(f"the {kind} is not running, so it has no stack: its state is {state}")
    if row["state"] == SUBMITTED_TO_WORKER:
        target.notes.append("the task may not have started: this shows what its worker is doing")
    is_driver = row.get("worker_type") == "DRIVER"
    process = "driver" if is_driver else "actor" if row["actor_id"] else "worker"
    actor = row["func_or_class_name"].partition(".")[0] if kind == "task" else name
    target.processes[row["worker_id"]] = {"node_id": row["node_id"], "kind": process, "name": actor}
    return target


def _job_target(connection: ClusterConnection, row: Row) -> Target:
    """The entrypoint of a submitted job is a subprocess of its supervisor."""
    target = Target("job", row["submission_id"] or row["job_id"], row["entrypoint"])
    if row["status"] != "RUNNING":
        raise ValueError(f"the job is not running, so it has no stack: its status is {row['status'].lower()}")
    target.job_ids = list(filter(None, row.get("job_ids") or [row["job_id"]]))
    if row["type"] == "SUBMISSION" and (job := JobTable(connection).stored(row["submission_id"])) is not None:
        actor = connection.read(Table.ACTORS, job.submission.supervisor)
        if actor is not None and actor.state is ActorState.ALIVE:
            target.processes[actor.worker_id.hex()] = {"node_id": actor.node_id.hex(), "kind": "supervisor", "name": ""}
    return target


def stacks(connection: ClusterConnection, target: Target, node_id: str = "") -> Row:
    """Like `ClusterState.stacks`, for a target."""
    hosts = {each["node_id"] for each in target.processes.values()}
    view = read_view(connection).only(lambda x: bool(target.job_ids or x in hosts) and x.startswith(node_id.lower()))
    processes = process_rows(view.ask(GetStacks(ids=list(target.processes), job_ids=list(target.job_ids))))
    if not processes:
        raise FtrayError(_nothing_found(target, list(map(describe_unanswered, view.unanswered))))
    return {"node_id": processes[0]["node_id"], "processes": processes, **target.describe(), **view.caveats()}


def _nothing_found(target: Target, reasons: Sequence[str]) -> str:
    why = "; ".join(list(dict.fromkeys(reasons))[:3]) or "it has just ended, or has not started; try again"
    return f"no process of the {target.kind} could be read: {why}"


def check_duration(duration_s: int) -> None:
    if not 1 <= duration_s <= DURATION_MAX_S:
        raise ValueError(f"a profile takes from 1 to {DURATION_MAX_S} seconds, not {duration_s}")


def profile(
    connection: ClusterConnection,
    target: Target,
    duration_s: int,
    cpu_only: bool = False,
    everything: bool = False,
    is_abandoned: Callable[[], bool] | None = None,
) -> Row:
    """Samples a target. The answer has the `boxes` of a flame graph, and the innermost `lines`.

    `everything` keeps the runtime's frames. Once `is_abandoned()`, the nodes stop and this raises FtrayError.
    """
    connection.refuse_viewer()
    check_duration(duration_s)
    processes, unanswered = _choose_processes(connection, target)
    by_node: dict[str, list[str]] = {}
    for worker_id, process in processes.items():
        by_node.setdefault(process["node_id"], []).append(worker_id)
    rate_hz = max(RATE_MIN_HZ, min(RATE_MAX_HZ, NODE_RATE_HZ // max(map(len, by_node.values()), default=1)))
    view = read_view(connection).only(by_node.__contains__)
    view.timeout_s = duration_s + FINISH_S
    view.unanswered += unanswered
    answers = view.ask(lambda x: TakeProfile(by_node[x.node_id.hex()], duration_s, rate_hz, not cpu_only), is_abandoned)
    graph = FlameGraph()
    sampled = []
    for _, answer in answers:
        pids = {each["pid"] for each in answer["processes"]}
        results = list(zip(answer["processes"], answer["results"]))
        results += [({"worker_id": x, "pid": 0}, {"error": why}) for x, why in answer["refused"].items()]
        for about, result in results:
            process = processes[about["worker_id"]] | about
            before = graph.samples
            if "error" not in result:
                _add_samples(graph, process, result, pids, cpu_only, everything)
            counts = {"samples": graph.samples - before, "dropped": result.get("dropped", 0)}
            sampled.append(process | counts | {"error": result.get("error", "")})
    if all(each["error"] for each in sampled):
        reasons = [*(each["error"] for each in sampled), *map(describe_unanswered, view.unanswered)]
        raise FtrayError(_nothing_found(target, reasons) + ". `ftray stack` works without py-spy" * bool(sampled))
    _add_notes(connection, target, sampled)
    facts = {"duration_s": duration_s, "rate_hz": rate_hz, "cpu_only": cpu_only, "samples": graph.samples}
    drawn = {"boxes": graph.boxes(), "lines": graph.lines(), "processes": sampled}
    return target.describe() | facts | drawn | view.caveats()


def _choose_processes(connection: ClusterConnection, target: Target) -> tuple[dict[str, Row], list[Row]]:
    """The target's processes, or the busiest of them, and the nodes that did not answer."""
    processes = dict(target.processes)
    if not target.job_ids:
        return processes, []
    top = ClusterUsage(connection).top(PROCESSES_MAX - len(processes), "cpu", target.job_ids, functions=False)
    processes |= {x["worker_id"]: {key: x[key] for key in ("node_id", "kind", "name")} for x in top["processes"]}
    if top["processes_total"] > len(top["processes"]):
        target.notes.append(
            f"only the {len(top['processes'])} busiest of {top['processes_total']:,} processes are included"
        )
    return processes, top["unanswered"]


def _add_samples(
    graph: FlameGraph, process: Row, result: Row, pids: set[int], cpu_only: bool, everything: bool
) -> None:
    """`pids` are the processes that have a result of their own."""
    kind = process["kind"]
    for pid, thread, numbers, samples in result["stacks"]:
        frames = [result["frames"][number] for number in numbers]
        is_own = pid == process["pid"]
        if not is_own and pid in pids:
            continue
        if not everything:
            files = [frame[1] for frame in frames]
            if (is_own and kind == "supervisor") or is_job_guard(files):
                continue
            frames = frames[user_part(files, (is_own and kind != "driver") or thread.startswith("ftray-"))]
            if not frames and not cpu_only:  # It is probably waiting for work.
                continue
        label = f"actor {process['name']}" if kind == "actor" else kind
        if not is_own:
            label = "entrypoint" if kind == "supervisor" else f"subprocess of {label}"
        graph.add(label, frames or [RUNTIME], samples)


def _add_notes(connection: ClusterConnection, target: Target, sampled: Sequence[Row]) -> None:
    failed: dict[str, list[int]] = {}
    for each in sampled:
        if each["error"]:
            failed.setdefault(each["error"], []).append(each["pid"])
    target.notes += [f"{len(pids)} of {len(sampled)} processes left out: {why}" for why, pids in failed.items()]
    if dropped := sum(each["dropped"] for each in sampled):
        target.notes.append(f"{dropped:,} samples of rare stacks are left out")
    if target.kind == "task":
        row = ClusterState(connection).get("tasks", target.id)["row"]
        if row is not None and (row["end_time_ms"] or row["worker_id"] not in target.processes):
            target.notes.append(
                "the task left its worker during the profile, so later tasks of that worker may be included"
            )
