"""Lost objects come back: from another copy, or by running their tasks again.

Role: shell around `ownership/lineage.py`, in every driver and worker. Whoever can't read a stored object says so to its
owner and waits, as for any object that is not there yet (`bring_back`). The owner has all nodes asked for copies; one
that is found is the primary from then on. Without any, the task runs again, after those of its arguments that are gone
too.

Rules
- Nothing is kept for this until an object of ours lies on another node: what is on this one is lost only with its
  owner.
- A task that runs again is another attempt of it, and spends a node retry. Its results keep their ids; those that are
  still there stay what they are.
- An object fails only when no node that may have it is alive. Until then it keeps its location, and readers try again.
- An object on a suspect node is rebuilt *provisionally*: if the node comes back first, or the task fails, the object
  returns to its old location. Actor calls are not repeated for that.
- What was on a dead node is made again when it is needed: by a `get`, or by a task, before that has a worker.
- What had to be made again gets a copy on the owner's node, as far as there is room: that one dies only with the owner.
  Otherwise a job would do the same work over and over where nodes live for less time than it takes. For `WARY_MS` after
  a loss so does what is made of several results: in a shuffle, all of the stage before would run again for it.
- A generator that has got past an item that is lost begins anew; one of an actor is first let run to its end.
- When it can't be done, the error says why, each reason in a type of its own.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.exceptions import (
    ActorDiedError,
    FtrayError,
    GetTimeoutError,
    ObjectFreedError,
    ObjectLostError,
    ObjectReconstructionFailedError,
    ObjectReconstructionFailedLineageEvictedError,
    ObjectReconstructionFailedMaxAttemptsExceededError,
)
from ftray.ids import PUT_INDEX, short, short_object
from ftray.ownership.calls import DEAD
from ftray.ownership.lineage import Lineage, Remembered
from ftray.ownership.objects import IN_STORE, PENDING, Location, ObjectState
from ftray.ownership.rebuilds import Loss, Rebuilds
from ftray.ownership.references import Entry
from ftray.ownership.streams import item_id
from ftray.ownership.tasks import TaskRecord
from ftray.wire.messages import FindCopies, MoveSeen, ObjectsLost, ObjectsMoved
from ftray.wire.store_messages import EVERYWHERE, SpareCopies
from ftray.worker.waiting import Waiter

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

TASK_BYTES = 600
"""What a remembered task takes up besides its arguments."""
WARY_MS = 60_000.0
PAUSE_S, PAUSE_MAX_S = 0.01, 0.5


class Recovery:
    """See the module. Methods run under the core's lock unless they say otherwise."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.lineage = Lineage(core.config.lineage_bytes_max)
        self.several = False
        """Objects of ours may be on other nodes."""
        self.moved: set[bytes] = set()
        """Those that are not where they were made any more: copies of them may be anywhere."""
        self.stranded: dict[bytes, tuple[bytes, str]] = {}
        """Those that nobody has needed since their node died or became suspect -> that node, and why."""
        self._missed: dict[bytes, tuple[Location, str]] = {}
        """Those that are pending again, or have been -> where they were, and why they are lost."""
        self._sought: dict[bytes, None] = {}
        """Those of which copies are looked for at the end of this turn."""
        self.suspects: frozenset[bytes] = frozenset()
        self._rebuilds = Rebuilds(self.lineage, core.table, self._is_pending)
        self._wary_ms = 0.0
        """Until when more nodes are expected to die."""
        self.awaited: dict[bytes, set[bytes]] = {}
        """Tasks that have not ended -> what they had yielded and is lost: it comes once more."""

    # --- what is remembered ------------------------------------------------------------------------------------------

    def elsewhere(self) -> None:
        """An object of ours lies on another node."""
        if not self.several:
            self.several = True
            self.lineage.bytes_max = self.core.config.lineage_bytes_max

    def may_help(self, object_ids: Iterable[bytes]) -> bool:
        """Whether it is worth to ask for these. Not under the lock."""
        entries = self.core.entries
        return self.several or any((e := entries.get(x)) is not None and e.owner is not None for x in object_ids)

    def ended(self, task: TaskRecord, yielded: int) -> None:
        """A task has returned: remembers it if some of its results are stored, and lets go of the rest of it.
        `yielded`: so many items, if it is a generator."""
        passed = self._results(task, yielded, PENDING) if self._missed and not task.cancelled else []
        missed = {x: self._missed[x] for x in passed if x in self._missed}
        for object_id, (place, _) in missed.items():  # lost while it ran: from here on as if it had been a moment later
            self.core.states.resolve(object_id, self.core.entries[object_id], place, wake=False)
        self._remember(task, yielded)
        for object_id, (place, why) in missed.items():
            self.lost(object_id, place[0], why)

    def _remember(self, task: TaskRecord, yielded: int) -> None:
        core = self.core
        ran_again = task.attempt and self.runs(task)
        if ran_again:
            self._over(task)
        results = self._results(task, yielded, IN_STORE) if self.several and not task.cancelled else []
        if not results:
            core.outcomes.release(task)
            return
        needs: list[bytes] = []
        kept: list[bytes] = []
        for object_id in task.holds:
            entry = core.entries[object_id]
            again = entry.owner is None and entry.state is IN_STORE and self.lineage.of(object_id) is not None
            (needs if again else kept).append(object_id)
        if ran_again or (len(needs) > 1 and core.reactor.now_ms() < self._wary_ms):
            self._copy_here(results)
        size = TASK_BYTES + len(task.frame) + len(task.args)
        gone = self.lineage.keep(task.task_id, task, size, results, dict.fromkeys(needs))
        task.holds = ()
        core.outcomes.release(task)
        task.holds = tuple(kept)
        core.table.remove_submitted(needs)
        self._rebuilds.forget(gone)

    def _results(self, task: TaskRecord, yielded: int, state: ObjectState) -> list[bytes]:
        count = task.num_returns if task.num_returns >= 0 else yielded
        ids = (item_id(task.task_id, task.num_returns, index) for index in range(count))
        entries = self.core.entries
        return [x for x in ids if (entry := entries.get(x)) is not None and entry.state == state]

    def _copy_here(self, object_ids: Iterable[bytes]) -> None:
        core = self.core
        places = {x: core.objects.whereabouts(core.entries[x]) for x in object_ids}
        away = {x: place for x, place in places.items() if place.node_id != core.node_id}
        if away:
            core.raylet.send(SpareCopies(away))

    def freed(self, object_id: bytes, node_id: bytes) -> None:
        """Nobody holds an object of ours any more that was stored on that node."""
        if self.moved and object_id in self.moved:
            self.moved.discard(object_id)
            self.stranded.pop(object_id, None)
            self._missed.pop(object_id, None)
            node_id = EVERYWHERE
            if self._rebuilds.losses and not self.stranded:
                self._prune_losses()
        self.core.objects.free_in_store(object_id, node_id)
        if self.several:
            self._rebuilds.forget(self.lineage.freed(object_id))

    def brought_away(self, message: ObjectsMoved) -> None:
        """A node that is to end has handed on objects of ours."""
        core = self.core
        self.elsewhere()
        for object_id in message.object_ids:
            entry = core.entries.get(object_id)
            if entry is None or entry.owner is not None:  # it was freed meanwhile
                core.objects.free_in_store(object_id, message.to_node)
            elif entry.state is IN_STORE:
                self.moved.add(object_id)
                place: Any = entry.value
                if place[0] == message.from_node:
                    core.states.relocate(object_id, entry, message.to_node)
        core.raylet.send(MoveSeen(message.from_node, message.object_ids))

    # --- what is lost ------------------------------------------------------------------------------------------------

    def node_gone(self, node_id: bytes, why: str) -> int:
        """A node is dead, and with it what it knew of copies. Returns the number of our objects that were on it."""
        self.suspects -= {node_id}
        self._rebuilds.losses.pop(node_id, None)
        self._prune_losses()
        count = self._strand(node_id, why)
        if count:
            self._wary_ms = self.core.reactor.now_ms() + WARY_MS
        return count

    def on_suspects(self, suspects: frozenset[bytes]) -> bool:
        """The set of suspect nodes has changed. Returns whether objects of ours have become unreachable."""
        before, self.suspects = self.suspects, suspects
        for node_id in sorted(before - suspects):
            self._on_reachable(node_id)
        return sum(self._strand(x, f"node {short(x)} is unreachable") for x in sorted(suspects - before)) > 0

    def _strand(self, node_id: bytes, why: str) -> int:
        there = [x for x in self._missed if self._is_missed_on(x, node_id)]
        for object_id, entry in self.core.entries.items() if self.several else ():
            place: Any = entry.value
            if entry.state is IN_STORE and entry.owner is None and place[0] == node_id:
                self.stranded[object_id] = node_id, why
                self.moved.add(object_id)
                there.append(object_id)
        if inputs := self.lineage.inputs_at_risk(there):
            self._rebuilds.losses.setdefault(node_id, Loss()).inputs = inputs
        return len(there)

    def _prune_losses(self) -> None:
        """Forgets the dead nodes whose objects have all been reconstructed or freed."""
        needed = self.suspects.union(node_id for node_id, _ in self.stranded.values())
        self._rebuilds.losses = {x: loss for x, loss in self._rebuilds.losses.items() if x in needed}

    def may_be_on(self, object_id: bytes, node_id: bytes) -> bool:
        """Whether the copy on this node may be the one that counts. If so, it is freed with the object."""
        entry = self.core.entries.get(object_id)
        place: Any = entry.value if entry is not None and entry.state is IN_STORE else None
        return object_id in self.moved or (place is not None and place[0] == node_id)

    def _is_missed_on(self, object_id: bytes, node_id: bytes) -> bool:
        return self._is_pending(object_id) and object_id in self._missed and self._missed[object_id][0][0] == node_id

    def _is_pending(self, object_id: bytes) -> bool:
        entry = self.core.entries.get(object_id)
        return entry is not None and entry.state is PENDING

    def need_arguments(self, task: TaskRecord) -> None:
        """Those of a task that were on a dead node are pending from now on, and come back."""
        for _, object_id in task.deps:
            if object_id in self.stranded:
                self.lost(object_id, *self.stranded.pop(object_id))

    def bring_back(self, lost: Mapping[bytes, str], timeout_s: float | None, tries: int) -> None:
        """Waits until these can be read again, or have become an error. Not under the lock.

        `lost` says why each could not be read, `tries` how often that has happened in a row. Raises GetTimeoutError.
        """
        core = self.core
        if tries > 1:  # it was found, and could not be read all the same: the way there may be cut for a moment
            pause_s = min(PAUSE_S * 2.0 ** min(tries, 10), PAUSE_MAX_S)
            core.objects.block(Waiter(1), pause_s if timeout_s is None else min(pause_s, timeout_s))
        with core.lock:
            core.drain()
            hung: list[bytes] = []
            waiter = Waiter(0)
            for object_id, why in lost.items():
                entry = core.entries.get(object_id)
                if entry is None:
                    raise ObjectFreedError(object_id.hex())
                if entry.state is IN_STORE:
                    self.missing(object_id, entry, why)
                if entry.state is PENDING:
                    hung.append(object_id)
                    core.objects.hang(object_id, entry, waiter)
            waiter.remaining += len(hung)
            core.settle()
        if hung and not core.objects.block(waiter, timeout_s, hung):
            raise GetTimeoutError(core.objects.describe_pending(hung, timeout_s)) from None

    def missing(self, object_id: bytes, entry: Entry, why: str) -> None:
        """A stored object can't be read from where it is said to be: it is pending, until it is found or made again."""
        place: Any = entry.value
        if entry.owner is None:
            self.lost(object_id, place[0], why)
            return
        self.core.states.mark_lost(object_id, entry)
        line = self.core.peers.link_to(entry.owner, entry.owner_endpoint)
        if line is not None:
            line.send(ObjectsLost((object_id,), place[0], why))

    def lost(self, object_id: bytes, node_id: bytes, why: str) -> None:
        """An object of ours can't be read from that node. Nothing happens if it is known to be elsewhere by now."""
        entry = self.core.entries.get(object_id)
        if entry is None or entry.owner is not None or entry.state is not IN_STORE:
            return
        place: Any = entry.value
        if place[0] == node_id:
            self._pending_again(object_id, entry, why)
            if not self._sought:
                self.core.reactor.call_later(0, self._search)
            self._sought[object_id] = None

    def yielded_again(self, object_id: bytes) -> None:
        """A task that runs anew has made what it had made before: if that was on a dead node, it is pending now, and
        takes the new value. Else both are to go with the object."""
        entry = self.core.entries.get(object_id)
        if entry is not None and entry.state is IN_STORE:
            self.moved.add(object_id)
            place: Any = entry.value
            if object_id in self.stranded or place[0] in self.suspects:
                self._pending_again(object_id, entry, "its node is dead or unreachable")

    def _pending_again(self, object_id: bytes, entry: Entry, why: str) -> None:
        place: Any = entry.value
        self._missed[object_id] = place, why
        self.core.states.mark_lost(object_id, entry)
        self.moved.add(object_id)
        self.stranded.pop(object_id, None)

    def _search(self) -> None:
        sought, self._sought = {x: self._missed[x] for x in self._sought if x in self._missed}, {}
        if not sought:
            return
        first, (place, why) = next(iter(sought.items()))
        what = short_object(first) + (f" (and {len(sought) - 1} more)" if len(sought) > 1 else "")
        log.debug("object %s can't be read from node %s: %s", what, place[0].hex()[:12], why)
        origins = tuple({place[0] for place, _ in sought.values()})
        ask = partial(FindCopies, object_ids=tuple(sought), origins=origins)
        self.core.raylet.request(ask, partial(self._searched, sought))
        self.core.settle()

    def _searched(self, sought: Mapping[bytes, tuple[Location, str]], message: Any, payload: Any) -> None:
        core = self.core
        for position, (object_id, (place, why)) in enumerate(sought.items()):
            entry = core.entries.get(object_id)
            if entry is None or entry.state is not PENDING or message is None:
                continue
            node_id = message.nodes.get(position)
            if node_id is None:
                self._not_found(object_id, place[0], why, message.unanswered)
                continue
            core.states.resolve(object_id, entry, Location(node_id, place[1]))
            if node_id == place[0] and core.entries.get(object_id) is entry and entry.state is IN_STORE:
                self._copy_here((object_id,))  # somebody has no way there, and may have one here
        core.settle()

    # --- running tasks again -----------------------------------------------------------------------------------------

    def _not_found(self, object_id: bytes, node_id: bytes, why: str, unanswered: tuple[bytes, ...]) -> None:
        """No reachable node has a copy."""
        if node_id in unanswered:
            if not self._rebuild_provisionally(object_id, node_id, why):
                self._restore(object_id)
        elif (error := self._make_again(object_id, node_id, why)) is not None:
            if unanswered:
                self._restore(object_id)
            else:
                self._fail([object_id], error)

    def _make_again(self, object_id: bytes, node_id: bytes, why: str) -> FtrayError | None:
        """Starts the reconstruction of a lost object, or returns why it is impossible."""
        core = self.core
        entries = core.entries
        if self.lineage.of(object_id) is None:
            return self._yield_again(object_id, node_id, why)
        tasks = self.lineage.plan(object_id, entries.__contains__)
        for each in tasks:
            error = self._not_again(object_id, each.task, node_id, why)
            if error is not None:
                return error
        for each in tasks:
            for result in each.held:  # several results of one task come back together
                entry = entries.get(result)
                place: Any = entry.value if entry is not None and entry.state is IN_STORE else None
                if entry is not None and place is not None and place[0] == node_id:
                    self._pending_again(result, entry, why)
        for each in tasks:
            self._run(each)
        self._rebuilds.retain_results(tasks)
        core.submitter.after()
        return None

    def _yield_again(self, object_id: bytes, node_id: bytes, why: str) -> FtrayError | None:
        """For what nothing is remembered of: its task may be a generator that has not ended."""
        core = self.core
        task, lease = core.canceller.find(object_id[:16]) or (None, None)
        if task is None or task.cancelled:
            return self._unknown(object_id, node_id, why)
        if not core.outcomes.is_to_come(task, object_id):
            error = self._not_again(object_id, task, node_id, why)
            if error is not None:
                return error
            if lease is not None and next(iter(lease.inflight)) == task.task_id:
                core.submitter.cut_off(lease.lease_id, "what its task had yielded is lost")
            else:
                core.streams.lift(task)
        self.awaited.setdefault(task.task_id, set()).add(object_id)
        return None

    def _run(self, found: Remembered) -> None:
        core, task = self.core, found.task
        self._rebuilds.begin(found)
        log.debug("%s runs again, because what it had returned is lost", task.function.name)
        if task.deps:
            if core.submitter.waits(task, task.args):
                if task.actor is not None and task.task_id in core.submitter.unfinished:
                    task.actor.submit(task)
                return
        if task.actor is not None:
            task.actor.again(task)
            core.actors.pump(task.actor)
        else:
            core.submitter.dispatcher.enqueue(task)

    def on_released(self, task: TaskRecord) -> None:
        """A task lets go of its arguments. If it is still remembered, its lineage keeps those that it held before."""
        found = self.lineage.tasks.get(task.task_id)
        if found is not None and found.runs and found.task is task:
            self._rebuilds.detach(found)
        self._over(task)

    def _over(self, task: TaskRecord) -> None:
        """A task that may have run again has ended, one way or the other: what it has not made is lost for good."""
        found = self.lineage.tasks.get(task.task_id)
        if found is None or not found.runs:
            return
        left = [x for x in found.held if (e := self.core.entries.get(x)) is not None and e.state is PENDING]
        if left:
            self._fail(left, ObjectReconstructionFailedError(left[0].hex(), "its task ran again, and did not make it"))
        found.held -= {x for x in found.held if x not in self.core.entries}
        self._rebuilds.forget(self.lineage.ran(task.task_id))

    def unmade(self, task: TaskRecord) -> None:
        """A task has ended: what was lost of it, and has not come once more, is lost for good."""
        awaited = self.awaited.pop(task.task_id, ())
        left = [x for x in awaited if (e := self.core.entries.get(x)) is not None and e.state is PENDING]
        if left:
            error = ObjectReconstructionFailedError(left[0].hex(), "its task ran again, and did not yield it")
            self._fail(left, error)

    def runs(self, task: TaskRecord) -> bool:
        """Whether a task runs again because of what it had returned."""
        found = self.lineage.tasks.get(task.task_id)
        return found is not None and found.runs

    def _fail(self, object_ids: Iterable[bytes], error: FtrayError) -> None:
        for object_id in object_ids:
            if object_id in self.moved:
                self.core.objects.free_in_store(object_id, EVERYWHERE)
            entry = self.core.entries.get(object_id)
            if entry is not None and entry.state is PENDING:
                self.core.states.fail(object_id, entry, error)

    # --- provisional reconstruction ----------------------------------------------------------------------------------

    def _rebuild_provisionally(self, object_id: bytes, node_id: bytes, why: str) -> bool:
        """Starts to rebuild an object whose node may be alive. False if its readers have to wait for that node."""
        found = self.lineage.of(object_id)
        if found is None or node_id not in self.suspects:
            return False
        loss = self._rebuilds.losses.setdefault(node_id, Loss())
        tasks = (found, *self.lineage.plan(object_id, self.core.entries.__contains__))
        if found.task_id in loss.failed or any(each.task.actor is not None for each in tasks):
            return False
        loss.provisional.add(found.task_id)
        return self._make_again(object_id, node_id, why) is None

    def _restore(self, object_id: bytes) -> None:
        """Gives a missing object its old location back."""
        if self._is_pending(object_id):
            entry = self.core.entries[object_id]
            self.core.states.resolve(object_id, entry, self._missed[object_id][0])

    def _on_reachable(self, node_id: bytes) -> None:
        """A suspect node is back, with its objects."""
        self.stranded = {x: place for x, place in self.stranded.items() if place[0] != node_id}
        rebuilding = self._rebuilds.on_reachable(node_id)
        missed = {x for found in rebuilding for x in found.held if self._is_missed_on(x, node_id)}
        self._stop(self._rebuilds.undo_unneeded(rebuilding, missed))  # first: restored arguments would start some
        for object_id in sorted(missed):
            self._restore(object_id)

    def on_failed(self, task: TaskRecord) -> bool:
        """A task is about to fail. True if that does not matter, because it only ran to replace unreachable objects."""
        found = self.lineage.tasks.get(task.task_id)
        losses = {x: loss for x, loss in self._rebuilds.losses.items() if task.task_id in loss.provisional}
        if found is None or not found.runs or not losses:
            return False
        for node_id, loss in losses.items():
            loss.failed.add(task.task_id)
            for object_id in [x for x in found.held if self._is_missed_on(x, node_id)]:
                self._restore(object_id)
        if self._rebuilds.is_needed(found):
            return False
        task.cancelled = True
        self.core.submitter.unfinished.pop(task.task_id, None)
        self._stop(self._rebuilds.undo_unneeded([found]))
        return True

    def _stop(self, tasks: Iterable[TaskRecord]) -> None:
        for task in tasks:
            self.core.outcomes.partial.pop(task.task_id, None)
            self.core.submitter.abandon(task)

    # --- why not -----------------------------------------------------------------------------------------------------

    def _unknown(self, object_id: bytes, node_id: bytes, why: str) -> FtrayError:
        """The error for what nothing is remembered of."""
        name, node = object_id.hex(), node_id.hex()
        if not self.several:
            return ObjectLostError(name, why, node_id=node)
        if object_id[16:] == PUT_INDEX:
            return ObjectLostError(name, f"{why}; it was made by ftray.put, which can't be repeated", node_id=node)
        if self.lineage.was_forgotten(object_id):
            limit = self.lineage.bytes_max
            text = f"{why}; how it was made was forgotten, because all of that took more than {limit:,} bytes"
            return ObjectReconstructionFailedLineageEvictedError(name, text, node_id=node)
        return ObjectReconstructionFailedError(name, f"{why}; how it was made was not remembered", node_id=node)

    @staticmethod
    def _not_again(object_id: bytes, task: TaskRecord, node_id: bytes, why: str) -> FtrayError | None:
        """Why a task may not run again, if it may not."""
        name, node, what = object_id.hex(), node_id.hex(), task.function.name
        if task.actor is not None:
            what = f"{task.actor.name}.{task.method}"
            if task.actor.state == DEAD:
                text = f"{why}; {what} made it, and the actor is dead"
                error = ObjectReconstructionFailedError(name, text, node_id=node)
                error.__cause__ = ActorDiedError("", actor_id=task.actor.actor_id.hex(), class_name=task.actor.name)
                return error
        if task.has_node_retry:
            return None
        if task.last_attempt == 0 and task.node_retries_left is None:
            option = "max_task_retries" if task.actor is not None else "max_retries"
            text = f"{why}; {what} made it, which may not run twice ({option} is 0)"
            return ObjectReconstructionFailedError(name, text, node_id=node)
        text = f"{why}; {what} made it, which has run {task.last_attempt + 1} times"
        text += "" if task.node_retries_left is None else " (the limit is the setting task_node_retries)"
        return ObjectReconstructionFailedMaxAttemptsExceededError(name, text, node_id=node)
