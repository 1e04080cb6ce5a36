"""The state of a whole cluster, as JSON-ready data: for the CLI, `ftray.util.state` and the dashboard.

Role: shell. Records come from the GCS, and everything else from the live nodes, all asked at once. The heads add
the tasks of the other nodes. Nothing is cached. Every answer has `unanswered`, the nodes whose part is
missing, and a `note` if it was read without a leader.

Rejected: a central table of tasks in the GCS (every task would cost a message to the heads, and they would be the
bottleneck).
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.base import system
from ftray.base.wire import node_queries as q
from ftray.base.wire.filters import (
    LIMIT_MAX,
    VALUE_CHARS_MAX,
    Filter,
    check_limit,
    has_words,
    parse_filters,
    parse_search,
)
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.task_reports import (
    ACTOR_TASK,
    FAILED,
    PENDING_ARGS_AVAIL,
    PENDING_NODE_ASSIGNMENT,
    QUEUED_IN_ACTOR,
    RUNNING,
    SENT_TO_ACTOR,
    SUBMITTED_TO_WORKER,
)
from ftray.exceptions import FtrayError
from ftray.gcs.state.lost_resources import NodeTable
from ftray.gcs.state.tables import ActorState, NodeRecord, Table
from ftray.operations.admin import health, memory_report, rows, task_rows, waits
from ftray.operations.admin.autoscaling import read_status
from ftray.operations.admin.connection import TIMEOUT_S, ClusterConnection
from ftray.operations.admin.history import failed_tasks, incidents, job_outcomes, read_history, with_costs
from ftray.operations.admin.job_outcomes import job_rows
from ftray.operations.admin.jobs import JobTable
from ftray.operations.admin.kinds import ID_KINDS, kind_of
from ftray.operations.admin.nodes import Answers, ClusterView, names_of_node, process_rows, read_view, serving_endpoint
from ftray.operations.admin.rows import Row
from ftray.operations.admin.task_records import ask_copies, count_tasks, find_copies, silent_owners

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import Memory, Processes

LIMIT = 100
REFERENCES_MIN, REFERENCES_FILTERED = 1_000, 10_000
"""How many of its largest objects each process lists at least, and for filters to choose from."""
START_TIMES_TIMEOUT_S = 0.5
TIMELINE_EVENTS_MAX = 100_000
RECHECK_S, RECHECKS = 0.3, 3
"""A problem with objects is reported only if every poll finds it."""
SUMMARIES = ("tasks", "actors", "objects")
_TASK_STATES: dict[tuple[str, ...], tuple[str, ...]] = {
    ("pending",): (PENDING_ARGS_AVAIL.lower(), PENDING_NODE_ASSIGNMENT.lower()),
    ("submitted",): (SUBMITTED_TO_WORKER.lower(),),
}
"""The coarser states of `ftray list tasks`, which filters accept too."""
_SHORT_ID = re.compile(r"[0-9a-f]{6,31}|[0-9a-f]+\.\.[0-9a-f]+")
JOB_ID = re.compile("[0-9a-fA-F]{8}")

Rows = list[Row]
Words = tuple[str, ...]
_END_EVENTS = {
    "nodes": ("node_dead", "head_lost", "node_drained"),
    "workers": ("worker_crashed", "worker_out_of_memory", "task_timed_out", "driver_died"),
    "actors": ("actor_died", "actors_failed"),
}
"""The history's events that give a dead item its end time."""


