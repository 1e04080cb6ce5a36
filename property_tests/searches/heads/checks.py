"""Invariants of a simulated cluster, checked after each step and at the end.

Role: logic over a world, except that it reads the replicas' internals.

Whenever a head has handled events
- Each term has one leader, and each follower has the entries up to its match index.
- The entry applied at an index is the same everywhere, forever. A new leader has all entries committed in earlier
  terms. A confirmed fresh read includes everything applied anywhere before it was requested.
- A restarted head knows its term and vote. Heads publish equal changes for a revision.

Periodically: log matching. At the end: histories are linearizable, each increment took effect exactly once, watchers
have the final state, and all heads hold the same state.
"""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ftray.chaos.checkers.linearizability import Verdict, check
from ftray.chaos.checkers.models import KeyValue, NamedActors
from ftray.gcs.state.namespaces import Namespace
from ftray.gcs.state.tables import Change, Record, Table
from property_tests.validators.gcs_state import violations

COUNT = Namespace("count")
"""The keys that clients write once each."""

if TYPE_CHECKING:
    from ftray.gcs.raft.log import RaftLog
    from property_tests.searches.heads.clients import Histories
    from property_tests.searches.heads.head import Head

MATCH_ENTRIES = 300
"""Log matching checks this many entries at the end of each log."""


