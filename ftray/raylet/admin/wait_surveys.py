"""Explains the waits of this node's drivers and workers, and looks for deadlocks among them.

Role: shell around `waits/survey.py`, under the reactor's lock. It acts only when a process asks.

Rules: every survey ends in time, with what is known by then. An internal error ends the survey and not the node. The
checks for deadlocks run one at a time, each for several workers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice

from ftray.base.wire.wait_messages import CheckForDeadlock, ExplainWaits, WaitsExplained
from ftray.base.wire.wait_queries import NodeFacts, Notice, Process, Work
from ftray.gcs.client import GcsClient
from ftray.gcs.state.tables import Record, Table
from ftray.raylet.admin.driver_notices import DriverNotices
from ftray.raylet.admin.node_calls import NodeCalls
from ftray.raylet.base.clients import Client
from ftray.raylet.waits.survey import Survey

SURVEY_MAX_MS = 20_000.0
SUBJECTS_MAX = 16
EXPLAINING_MAX = 16
"""Beyond so many surveys at once, a process gets no explanation and shows its own reason."""
CHECK_PAUSE_MS = 200.0
CHECKED_AT_ONCE = 16
WARNING_AGE_S = 2.0
"""Each wait of a deadlock has lasted this long before the warning. It is less than the time until a wait's check."""


class _Run:
    """Fetches what one survey needs, and then calls `done`."""

    def __init__(
        self, gcs: GcsClient, calls: NodeCalls, survey: Survey, timeout_ms: float, done: Callable[[], None]
    ) -> None:
        self._gcs = gcs
        self._calls = calls
        self._survey = survey
        self._done = done
        self._is_over = False
        self._unanswered = 0
        self._reads: list[int] = []
        self._timer = gcs.reactor.call_later(timeout_ms, partial(self._advance, is_last=True))
        self._advance()

    def _advance(self, is_last: bool = False) -> None:
        if self._is_over:
            return
        try:
            needs = self._survey.advance()
            if needs is not None and not is_last:
                self._unanswered = len(needs.nodes) + len(needs.records)
                for node_id, wanted in needs.nodes.items():
                    self._calls.call(node_id, wanted, partial(self._on_facts, node_id))
                for table, key in needs.records:
                    self._read(table, key)
                return
        except Exception as error:
            self._gcs.reactor.internal_error("the explanation of a wait", error, alone=True)
        self._is_over = True
        self._timer.cancel()
        for handle in self._reads:
            self._gcs.cancel_read(handle)
        self._done()

    def _read(self, table: Table, key: bytes) -> None:
        def on_error(*error: object) -> None:
            self._on_answer()

        gcs = self._gcs
        if not gcs.connected:
            self._on_answer()
        elif key:
            self._reads.append(gcs.read(table, key, lambda record: self._on_records([record]), on_error=on_error))
        else:
            self._reads.append(gcs.read_all(table, lambda rows: self._on_records(rows.values()), on_error))

    def _on_records(self, records: Iterable[Record | None]) -> None:
        self._survey.snapshot.add_records(records)
        self._on_answer()

    def _on_facts(self, node_id: bytes, facts: NodeFacts | None) -> None:
        if facts is not None:
            self._survey.snapshot.add_facts(node_id, facts)
        self._on_answer()

    def _on_answer(self) -> None:
        self._unanswered -= 1
        if not self._unanswered:
            self._gcs.reactor.call_later(0, self._advance)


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
            _Run(self._gcs, self._calls, survey, min(message.patience_ms, SURVEY_MAX_MS), reply)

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
        _Run(self._gcs, self._calls, survey, SURVEY_MAX_MS, partial(self._on_checked, survey))

    def _on_checked(self, survey: Survey) -> None:
        for deadlock in survey.deadlocks:
            keys = [f"{wait.process.worker_id.hex()} {wait.number}" for wait in deadlock.waits]
            notice = Notice("\n    ".join(deadlock.lines), " ".join(sorted(deadlock.names)), keys)
            for job_id in deadlock.job_ids:
                self._notices.send(job_id, notice)
        self._is_checking = False
        self._check_soon()
