"""Recovers an owner's lost objects: from another copy, or by running their tasks again.

Role: pure. Events are the `on_` methods; effects (`recovery_effects.py`) are queued on `effects`. A reader that cannot
fetch an object reports it, and the object is pending again. All nodes are asked for copies, and one that is found
becomes the primary. Without a copy the task is resubmitted, after the tasks of its arguments that are gone too.

Rules
- No lineage is recorded until an owned object is on another node: the owner's own node fails only with the owner.
- A resubmitted task is a new attempt, and spends a node retry. Its results keep their ids, and those that are not lost
  keep their values.
- An object fails only when no node that may have it is alive. Until then it keeps its location, and readers retry.
- An object on a suspect node is reconstructed *provisionally*: if the node comes back first, or the task fails, the
  object returns to its old location. Actor calls are not repeated for that.
- An object on a dead node is *stranded*. It is reconstructed when a `get` or a task needs it.
- A reconstructed object gets a spare copy on the owner's node. Otherwise a job would repeat the same work for ever
  where nodes live for less time than it takes. For `WARY_MS` after a loss so does a result that was made from several
  others: in a shuffle, the whole previous stage would run again for it.
- A running generator that has passed a lost item is restarted. An actor's generator first runs to its end.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from ftray.exceptions import FtrayError, ObjectReconstructionFailedError
from ftray.ids import short
from ftray.ownership.lineage import Lineage
from ftray.ownership.objects import IN_STORE, PENDING, Location, ObjectState, ObjectTable, location_of
from ftray.ownership.rebuilds import Loss, Rebuilds
from ftray.ownership.recovery_effects import (
    Abandon,
    CopyToOwner,
    Effect,
    FreeCopies,
    RestartGenerator,
    Resubmit,
    ScheduleSearch,
    SearchCopies,
    TaskResubmitter,
    Wake,
)
from ftray.ownership.recovery_errors import no_lineage_error, retry_error
from ftray.ownership.references import ReferenceTable
from ftray.ownership.streams import item_id
from ftray.ownership.tasks import TaskRecord

TASK_BYTES = 600
"""The size of a task in the lineage, without its arguments."""
WARY_MS = 60_000.0


class Missing(NamedTuple):
    """Where a lost object was, and why it cannot be read from there."""

    location: Location
    why: str


class Reconstruction:
    """The recovery of one owner's objects."""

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
        self.awaited: dict[bytes, set[bytes]] = {}
        """By running generator: its lost items."""
        self._missing: dict[bytes, Missing] = {}
        """Objects that were marked lost, until they are freed."""
        self.early_moves: dict[bytes, list[tuple[bytes, bytes, bytes]]] = {}
        """By unfinished task: results that moved before they were reported, each with the old and the new node."""
        self._to_search: dict[bytes, None] = {}
        self._rebuilds = Rebuilds(self.lineage, table, states.is_pending)
        self._wary_until_ms = 0.0

    def enable(self, lineage_bytes_max: int) -> None:
        """Starts to record lineage."""
        self.enabled = True
        self.lineage.bytes_max = lineage_bytes_max

    # --- queries -----------------------------------------------------------------------------------------------------

    def is_rerun(self, task: TaskRecord) -> bool:
        """Whether a task had finished, and runs again for its lost results."""
        found = self.lineage.tasks.get(task.task_id)
        return found is not None and found.runs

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

    def on_yielded_again(self, object_id: bytes) -> None:
        """A later attempt has yielded an item. If the old copy is unreachable, the item becomes pending to take the new
        value. Otherwise both copies are freed with the object."""
        location = self._states.location(object_id)
        if location is not None:
            self.moved.add(object_id)
            if object_id in self.stranded or location.node_id in self.suspects:
                self._mark_lost(object_id, "its node is dead or unreachable")

    def on_finished(self, task: TaskRecord, yielded: int, now_ms: float) -> bool:
        """A task has returned, after `yielded` items if it is a generator. True if the lineage keeps its arguments."""
        pending = self._results(task, yielded, PENDING) if self._missing else []
        passed = {x: self._missing[x] for x in pending if x in self._missing}
        for object_id, missing in passed.items():  # lost while it ran: treat them as lost just after its end
            self._states.resolve(object_id, self._entries[object_id], missing.location, wake=False)
        remembered = self._remember(task, yielded, now_ms)
        for object_id, missing in passed.items():
            self.awaited.get(task.task_id, set()).discard(object_id)
            self.on_unreadable(object_id, missing.location.node_id, missing.why)
        return remembered

    def on_failing(self, task: TaskRecord) -> bool:
        """A task is about to fail. True if it must not, because it only ran to replace unreachable objects."""
        found = self.lineage.tasks.get(task.task_id)
        losses = {x: loss for x, loss in self._rebuilds.losses.items() if task.task_id in loss.provisional}
        if found is None or not found.runs or not losses:
            return False
        for node_id, loss in losses.items():
            loss.failed.add(task.task_id)
            for object_id in sorted(x for x in found.held if self._is_missing_on(x, node_id)):
                self._restore(object_id)
        if self._rebuilds.is_needed(found):
            return False
        task.cancelled = True
        self.effects.extend(map(Abandon, self._rebuilds.undo_unneeded([found])))
        return True

    def on_released(self, task: TaskRecord) -> None:
        """A task has ended, in any way, and is about to release its arguments."""
        self._fail_pending(self.awaited.pop(task.task_id, ()), "its task ran again, and did not yield it")
        for move in self.early_moves.pop(task.task_id, ()):
            self._on_moved(*move)
        found = self.lineage.tasks.get(task.task_id)
        if task.attempt and found is not None and found.runs:
            if found.task is task:
                self._rebuilds.detach(found)
            self._end_rerun(task)

    def _remember(self, task: TaskRecord, yielded: int, now_ms: float) -> bool:
        rerun = task.attempt and self.is_rerun(task)
        if rerun:
            self._end_rerun(task)
        results = self._results(task, yielded, IN_STORE) if self.enabled else []
        if not results:
            return False
        needs: list[bytes] = []
        kept: list[bytes] = []
        for object_id in task.holds:
            (needs if self._can_reconstruct(object_id) else kept).append(object_id)
        if rerun or (len(needs) > 1 and now_ms < self._wary_until_ms):
            self.effects.append(CopyToOwner(tuple(results)))
        size = TASK_BYTES + len(task.frame) + len(task.args)
        gone = self.lineage.keep(task.task_id, task, size, results, dict.fromkeys(needs))
        task.holds = tuple(kept)
        self._table.remove_submitted(needs)
        self._rebuilds.forget(gone)
        return True

    def _can_reconstruct(self, object_id: bytes) -> bool:
        entry = self._entries[object_id]
        return entry.owner is None and entry.state is IN_STORE and self.lineage.of(object_id) is not None

    def _results(self, task: TaskRecord, yielded: int, state: ObjectState) -> list[bytes]:
        count = task.num_returns if task.num_returns >= 0 else yielded
        ids = (item_id(task.task_id, task.num_returns, index) for index in range(count))
        return [x for x in ids if (entry := self._entries.get(x)) is not None and entry.state is state]

    def _end_rerun(self, task: TaskRecord) -> None:
        found = self.lineage.tasks[task.task_id]
        self._fail_pending(sorted(found.held), "its task ran again, and did not make it")
        found.held -= {x for x in found.held if x not in self._entries}
        self._rebuilds.forget(self.lineage.ran(task.task_id))

    # --- objects -----------------------------------------------------------------------------------------------------

    def on_freed(self, object_id: bytes, node_id: bytes | None) -> None:
        """An object that was stored on this node, or is in `moved`, has no references left."""
        if object_id in self.moved:
            self.moved.discard(object_id)
            self.stranded.pop(object_id, None)
            self._missing.pop(object_id, None)
            node_id = None
            if self._rebuilds.losses and not self.stranded:
                self._prune_losses()
        self.effects.append(FreeCopies(object_id, node_id))
        if self.enabled:
            self._rebuilds.forget(self.lineage.freed(object_id))

    def on_objects_moved(self, object_ids: Iterable[bytes], from_node: bytes, to_node: bytes) -> None:
        """A draining node has transferred primary copies. This news may overtake the reply that reports an object."""
        for object_id in object_ids:
            if self._states.location(object_id) is None and (task := self._tasks.find(object_id[:16])) is not None:
                self.early_moves.setdefault(task.task_id, []).append((object_id, from_node, to_node))
                self.moved.add(object_id)
            else:
                self._on_moved(object_id, from_node, to_node)

    def _on_moved(self, object_id: bytes, from_node: bytes, to_node: bytes) -> None:
        entry = self._entries.get(object_id)
        if entry is None or entry.owner is not None:  # freed meanwhile
            self.moved.discard(object_id)
            self.effects.append(FreeCopies(object_id, to_node))
            return
        self.moved.add(object_id)
        if (location := location_of(entry)) is not None and location.node_id == from_node:
            self._states.relocate(object_id, entry, to_node)

    def on_unreadable(self, object_id: bytes, node_id: bytes, why: str) -> None:
        """A reader cannot fetch an object from this node. Ignored if the object has another location by now."""
        entry = self._entries.get(object_id)
        location = location_of(entry)
        if entry is not None and entry.owner is None and location is not None and location.node_id == node_id:
            self._mark_lost(object_id, why)
            if not self._to_search:
                self.effects.append(ScheduleSearch())
            self._to_search[object_id] = None

    def _mark_lost(self, object_id: bytes, why: str) -> None:
        self._missing[object_id] = Missing(self._states.mark_lost(object_id, self._entries[object_id]), why)
        self.moved.add(object_id)
        self.stranded.pop(object_id, None)

    def _is_missing_on(self, object_id: bytes, node_id: bytes) -> bool:
        missing = self._missing.get(object_id)
        return missing is not None and missing.location.node_id == node_id and self._states.is_pending(object_id)

    def _resolve(self, object_id: bytes, location: Location) -> None:
        entry = self._entries[object_id]
        self._states.resolve(object_id, entry, location, wake=False)
        self.effects.append(Wake(object_id, entry))

    def _restore(self, object_id: bytes) -> None:
        """Gives a missing object its old location back."""
        if self._states.is_pending(object_id):
            self._resolve(object_id, self._missing[object_id].location)

    def _fail(self, object_id: bytes, error: FtrayError) -> None:
        if object_id in self.moved:
            self.effects.append(FreeCopies(object_id, None))
        entry = self._entries[object_id]
        self._states.fail(object_id, entry, error, wake=False)
        self.effects.append(Wake(object_id, entry))

    def _fail_pending(self, object_ids: Iterable[bytes], why: str) -> None:
        for object_id in sorted(filter(self._states.is_pending, object_ids)):
            self._fail(object_id, ObjectReconstructionFailedError(object_id.hex(), why))

    # --- nodes -------------------------------------------------------------------------------------------------------

    def on_node_dead(self, node_id: bytes, why: str, now_ms: float) -> int:
        """Returns the number of owned objects that were on the node."""
        self.suspects -= {node_id}
        self._rebuilds.losses.pop(node_id, None)
        self._prune_losses()
        count = self._strand(node_id, why)
        if count:
            self._wary_until_ms = now_ms + WARY_MS
        return count

    def on_suspects(self, suspects: frozenset[bytes]) -> bool:
        """The set of suspect nodes has changed. Returns whether owned objects have become unreachable."""
        before, self.suspects = self.suspects, suspects
        for node_id in sorted(before - suspects):
            self._on_reachable(node_id)
        return sum(self._strand(x, f"node {short(x)} is unreachable") for x in sorted(suspects - before)) > 0

    def _strand(self, node_id: bytes, why: str) -> int:
        there = [x for x in self._missing if self._is_missing_on(x, node_id)]
        for object_id, entry in self._entries.items() if self.enabled else ():
            if entry.state is IN_STORE and entry.owner is None and entry.value.node_id == node_id:
                self.stranded[object_id] = Missing(entry.value, why)
                self.moved.add(object_id)
                there.append(object_id)
        if inputs := self.lineage.inputs_at_risk(there):
            self._rebuilds.losses.setdefault(node_id, Loss()).inputs = inputs
        return len(there)

    def _prune_losses(self) -> None:
        """Forgets the dead nodes whose objects have all been reconstructed or freed."""
        needed = self.suspects.union(missing.location.node_id for missing in self.stranded.values())
        self._rebuilds.losses = {x: loss for x, loss in self._rebuilds.losses.items() if x in needed}

    def _on_reachable(self, node_id: bytes) -> None:
        """A suspect node is back, with its objects."""
        self.stranded = {x: each for x, each in self.stranded.items() if each.location.node_id != node_id}
        rebuilding = self._rebuilds.on_reachable(node_id)
        missing = {x for found in rebuilding for x in found.held if self._is_missing_on(x, node_id)}
        # Stop the tasks first: restored arguments would start some of them.
        self.effects.extend(map(Abandon, self._rebuilds.undo_unneeded(rebuilding, missing)))
        for object_id in sorted(missing):
            self._restore(object_id)

    # --- searching for copies ----------------------------------------------------------------------------------------

    def start_search(self) -> None:
        """Searches for the objects that were reported since the last search."""
        wanted, self._to_search = {x: self._missing[x] for x in self._to_search if x in self._missing}, {}
        if wanted:
            origins = tuple(dict.fromkeys(missing.location.node_id for missing in wanted.values()))
            self.effects.append(SearchCopies(tuple(wanted), origins, next(iter(wanted.values())).why))

    def on_searched(self, search: SearchCopies, found: Mapping[int, bytes], unanswered: Collection[bytes]) -> None:
        """`found` has a node with a copy by position in the search; `unanswered` are live nodes that did not reply."""
        for position, object_id in enumerate(search.object_ids):
            missing = self._missing.get(object_id)
            if missing is None or not self._states.is_pending(object_id):
                continue
            node_id = found.get(position)
            if node_id is None:
                self._on_no_copy(object_id, missing.location.node_id, missing.why, unanswered)
                continue
            self._resolve(object_id, Location(node_id, missing.location.size))
            if node_id == missing.location.node_id:  # the reader cannot reach that node, but may reach the owner's
                self.effects.append(CopyToOwner((object_id,)))

    def _on_no_copy(self, object_id: bytes, node_id: bytes, why: str, unanswered: Collection[bytes]) -> None:
        if node_id in unanswered:
            if not self._reconstruct_provisionally(object_id, node_id, why):
                self._restore(object_id)
        elif (error := self._reconstruct(object_id, node_id, why)) is not None:
            if unanswered:
                self._restore(object_id)
            else:
                self._fail(object_id, error)

    # --- running tasks again -----------------------------------------------------------------------------------------

    def _reconstruct(self, object_id: bytes, node_id: bytes, why: str) -> FtrayError | None:
        """Starts the reconstruction of a lost object, or returns why it is impossible."""
        if self.lineage.of(object_id) is None:
            return self._await_item(object_id, node_id, why)
        plan = self.lineage.plan(object_id, self._entries.__contains__)
        for found in plan:
            if (error := retry_error(object_id, found.task, node_id, why)) is not None:
                return error
        for found in plan:
            for result in sorted(found.held):  # the results of one task come back together
                location = self._states.location(result)
                if location is not None and location.node_id == node_id:
                    self._mark_lost(result, why)
            self._rebuilds.begin(found)
        self._rebuilds.retain_results(plan)
        if plan:
            self.effects.append(Resubmit(tuple(found.task for found in plan)))
        return None

    def _reconstruct_provisionally(self, object_id: bytes, node_id: bytes, why: str) -> bool:
        """Starts to reconstruct an object whose node may be alive. False if its readers have to wait for that node."""
        found = self.lineage.of(object_id)
        if found is None or node_id not in self.suspects:
            return False
        loss = self._rebuilds.losses.setdefault(node_id, Loss())
        tasks = (found, *self.lineage.plan(object_id, self._entries.__contains__))
        if found.task_id in loss.failed or any(each.task.actor is not None for each in tasks):
            return False
        loss.provisional.add(found.task_id)
        return self._reconstruct(object_id, node_id, why) is None

    def _await_item(self, object_id: bytes, node_id: bytes, why: str) -> FtrayError | None:
        """For an object without lineage: its task may be a generator that has not ended."""
        task = self._tasks.find(object_id[:16])
        if task is None or task.cancelled:
            return no_lineage_error(object_id, self.lineage if self.enabled else None, node_id, why)
        if not self._tasks.will_yield(task, object_id):
            if (error := retry_error(object_id, task, node_id, why)) is not None:
                return error
            self.effects.append(RestartGenerator(task, task.attempt))
        self.awaited.setdefault(task.task_id, set()).add(object_id)
        return None
