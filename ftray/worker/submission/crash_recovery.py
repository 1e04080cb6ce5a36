"""Makes a new worker the successor of a crashed owner, from that owner's records.

Role: shell around `ownership/escape_log.py`, under the runtime's lock.

Rules
- The successor serves borrowers at once, but frees nothing until its node reports that every process has registered
  again (`roll_call.py`). Until then it also leaves the crashed process's own borrows in place: they may cover
  references that are still on their way.
- A small put may have no record, because a reply carried its value (`escapes.py`). It is pending until its receiver
  brings the value, or the roll call ends.
- Tasks that were unfinished run again when a borrower first waits for a value, or after the roll call if their results
  are still held. So the children of a failed attempt that nobody else needs do not run again.
- They run only once their new attempt numbers are recorded.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

import msgspec

from ftray.exceptions import ActorDiedError, OwnerDiedError
from ftray.gcs.state.tables import ActorRecord
from ftray.ids import PUT_INDEX
from ftray.ownership.escape_log import ObjectRecord, import_records, read_records
from ftray.ownership.generations import attempts_skipped
from ftray.ownership.lineage_transfer import PackedLineage
from ftray.ownership.objects import IN_STORE, PENDING
from ftray.ownership.reconstruction import Reconstruction
from ftray.ownership.recovery_errors import not_taken_over
from ftray.ownership.references import REGISTERING
from ftray.wire.messages import BecomeSuccessor, PeerHello, RemoveBorrowers, ReturnsHeld, SuccessorReady
from ftray.wire.owner_messages import BorrowersKnown, Lent
from ftray.wire.reactor import Link
from ftray.worker.objects.copies import ObjectCopies
from ftray.worker.rpc.gcs_access import GcsAccess
from ftray.worker.rpc.peers import Peers
from ftray.worker.rpc.raylet_client import RayletClient
from ftray.worker.runtime.state import Runtime
from ftray.worker.submission.actor_submitter import ActorSubmitter
from ftray.worker.submission.escapes import Escapes
from ftray.worker.submission.recovery import Recovery

POLL_MS = 20.0
WHY = "its owner died before its task had finished"


class CrashRecovery:
    """`restore_lineage` fills the lineage from its packed form."""

    def __init__(
        self, runtime: Runtime, raylet: RayletClient, gcs: GcsAccess, peers: Peers, reconstruction: Reconstruction,
        recovery: Recovery, actors: ActorSubmitter, copies: ObjectCopies, escapes: Escapes,
        restore_lineage: Callable[[PackedLineage], None],
    ) -> None:  # fmt: skip
        self._runtime, self._raylet, self._gcs, self._peers = runtime, raylet, gcs, peers
        self._reconstruction, self._recovery, self._actors = reconstruction, recovery, actors
        self._copies, self._escapes, self._restore_lineage = copies, escapes, restore_lineage
        self._held: list[bytes] = []
        self._unfinished: list[bytes] = []
        self._killed = False
        self._expected: list[bytes] = []
        """Puts without a record, whose values a borrower may bring."""
        self._kept: dict[bytes, list[bytes]] = {}
        self._lent: list[tuple[PeerHello, Lent]] = []
        raylet.router.register(BorrowersKnown, lambda message: self._finish())
        peers.on_lent = self._on_lent

    def restore(self, message: BecomeSuccessor, payload: bytes) -> None:
        runtime, escapes, actors = self._runtime, self._escapes, self._actors
        records = msgspec.msgpack.decode(payload, type=dict[bytes, bytes])
        recovered = read_records(records, message.killed, attempts_skipped(message.generation))
        escapes.rebuilding, escapes.on_named, self._killed = True, self._on_named, message.killed
        self._recovery.enable()
        import_records(runtime.table, runtime.states, recovered, self._on_imported)
        self._held = list(recovered.objects)
        self._restore_lineage(recovered.lineage)
        for actor_id, arguments in recovered.actors.items():
            actors.watch(actor_id, arguments.class_name).unowned = True
            actors.creation.holds[actor_id] = arguments.holds
        for actor_id, calls in list(actors.calls.items()):
            if calls.handle_id not in runtime.entries:
                self._gcs.actor(actor_id, partial(self._on_own_actor, actor_id))
        actors.creation.adopt_fostered()
        for actor_id, object_ids in self._kept.items():
            escapes.adopt_keeper(actor_id, object_ids)
        escapes.record_all((x, each.class_name, each.holds) for x, each in recovered.actors.items())
        self._raylet.send(SuccessorReady())
        runtime.flush()

    def _on_imported(self, object_id: bytes, record: ObjectRecord) -> None:
        if record.state == PENDING.value:
            (self._expected if object_id[16:] == PUT_INDEX else self._unfinished).append(object_id)
        if record.state in (PENDING.value, IN_STORE.value):
            self._reconstruction.moved.add(object_id)  # its copies may be anywhere
        if record.state == IN_STORE.value and (record.copies or object_id[16:] == PUT_INDEX):
            self._copies.adopt(object_id, record.copies or 2, ())
        for actor_id in record.keepers:
            self._kept.setdefault(actor_id, []).append(object_id)

    def _on_own_actor(self, actor_id: bytes, record: ActorRecord | None) -> None:
        if record is None:
            self._actors.mark_dead(actor_id, ActorDiedError("its creator died first", actor_id=actor_id.hex()))
            self._runtime.flush()

    def _on_named(self, object_ids: Collection[bytes], waits: bool) -> None:
        if self._escapes.rebuilding and not self._killed:
            for object_id in object_ids:
                if object_id[16:] == PUT_INDEX and object_id not in self._runtime.entries:
                    self._runtime.table.add_owned(object_id)
                    self._held.append(object_id)
                    self._expected.append(object_id)
        if waits:
            self._run_unfinished()

    def _run_unfinished(self) -> None:
        unfinished, self._unfinished = self._unfinished, []
        if unfinished:
            self._escapes.when_held(partial(self._resubmit, unfinished))

    def _resubmit(self, object_ids: list[bytes]) -> None:
        """In the order of their submission, as far as ids show it: calls of one actor must keep it."""
        runtime = self._runtime
        for object_id in sorted(object_ids, key=lambda x: (x[:12], int.from_bytes(x[12:16], "little"), x)):
            if not runtime.states.is_pending(object_id):
                continue
            if self._reconstruction.lineage.producer(object_id) is not None:
                self._recovery.on_result_lost(object_id, WHY)
            else:
                why = f"{WHY}, and only a task's results and a generator's items can be made again"
                error = OwnerDiedError(object_id.hex(), why, owner=runtime.worker_id.hex())
                runtime.states.fail(object_id, runtime.entries[object_id], error)
        runtime.flush()

    def _on_lent(self, link: Link, message: Lent) -> None:
        runtime = self._runtime
        self._lent.append((link.peer, message))
        self._on_named(message.values, False)
        if brought := [x for x in message.values if runtime.states.is_pending(x)]:
            for object_id in brought:
                runtime.states.resolve(object_id, runtime.entries[object_id], message.values[object_id])
            self._escapes.escape(brought, lambda: None)
        if not self._escapes.rebuilding:
            self._finish()

    def _finish(self) -> None:
        """Releases all that the borrowers have not claimed."""
        runtime = self._runtime
        if any(entry.registration == REGISTERING for entry in runtime.entries.values()):
            runtime.reactor.call_later(POLL_MS, self._finish)  # its lender may rely on a reply that is released below
            return
        self._escapes.on_rebuilt()
        for object_id in filter(runtime.states.is_pending, self._expected):
            runtime.states.fail(object_id, runtime.entries[object_id], not_taken_over(object_id, runtime.worker_id))
        self._expected.clear()
        held, self._held = self._held, []
        for object_id in held:
            runtime.table.remove_local(object_id)
        runtime.run_effects()
        while self._lent:
            self._give_back(*self._lent.pop())
        self._run_unfinished()
        runtime.flush()

    def _give_back(self, lender: PeerHello, lent: Lent) -> None:
        line = self._peers.link_to(lender.worker_id, lender.endpoint)
        if line is None:
            return
        if unneeded := tuple(x for x in lent.object_ids if x not in self._runtime.entries):
            line.send(RemoveBorrowers(unneeded))
        for task_id, attempt, index in lent.replies:
            task = self._escapes.unfinished(task_id)
            if task is None or attempt < task.attempt:  # else it answers this process, and is still on its way
                line.send(ReturnsHeld(task_id, attempt, index))
