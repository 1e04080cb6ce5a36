"""Explains the waits of this node's drivers and workers, looks for deadlocks among them, and finds their needs.

Role: shell around `waits/survey.py`, under the reactor's lock. It acts only when a process or the scheduler asks.

Rules: every survey ends in time, with what is known by then. An internal error ends the survey and not the node. The
checks for deadlocks run one at a time, each for several workers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import islice
from typing import Any

from ftray.base.wire.gather import Cancel, Request, gather
from ftray.base.wire.wait_messages import CheckForDeadlock, ExplainWaits, WaitsExplained
from ftray.base.wire.wait_queries import Notice, Process, Work
from ftray.gcs.client import GcsClient
from ftray.gcs.state.tables import Record, Table
from ftray.raylet.admin.node_calls import NodeCalls
from ftray.raylet.admin.notices import DriverNotices
from ftray.raylet.base.clients import Client
from ftray.raylet.scheduling.needs import Need
from ftray.raylet.waits.snapshot import Missing
from ftray.raylet.waits.survey import NeedsSurvey, Survey

SURVEY_MAX_MS = 20_000.0
SUBJECTS_MAX = 16
EXPLAINING_MAX = 16
"""Beyond so many surveys at once, a process gets no explanation and shows its own reason."""
CHECK_PAUSE_MS = 200.0
CHECKED_AT_ONCE = 16
WARNING_AGE_S = 2.0
"""Each wait of a deadlock has lasted this long before the warning. It is less than the time until a wait's check."""


class WaitSurveys:
    def __init__(self, node_id: bytes, gcs: GcsClient, calls: NodeCalls, notices: DriverNotices) -> None:
        self._node_id = node_id
        self._gcs = gcs
        self._calls = calls
        self._notices = notices
        self._explaining = 0
        self._suspects: dict[Process, None] = {}
        self._is_checking = False

    def on_explain(self, client: Client, message: ExplainWaits) -> None:
        producers = message.producers[:SUBJECTS_MAX]
        survey = Survey([Work(task_id, Process(node_id, owner)) for task_id, node_id, owner in producers])

        def reply() -> None:
            self._explaining -= 1
            client.link.send(WaitsExplained(message.request, survey.explanations))

        self._explaining += 1
        if self._explaining > EXPLAINING_MAX:
            reply()
        else:
            self._run(survey, min(message.patience_ms, SURVEY_MAX_MS), reply)

    def find_needs(self, worker_id: bytes, done: Callable[[Mapping[object, Need] | None, str], None]) -> None:
        """Calls `done` with the needs of a worker's unfinished tasks, or None if it is silent, and the name of one."""
        process = Process(self._node_id, worker_id)
        survey = NeedsSurvey(process)

        def report() -> None:
            facts = survey.snapshot.processes.get(process)
            oldest = survey.snapshot.work(facts.unfinished[0]) if facts and facts.unfinished else None
            done(survey.needs if facts else None, oldest.name if oldest else "its work")

        self._run(survey, SURVEY_MAX_MS, report)

    def on_check(self, client: Client, message: CheckForDeadlock) -> None:
        self._suspects[Process(self._node_id, client.worker_id)] = None
        self._check_soon()

    def _check_soon(self) -> None:
        if self._suspects and not self._is_checking:
            self._is_checking = True
            self._gcs.reactor.call_later(CHECK_PAUSE_MS, self._check)

    def _check(self) -> None:
        suspects = list(islice(self._suspects, CHECKED_AT_ONCE))
        for process in suspects:
            del self._suspects[process]
        survey = Survey((), suspects, WARNING_AGE_S)
        self._run(survey, SURVEY_MAX_MS, partial(self._on_checked, survey))

    def _on_checked(self, survey: Survey) -> None:
        for deadlock in survey.deadlocks:
            keys = [f"{wait.process.worker_id.hex()} {wait.number}" for wait in deadlock.waits]
            notice = Notice("\n    ".join(deadlock.lines), " ".join(sorted(deadlock.names)), keys)
            for job_id in deadlock.job_ids:
                self._notices.send(job_id, notice)
        self._is_checking = False
        self._check_soon()

    def _run(self, survey: Survey | NeedsSurvey, timeout_ms: float, done: Callable[[], None]) -> None:
        """Fetches what the survey is missing, round after round, and then calls `done`."""
        reactor = self._gcs.reactor
        deadline_ms = reactor.now_ms() + timeout_ms

        def advance(answers: Mapping[object, Any]) -> None:
            try:
                for key, answer in answers.items():
                    if not isinstance(key, bytes):
                        survey.snapshot.add_records(answer)
                    elif answer is not None:
                        survey.snapshot.add_facts(key, answer)
                missing = survey.advance()
                if missing is not None and (left_ms := deadline_ms - reactor.now_ms()) > 0:
                    # Answers may come at once. The timer keeps the rounds from nesting.
                    gather(
                        reactor, self._requests(missing), left_ms, lambda x: reactor.call_later(0, partial(advance, x))
                    )
                    return
            except Exception as error:
                reactor.internal_error("the explanation of a wait", error, alone=True)
            done()

        advance({})

    def _requests(self, missing: Missing) -> dict[object, Request[Any]]:
        """A request for each node, by its id, and for each key of the GCS."""
        requests: dict[object, Request[Any]] = {
            node_id: partial(self._calls.call, node_id, wanted) for node_id, wanted in missing.nodes.items()
        }
        if self._gcs.connected:
            requests.update((key, partial(_read_records, self._gcs, *key)) for key in missing.records)
        return requests


def _read_records(gcs: GcsClient, table: Table, key: bytes, done: Callable[[Iterable[Record | None]], None]) -> Cancel:
    """Reads one record from the leader, or the whole table for an empty key. After an error, `done` gets none."""
    if key:
        handle = gcs.read(table, key, lambda record: done([record]), on_error=lambda code, text: done(()))
    else:
        handle = gcs.read_all(table, lambda rows: done(rows.values()), lambda code, text: done(()))
    return partial(gcs.cancel_read, handle)
