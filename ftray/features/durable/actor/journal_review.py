"""Finds out which callers in a durable actor's journal can no longer run again.

Role: shell, under the runtime's lock. Each review asks those who know (`wire/ancestry.py`), and does not wait for the
previous one's answers. The pause between two reviews grows while nothing is added or freed.

Rejected: a notice from the owner when a task ends (it would have to know every callee, also those of a crashed attempt
and of its subtasks).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from ftray.base.backoff import Backoff
from ftray.base.wire.ancestry import Kind
from ftray.features.durable.actor.journaling import Journaling
from ftray.features.durable.caller.journal_queries import MayRunAgain, ask_actor
from ftray.gcs.state.namespaces import CHECKPOINT_SERIES
from ftray.gcs.state.tables import ActorRecord, ActorState
from ftray.owner.shell.owner import Owner

PAUSE_MS = Backoff(500.0, 60_000.0)
PAUSE_MS_PER_CALLER = 0.05
"""A review takes time for each caller, so many of them make it rarer."""
LEVELS_MAX = 50_000
"""The most ids in one query."""

_Authority = tuple[Kind, bytes, str]


class JournalReview:
    """`request_staging` makes the main thread stage what was found."""

    def __init__(self, owner: Owner, journaling: Journaling, request_staging: Callable[[], None]) -> None:
        self._owner = owner
        self._reactor = owner.runtime.reactor
        self._journaling = journaling
        self._request_staging = request_staging
        self._asked: set[_Authority] = set()
        self._pause_ms = PAUSE_MS.first
        self._due_ms: float | None = None

    def soon(self) -> None:
        """The journal has changed."""
        if self._due_ms is None or self._pause_ms > PAUSE_MS.first:
            self._pause_ms = PAUSE_MS.first
            self._schedule()

    def _schedule(self) -> None:
        pause_ms = self._pause_ms + PAUSE_MS_PER_CALLER * len(self._journaling.journal.holders)
        due_ms = self._reactor.now_ms() + pause_ms
        if self._due_ms is None or due_ms < self._due_ms:
            self._due_ms = due_ms
            self._reactor.call_later(pause_ms, partial(self._review, due_ms))

    def _review(self, due_ms: float) -> None:
        if due_ms != self._due_ms or self._owner.runtime.closed:
            return
        self._due_ms = None
        journal = self._journaling.journal
        if not journal.holders:
            return
        questions: dict[_Authority, list[bytes]] = {}
        for level in journal.questions():
            questions.setdefault((level.kind, level.owner, level.endpoint), []).append(level.id)
        for authority, level_ids in questions.items():
            if authority not in self._asked:
                self._asked.add(authority)
                self._ask(authority, level_ids[:LEVELS_MAX])
        if journal.has_unused_holders():
            self._on_finished(())
        self._pause_ms = PAUSE_MS.after(self._pause_ms)
        self._schedule()
        self._owner.runtime.flush()

    def _ask(self, authority: _Authority, level_ids: list[bytes]) -> None:
        kind, owner_id, endpoint = authority
        peers = self._owner.peers

        def done(finished: Iterable[bytes]) -> None:
            self._asked.discard(authority)
            if ended := list(finished):
                self._on_finished(ended)
                self.soon()

        def on_actor(record: ActorRecord | None) -> None:
            done(level_ids if record is None or record.state == ActorState.DEAD else ())

        def on_answer(answer: bytes | None) -> None:
            if answer is not None:
                done(level_id for level_id, may_run in zip(level_ids, answer) if not may_run)
            elif not endpoint:
                self._owner.gcs.actor(owner_id, on_actor)
            else:
                done(level_ids if owner_id in peers.dead and kind is not Kind.ITEM else ())

        def on_series(series: bytes | None) -> None:
            done(level_id for level_id in level_ids if not (series and level_id.endswith(series)))

        if kind is Kind.CHECKPOINT:
            self._owner.gcs.read_kv(CHECKPOINT_SERIES, owner_id, on_series)
        elif not owner_id:
            done(())
        elif kind is Kind.JOB:
            self._owner.gcs.actor(owner_id, on_actor)
        elif not endpoint:
            ask_actor(self._owner, owner_id, MayRunAgain(level_ids, is_for_actor=True), on_answer)
        elif (channel := peers.link_to(owner_id, endpoint)) is None:
            on_answer(None)
        else:
            peers.ask(channel, MayRunAgain(level_ids, are_items=kind is Kind.ITEM), on_answer)

    def _on_finished(self, level_ids: Iterable[bytes]) -> None:
        self._journaling.finished = {*(self._journaling.finished or ()), *level_ids}
        self._request_staging()