class Checks:
    """The invariants of one run. Violations go to `problems`."""

    def __init__(self) -> None:
        self.problems: list[str] = []
        self.leaders: dict[int, str] = {}
        self.committed: dict[int, tuple[int, bytes]] = {}
        self.committed_in: dict[int, int] = {}
        """The term in which an entry was first applied."""
        self.changes: dict[tuple[int, Table, bytes], Record | None] = {}
        self.last_applied = 0
        self.undecided = 0
        self.heads: Sequence[Head] = ()
        self._announced: dict[bytes, tuple[int, str | None]] = {}
        """The term and vote that each replica has announced."""
        self._matched: dict[tuple[bytes, bytes], tuple[int, int]] = {}
        """The term and match index that were last checked, by leader and peer."""

    def problem(self, what: str) -> None:
        self.problems.append(what)

    # --- after each step ----------------------------------------------------------------------------------------------

    def applied(self, head: Head, index: int, term: int, command: bytes) -> None:
        engine = head.engine
        self.last_applied = max(self.last_applied, index)
        if index not in self.committed:
            self.committed[index] = (term, command)
            self.committed_in[index] = engine.term if engine is not None else term
        elif self.committed[index] != (term, command):
            self.problem(
                f"{head.name} applies entry {index} of term {term}, but entry {index} of term "
                f"{self.committed[index][0]} was applied before"
            )

    def published(self, head: Head, changes: Sequence[Change]) -> None:
        for change in changes:
            key = (change.revision, change.table, change.key)
            known = self.changes.setdefault(key, change.record)
            if known != change.record:
                self.problem(f"{head.name} publishes {change}, and another head {known}")

    def restarted(self, head: Head) -> None:
        """A head has read its disk: it must know its term and its vote."""
        replica = head.replica
        assert replica is not None
        term, vote = self._announced.get(head.replica_id, (0, None))
        log = replica.raft_log
        if log.term < term or (log.term == term and vote is not None and log.vote != vote):
            self.problem(
                f"{head.name} has restarted with term {log.term} and vote {log.vote}, and had shown {term} and {vote}"
            )

    def checked(self, head: Head) -> None:
        engine = head.engine
        if engine is None or head.replica is None:
            return
        log = head.replica.raft_log
        if not log.dirty:  # otherwise not durable, so not announced
            self._announced[head.replica_id] = (log.term, log.vote)
        if not engine.leads:
            return
        self._matches(head, log)
        known = self.leaders.get(engine.term)
        if known is None:
            self.leaders[engine.term] = head.name
            head.sim.note(f"{head.name} leads in term {engine.term}")
            self._complete(head, log)
        elif known != head.name:
            self.problem(f"{known} and {head.name} both lead in term {engine.term}")

    def _matches(self, head: Head, log: RaftLog) -> None:
        """Checks that each peer has the entry at its match index, unless it is in a later term."""
        term = head.engine.term
        for peer in self.heads:
            if peer is head or peer.replica is None or peer.engine is None or peer.engine.term > term:
                continue
            match = head.engine.match_index(peer.replica_id)
            pair = (head.replica_id, peer.replica_id)
            if self._matched.get(pair) == (term, match):
                continue
            self._matched[pair] = (term, match)
            first = log[0][1]
            if match > first and not peer.replica.raft_log.has(match, log[match - first][2]):
                self.problem(
                    f"{head.name}, the leader in term {term}, takes {peer.name} to have entry {match}, which it lacks"
                )

    def _complete(self, head: Head, log: RaftLog) -> None:
        first = log[0][1]
        term = head.engine.term
        size = len(log)
        for index, (entry_term, command) in self.committed.items():
            # A candidate whose votes arrive late leads in an old term, harmlessly.
            if index > first and self.committed_in[index] < term:
                position = index - first
                if position >= size or log[position][2] != entry_term or log[position][0] != command:
                    self.problem(f"the new leader {head.name} lacks entry {index}, which was committed before")
                    return

    def logs(self, heads: Sequence[Head]) -> None:
        """Log matching: two logs with a common entry agree before it."""
        logs = [
            (head, head.replica.raft_log[max(1, len(head.replica.raft_log) - MATCH_ENTRIES) :])
            for head in heads
            if head.replica is not None and head.engine is not None
        ]
        for number, (head, log) in enumerate(logs):
            for other, other_log in logs[:number]:
                theirs = {index: (term, command) for command, index, term in other_log}
                common = False
                for command, index, term in reversed(log):
                    entry = theirs.get(index)
                    if entry is None:
                        continue
                    if common or entry[0] == term:
                        common = True
                        if entry != (term, command):
                            self.problem(f"{head.name} and {other.name} differ at {index}, and agree later")
                            return

    # --- at the end ---------------------------------------------------------------------------------------------------

    def histories(self, histories: Histories) -> None:
        self.problems += histories.problems
        for recorder, model in ((histories.table, KeyValue()), (histories.names, NamedActors())):
            report = check(recorder.history(), model)
            if report.verdict is Verdict.NOT_LINEARIZABLE:
                self.problem(str(report))
            elif report.verdict is Verdict.UNDECIDED:
                self.undecided += 1
        self._counts(histories)

    def _counts(self, histories: Histories) -> None:
        invoked = sorted(each[0] for each in histories.increments)
        acknowledged = sorted(each[1] for each in histories.increments)
        for begin_ms, end_ms, total in histories.counts:
            low = bisect.bisect_left(acknowledged, begin_ms)
            high = bisect.bisect_right(invoked, end_ms)
            if not low <= total <= high:
                self.problem(
                    f"a fresh read between {begin_ms:.3f} and {end_ms:.3f} ms counted {total} increments: {low} were "
                    f"acknowledged before it, and {high} were asked for"
                )

    def ends(self, heads: Sequence[Head], acknowledged: Sequence[bytes]) -> None:
        """Final checks, after all heads have converged."""
        self.logs(heads)
        first = heads[0].replica
        assert first is not None
        for head in heads:
            replica = head.replica
            assert replica is not None
            lost = [key for key in acknowledged if replica.state.kv_get(COUNT, key) is None]
            if lost:
                self.problem(f"{head.name} lacks acknowledged writes: {lost[:5]}")
            if replica.state.snapshot() != first.state.snapshot():
                self.problem(f"{head.name} and {heads[0].name} applied the same entries, but their states differ")
            self.problems += [f"{head.name}: {each}" for each in violations(replica.state)]