class ClusterState:
    """Thread-safe. Methods raise ValueError for bad arguments, and FtrayError if no head answers."""

    def __init__(self, connection: ClusterConnection, timeout_s: float = TIMEOUT_S) -> None:
        self._connection = connection
        self._view = partial(read_view, connection, timeout_s=timeout_s)

    def list(self, kind: str, filters: Iterable[Any] | None = (), limit: int = LIMIT, search: str = "") -> Row:
        """The first `limit` `rows` that match all `(key, "=" or "!=", value)` filters, and the `total` that match.

        An id in a filter may be shortened as in tables. `silent` names the drivers and workers that did not answer.
        A row must also have each word of `search` in one of its fields.
        """
        kind = kind.replace("-", "_")
        parsed = parse_filters(filters, kind_of(kind).keys)
        limit = check_limit(limit)
        return self._list(kind, [self._with_full_id(each) for each in parsed], limit, "", parse_search(search))

    def _with_full_id(self, condition: Filter) -> Filter:
        """Owners compare whole values, so a shortened id is looked up first."""
        kind, (value,) = ID_KINDS.get(condition.key, ""), condition.values
        if condition.key == "job_id" and value and not JOB_ID.fullmatch(value):
            named = self._list("jobs", [Filter("submission_id", (value,))], LIMIT_MAX, "")["rows"]
            job_ids = tuple(each for row in named for each in row["job_ids"])
            return Filter(condition.key, job_ids or (value,), condition.negated)
        if not kind or not _SHORT_ID.fullmatch(value):
            return condition
        row = self.get(kind, value)["row"]
        return condition if row is None else Filter(condition.key, (row[kind_of(kind).id_key],), condition.negated)

    def get(self, kind: str, identifier: str) -> Row:
        """The `row` with this id, name or unique id prefix, or None. An object has `rows`, one per reference."""
        kind = kind.replace("-", "_")
        id_key = kind_of(kind).id_key
        if not isinstance(identifier, str) or not 0 < len(identifier) <= VALUE_CHARS_MAX:
            raise ValueError(f"an id must be text of 1 to {VALUE_CHARS_MAX:,} characters, not {identifier!r:.100}")
        prefix, short, suffix = identifier.lower().encode(errors="replace").decode().partition("..")  # as in tables
        answer = self._list(kind, [], LIMIT_MAX if short or kind != "tasks" else LIMIT, prefix)
        listed = answer.pop("rows")
        found = _named(kind, listed, identifier)
        found = found or [x for x in listed if str(x[id_key]).startswith(prefix) and str(x[id_key]).endswith(suffix)]
        ids = list(dict.fromkeys(str(row[id_key]) for row in found))
        if len(ids) > 1:
            more = ", ..." if len(ids) > 3 else ""
            raise ValueError(f"{identifier!r} matches several {kind} ({', '.join(ids[:3])}{more}): give the full id")
        return {**answer, "row": found[0] if found else None, "rows": found, "total": len(found)}

    def drivers_of(self, job_id: str | None) -> tuple[str, ...]:
        """The job ids of all drivers of a submitted job. Any other id stands for itself, and none for all jobs."""
        filters = parse_filters([("job_id", "=", job_id)] if job_id else (), ("job_id",))
        if job_id and not JOB_ID.fullmatch(job_id) and (row := self.get("jobs", job_id)["row"]) and row["job_ids"]:
            return tuple(row["job_ids"])
        return filters[0].values if filters else ()

    def first_failure(self, job_ids: Sequence[str]) -> Row | None:
        """The first task of these jobs that has failed, and was not cancelled by the program."""
        filters = [Filter("job_id", tuple(job_ids)), Filter("state", (FAILED.lower(),))]
        filters.append(Filter("error_type", ("task_cancelled",), negated=True))
        return next(iter(self._tasks(q.ListTasks(filters, 1, oldest_first=True))["rows"]), None)

    def summarize(self, kind: str, job_id: str | None = None) -> Row:
        """Counts in the shape of Ray's summaries. Those of tasks include the tasks whose rows are gone."""
        if kind not in SUMMARIES:
            raise ValueError(f"cannot summarize {kind!r:.100}: use one of {', '.join(SUMMARIES)}")
        job_ids = self.drivers_of(job_id)
        if kind == "tasks":
            view = self._view(Table.ACTORS)
            answers = count_tasks(view, job_ids).answers
            summary = task_rows.summary(answers, task_rows.creations(view.tables), job_ids)
            return summary | {"silent": silent_owners(answers)} | view.caveats()
        filters = [Filter("job_id", job_ids)] if job_ids else []
        answer = self._list(kind, filters, LIMIT_MAX, "")
        summarize = rows.summarize_actors if kind == "actors" else rows.summarize_objects
        del answer["total"]
        return summarize(answer.pop("rows")) | answer

    # --- lists --------------------------------------------------------------------------------------------------------

    def _list(self, kind: str, filters: Sequence[Filter], limit: int, prefix: str, search: Words = ()) -> Row:
        """`prefix` is a hint: the sources may leave out rows whose ids do not start with it."""
        if kind == "tasks":
            return self._tasks(q.ListTasks(list(filters), limit, prefix, search))
        if kind in ("objects", "stored_objects"):
            return self._objects(kind, filters, limit, prefix, search)
        sources: dict[str, Callable[[], tuple[ClusterView, Rows]]] = {
            "actors": self._actors,
            "jobs": self._jobs,
            "nodes": self._node_rows,
            "placement_groups": self._placement_groups,
            "workers": self._workers,
            "cluster_events": self._events,
            "runtime_envs": lambda: self._of_nodes(q.ListRuntimeEnvs(), lambda answer: answer["runtime_envs"]),
            "drivers": lambda: self._of_nodes(q.GetStatus(gcs=False), lambda answer: answer["drivers"]),
            "leases": lambda: self._of_nodes(q.GetStatus(gcs=False), lambda answer: answer["leases"]),
        }
        view, found = sources[kind]()
        found = _matching(found, filters, search)
        if kind in _END_EVENTS:
            self._add_times(kind, view, found[:limit])
        return {"rows": found[:limit], "total": len(found), "silent": [], **view.caveats()}

    def _objects(self, kind: str, filters: Sequence[Filter], limit: int, prefix: str, search: Words) -> Row:
        """Lists the references of all processes (`objects`), or the contents of all stores (`stored_objects`)."""
        view = self._view()
        listed = max(limit, REFERENCES_FILTERED if filters or search else REFERENCES_MIN)
        unlisted = 0
        if kind == "objects" and not (filters or prefix or search):
            answers = view.ask_first(q.GetMemory, listed, limit, _reference_keys)
            unlisted = _unlisted_references(answers)
        else:
            ids = (x.values[0] for x in filters if x.key == "object_id" and not x.negated)
            answers = view.ask(q.GetMemory(listed, prefix or next(ids, ""), inline=kind == "objects"))
        found = _matching(rows.references(answers) if kind == "objects" else _stored_objects(answers), filters, search)
        if kind == "stored_objects":
            _add_holders(found[:limit], answers)
        return {"rows": found[:limit], "total": len(found) + unlisted, "silent": _silent(answers), **view.caveats()}

    def _add_times(self, kind: str, view: ClusterView, found: Rows) -> None:
        hosts = {row["node_id"] for row in found}
        # Start times are optional, so the wait is short and nobody is reported as silent.
        view = replace(view, timeout_s=min(view.timeout_s, START_TIMES_TIMEOUT_S), unanswered=[])
        key = kind_of(kind).id_key
        starts = {
            x: time_ms
            for _, each in view.only(hosts.__contains__).ask(q.GetStartTimes())
            for x, time_ms in each.items()
        }
        ended = {row[key] for row in found if row["state"] == "DEAD"}
        events = read_history(self._connection) if ended else []
        ends = {x[key]: round(x["time_s"] * 1000) for x in events if x["kind"] in _END_EVENTS[kind] and x[key] in ended}
        for row in found:
            row["start_time_ms"], row["end_time_ms"] = starts.get(row[key]), ends.get(row[key])

    def _tasks(self, query: q.ListTasks) -> Row:
        query.filters = [
            Filter(x.key, _TASK_STATES.get(x.values, x.values), x.negated) if x.key == "state" else x
            for x in query.filters
        ]
        query.job_ids = next((list(x.values) for x in query.filters if x.key == "job_id" and not x.negated), [])
        view = self._view(optional=(Table.ACTORS,))
        if query.oldest_first:
            answers = view.ask(query)
        else:
            limit = query.limit
            answers = view.ask_first(
                lambda n: msgspec.structs.replace(query, limit=n), limit, limit, task_rows.sort_keys
            )
        others = task_rows.creations(view.tables)
        if view.tables and not task_rows.has_task((each for _, each in answers), query.prefix):
            copies = find_copies(view, query.job_ids, with_dropped=bool(query.job_ids or query.prefix))
            answers += ask_copies(view, query, copies)
            others += task_rows.remembered_rows(failed_tasks(self._connection))
        found, total = task_rows.merge([each for _, each in answers], others, query)
        listed = list(map(msgspec.structs.asdict, found))
        return {"rows": listed, "total": total, "silent": silent_owners(x for _, x in answers), **view.caveats()}

    def _actors(self) -> tuple[ClusterView, Rows]:
        view = self._view(Table.ACTORS)
        nodes = NodeTable(view.records(Table.NODES))
        found = [rows.actor(record, nodes) for record in view.records(Table.ACTORS)]
        return view, sorted(found, key=lambda row: row["state"] == "DEAD")

    def _jobs(self) -> tuple[ClusterView, Rows]:
        view = self._view(Table.JOBS)
        records = view.records(Table.JOBS)
        submitted = JobTable(self._connection).submissions(without_leader=bool(view.note))
        found = job_rows(records, view.tables[Table.NODES], job_outcomes(self._connection), submitted)
        found = with_costs(self._connection, found)
        return view, sorted(found, key=lambda row: (row["state"] == "FINISHED", -(row["start_time"] or 0)))

    def _node_rows(self) -> tuple[ClusterView, Rows]:
        view = self._view(Table.NODES)
        serving, heads = self._connection.heads()
        (reply,) = self._connection.ask([(serving_endpoint(self._connection), q.GetPeers())], view.timeout_s)
        peers: Mapping[str, Any] = {} if reply.error else reply.answer()
        head_ids = {node.node_id for node in view.records(Table.NODES) if node.endpoint in (serving, *heads)}
        head_ids.add(bytes.fromhex(peers.get("node_id", "")))
        found = [rows.node(record, head_ids, peers) for record in view.records(Table.NODES)]
        return view, sorted(found, key=lambda row: row["state"] == "DEAD")

    def _placement_groups(self) -> tuple[ClusterView, Rows]:
        view = self._view(Table.PLACEMENT_GROUPS)
        found = map(rows.placement_group, view.records(Table.PLACEMENT_GROUPS))
        return view, sorted(found, key=lambda row: row["state"] == "REMOVED")

    def _workers(self) -> tuple[ClusterView, Rows]:
        view = self._view(optional=(Table.WORKER_FAILURES,))
        return view, rows.workers(view.ask(q.GetStatus(gcs=False)), view.records(Table.WORKER_FAILURES))

    def _events(self) -> tuple[ClusterView, Rows]:
        events = list(enumerate(read_history(self._connection)))
        return ClusterView(self._connection, 0.0, []), [
            rows.cluster_event(index, event) for index, event in reversed(events)
        ]

    def _of_nodes[A](self, query: NodeQuery[A], rows_in: Callable[[A], Rows]) -> tuple[ClusterView, Rows]:
        view = self._view()
        answers = view.ask(query)
        return view, [row | {"node_id": node.node_id.hex()} for node, answer in answers for row in rows_in(answer)]

    # --- reports ------------------------------------------------------------------------------------------------------

    def status(self) -> Row:
        """The status of one node, this machine's if it has one, with that of all `nodes` and their sums: `cluster`.
        `waits` and `deadlocks` say why work waits, and `problems` why the cluster is not healthy."""
        view = self._view(optional=waits.TABLES)
        readers = view.nodes[:2]  # the second stands in if the first does not answer
        statuses = [each for _, each in view.ask_some(lambda node: q.GetStatus(gcs=node in readers))]
        gcs = [each["gcs"] for each in statuses]
        answers: Rows = [{key: value for key, value in each.items() if key != "gcs"} for each in statuses]
        cluster = {
            "resources": {key: _sum(each["resources"][key] for each in answers) for key in ("total", "available")},
            "store": _sum(each["store"] for each in answers),
        }
        first = next(filter(None, gcs), None)
        whole = {"gcs": first, "cluster": cluster, "nodes": answers, "unanswered": view.unanswered}
        in_use = [bytes.fromhex(each["node"]["node_id"]) for each in answers if each["drivers"] or each["leases"]]
        whole |= waits.WaitReport(view).of_cluster(in_use)
        faults = incidents(read_history(self._connection)) if view.tables else []
        has_parked = any(each.parked and each.state is not ActorState.DEAD for each in view.records(Table.ACTORS))
        whole["problems"] = health.problems(whole, faults, system.wall_time(), has_parked)
        return {**answers[0], **whole, "autoscaler": read_status(self._connection) if view.tables else None}

    def add_explanations(self, kind: str, answer: Row) -> None:
        """Adds an `explanation` to the first rows of `list` or `get` whose work waits for other work."""
        # Without a leader, each read of the GCS takes seconds.
        has_leader = "note" not in answer and all(row["node_id"] for row in answer["unanswered"])
        if has_leader and (waiting := waits.unsettled(kind, answer["rows"])):
            view = self._view(optional=waits.TABLES).without(answer["unanswered"])
            waits.WaitReport(view).add_explanations(kind, waiting)

    def pending(self, limit: int = LIMIT) -> Row:
        """Each process's first `limit` unfinished tasks, and its blocked calls of `get` and `wait`."""
        view = self._view()
        answers = view.ask_some(q.GetPending(check_limit(limit)))
        found: Rows = []
        blocked: Rows = []
        total = 0
        for node, answer in answers:
            for process in answer["processes"]:
                if (said := process["answer"]) is not None:
                    name = f"{process['kind']} {process['pid']}"
                    node_id = node.node_id.hex()
                    total += said["total"]
                    found += [{"owner": name, "owner_node_id": node_id, **row} for row in said["rows"]]
                    blocked += [{"process": name, "node_id": node_id, **row} for row in said["blocked"]]
        self._tell_running_calls(found)
        return {"rows": found, "total": total, "blocked": blocked, "silent": _silent(answers), **view.caveats()}

    def _tell_running_calls(self, pending: Rows) -> None:
        """An owner does not know whether its actor has started a call. The list of tasks does."""
        if calls := [row for row in pending if row["waits"] == SENT_TO_ACTOR]:
            wanted = [Filter("type", (ACTOR_TASK.lower(),)), Filter("state", (RUNNING.lower(),))]
            answer = self._tasks(q.ListTasks(wanted, LIMIT_MAX))
            pids = {row["task_id"]: row["worker_pid"] for row in answer["rows"]}
            for row in calls:
                if row["task_id"] in pids:
                    row["waits"] = f"running on worker pid {pids[row['task_id']]}"
                elif not (answer["silent"] or answer["unanswered"]):
                    row["waits"] = QUEUED_IN_ACTOR

    def memory(self, limit: int = LIMIT) -> Row:
        """The `limit` largest objects with their holders, and the problems (see `memory_report.py`)."""
        query = q.GetMemory(max(check_limit(limit), REFERENCES_MIN))
        view = self._view()

        def poll() -> Row:
            answers = [each for _, each in view.ask_some(query)]
            return memory_report.build(*answers, complete=not view.unanswered)

        report = poll()
        for _ in range(RECHECKS):
            if report["problems"]:
                system.sleep(RECHECK_S)  # lets messages in flight arrive
                report = memory_report.confirmed(report, poll())
        return report | {"objects": report["objects"][:limit]} | view.caveats()

    def stacks(self, pid: int | None = None, node_id: str = "") -> Row:
        """The stacks of all drivers and workers, or of those with `pid` or on the nodes with this id prefix."""
        view = self._view().only(lambda each: each.startswith(node_id.lower()))
        if not view.nodes:
            raise FtrayError(f"no live node has an id that starts with {node_id!r:.100}: see `ftray list nodes`")
        answers = view.ask(q.GetStacks(pid))
        view.unanswered[:] = [row for row in view.unanswered if "has the process id" not in row["error"]]
        if not answers and not view.unanswered:
            raise FtrayError(f"no driver or worker of this cluster has the process id {pid}")
        return {
            "node_id": answers[0][1]["node_id"] if answers else "",
            "processes": process_rows(answers),
            **view.caveats(),
        }

    def timeline(self) -> Row:
        """`nodes`: each node's recent events, for `api.timeline.trace_of`."""
        view = self._view()
        answers = view.ask_some(q.GetTimeline(TIMELINE_EVENTS_MAX))
        return {"nodes": [each for _, each in answers], **view.caveats()}


