"""Why work waits, for `ftray status` and the dashboard.

Role: shell around `waits/survey.py`, which also explains a `GetTimeoutError`. A node that does not answer is left out.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from ftray.base import system
from ftray.base.wire.task_reports import ACTOR_CREATION_TASK, SUBMITTED_TO_WORKER
from ftray.base.wire.wait_queries import FactsWanted, NodeFacts, Process, ProcessFacts, Work
from ftray.exceptions import FtrayError
from ftray.gcs.state.tables import ActorState, GroupState, Table
from ftray.operations.admin.nodes import ClusterView
from ftray.operations.admin.rows import Row
from ftray.raylet.waits.graph import ActorStarts, Event, GroupIsPlaced
from ftray.raylet.waits.survey import Survey

TABLES = (Table.ACTORS, Table.PLACEMENT_GROUPS)
"""The tables that the view must have."""
NODE_TIMEOUT_S = 1.0
SURVEY_MAX_S = 3.0
EVENTS_MAX = 20_000
SUBJECTS_MAX = 100
_SETTLED = ("FINISHED", "FAILED", "CANCELLED", "ALIVE", "DEAD", "PARKED", "CREATED", "REMOVED")


def unsettled(kind: str, rows: Iterable[Row]) -> list[Row]:
    """The first rows of a list whose work may be waiting."""
    if kind not in ("tasks", "actors", "placement_groups"):
        return []
    return [row for row in rows if row["state"] not in _SETTLED][:SUBJECTS_MAX]


class WaitReport:
    def __init__(self, view: ClusterView) -> None:
        self._view = replace(view, timeout_s=NODE_TIMEOUT_S, unanswered=[])

    def of_cluster(self, node_ids: Iterable[bytes]) -> Row:
        """The `deadlocks`, and in `waits` an example of each kind of waiting work. `node_ids` have processes."""
        answers = self._ask(dict.fromkeys(node_ids, FactsWanted(everyone=True)))
        processes = _processes(answers)
        drivers_first = sorted(processes.values(), key=lambda facts: not facts.is_driver)
        samples = list(dict.fromkeys(work for facts in drivers_first for work in facts.samples))
        subjects = [*samples[:SUBJECTS_MAX], *self._unplaced()[:SUBJECTS_MAX]]
        survey = self._survey(subjects, [process for process, facts in processes.items() if facts.waits], answers)
        running = {task_id for facts in processes.values() for task_id in facts.running}
        running.update(work.task_id for facts in processes.values() for work in facts.work if _runs(work.reason))
        reasons = [
            "\n".join(lines)
            for subject, lines in zip(subjects, survey.explanations)
            if len(lines) > 1 or (lines and not (isinstance(subject, Work) and subject.task_id in running))
        ]
        for deadlock in survey.deadlocks:  # A wait refers to its deadlock by the first line.
            reasons = [each.replace("\n".join(deadlock.lines), deadlock.lines[0]) for each in reasons]
        deadlocks = [
            {"reason": "\n".join(each.lines), "names": each.names, "job_ids": [job.hex() for job in each.job_ids]}
            for each in survey.deadlocks
        ]
        return {"waits": [{"reason": each} for each in _without_repeats(reasons)], "deadlocks": deadlocks}

    def add_explanations(self, kind: str, rows: Sequence[Row]) -> None:
        """Gives an `explanation` to each of these `unsettled` rows of which more is known than its own reason."""
        wanted: dict[bytes, FactsWanted] = {}
        for row in rows if kind == "tasks" else ():
            query = wanted.setdefault(bytes.fromhex(row["owner_node_id"]), FactsWanted(everyone=True))
            query.task_ids.append(bytes.fromhex(row["task_id"]))
        answers = self._ask(wanted)
        owners = {work.task_id: process for process, facts in _processes(answers).items() for work in facts.work}
        subjects: dict[Event, Row] = {}
        for row in rows:
            if kind == "placement_groups":
                subjects[GroupIsPlaced(bytes.fromhex(row["group_id"]))] = row
            elif kind == "actors" or row["type"] == ACTOR_CREATION_TASK:
                subjects[ActorStarts(bytes.fromhex(row["actor_id"]))] = row
            elif (task_id := bytes.fromhex(row["task_id"])) in owners:
                subjects[Work(task_id, owners[task_id])] = row
        for row, lines in zip(subjects.values(), self._survey(list(subjects), (), answers).explanations):
            if len(lines) > 1 or (lines and row["state"] == SUBMITTED_TO_WORKER):
                row["explanation"] = "\n".join(lines)

    def _unplaced(self) -> list[Event]:
        actors = [x for x in self._view.records(Table.ACTORS) if x.state not in (ActorState.ALIVE, ActorState.DEAD)]
        groups = self._view.records(Table.PLACEMENT_GROUPS)
        groups = [x for x in groups if x.state not in (GroupState.CREATED, GroupState.REMOVED)]
        return [*(GroupIsPlaced(x.group_id) for x in groups), *(ActorStarts(x.actor_id) for x in actors)]

    def _survey(self, subjects: Sequence[Event], suspects: Sequence[Event], answers: dict[bytes, NodeFacts]) -> Survey:
        survey = Survey(subjects, suspects, events_max=EVENTS_MAX)
        for table in self._view.tables.values():
            survey.snapshot.add_records(table.values())
        deadline_s = system.monotonic() + SURVEY_MAX_S
        while True:
            for node_id, facts in answers.items():
                survey.snapshot.add_facts(node_id, facts)
            missing = survey.advance()
            if missing is None or system.monotonic() > deadline_s:
                return survey
            answers = self._ask(missing.nodes)
            if missing.records and self._view.tables:
                with suppress(FtrayError):
                    names = list(dict.fromkeys(name for name, _ in missing.records))
                    for table in self._view.connection.read_tables(names, NODE_TIMEOUT_S)[0].values():
                        survey.snapshot.add_records(table.values())

    def _ask(self, wanted: Mapping[bytes, FactsWanted]) -> dict[bytes, NodeFacts]:
        view = self._view.without(self._view.unanswered).only(lambda node_id: bytes.fromhex(node_id) in wanted)
        return {node.node_id: facts for node, facts in view.ask(lambda node: wanted[node.node_id])}


def _processes(answers: Mapping[bytes, NodeFacts]) -> dict[Process, ProcessFacts]:
    return {Process(node_id, each.worker_id): each for node_id, facts in answers.items() for each in facts.processes}


def _runs(reason: str) -> bool:
    """Whether the owner takes its task for running. A worker that holds the GIL cannot confirm that."""
    return reason.startswith("running on")


def _without_repeats(reasons: list[str]) -> list[str]:
    """Leaves out each reason that is the end of a longer one."""
    distinct = list(dict.fromkeys(reasons))
    return [each for each in distinct if not any(other.endswith((f" {each}", f"\n{each}")) for other in distinct)]
