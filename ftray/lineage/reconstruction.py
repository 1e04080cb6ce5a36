"""Recovers an owner's lost objects: from another copy, or by running their tasks again.

Role: pure. Events are the `on_` methods; effects (`lineage/effects.py`) are queued on `effects`. A reader that cannot
fetch an object reports it, and the object is pending again. All nodes are asked for copies, and one that is found
becomes the primary. Without a copy the task is resubmitted, after the tasks of its arguments that are gone too.

Rules
- No lineage is recorded until the cluster has another node: the owner's own node fails only with the owner.
- A resubmitted task is a new attempt, and spends a node retry. Its results keep their ids, and those that are not lost
  keep their values.
- An object fails only when every live node has denied having it. While its own node is silent, it keeps its location,
  and readers retry. While another node is, it stays pending and is searched for again.
- An object on a suspect node is reconstructed *provisionally*: if the node comes back first, or the task fails, the
  object returns to its old location. Actor calls are not repeated for that.
- An object on a dead node is *stranded*. It is reconstructed when a `get` or a task needs it.
- A reconstructed object gets a spare copy on the owner's node. Otherwise a job would repeat the same work for ever
  where nodes live for less time than it takes. For `PRECAUTION_MS` after a loss so does a result that was made from
  several others: in a shuffle, the whole previous stage would run again for it.
- Every lost or revived object is either in a search or `awaited` from an unfinished task. When that task ends, each
  object that it has not delivered fails or is recovered again. So no object stays pending for ever.
- The rerun of a generator is a *replay*. Its items count only when it has ended with as many as before: otherwise it
  has divided its data differently, and a mix of old and new items would be wrong without any error. A generator that
  was closed or had failed has no such number: its items count at once, and it is closed after the last lost one.
- A running generator that has passed a lost item is restarted.
- A container is made again when a rerun needs a slice that was trimmed from it. If that fails, only that rerun fails,
  and the container keeps the slices that it has.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from ftray.exceptions import FtrayError, TaskCancelledError
from ftray.ids import TASK_ID_BYTES, short
from ftray.lineage import effects as e
from ftray.lineage.effects import Effect, SearchCopies, TaskResubmitter
from ftray.lineage.errors import no_lineage_error, replay_error, replay_raised, retry_error
from ftray.lineage.references import LineageReferences, Rerun
from ftray.lineage.table import ALL_RETURNS, Lineage, Yielded
from ftray.ownership.objects import IN_STORE, Location, ObjectTable, Resolution, location_of
from ftray.ownership.references import ReferenceTable
from ftray.tasks.records import TaskRecord
from ftray.tasks.streams import item_id, item_index
from ftray.wire.store_messages import SLICE_TRIMMED

PRECAUTION_MS = 60_000.0


class Missing(NamedTuple):
    """Where a lost object was, and why it cannot be read from there."""

    location: Location
    why: str


class Reconstruction:
    def __init__(self, table: ReferenceTable, states: ObjectTable, tasks: TaskResubmitter) -> None:
        self._table = table
        self._entries = table.entries
        self._states = states
        self._tasks = tasks
        self.effects: deque[Effect] = deque()
        self.enabled = False
        """Whether lineage is recorded."""
        self.lineage = Lineage(0)
        self.suspects: frozenset[bytes] = frozenset()
        self.moved: set[bytes] = set()
        """Objects that may have copies on any node, because their primary copy was lost or has moved."""
        self.stranded: dict[bytes, Missing] = {}
        """Objects on dead or suspect nodes that nothing has needed yet."""
        self.awaited: dict[bytes, dict[bytes, None]] = {}
        """The lost or revived objects that each unfinished task is expected to reconstruct."""
        self._missing: dict[bytes, Missing] = {}
        """Objects that were marked lost, until they are freed."""
        self.early_moves: dict[bytes, list[tuple[bytes, bytes, bytes]]] = {}
        """Each unfinished task's results that moved before they were reported, with the old and the new node."""
        self._to_search: dict[bytes, None] = {}
        self._stays_trimmed: set[bytes] = set()
        """The trimmed containers that could not be made again."""
        self.references = self._references = LineageReferences(self.lineage, table, self._on_revived)
        self._precaution_until_ms = 0.0

    def enable(self, lineage_bytes_max: int) -> None:
        self.enabled = True
        self.lineage.bytes_max = lineage_bytes_max

    def watch_lineage(self, on_changed: Callable[[bytes, Sequence[bytes]], None]) -> None:
        """Registers a callback for each task that enters or leaves the lineage, and the arguments that it held."""
        self._references.on_changed = on_changed

    def prepare_transfer(self, can_transfer: Callable[[TaskRecord], bool]) -> dict[bytes, str]:
        """Undoes all recovery in progress because the owner exits; its successor restarts it on demand. Returns the
        nodes whose objects are lost, and why.
        """
        lost = {**self.stranded, **{x: each for x, each in self._missing.items() if self.is_lost(x)}}
        for run in list(self._references.runs.values()):
            self._undo(run)
        self._references.hand_over()
        for object_id in filter(self.is_lost, lost):
            self._states.resolve(object_id, self._entries[object_id], lost[object_id].location, wake=False)
        self.awaited.clear()
        self._to_search.clear()
        for found in list(self.lineage.tasks.values()):
            if not can_transfer(found.task):
                self._references.forget(self.lineage.evict(found))
        self.suspects = frozenset()
        return {missing.location.node_id: missing.why for missing in self.stranded.values()}

    # --- queries -----------------------------------------------------------------------------------------------------

    def is_lost(self, object_id: bytes) -> bool:
        """Whether an object is pending because it was lost, and not because it has yet to be made."""
        return object_id in self._missing and self._states.is_pending(object_id)

    def lost_from(self, object_id: bytes) -> bytes:
        """The node that had an object which `is_lost`; else empty."""
        return self._missing[object_id].location.node_id if self.is_lost(object_id) else b""

    def missing_on(self, node_id: bytes) -> list[bytes]:
        """The objects that are stranded on a node, or lost from it."""
        stranded = [x for x, missing in self.stranded.items() if missing.location.node_id == node_id]
        return stranded + [x for x in self._missing if self.lost_from(x) == node_id]

    def reruns(self) -> list[TaskRecord]:
        """The finished tasks that are running again, or waiting to."""
        return [run.task for run in self._references.runs.values()]

    def _run_of(self, task: TaskRecord) -> Rerun | None:
        """The rerun that this record belongs to; None for a first run, and for an abandoned rerun."""
        run = self._references.runs.get(task.task_id)
        return run if run is not None and run.task is (task.original or task) else None

    def may_be_on(self, object_id: bytes, node_id: bytes) -> bool:
        """Whether this node's copy may be the primary. If so, it is freed with the object."""
        location = self._states.location(object_id)
        return object_id in self.moved or (location is not None and location.node_id == node_id)

    # --- tasks -------------------------------------------------------------------------------------------------------

    def on_arguments_needed(self, task: TaskRecord) -> None:
        """A task is about to wait for its arguments or to run: starts the recovery of the stranded ones."""
        for _, object_id in task.deps:
            if (missing := self.stranded.pop(object_id, None)) is not None:
                self.on_unreadable(object_id, missing.location.node_id, missing.why)

    def on_submitting(self, task: TaskRecord) -> bool:
        """The shell is about to carry out `Resubmit`. False if the rerun has been abandoned meanwhile."""
        run = self._run_of(task)
        if run is not None:
            run.submitted = True
        return run is not None

    def on_reproduced(self, task: TaskRecord, index: int) -> None:
        """A later attempt is about to deliver a result. If the old copy is unreachable, the object becomes pending to
        take the new value. Otherwise both copies are freed with the object."""
        if (run := self._run_of(task)) is not None:
            run.passed = index + 1
        self._prepare_for_value(item_id(task.task_id, task.num_returns, index))

    def _prepare_for_value(self, object_id: bytes) -> bool:
        """Returns whether the object takes a new value."""
        location = self._states.location(object_id)
        if location is not None:
            self.moved.add(object_id)
            if object_id in self.stranded or location.node_id in self.suspects:
                self._mark_lost(object_id, "its node is dead or unreachable")
        return self._states.is_pending(object_id)

    def wants_item(self, task: TaskRecord, index: int) -> bool:
        """Whether `on_replayed` would keep this item."""
        run = self._run_of(task)
        object_id = item_id(task.task_id, task.num_returns, index)
        if run is None or run.error is not None or index >= run.yielded.items:
            return False
        return self._states.is_pending(object_id) or self._states.location(object_id) is not None

    def on_replayed(self, task: TaskRecord, index: int, value: Resolution) -> bool:
        """The rerun of a streaming or dynamic generator has yielded an item. False if the generator is to be closed."""
        run = self._run_of(task)
        if run is None:
            return False
        run.passed = index + 1
        object_id = item_id(task.task_id, task.num_returns, index)
        if self.wants_item(task, index):
            self.moved.add(object_id)
            if run.yielded.complete:
                run.staged[object_id] = value
            elif self._prepare_for_value(object_id):
                self._resolve(object_id, value)
        if not run.yielded.complete:
            run.closed = run.closed or not self._needs_items_after(run, index)
        elif index >= run.yielded.items:
            run.error = replay_error(task, run.yielded.items, index + 1)
        return run.error is None and not run.closed

    def _needs_items_after(self, run: Rerun, index: int) -> bool:
        """Whether a replay must go on after this item. Stranded items count too, so one lost node costs one replay."""
        if index >= run.last_needed:
            found = self.lineage.tasks.get(run.task.task_id)
            returns = run.task.num_returns
            stranded = [x for x in found.held if x in self.stranded] if found is not None else []
            needed = (*stranded, *filter(self._states.is_pending, self.awaited.get(run.task.task_id, ())))
            run.last_needed = max((item_index(x, returns) for x in needed), default=0)
        return index < run.last_needed

    def on_ended(
        self, task: TaskRecord, now_ms: float, yielded: Yielded = ALL_RETURNS, error: object = None, raised: str = ""
    ) -> None:
        """A task has returned, or has failed with `error`, and is about to release its arguments. A rerun
        leaves its pending results to this method. `raised` describes the error if a replay's own code raised it."""
        if not task.rerun:
            self._end_first_run(task, now_ms, yielded)
        elif (run := self._run_of(task)) is not None:
            if raised and run.passed and run.yielded.complete:  # It is not the error of the items before it.
                error = replay_raised(task, run.yielded.items, run.passed, raised)
            self._end_rerun(run, yielded.items, error)
        self._apply_early_moves(task.task_id)

    def _end_first_run(self, task: TaskRecord, now_ms: float, yielded: Yielded) -> None:
        repeatable = not task.cancelled and (task.actor is None or task.actor.durable is None)
        results = self._results(task, yielded.items) if self.enabled and repeatable else []
        if results and self._references.remember(task, results, yielded) > 1 and now_ms < self._precaution_until_ms:
            self.effects.append(e.CopyToOwner(tuple(results)))
        for object_id in self._take_awaited(task.task_id):
            self._recover(object_id)

    def _results(self, task: TaskRecord, items: int) -> list[bytes]:
        """The results that are stored or lost."""
        count = task.result_count if task.num_returns >= 0 else items
        ids = (item_id(task.task_id, task.num_returns, index) for index in range(count))
        return [x for x in ids if self._states.location(x) is not None or self.is_lost(x)]

    def _end_rerun(self, run: Rerun, items: int, error: object) -> None:
        task = run.task
        if task.num_returns < 0:
            error = self._end_replay(run, items, error)
        if error is None:
            results = self._results(task, run.yielded.items)
            self._references.remember(task, results, run.yielded)
            self.effects.append(e.CopyToOwner(tuple(results)))
        elif not task.cancelled and not run.passed:
            for loss in self._references.losses.values():
                loss.failed[task.task_id] = error
        self._references.end(run)
        for object_id in self._take_awaited(task.task_id):
            if error is None or item_index(object_id, task.num_returns) < run.passed:
                self._recover(object_id)  # it was needed only after the task had passed it
            else:
                self._on_not_reproduced(object_id, error)
        if run.provisional is not None:
            holds, task.pinned_ids = task.pinned_ids, ()
            self._table.remove_submitted(holds)
            self._abandon_unneeded(object_id[:TASK_ID_BYTES] for object_id in holds)

    def _end_replay(self, run: Rerun, items: int, error: object) -> object:
        """Accepts the staged items, or else returns the error for them."""
        before, complete = run.yielded
        if run.closed and not run.task.cancelled:
            return None  # it has made all that was needed, whatever it did afterwards
        if error is None and (items < before or (complete and items > before)):
            error = replay_error(run.task, before, items)
        error = run.error or error
        if error is not None and complete:
            self._discard_staged(run)
            run.passed = 0
        for object_id, value in run.staged.items():
            if self._prepare_for_value(object_id):
                self._resolve(object_id, value)
        return error

    def _discard_staged(self, run: Rerun) -> None:
        """Frees the items of a replay that does not count, so that no search finds them."""
        staged, run.staged = run.staged, {}
        for object_id, value in staged.items():
            old = self._states.location(object_id)
            if isinstance(value, Location) and (old is None or object_id in self.stranded):
                self.effects.append(e.FreeCopies(object_id, value.node_id))

    def _await(self, object_id: bytes) -> None:
        self.awaited.setdefault(object_id[:TASK_ID_BYTES], {})[object_id] = None

    def _take_awaited(self, task_id: bytes) -> list[bytes]:
        return [x for x in self.awaited.pop(task_id, ()) if self._states.is_pending(x)]

    def _abandon_unneeded(self, task_ids: Iterable[bytes]) -> None:
        """Stops the provisional reruns among these, and those of their inputs, from which no result is awaited."""
        left = list(task_ids)
        while left:
            task_id = left.pop()
            run = self._references.runs.get(task_id)
            if run is None or run.provisional is None:
                continue
            if not any(map(self._states.is_pending, self.awaited.get(task_id, ()))):
                self.awaited.pop(task_id, None)
                left += [object_id[:TASK_ID_BYTES] for object_id in run.task.pinned_ids]
                self._undo(run)

    def _undo(self, run: Rerun) -> None:
        self._discard_staged(run)
        self._references.undo(run)
        self._apply_early_moves(run.task.task_id)
        if run.submitted:
            self.effects.appendleft(e.Abandon(run.task))  # first: restored arguments would start it

    # --- objects -----------------------------------------------------------------------------------------------------

    def on_freed(self, object_id: bytes, node_id: bytes | None) -> None:
        """An object that was stored on this node, or is in `moved`, has no references left."""
        self.effects.append(e.FreeCopies(object_id, None if object_id in self.moved else node_id))
        if self._references.runs and (run := self._references.runs.get(object_id[:TASK_ID_BYTES])) is not None:
            run.staged.pop(object_id, None)
        if object_id in self._entries:
            return  # it has been revived since
        self._references.trimmed.discard(object_id)
        if object_id in self.moved:
            self.moved.discard(object_id)
            self.stranded.pop(object_id, None)
            self._missing.pop(object_id, None)
            self._stays_trimmed.discard(object_id)
            for lost_node, loss in list(self._references.losses.items()):
                loss.objects.discard(object_id)
                if not loss.objects and lost_node not in self.suspects:
                    del self._references.losses[lost_node]
        if self.enabled:
            self._references.forget(self.lineage.freed(object_id))

    def _on_revived(self, object_id: bytes) -> None:
        self.stranded.pop(object_id, None)
        self._missing.pop(object_id, None)
        self.moved.add(object_id)
        self._await(object_id)

    def on_objects_moved(self, object_ids: Iterable[bytes], from_node: bytes, to_node: bytes) -> None:
        """Primary copies are on `to_node`; see `ObjectsMoved`. This may overtake the reply that reports an object."""
        known = []
        for object_id in object_ids:
            location = self._states.location(object_id)
            is_reported = location is not None and location.node_id in (from_node, to_node)  # A rerun replaces others.
            if not is_reported and (task := self._tasks.find(object_id[:TASK_ID_BYTES])) is not None:
                self.early_moves.setdefault(task.task_id, []).append((object_id, from_node, to_node))
                self.moved.add(object_id)
            else:
                known.append((object_id, from_node, to_node))
        self._apply_moves(known)

    def _apply_early_moves(self, task_id: bytes) -> None:
        if task_id in self.early_moves:
            self._apply_moves(self.early_moves.pop(task_id))

    def _apply_moves(self, moves: list[tuple[bytes, bytes, bytes]]) -> None:
        reviews: dict[tuple[bytes, bool], list[bytes]] = {}
        for object_id, from_node, to_node in moves:
            entry = self._entries.get(object_id)
            if entry is None or entry.owner is not None:  # freed meanwhile
                self.moved.discard(object_id)
                self.effects.append(e.FreeCopies(object_id, to_node))
                continue
            location = location_of(entry)
            node_id = self.lost_from(object_id) if location is None else location.node_id
            if from_node or location is None or node_id != to_node:
                self.moved.add(object_id)
            if location is not None and node_id == from_node:
                self._states.relocate(object_id, entry, to_node)
            elif node_id and not from_node:
                reviews.setdefault((to_node, node_id == to_node), []).append(object_id)
                if node_id == to_node and node_id not in self.suspects:
                    self.stranded.pop(object_id, None)
        self.effects.extend(e.Review(tuple(object_ids), *verdict) for verdict, object_ids in reviews.items())

    def on_unreadable(self, object_id: bytes, node_id: bytes, why: str) -> None:
        """A reader cannot fetch an object from this node. Ignored if the object has another location by now."""
        entry = self._entries.get(object_id)
        location = location_of(entry)
        if entry is not None and entry.owner is None and location is not None and location.node_id == node_id:
            if why == SLICE_TRIMMED:
                self._refill(object_id, node_id)
            else:
                self._mark_lost(object_id, why)
                self._recover(object_id)

    def _refill(self, container_id: bytes, node_id: bytes) -> None:
        """Runs the task of a trimmed container again, unless the reader is only an attempt that no longer counts."""
        reruns = self._references.runs.values()
        is_needed = any(
            x[:TASK_ID_BYTES] == container_id[:TASK_ID_BYTES] for run in reruns for x in run.task.pinned_ids
        )
        if is_needed and container_id not in self._stays_trimmed:
            self._mark_lost(container_id, SLICE_TRIMMED)
            if (error := self._reconstruct(container_id, node_id, SLICE_TRIMMED)) is not None:
                self._on_not_reproduced(container_id, error)

    def on_read(self, object_ids: Iterable[bytes]) -> bool:
        """The owner has read these objects. Those of a dead node came from a local copy, which could be evicted: a
        search makes it the primary. Returns whether there are any."""
        lost = [(x, missing) for x in object_ids if (missing := self.stranded.get(x)) is not None]
        lost = [(x, missing) for x, missing in lost if missing.location.node_id not in self.suspects]
        for object_id, missing in lost:
            self.on_unreadable(object_id, missing.location.node_id, missing.why)
        return bool(lost)

    def on_result_lost(self, object_id: bytes, why: str) -> None:
        """Nothing is making this pending object, because its task was running for a crashed owner."""
        if (error := self._reconstruct(object_id, b"", why)) is not None:
            self._fail(object_id, error)

    def on_cancelled(self, object_id: bytes) -> TaskRecord | None:
        """A borrower cancels a task that does not run here. Ends and returns it if a crashed owner had not ended it."""
        found = self.lineage.of(object_id)
        if found is None or found.runs or not self._states.is_pending(object_id) or self.is_lost(object_id):
            return None
        task: TaskRecord = found.task
        for result in filter(self._states.is_pending, sorted({object_id, *found.held})):
            self._fail(result, TaskCancelledError(task.task_id.hex(), task.function.name))
        self._references.forget(self.lineage.evict(found))
        return task

    def _recover(self, object_id: bytes) -> None:
        """Starts the recovery of a pending object. A revived one has no copies to search for."""
        if object_id in self._missing:
            if not self._to_search:
                self.effects.append(e.ScheduleSearch())
            self._to_search[object_id] = None
        elif (error := self._reconstruct(object_id, b"", "it is an input of a lost object")) is not None:
            self._fail(object_id, error)

    def _mark_lost(self, object_id: bytes, why: str) -> None:
        self._missing[object_id] = Missing(self._states.mark_lost(object_id, self._entries[object_id]), why)
        self.moved.add(object_id)
        self.stranded.pop(object_id, None)

    def _resolve(self, object_id: bytes, value: Resolution) -> None:
        entry = self._entries[object_id]
        self._states.resolve(object_id, entry, value, wake=False)
        self.effects.append(e.Wake(object_id, entry))

    def _restore(self, object_id: bytes) -> None:
        """Gives a missing object its old location back."""
        if self._states.is_pending(object_id):
            self._resolve(object_id, self._missing[object_id].location)

    def _fail(self, object_id: bytes, error: object) -> None:
        if object_id in self.moved:
            self.effects.append(e.FreeCopies(object_id, None))
        entry = self._entries[object_id]
        self._states.fail(object_id, entry, error, wake=False)
        self.effects.append(e.Wake(object_id, entry))

    def _on_not_reproduced(self, object_id: bytes, error: object) -> None:
        """A rerun has not made the object. It fails unless its node may come back, or it is only trimmed."""
        missing = self._missing.get(object_id)
        if missing is not None and missing.why == SLICE_TRIMMED:
            self._stays_trimmed.add(object_id)
            self._restore(object_id)
        elif missing is not None and missing.location.node_id in self.suspects:
            self._restore(object_id)
        else:
            self._fail(object_id, error)

    # --- nodes -------------------------------------------------------------------------------------------------------

    def on_node_dead(self, node_id: bytes, why: str, now_ms: float) -> int:
        """Returns the number of owned objects that were on the node."""
        self.suspects -= {node_id}
        for run in self._references.runs.values():
            if run.provisional == node_id:
                run.provisional = None
        count = self._strand(node_id, why)
        self._prune_losses()
        if count:
            self._precaution_until_ms = now_ms + PRECAUTION_MS
        return count

    def on_inherited(self, intact_nodes: Collection[bytes], dead_nodes: Mapping[bytes, str], now_ms: float) -> None:
        """A successor has restored its objects. Strands those on suspect nodes, and on all that are not intact.
        Otherwise each would be found lost on its own, and its task and inputs would run again for each."""
        own = (entry for x, entry in self._entries.items() if entry.owner is None and x not in self.stranded)
        for node_id in sorted({entry.value.node_id for entry in own if entry.state is IN_STORE}):
            if node_id not in intact_nodes:
                self.on_node_dead(node_id, dead_nodes.get(node_id, "its node was declared dead"), now_ms)
            elif node_id in self.suspects:
                self._strand(node_id, f"node {short(node_id)} is unreachable")

    def on_suspects(self, suspects: frozenset[bytes]) -> bool:
        """The set of suspect nodes has changed. Returns whether owned objects have become unreachable."""
        before, self.suspects = self.suspects, suspects
        for node_id in sorted(before - suspects):
            self._on_reachable(node_id)
        return sum(self._strand(x, f"node {short(x)} is unreachable") for x in sorted(suspects - before)) > 0

    def _strand(self, node_id: bytes, why: str) -> int:
        there = [x for x in self._missing if self.lost_from(x) == node_id]
        for object_id, entry in self._entries.items() if self.enabled else ():
            if entry.state is IN_STORE and entry.owner is None and entry.value.node_id == node_id:
                self.stranded[object_id] = Missing(entry.value, why)
                self.moved.add(object_id)
                there.append(object_id)
        self._references.on_lost(node_id, there)
        return len(there)

    def _prune_losses(self) -> None:
        """Forgets the dead nodes whose objects have all been reconstructed or freed."""
        for node_id, loss in list(self._references.losses.items()):
            if node_id not in self.suspects and not any(x in self.stranded or self.is_lost(x) for x in loss.objects):
                del self._references.losses[node_id]

    def _on_reachable(self, node_id: bytes) -> None:
        """A suspect node is back, with its objects."""
        self.stranded = {x: each for x, each in self.stranded.items() if each.location.node_id != node_id}
        self._references.on_reachable(node_id)
        for task_id, object_ids in self.awaited.items():
            for object_id in filter(self.is_lost, object_ids):
                if self.lost_from(object_id) == node_id:
                    self._restore(object_id)
                elif task_id not in self._references.runs:
                    self._recover(object_id)  # the generator's backup, which was to yield it, may have lost its race
        self._abandon_unneeded(self._references.runs)

    # --- searching for copies ----------------------------------------------------------------------------------------

    def start_search(self) -> None:
        """Searches for the objects that were reported since the last search."""
        wanted = {x: self._missing[x] for x in self._to_search if x in self._missing}
        self._to_search = {}
        if wanted:
            origins = tuple(dict.fromkeys(missing.location.node_id for missing in wanted.values()))
            self.effects.append(SearchCopies(tuple(wanted), origins, next(iter(wanted.values())).why))

    def on_searched(
        self, search: SearchCopies, nodes: Mapping[int, bytes], sizes: Mapping[int, int], unanswered: Collection[bytes]
    ) -> None:
        """`nodes` and `sizes` describe copies by position in the search; `unanswered` nodes live, but did not reply."""
        undecided = []
        for position, object_id in enumerate(search.object_ids):
            missing = self._missing.get(object_id)
            if missing is None or not self._states.is_pending(object_id):
                continue
            old = missing.location
            copy = Location(nodes[position], sizes.get(position, old.size)) if position in nodes else None
            if copy is None or not self._accept_copy(object_id, old, copy):
                if not self._do_without_copy(object_id, missing, unanswered, rejected=copy is not None):
                    undecided.append(object_id)
                continue
            self._resolve(object_id, copy)
            if copy.node_id == old.node_id:  # the reader cannot reach that node, but may reach the owner's
                self.effects.append(e.CopyToOwner((object_id,)))
        if undecided:
            self.effects.append(e.SearchLater(tuple(undecided)))

    def search_again(self, object_ids: Iterable[bytes]) -> None:
        for object_id in filter(self.is_lost, object_ids):
            self._recover(object_id)

    def _accept_copy(self, object_id: bytes, old: Location, copy: Location) -> bool:
        """A copy may be from another attempt that has counted. That is as good as a rerun's result, except for an item
        of a generator that has divided its data differently."""
        run = self._references.runs.get(object_id[:TASK_ID_BYTES])
        if run is not None and run.is_staging and copy != old:
            return False  # it may be an item of the replay, which does not count yet
        if copy.size != old.size:
            found = self.lineage.of(object_id)
            task = found.task if found is not None else self._tasks.find(object_id[:TASK_ID_BYTES])
            if task is not None and task.num_returns < 0:
                if run is None:  # else it may be the replay's item, which is about to be reported
                    self.effects.append(e.FreeCopies(object_id, copy.node_id))
                return False
        return True

    def _do_without_copy(
        self, object_id: bytes, missing: Missing, unanswered: Collection[bytes], rejected: bool
    ) -> bool:
        """Handles a lost object for which a search has found no copy. Returns False if only a later search can decide.
        A search reports one copy of an object, so a `rejected` one may hide the right one from it."""
        node_id = missing.location.node_id
        why = missing.why
        if node_id in unanswered:
            if not self._reconstruct_provisionally(object_id, node_id, why):
                self._restore(object_id)
        elif (error := self._reconstruct(object_id, node_id, why)) is not None:
            if rejected:
                self._restore(object_id)
            elif unanswered:
                return False
            else:
                self._fail(object_id, error)
        return True

    # --- running tasks again -----------------------------------------------------------------------------------------

    def _reconstruct(self, object_id: bytes, node_id: bytes, why: str, provisional: bool = False) -> object:
        """Starts the reconstruction of a pending object, or returns the error why it is impossible."""
        if object_id[:TASK_ID_BYTES] not in self._references.runs:
            if self.lineage.producer(object_id) is None:
                return self._await_item(object_id, node_id, why)
            plan = self.lineage.plan(object_id, self._entries.__contains__)
            failed = loss.failed if (loss := self._references.losses.get(node_id)) is not None else {}
            for found in plan:
                error = failed.get(found.task_id, retry_error(object_id, found.task, node_id, why))
                if error is not None:
                    return error
            for found in plan:
                self.effects.append(e.Resubmit(self._references.begin(found, node_id if provisional else None)))
            self._references.retain_results([found.task_id for found in plan])
        self._await(object_id)
        return None

    def _reconstruct_provisionally(self, object_id: bytes, node_id: bytes, why: str) -> bool:
        """Starts to reconstruct an object whose node may be alive. False if its readers have to wait for that node."""
        found = self.lineage.producer(object_id)
        if found is None or node_id not in self.suspects:
            return False
        tasks = (found, *self.lineage.plan(object_id, self._entries.__contains__))
        if any(each.task.actor is not None for each in tasks):
            return False
        return self._reconstruct(object_id, node_id, why, provisional=True) is None

    def _await_item(self, object_id: bytes, node_id: bytes, why: str) -> FtrayError | None:
        """Waits for a lost object without lineage, if its task is a generator that has not ended."""
        task = self._tasks.find(object_id[:TASK_ID_BYTES])
        if task is None or task.cancelled:
            return no_lineage_error(object_id, self.lineage if self.enabled else None, node_id, why)
        if task.saved_retries is None and not self._tasks.will_yield(task, object_id):  # a dropped one ends soon
            if (error := retry_error(object_id, task, node_id, why)) is not None:
                return error
            self.effects.append(e.RestartGenerator(task, task.attempt))
        self._await(object_id)
        return None
