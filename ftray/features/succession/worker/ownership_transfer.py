"""Writes the final records of an owner that exits while others hold its objects, and restores it in its successor.

Role: shell around `succession/logic/record_format.py`. The successor is a new worker with the same id. It restores
exited and crashed owners in the same way, and stays until none of its objects is held
(`worker/execution/owned_state.py`).

Rules:
- Unfinished tasks are not transferred. Workers wait for them first. Actors wait for those that others hold, unless
  they exit voluntarily. An interrupted owner waits only briefly. If results are still pending then, the node treats the
  exit as a crash, but they spend no retry. They fail instead if that would end actors, or if the job has ended.
- A peer that is not connected at the time learns the successor's address from its node.
- The successor ignores peers until it has the full state: it would report the objects missing.

Rejected: a successor inside a process that runs other work (it would have two ids).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from functools import partial

from ftray.base.wire.messages import BecomeSuccessor, PeerHello, SuccessorReady, TransferOwnership, decode, encode
from ftray.base.wire.reactor import Link
from ftray.exceptions import ActorDiedError, OwnerDiedError
from ftray.features.durable.caller.keeping import DurableBorrowers
from ftray.features.succession.logic.lineage_transfer import PackedTasks, make_tasks
from ftray.features.succession.logic.record_format import (
    CreatedActor,
    Exit,
    ObjectRecord,
    OwnerRecords,
    encode_record,
    final_record,
    final_records,
    read_records,
    release_own_references,
    repair,
    restore_objects,
)
from ftray.features.succession.logic.records import attempts_skipped
from ftray.features.succession.worker.shared_references import EXIT_WAIT_S, SharedReferences
from ftray.features.succession.worker.successor import Successor
from ftray.gcs.state.tables import ActorRecord
from ftray.owner.references.objects import FAILED, IN_STORE, PENDING
from ftray.owner.references.table import Entry
from ftray.owner.shell.owner import Owner
from ftray.owner.shell.rpc.peers import PeerChannel
from ftray.owner.shell.runtime.waiting import block


class OwnershipTransfer:
    def __init__(self, owner: Owner, shared_references: SharedReferences, durable_borrowers: DurableBorrowers) -> None:
        self._runtime = owner.runtime
        self._raylet = owner.raylet
        self._gcs = owner.gcs
        self._liveness = owner.liveness
        self._peers = owner.peers
        self._functions = owner.functions
        self._dispatcher = owner.runtime.state.dispatcher
        self._reconstruction = owner.reconstruction
        self._recovery = owner.recovery
        self._groups = owner.groups
        self._actors = owner.actors
        self._copies = owner.objects.copies
        self._shared_references = shared_references
        self._durable_borrowers = durable_borrowers
        self._send_frees = owner.objects.send_frees

    def hand_over(self, callers: Callable[[], list[PeerHello]], keeps_pins: bool = False) -> None:
        """Transfers ownership to a successor if others need that. This process then talks only to its node, and must
        exit after `flush_before_exit`. `callers` may hold replies without having any other link. Not under the lock."""
        self._shared_references.wait_for_releases()
        with self._runtime.lock:
            link = self._raylet.link
            if link is None or self._shared_references.is_rebuilding():  # its records serve the next successor
                return
            self._runtime.process_releases()
            self._send_state(link, callers(), keeps_pins)
            self._runtime.flush()
        if (answer := self._actors.creation.last_child_ended) is not None:  # This process's exit would not end it.
            block(self._runtime.reactor, answer.waiter, EXIT_WAIT_S)

    def _send_state(self, link: Link, callers: list[PeerHello], keeps_pins: bool) -> None:
        actors = self._inherited_actors()
        functions = self._lineage_functions()
        self._refund_unfinished_tasks()
        lost_nodes = self._recovery.prepare_transfer(
            lambda x: x.actor is not None or x.function.function_id in functions
        )
        unfinished = self._unfinished_tasks()
        release_own_references(self._runtime.table, self._inherited_references(actors, unfinished), keeps_pins)
        self._runtime.run_effects()
        self._send_frees()  # the successor will not know these objects
        may_restart = self._actors.creation.may_restart_detached()
        borrowers = sorted(self._runtime.table.borrowers())
        if not (borrowers or may_restart or any(entry.pinned for entry in self._runtime.entries.values())):
            self._shared_references.before_exit()
            return
        self._runtime.reactor.flush_dirty()
        objects = {x: self._final_record(x, entry) for x, entry in self._runtime.entries.items()}
        state = self._exit_state(callers, borrowers, lost_nodes)
        self._peers.leave()
        self._shared_references.stop()
        lineage, uses = self._reconstruction.lineage, self._reconstruction.uses
        records = final_records(objects, lineage, uses, self._lineage_functions(), actors, state)
        link.send(TransferOwnership(tuple(borrowers), may_restart, bool(unfinished)), encode_record(records))

    def _inherited_actors(self) -> dict[bytes, CreatedActor]:
        creation = self._actors.creation
        ends = creation.owned if self._runtime.is_driver else set()  # a driver's own actors end with it
        return {
            actor_id: CreatedActor(calls.name, creation.holds.get(actor_id, ()), actor_id in creation.owned)
            for actor_id, calls in self._actors.calls.items()
            if (actor_id in creation.owned or actor_id in creation.holds) and actor_id not in ends
        }

    def _inherited_references(self, actors: dict[bytes, CreatedActor], unfinished: list[bytes]) -> Counter[bytes]:
        """The references that the successor holds in place of this process, with their counts."""
        held = Counter(x for actor in actors.values() for x in actor.holds) + self._shared_references.unreleased
        for task_id in unfinished:  # the successor runs them again
            if (task := self._shared_references.unfinished(task_id)) is not None:
                held.update(task.pinned_ids)
        held.update(x for found in self._reconstruction.lineage.tasks.values() for x in found.task.pinned_ids)
        return held

    def _final_record(self, object_id: bytes, entry: Entry) -> ObjectRecord:
        error = entry.value if entry.state is FAILED else None
        if entry.state is PENDING and entry.owner is None:  # nothing will make it now
            owner = self._runtime.worker_id.hex()
            error = OwnerDiedError(object_id.hex(), "its owner ended before it was made", owner=owner)
        record = final_record(entry, None if error is None else self._shared_references.packed_error(error))
        record.copies, record.copy_nodes = self._copies.state_of(object_id) or (0, ())
        record.evicted = self._reconstruction.lineage.was_evicted(object_id)
        return record

    def _exit_state(self, callers: list[PeerHello], borrowers: list[bytes], lost_nodes: dict[bytes, str]) -> Exit:
        addresses = self._liveness.detector.addresses()  # of borrowers whose links have broken
        for peer in (*callers, *(each.peer for each in self._peers.incoming.values())):
            addresses[peer.worker_id] = peer.endpoint, peer.node_id
        return Exit(
            self._runtime.table.handoffs,
            {
                worker_id: (channel.endpoint, [encode(message) for message in channel.outbox.to_resend()])
                for worker_id, channel in self._peers.outgoing.items()
            },
            {x: addresses[x] for x in borrowers if x in addresses},
            lost_nodes,
        )

    def _unfinished_tasks(self) -> list[bytes]:
        """The tasks for whose sake the node is to treat this exit as a crash."""
        creation = self._actors.creation
        if self._runtime.is_driver or not creation.owned <= creation.adopted.keys():  # A crash would end those actors.
            return []
        own = (x for x, entry in self._runtime.entries.items() if entry.owner is None and entry.state is PENDING)
        return list(dict.fromkeys(x[:16] for x in own if x in self._shared_references.recorded))

    def _refund_unfinished_tasks(self) -> None:
        """Gives each the retry that the successor will take, and each rerun its own back. None of them has failed."""
        found = (self._shared_references.unfinished(task_id) for task_id in self._unfinished_tasks())
        tasks = [x for x in found if x is not None and not x.rerun and x.may_run_twice]
        for task in tasks:
            task.refund_node_retry()
        if changed := [*(task.task_id for task in tasks), *self._reconstruction.references.waive_reruns()]:
            self._shared_references.record_tasks(changed)

    def _lineage_functions(self) -> dict[bytes, bytes]:
        """The serialized functions of the lineage, as far as this process still has them."""
        ids = {found.task.function.function_id for found in self._reconstruction.lineage.tasks.values()}
        return {x: data for x in ids if (data := self._functions.recent.get(x)) is not None}

    def _restore_lineage(self, records: OwnerRecords, start: BecomeSuccessor) -> None:
        self._functions.inherit(records.functions)
        packed = PackedTasks(list(records.tasks.values()), records.classes)
        tasks = make_tasks(packed, self._dispatcher, self._groups.use, self._actors.watch)
        self._reconstruction.references.restore(tasks)
        self._reconstruction.lineage.note_evicted(x[:16] for x, record in records.objects.items() if record.evicted)
        self._reconstruction.uses.inherit(records.unseen)
        for node_id, why in records.exit.lost_nodes.items():
            self._recovery.on_node_dead(node_id, why)
        self._reconstruction.on_inherited(
            frozenset(start.intact_nodes), start.dead_nodes, self._runtime.reactor.now_ms()
        )
        for object_id, record in records.objects.items():
            if record.copies:
                self._copies.adopt(object_id, record.copies, record.copy_nodes)

    def restore(self, message: BecomeSuccessor, payload: bytes) -> None:
        """Makes this new worker the successor of an exited or crashed process. Under the runtime's lock."""
        runtime = self._runtime
        runtime.generation = message.generation
        self._peers.absent = False
        runtime.is_successor = True
        records = read_records(payload)
        if message.crashed:
            repair(records, runtime.worker_id, message.killed, attempts_skipped(message.generation))
        restore_objects(runtime.table, runtime.states, records)
        successor = Successor(
            runtime, self._raylet, self._peers, self._reconstruction, self._recovery, self._shared_references, message
        )
        runtime.features.attach(successor)
        self._runtime.state.record_lineage()
        own = (x for x, entry in runtime.entries.items() if entry.owner is None and entry.state in (PENDING, IN_STORE))
        self._reconstruction.moved.update(own)  # their copies may be anywhere
        self._restore_lineage(records, message)
        self._restore_actors(records.actors)
        self._reconnect(records.exit)
        self._shared_references.record_all(
            (x, a.class_name, a.holds) for x, a in records.actors.items() if not a.is_owned
        )
        if any(entry.contains for entry in runtime.entries.values()):
            runtime.tick_soon()  # It may have containers to trim.
        self._raylet.send(SuccessorReady())
        runtime.flush()

    def _restore_actors(self, created: dict[bytes, CreatedActor]) -> None:
        actors = self._actors
        entries = self._runtime.entries
        for actor_id, actor in created.items():
            calls = actors.watch(actor_id, actor.class_name)
            calls.unowned = calls.handle_id not in entries
            if actor.is_owned:
                actors.creation.owned.add(actor_id)
            if actor.holds:
                actors.creation.holds[actor_id] = actor.holds
        for actor_id, calls in list(actors.calls.items()):
            if calls.handle_id not in entries:
                self._gcs.actor(actor_id, partial(self._end_if_never_created, actor_id))
        actors.creation.restore_adopted()

    def _end_if_never_created(self, actor_id: bytes, record: ActorRecord | None) -> None:
        if record is None:
            self._actors.mark_dead(actor_id, ActorDiedError("its creator died first", actor_id=actor_id.hex()))
            self._runtime.flush()

    def _reconnect(self, state: Exit) -> None:
        peers = self._peers
        table = self._runtime.table
        for worker_id, (endpoint, unacknowledged) in state.channels.items():
            if unacknowledged or table.registering(worker_id):
                channel = peers.outgoing[worker_id] = PeerChannel(worker_id, endpoint)
                channel.outbox.restore(deque(decode(message) for message in unacknowledged))
                peers.reconnect(channel)
        for worker_id in sorted(table.borrowers()):
            if worker_id in self._durable_borrowers:
                self._durable_borrowers.adopt(worker_id)
                continue
            endpoint, node_id = state.addresses.get(worker_id, ("", b""))
            endpoint = endpoint or state.channels.get(worker_id, ("",))[0]
            if endpoint:
                peers.link_to(worker_id, endpoint)  # a borrower that considers this process dead reports that
            self._liveness.lost(worker_id, endpoint, "its connection to the previous owner process has closed", node_id)
