"""Feeds a successor's messages to `succession/logic/rebuilding.py`, and runs its predecessor's unfinished tasks again.

Role: shell, under the runtime's lock. The tasks run only once their new attempt numbers are recorded.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from ftray.base.wire.messages import BecomeSuccessor, PeerHello, RemoveBorrowers, ReturnsHeld
from ftray.base.wire.owner_messages import BorrowersKnown, LenderReport
from ftray.base.wire.reactor import Link
from ftray.exceptions import OwnerDiedError
from ftray.features.succession.logic.rebuilding import REBUILT, Rebuilding
from ftray.features.succession.worker.shared_references import SharedReferences
from ftray.owner.features import Feature
from ftray.owner.lineage.reconstruction import Reconstruction
from ftray.owner.references.types import ReviewLineage
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.recovery import Recovery

WHY = "its owner died before its task had finished"


class Successor(Feature):
    """The reference table must be restored."""

    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        peers: Peers,
        reconstruction: Reconstruction,
        recovery: Recovery,
        shared_references: SharedReferences,
        start: BecomeSuccessor,
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._recovery = recovery
        self._shared_references = shared_references
        self._reconstruction = reconstruction
        self._logic = Rebuilding(runtime.table, runtime.states, start.crashed, start.killed)
        self._reports: list[tuple[PeerHello, LenderReport]] = []
        reconstruction.lineage.has_unfinished = self._logic.has_unfinished
        shared_references.batches.rebuilding = start.crashed
        raylet.router.register(BorrowersKnown, self._on_answers)
        peers.router.register(LenderReport, self._on_report)

    def on_objects_named(self, object_ids: Collection[bytes], is_read: bool) -> None:
        self._logic.on_named(object_ids)
        if is_read:
            self._run_unfinished()

    def _on_report(self, link: Link, message: LenderReport) -> None:
        self._reports.append((link.peer, message))
        self._shared_references.holds_back_references(self._logic.on_values(message.values), lambda: None)
        if self._logic.phase is REBUILT:
            self._give_back()

    def _on_answers(self, message: BorrowersKnown) -> None:
        self._logic.on_answers(message.only_in_job)
        self._finish()

    def _finish(self) -> None:
        if self._logic.finish(self._finish):
            self._shared_references.on_rebuilt()
            self._runtime.run_effects()
            self._give_back()
            self._run_unfinished()
        self._runtime.flush()

    def _give_back(self) -> None:
        """Releases what the crashed process had borrowed, and this one does not need."""
        while self._reports:
            lender, report = self._reports.pop()
            channel = self._peers.link_to(lender.worker_id, lender.endpoint)
            if channel is None:
                continue
            if unneeded := tuple(x for x in report.object_ids if x not in self._runtime.entries):
                channel.send(RemoveBorrowers(unneeded))
            for task_id, attempt, index in report.replies:
                task = self._shared_references.unfinished(task_id)
                if task is None or attempt < task.attempt:  # else it answers this process, and is still on its way
                    channel.send(ReturnsHeld(task_id, attempt, index))

    def _run_unfinished(self) -> None:
        if unfinished := self._logic.take_unfinished():
            resubmit = partial(self._resubmit, unfinished)
            if self._shared_references.commit((), resubmit):
                resubmit()

    def _resubmit(self, object_ids: list[bytes]) -> None:
        runtime = self._runtime
        for object_id in filter(runtime.states.is_pending, object_ids):
            if self._reconstruction.lineage.producer(object_id) is not None:
                self._recovery.on_result_lost(object_id, WHY)
            else:
                why = f"{WHY}, and only a task's results and a generator's items can be made again"
                error = OwnerDiedError(object_id.hex(), why, owner=runtime.worker_id.hex())
                runtime.states.fail(object_id, runtime.entries[object_id], error)
        self._reconstruction.lineage.has_unfinished = False
        runtime.effects.append(ReviewLineage())
        runtime.flush()