def _matching(found: Rows, filters: Sequence[Filter], search: Words) -> Rows:
    return [row for row in found if all(_admits(each, row) for each in filters) and has_words(row, search)]


def _named(kind: str, listed: Rows, identifier: str) -> Rows:
    """The live rows with this name, or else the last row that had it."""
    name_key = kind_of(kind).name_key
    found = [row for row in listed if name_key and row[name_key] == identifier]
    if kind == "nodes":
        found = [row for row in listed if identifier.lower() in names_of_node(row["hostname"], row["endpoint"])]
    if kind == "jobs":
        found = found or [row for row in listed if identifier.lower() in row["job_ids"]]
    return [row for row in found if row["state"] not in ("DEAD", "REMOVED")] or found[-1:]


def _admits(condition: Filter, row: Row) -> bool:
    """A filter on `state` takes the GCS's name for it too, and one on `job_id` that of any of a job's drivers."""
    verdicts = [condition.admits(row.get(condition.key))]
    if condition.key == "state" and "gcs_state" in row:
        verdicts.append(condition.admits(row["gcs_state"]))
    if condition.key == "job_id":
        verdicts += map(condition.admits, row.get("job_ids", ()))
    return all(verdicts) if condition.negated else any(verdicts)


def _unlisted_references(answers: Answers[Memory]) -> int:
    said = [x["answer"] for _, answer in answers for x in answer["processes"] if x["answer"]]
    return sum(each["totals"]["objects"] - len(each["rows"]) for each in said)


