"""Feeds events to an owner's recovery logic, and carries out its effects.

Role: shell around `lineage/reconstruction.py`, which has the rules. All methods run under the runtime's lock.

"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.base.ids import PUT_INDEX, object_id_of, short, short_object
from ftray.base.serialization.errors import describe_error
from ftray.base.wire.messages import FindCopies, ObjectsMoved, ObjectsMovedAck
from ftray.base.wire.store_messages import ReplicateObjects
from ftray.owner.lineage import effects as e
from ftray.owner.lineage.comparison import Digests, Outcome
from ftray.owner.lineage.rerun_results import RerunResults
from ftray.owner.lineage.table import ALL_RETURNS, Yielded
from ftray.owner.references.objects import Location, Resolution
from ftray.owner.shell.objects.store_client import StoreClient
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.history import OwnerHistory
from ftray.owner.shell.submission.lost_objects import LostObjects
from ftray.owner.tasks.records import TaskRecord

if TYPE_CHECKING:
    from ftray.owner.shell.submission.protection import ResultProtection

log = logging.getLogger("ftray.worker")

SEARCH_PAUSE_MS = 250.0


class Recovery:
    """Each `on_` method is the event of that name in `Reconstruction` or `RerunResults`."""

    def __init__(self, runtime: Runtime, raylet: RayletClient, store: StoreClient, history: OwnerHistory) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._store = store
        self._logic = logic = runtime.state.reconstruction
        self._run_effects = runtime.run_effects
        self._results = RerunResults(runtime.states, logic, runtime.state.tasks.by_id.values())
        self.wants_item = self._results.wants_item
        self.envelopes_for = self._results.envelopes_for
        self._lost = LostObjects(runtime.states, logic, history)
        self._protection: ResultProtection | None = None
        self.lineage = logic.lineage

    # --- events ------------------------------------------------------------------------------------------------------

    def on_outlook(self, lifetime_s: float, has_losses: bool) -> None:
        if self._protection is None and lifetime_s:
            try:
                from ftray.owner.shell.submission.protection import ResultProtection  # Few clusters need it.
            except OSError:  # No descriptor is left. The node's next report tries again.
                return
            self._protection = ResultProtection(self._runtime, self._store.copies, self._logic)
        if self._protection is not None:
            self._protection.on_outlook(lifetime_s, has_losses)

    def on_copy_safe(self, object_id: bytes) -> None:
        if self._protection is not None:
            self._protection.on_safe(object_id)

    def prepare_transfer(self, can_transfer: Callable[[TaskRecord], bool]) -> dict[bytes, str]:
        self.on_outlook(0.0, False)
        lost_nodes = self._logic.prepare_transfer(can_transfer)
        self._run_effects()
        return lost_nodes

    def on_arguments_needed(self, task: TaskRecord) -> None:
        self._logic.on_arguments_needed(task)
        self._run_effects()

    def takes_repeated(self, task: TaskRecord, index: int, value: Resolution, digest: int) -> bool:
        takes = self._results.takes_repeated(task, index, value, digest)
        self._run_effects()
        return takes

    def withdraw_yielded(self, task: TaskRecord, indexes: Sequence[int]) -> bool:
        self._runtime.state.record_lineage()  # Even on a single node, arguments can be pending again from now on.
        is_replaced = self._results.withdraw_yielded(task, indexes)
        self._run_effects()
        return is_replaced

    def refuse_pending(self, task: TaskRecord, count: int) -> None:
        self._results.refuse_pending(task, count)
        self._run_effects()

    def on_items_taken_back(self, task: TaskRecord, object_ids: Iterable[bytes]) -> None:
        for object_id in object_ids:
            self._logic.on_item_taken_back(object_id)
        self._logic.effects.append(e.Differed(task, Outcome.REPLACED))
        self._run_effects()

    def on_replayed(self, task: TaskRecord, index: int, value: Resolution, digest: int, is_restored: bool) -> bool:
        continues = self._results.on_replayed(task, index, value, digest, is_restored)
        self._run_effects()
        return continues

    def on_returned(
        self, task: TaskRecord, values: Sequence[Resolution], digests: Digests, restored: set[int], yielded: int
    ) -> bool:
        counts = self._results.on_returned(task, values, digests, restored, yielded)
        self._run_effects()
        return counts

    def on_paused(self, task: TaskRecord) -> None:
        self._results.on_paused(task)
        self._run_effects()

    def on_ended(
        self, task: TaskRecord, yielded: Yielded = ALL_RETURNS, error: object = None, digests: Digests | None = None
    ) -> None:
        raised = ""
        if task.rerun and task.num_returns < 0 and isinstance(error, bytes):
            kind, message, traceback = describe_error(error)
            raised = traceback.rstrip() or f"{kind}: {message}"
        failure = self._results.on_ended(task, error, raised) if task.rerun else error
        self._logic.on_ended(task, self._runtime.reactor.now_ms(), yielded, failure, digests)
        if self._protection is not None and error is None:
            self._protection.on_ended(task)
        if self._lost.by_task:
            self._lost.on_task_ended(task.task_id, error is None)
        self._run_effects()

    def on_freed(self, object_id: bytes, location: Location | None) -> None:
        self._logic.on_freed(object_id, location)
        if self._protection is not None:
            self._protection.on_freed(object_id)
        if self._lost.by_task:
            self._lost.review((object_id,), "objects_reconstructed")
        self._run_effects()

    def on_objects_moved(self, message: ObjectsMoved) -> None:
        if message.from_node:
            self._runtime.state.record_lineage()
        self._logic.on_objects_moved(message.object_ids, message.from_node, message.to_node)
        self._run_effects()
        if message.from_node:
            self._raylet.send(ObjectsMovedAck(message.from_node, message.object_ids))

    def on_result_lost(self, object_id: bytes, why: str) -> None:
        self._logic.on_result_lost(object_id, why)
        self._run_effects()

    def on_cancelled(self, object_id: bytes) -> TaskRecord | None:
        task = self._logic.on_cancelled(object_id)
        self._run_effects()
        return task

    def on_node_dead(self, node_id: bytes, why: str) -> int:
        count = self._logic.on_node_dead(node_id, why, self._runtime.reactor.now_ms())
        self._lost.on_node_dead(node_id)
        if count:
            self._logic.watches_reads = True
        self._run_effects()
        return count

    def on_suspects(self, suspects: frozenset[bytes]) -> bool:
        stranded = self._logic.on_suspects(suspects)
        self._lost.on_suspects()
        self._run_effects()
        return stranded

    def _start_search(self) -> None:
        self._logic.start_search()
        self._runtime.flush()

    def _search_again(self, object_ids: tuple[bytes, ...]) -> None:
        self._logic.search_again(object_ids)
        self._run_effects()

    def _on_searched(self, search: e.SearchCopies, message: Any, payload: Any) -> None:
        if message is not None:
            self._logic.on_searched(search, message.nodes, message.sizes, message.unanswered)
            self._lost.review(map(object_id_of, search.value_ids), "objects_found")
            self._runtime.flush()

    # --- effects -----------------------------------------------------------------------------------------------------

    def free_value(self, effect: e.FreeValue) -> None:
        final = not self._logic.enabled or effect.value_id.endswith(PUT_INDEX)
        self._store.free_in_store(effect.value_id, effect.node_id, final)

    def wake(self, effect: e.Wake) -> None:
        self._lost.review((effect.object_id,), "objects_reconstructed")
        self._store.copies.verify(effect.object_id)
        self._runtime.states.wake(effect.object_id, effect.entry)

    def schedule_search(self, effect: e.ScheduleSearch) -> None:
        self._runtime.reactor.call_later(0, self._start_search)

    def search_later(self, effect: e.SearchLater) -> None:
        self._runtime.reactor.call_later(SEARCH_PAUSE_MS, partial(self._search_again, effect.object_ids))

    def search(self, search: e.SearchCopies) -> None:
        self._lost.on_search(map(object_id_of, search.value_ids))
        more = len(search.value_ids) - 1
        what = short_object(search.value_ids[0]) + (f" (and {more} more)" if more else "")
        log.debug("object %s can't be read from node %s: %s", what, short(search.origins[0]), search.why)
        ask = partial(FindCopies, object_ids=search.value_ids, origins=search.origins)
        self._raylet.request(ask, partial(self._on_searched, search))

    def copy_here(self, object_ids: tuple[bytes, ...]) -> None:
        entries = self._runtime.states.entries
        value_id = self._runtime.states.value_id
        stored = {value_id(x): self._store.locate(entries[x]) for x in object_ids if value_id(x)}
        if remote := {x: place for x, place in stored.items() if place.node_id != place.owner_node}:
            self._raylet.send(ReplicateObjects(remote))
