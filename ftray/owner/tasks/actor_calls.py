"""One caller's queue of calls to one actor: ordering, concurrency groups, restarts, retries.

Role: pure. Calls are sent in submission order, over one connection to the actor's current incarnation. In an ordered
actor, a call with pending arguments blocks the calls after it. In an `out_of_order` actor it waits aside, and joins the
back of the queue when its arguments are ready.

A concurrency group is a *lane* with its own queue and limit, so a blocked group delays no other. Calls without a group
are in the main lane, `queue`.

When the incarnation dies, calls in flight spend a retry (`max_task_retries`) or fail. Unsent calls wait for the next
incarnation. Retried calls precede them, in their original order. Once the actor is known not to be alive, nothing is
pushed, even if its channel is still open: replies from the old process would be useless.

A call gets its retry back if it was not at fault: the actor's node shows that it had not started, or that node was
lost. The other retries with a limit are sent one at a time, each with a *permit* from the actor
(`actor_host/permits.py`), so that a call which crashes it again is the only one in flight. The calls of a concurrent
actor take turns only once they are cut off a second time, or for a last attempt, because permits cost it its
concurrency.

Rejected: sequence numbers on the wire (the connection is FIFO, and only the caller decides on resends); failing queued
calls when the actor restarts (they have had no effect yet).
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Collection, Iterator
from itertools import chain, repeat
from typing import Any

from msgspec import Struct, field

from ftray.base.fatal_work import Loss
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import QUEUED, SENT, SETTLING, TAKEN, WAITING, TaskState
from ftray.owner.tasks.table import TaskTable

PENDING = "PENDING"
ALIVE = "ALIVE"
RESTARTING = "RESTARTING"
DEAD = "DEAD"
PARKED = "PARKED"
REFUSING = frozenset((DEAD, PARKED))
"""States in which calls fail at once. A parked actor may be restarted."""
_IN_QUEUE = (QUEUED, WAITING)
"""A call in another state has been taken out, and is skipped when it reaches the front."""


class PermitState(enum.Enum):
    """The state of the permit for the next retry. Each state leads to the next, GRANTED to NONE, and a new link starts
    at NONE."""

    NONE = enum.auto()
    WANTED = enum.auto()
    ASKED = enum.auto()
    GRANTED = enum.auto()


class Charges(Struct, eq=False):
    """The calls that have spent a retry when the link to a process closed."""

    worker_id: bytes
    node_id: bytes
    task_ids: list[bytes]
    earlier: set[bytes]
    """The calls among `task_ids` that had been cut off before."""
    loss: Loss | None = None
    """How the attempts ended, should the node turn out to be lost. The shell sets it when it asks which had started."""
    is_answered: bool = False
    """Whether it is known which calls had started, or why the process ended. Until then none goes to another one."""


class Lane(Struct, eq=False):
    """The calls of one concurrency group."""

    queue: deque[TaskRecord] = field(default_factory=deque)
    inflight: int = 0


class ActorCalls:
    """All calls of this process to one actor."""

    __slots__ = (
        "actor_id", "cause", "durable", "endpoint", "grouped", "handle_id", "incarnation", "inflight",
        "inflight_max", "labels", "lanes", "link", "linked", "live", "name", "name_kept", "node_id", "out_of_order",
        "pending_max", "queue", "ran", "site", "stand_in", "state", "taken_out", "tasks", "unowned", "unread",
        "waiting", "worker_id", "busy_since_s", "cut_off", "permit", "_permit_number", "_permit_call", "charges",
        "_process", "latest_id", "is_detached", "concurrency", "group_limits", "replies_s",
    )  # fmt: skip

    def __init__(
        self, tasks: TaskTable, actor_id: bytes, name: str, handle_id: bytes, inflight_max: int = 4096
    ) -> None:
        self.tasks = tasks
        self.actor_id = actor_id
        self.name = name
        self.handle_id = handle_id
        self.state = PENDING
        self.incarnation = -1
        self.worker_id = b""
        self.node_id = b""
        self.endpoint = ""
        self.cause: Any = None
        self.site: Any = None
        """The site of the linked incarnation, for the task log."""
        self.busy_since_s = 0.0
        """A Unix time before which no call in flight has started, for the job's cost."""
        self.concurrency = 1
        self.group_limits: dict[str, int] = {}
        self.replies_s: list[float] = []
        """The times of the latest replies, one for each call that may run. Each has let a queued call start."""
        self.link: Any = None
        self.linked = -1
        """The incarnation that the link leads to. The link may still be open when the next one is alive."""
        self.live = False
        """The link leads to a live incarnation: calls may be pushed."""
        self.unread: list[tuple[bytes, int, int]] = []
        """`awaited_results` of the links to this incarnation that broke."""
        self.latest_id = b""
        """The task id of the last call that the program has made."""
        self.queue: deque[TaskRecord] = deque()
        self.inflight: dict[bytes, TaskRecord] = {}
        """The pushed calls of all lanes, oldest first."""
        self.inflight_max = inflight_max
        """The most calls of one lane that are in flight. A handle raises it to the number that the actor runs at once,
        because those calls may wait for each other."""
        self.lanes: dict[str, Lane] = {}
        """The lanes of concurrency groups, created on first use."""
        self.grouped = 0
        """The number of calls in flight that have a concurrency group."""
        self.is_detached = False
        self.out_of_order = False
        self.waiting: dict[bytes, TaskRecord] = {}
        """Reruns and out-of-order calls with pending arguments, and PAUSED calls whose retries are delayed."""
        self.pending_max = -1
        """The most unfinished calls (`max_pending_calls`); -1 is no limit."""
        self.taken_out = 0
        """How many calls in the queues have been taken out."""
        self.ran = ""
        """The method running when the last incarnation died, as far as this caller knows."""
        self.stand_in: Callable[[], ActorCalls] | None = None
        """Returns the queue for reruns of a retired actor's calls; None unless the actor is retired."""
        self.labels: tuple[tuple[str, str], ...] = ()
        """The actor's option `_labels`, in the process that created it. Its calls have them in their `TaskOptions`."""
        self.name_kept = False
        """The GCS stores metadata for handles obtained by name, which is deleted with the actor."""
        self.durable: list[bytes] | None = None
        """The answered calls whose receipts a durable actor has yet to get; None if the actor is not durable."""
        self.unowned = False
        """Whether no handle is left in this process. The channel then lingers, or the record is still watched for the
        references in the constructor's arguments."""
        self.cut_off: dict[bytes, bool] = {}
        """The calls that were in flight when a link closed, and whether each needs a permit."""
        self.charges: Charges | None = None
        """The calls that have paid for the latest closed link."""
        self._process = b"", b""
        """The worker and node that the link leads to."""
        self.permit = PermitState.NONE
        self._permit_number = 0
        self._permit_call = b""
        """The latest permit, until its end is reported, and the call that has used it."""

    @property
    def advances(self) -> bool:
        """Whether a call runs, or will once the actor has started."""
        return bool(self.inflight) or not self.queue or self.queue[0].state is not WAITING

    def on_replies(self, times_s: list[float]) -> None:
        self.replies_s += times_s
        del self.replies_s[: -self.concurrency]

    def started(self) -> list[tuple[TaskRecord, float]]:
        """The calls that probably run, each with an estimate of the Unix time at which it began."""
        limits = {"": self.concurrency - sum(self.group_limits.values()), **self.group_limits}
        running: dict[str, list[TaskRecord]] = {}
        for call in self.inflight.values():
            group = call.options.concurrency_group
            running.setdefault(group if group in limits else "", []).append(call)
        calls = [call for group, each in running.items() for call in each[: limits[group]]]
        slots = sum(limits[group] for group in running)
        slots_s = chain(repeat(0.0, slots - len(self.replies_s)), self.replies_s[-slots:])
        return [(call, max(call.created_s, self.busy_since_s, slot_s)) for call, slot_s in zip(calls, slots_s)]

    # --- sending -----------------------------------------------------------------------------------------------------

    def try_push(self, task: TaskRecord) -> bool:
        """The fast path: puts a new call in flight if nothing precedes it. If False, `submit` it."""
        if (
            self.queue
            or task.deps_left
            or task.options.concurrency_group
            or task.awaits_commit
            or not self.live
            or len(self.inflight) - self.grouped >= self.inflight_max
        ):
            return False
        self.tasks.move(task, SENT)
        self.inflight[task.task_id] = task
        return True

    def submit(self, task: TaskRecord) -> None:
        if self._enter(task, self.out_of_order):
            self._queue_of(task).append(task)

    def requeue(self, task: TaskRecord) -> None:
        """Queues a retry or a rerun at the front. A rerun that lacks arguments holds back no other call: those may need
        its results, and it may need other reruns'."""
        if self._enter(task, self.out_of_order or task.rerun):
            self._queue_of(task).appendleft(task)

    def _enter(self, task: TaskRecord, waits_aside: bool) -> bool:
        """Returns whether the call takes a place in its queue."""
        if not task.deps_left:
            self.tasks.move(task, QUEUED)
            return True
        if task.state is not WAITING:
            self.tasks.move(task, WAITING)
        if waits_aside:
            self.waiting[task.task_id] = task
        return not waits_aside

    def ready(self, task: TaskRecord) -> None:
        """A call's last argument has arrived."""
        if self.waiting.pop(task.task_id, None) is None:
            self.tasks.move(task, QUEUED)
        elif task.rerun:
            self.requeue(task)
        else:
            self.submit(task)

    def take(self) -> TaskRecord | None:
        """Returns the next call that may be pushed, and marks it as in flight."""
        if not self.live:
            return None
        if self.queue and len(self.inflight) - self.grouped < self.inflight_max:
            task = self._front(self.queue)
            if task is not None:
                self.inflight[task.task_id] = task
                return task
        for lane in self.lanes.values():
            if lane.queue and lane.inflight < self.inflight_max:
                task = self._front(lane.queue)
                if task is not None:
                    lane.inflight += 1
                    self.grouped += 1
                    self.inflight[task.task_id] = task
                    return task
        return None

    def _front(self, queue: deque[TaskRecord]) -> TaskRecord | None:
        while queue:
            state = queue[0].state
            if state is WAITING or (state is QUEUED and queue[0].awaits_commit):
                return None
            if self.cut_off and state is QUEUED and not self._use_permit(queue[0]):
                return None
            task = queue.popleft()
            if state is QUEUED:
                self.tasks.move(task, SENT)
                return task
            self.taken_out -= 1
        return None

    def _queue_of(self, task: TaskRecord) -> deque[TaskRecord]:
        group = task.options.concurrency_group
        if not group:
            return self.queue
        lane = self.lanes.get(group)
        if lane is None:
            lane = self.lanes[group] = Lane()
        return lane.queue

    def done(self, task_id: bytes, state: TaskState = SETTLING) -> TaskRecord | None:
        """Removes a call that is answered, or with TAKEN one that cannot be pushed after all. None if it is unknown."""
        task = self.inflight.pop(task_id, None)
        if task is not None:
            self.tasks.move(task, state)
            if task.options.concurrency_group:
                self.lanes[task.options.concurrency_group].inflight -= 1
                self.grouped -= 1
        return task

    def take_out(self, task: TaskRecord) -> bool:
        """Removes a call that has not been pushed. False if it is not queued."""
        if task.state not in _IN_QUEUE and task.task_id not in self.waiting:
            return False
        self.tasks.move(task, TAKEN)
        if self.waiting.pop(task.task_id, None) is None:
            self.taken_out += 1  # Removing it from the queue would take linear time.
        return True

    # --- permits -----------------------------------------------------------------------------------------------------

    def _use_permit(self, task: TaskRecord) -> bool:
        """Returns whether the call may be sent now."""
        if self.charges is not None and not self.charges.is_answered and self.charges.worker_id != self.worker_id:
            return False
        if not self.cut_off.get(task.task_id):
            return True
        if self.permit is PermitState.GRANTED:
            self.permit = PermitState.NONE
            self._permit_call = task.task_id
            return True
        if self.permit is PermitState.NONE:
            self.permit = PermitState.WANTED
        return False

    def on_permit_asked(self) -> None:
        self.permit = PermitState.ASKED

    def on_permit_answered(self, number: int | None) -> None:
        """Handles the actor's answer to a request for a permit. None means that this incarnation gives no permits."""
        if number is None:
            self.permit = PermitState.NONE
            self.cut_off.clear()
        else:
            self.permit = PermitState.GRANTED
            self._permit_number = number
            self._permit_call = b""

    def take_ended_permit(self) -> int:
        """Returns the number of a permit that is over or unused, or 0. Call it when `take` has no more calls."""
        if self._permit_call in self.inflight:
            return 0
        number, self._permit_number = self._permit_number, 0
        if self.permit is PermitState.GRANTED:
            self.permit = PermitState.NONE
        if self.permit is PermitState.NONE:
            self._forget_finished()
        return number

    def _forget_finished(self) -> None:
        while self.cut_off:
            task_id, needs_permit = self.cut_off.popitem()
            if task_id in self.tasks.by_id:
                self.cut_off[task_id] = needs_permit
                break

    def _note_cut_off(self, retried: list[TaskRecord]) -> None:
        """Notes calls that were cut off and are retried. Either all need permits or none, since a request for a permit
        could overtake the others."""
        limited = [task for task in retried if task.retries_left >= 0]
        if limited:
            is_urgent = any(task.retries_left == 0 or task.task_id in self.cut_off for task in limited)
            needs_permits = is_urgent or not self.out_of_order or any(self.cut_off.values())
            task_ids = [task.task_id for task in retried]
            self.charges = Charges(*self._process, task_ids, self.cut_off.keys() & task_ids)
            self.cut_off.update(dict.fromkeys(task_ids, needs_permits))

    def refund(self, charges: Charges, is_at_fault: Callable[[TaskRecord], bool]) -> list[TaskRecord]:
        """Gives the calls that were not at fault their retries back, once. Returns them."""
        charges.is_answered = True
        task_ids, charges.task_ids = charges.task_ids, []
        refunded = []
        is_behind_all_permits = True
        for task_id in reversed(task_ids):
            task = self.tasks.by_id.get(task_id)
            if task is None or task.saved_retries is not None or is_at_fault(task):
                charges.task_ids.append(task_id)
                is_behind_all_permits = False
                continue
            task.refund_node_retry()
            refunded.append(task)
            is_behind_all_permits = is_behind_all_permits and task_id not in charges.earlier
            if is_behind_all_permits:
                self.cut_off.pop(task_id, None)
        charges.task_ids.reverse()
        return refunded

    # --- connections and restarts ------------------------------------------------------------------------------------

    def connected(self, link: Any, reconnected: bool = False) -> None:
        """Sets the link to the current incarnation; `reconnected` after a broken one, so it may be dead."""
        self.link = link
        self.live = True
        self._process = self.worker_id, self.node_id
        self.permit = PermitState.NONE
        self._permit_call = b""
        if not reconnected:
            self.ran = ""

    def awaited_results(self) -> list[tuple[bytes, int, int]]:
        """Task, attempt and index of each result of the calls in flight, except for the items of streams."""
        return [(x.task_id, x.attempt, index) for x in self.inflight.values() for index in range(x.num_returns)]

    def lost(self) -> list[TaskRecord]:
        """The link closed. Calls that have a retry left are requeued in order; the others are returned to fail."""
        self.link = None
        self.live = False
        failed: list[TaskRecord] = []
        retried: list[TaskRecord] = []
        if self.inflight:
            self.ran = next(iter(self.inflight.values())).method
        if self.durable is None:  # a durable actor sends the same replies again
            self.unread += self.awaited_results()
        for task in self._take_inflight(SETTLING):
            (retried if task.spend_retry() else failed).append(task)
        self._note_cut_off(retried)
        for task in reversed(retried):
            self.requeue(task)
        return failed

    def returned(self, begun: Collection[bytes]) -> list[TaskRecord]:
        """The actor migrates and sends no more replies. Unstarted and retriable calls wait for its next incarnation,
        without spending a retry, unless they are cancelled. The others are returned to fail.
        """
        failed = [task for task in self.inflight.values() if task.task_id in begun and task.retries_left == 0]
        for task in failed:
            self.done(task.task_id)
        for task_id in begun:
            if task_id in self.inflight:
                self.inflight[task_id].next_attempt()
        return failed + self.unsent()

    def unsent(self) -> list[TaskRecord]:
        """The link closed before it opened: the pushed calls were never sent, and wait for the next link. Cancelled
        ones are returned to fail, because the process at that link would not know of it."""
        self.link = None
        self.live = False
        tasks = self._take_inflight(TAKEN)
        for task in reversed(tasks):
            if not task.cancelled:
                self.requeue(task)
        return [task for task in tasks if task.cancelled]

    def update(self, state: str, incarnation: int, worker_id: bytes, node_id: bytes, endpoint: str, cause: Any) -> bool:
        """Applies the actor's state from the GCS, unless it is stale. Returns whether to connect to `endpoint`."""
        if self.state == DEAD or incarnation < self.incarnation:
            return False
        if incarnation == self.incarnation and state == self.state:
            return False
        self.state = state
        self.incarnation = incarnation
        if cause is not None:
            self.cause = cause
        if state != ALIVE:
            self.live = False
            return False
        newer = incarnation != self.linked or worker_id != self.worker_id  # Heads that lost writes reuse incarnations.
        self.worker_id = worker_id
        self.node_id = node_id
        self.endpoint = endpoint
        self.linked = incarnation
        return newer or self.link is None

    def take_all(self) -> list[TaskRecord]:
        """The actor is dead or parked: everything unfinished is returned to fail."""
        tasks = self._take_inflight(SETTLING)
        for task in list(self.queued()):
            self.tasks.move(task, TAKEN)
            tasks.append(task)
        self.queue.clear()
        self.lanes.clear()
        self.waiting.clear()
        self.taken_out = 0
        return tasks

    def _take_inflight(self, state: TaskState) -> list[TaskRecord]:
        tasks = list(self.inflight.values())
        for task in tasks:
            self.done(task.task_id, state)
        return tasks

    # --- queries -----------------------------------------------------------------------------------------------------

    def queued(self) -> Iterator[TaskRecord]:
        """Calls that were not pushed yet."""
        for queue in (self.queue, *(lane.queue for lane in self.lanes.values())):
            for task in queue:
                if task.state in _IN_QUEUE:
                    yield task
        yield from self.waiting.values()

    @property
    def takes_reruns(self) -> bool:
        """Whether the actor's calls can run again, on this actor or on a replacement."""
        return self.state != DEAD or self.stand_in is not None

    @property
    def unfinished(self) -> int:
        """How many calls have no answer yet."""
        count = len(self.queue) + len(self.inflight) + len(self.waiting) - self.taken_out
        if self.lanes:
            count += sum(len(lane.queue) for lane in self.lanes.values())
        return count

    @property
    def full(self) -> bool:
        return 0 <= self.pending_max <= self.unfinished

    @property
    def idle(self) -> bool:
        return not self.unfinished