def _reference_keys(answer: Memory) -> list[list[int]]:
    return [[-row["size_bytes"] for row in x["answer"]["rows"]] for x in answer["processes"] if x["answer"]]


def _stored_objects(answers: Answers[Memory]) -> Rows:
    return [row | {"node_id": node.node_id.hex()} for node, answer in answers for row in answer["objects"]]


def _add_holders(stored: Rows, answers: Answers[Memory]) -> None:
    if not stored:
        return
    ids = {row["object_id"] for row in stored}

    def wanted(found: Rows) -> Rows:
        return [row for row in found if row["object_id"] in ids]

    for _, answer in answers:
        answer["objects"] = wanted(answer["objects"])
        for said in filter(None, (each["answer"] for each in answer["processes"])):
            said["rows"] = wanted(said["rows"])
    report = memory_report.build(*(each for _, each in answers), complete=False)
    holders = {each["object_id"]: each["holders"] for each in report["objects"]}
    for row in stored:
        row["holders"] = holders.get(row["object_id"], [])


def _silent(answers: Sequence[tuple[NodeRecord, Processes]]) -> list[str]:
    return [f"{x['kind']} {x['pid']}: {x['error']}" for _, each in answers for x in each["processes"] if x["error"]]


def _sum(amounts: Iterable[Row]) -> Row:
    total: Counter[str] = Counter()
    for each in amounts:
        total.update({key: value for key, value in each.items() if isinstance(value, int | float)})
    return dict(total)
