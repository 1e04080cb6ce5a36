"""Assigns tasks to leased workers, and decides the pipeline depth and the lease demand.

Role: pure, the owner's half of scheduling. Tasks queue per scheduling class (by requirements, not by function, so that
functions share leases). A class's leases take tasks round-robin, as many as are expected to fill `pipeline_work_us`:
many short ones or one long one. `effects.py` has the effects.

Rules:
- Pipelining must not cost parallelism. So an unmeasured function is assumed to be long, and a class whose tasks wait
  behind each other at a tick asks for another lease.
- A lease whose head task has not finished between two ticks is *stuck*. The tasks behind it are recalled, and the lease
  takes nothing until the head is done. This needs only ticks, no clock.
- After a worker's death its running task spends a retry. If its node cannot say which that was, the oldest unfinished
  task does, and the tasks behind it may or may not have run. They run again *solo* (alone on their lease), to identify
  a task that kills its worker. A task without retries is solo from the start: it runs at most once, and no neighbour's
  crash can fail it.
- A worker that owns objects that others hold (`Lease.only`) keeps running the function that created them, whose next
  calls would do the same to any other worker. For another function it is exchanged for a worker that owns nothing, so
  that such a task cannot endanger those objects.
- When a worker is killed on purpose (`ending`), its other tasks are requeued as if never pushed.
- A task of a `speculative` function is a straggler when it has run for `STRAGGLES` times the function's mean and
  nothing else waits for a lease. It is reported on each tick; `tasks/speculation.py` ignores duplicates.
- A queue is ordered by priority and tier (`tasks/queue.py`), and a task with large results may be throttled when its
  turn comes. `policy.py` decides both.
- An idle lease lingers for the next task. While other requests wait for it, it does so for `HANDOVER_MS` at most.
- A cancelled task that returns from a lease is reported as `Unstarted`.
- Many classes that differ only in their amounts wait in one line, and share leases (`siblings.py`). So a class may have
  tasks but no demand, and a task in flight may have another class than its lease.
- When there are many classes (each placement group and memory amount has its own), those without tasks and leases are
  deleted, here and on the nodes. A reused class gets a new id, so late messages cannot apply to it.

Rejected: one lease request per task (a round trip to the raylet each); scanning for the least loaded lease (O(leases)
per task; round-robin over those with capacity is as even).
"""

from __future__ import annotations

import itertools
import math
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any
from weakref import WeakValueDictionary

from ftray.base.dicts import put_bounded
from ftray.base.wire.placement import Where
from ftray.owner.effects import Effects
from ftray.owner.references.table import Entry
from ftray.owner.tasks.backpressure import Backpressure
from ftray.owner.tasks.effects import (
    LeaseChanges,
    Push,
    Recall,
    ReturnIdleSoon,
    Unstarted,
)
from ftray.owner.tasks.queue import TaskQueue
from ftray.owner.tasks.records import MEAN_WEIGHT, FunctionInfo, TaskRecord
from ftray.owner.tasks.siblings import Siblings, asking_beside, covers
from ftray.owner.tasks.states import QUEUED, SENT, SETTLING, TAKEN, THROTTLED
from ftray.owner.tasks.table import TaskTable

OVERHEAD_US = 10.0
"""The overhead of a task beyond its own run time."""
SPREAD_US = 200.0
"""Tasks that take longer end sooner on two leases than behind each other."""
REFILL, REFILL_FROM = 16, 64
"""A lease with at least `REFILL_FROM` tasks in flight takes more only after every `REFILL` replies, which shares the
cost of a push among them."""
CLASSES_KEPT = 64
"""No class is deleted while there are at most this many."""
SWEPT_PER_CHANGE = 32
"""Each message to the raylet pays for this many classes of the next search for idle ones, which cost the nodes time."""
WIDENED_FROM = 256
"""A lower `want_max` is a deliberate limit, and does not grow with the nodes."""
RECLAIMED_EARLY_MAX = 4096
UNNEEDED_MAX = 16
"""The number of unneeded leases in a row that are returned at once. Later ones linger, each longer than the last. The
raylet replaces a lease that has ended before its owner knows, and until then replaces each returned one again."""
HANDOVER_MS = 1.0
"""About the time that a lease takes to change owners. A loop that submits one task at a time keeps its lease."""
LONG_US = 1e6
"""Only tasks that take longer than this are kept from a node that will end before them."""
RUN_STEP = 1.1
"""Run times are rounded up to powers of this factor, so that similar ones share a variant."""
FAILED_ON_MAX = 3
"""A retry stays away from the nodes of this many of its latest failures."""

STRAGGLES = 3.0
"""A task is a straggler after this multiple of its function's mean time. Durations vary: uniformly distributed ones
never exceed twice the mean, and one in twenty exponentially distributed ones exceeds three times the mean.
"""
STRAGGLES_TICKS = 5
"""The fewest ticks after which a task is a straggler. A shorter delay is not worth a speculative attempt."""


class Lease:
    """A worker that this owner may push tasks of one class to."""

    __slots__ = (
        "blocked", "closing", "cls", "done_count", "kill_pending", "ending", "endpoint", "idle_ticks", "has_free_slot",
        "inflight", "lease_id", "link", "load_us", "node_id", "node_lost", "only", "pid", "seen_count", "slow_ticks",
        "solo", "started_ms", "worker_id", "amounts", "ends_ms", "is_last_resort", "has_waited",
        "is_awaited", "is_fenceable", "push_count", "started",
    )  # fmt: skip

    def __init__(
        self, lease_id: int, cls: ClassQueue, worker_id: bytes, endpoint: str, node_id: bytes, pid: int
    ) -> None:
        self.lease_id = lease_id
        self.cls = cls
        self.worker_id = worker_id
        self.endpoint = endpoint
        self.node_id = node_id
        self.node_lost = False
        """Whether the lease ended because its node was lost, and not because of its task."""
        self.pid = pid
        self.inflight: dict[bytes, TaskRecord] = {}
        self.link: Any = None
        self.load_us = 0.0
        """Expected work of the tasks in flight."""
        self.blocked = False
        self.has_waited = False
        """Whether the running task has released its CPU to wait, and may still wait."""
        self.closing = False
        self.ending = False
        """Whether the worker is about to be killed on purpose. The lease then takes no tasks, and ends with the
        worker."""
        self.solo = False
        self.has_free_slot = False
        self.done_count = 0
        self.seen_count = -1
        self.slow_ticks = 0
        """How many ticks the same task has been running."""
        self.started_ms = 0.0
        """The time of the first of the `slow_ticks`; the shell sets it."""
        self.idle_ticks = 0
        self.kill_pending = ""
        """The reason why the worker is about to be killed, for lack of memory or a timeout; empty if it is not."""
        self.only: FunctionInfo | None = None
        """The only function that may run on the worker, if the worker owns objects that others hold."""
        self.amounts: Mapping[str, float] | None = None
        """The resources that the lease holds now, if other classes may share it. Its node can shrink it."""
        self.ends_ms: float | None = None
        """The time at which the lease's node will end, if that is known."""
        self.is_last_resort = False
        """Whether the lease was granted although its node ends too early for its class."""
        self.is_awaited = False
        """Whether other requests wait for the lease's resources."""
        self.is_fenceable = False
        self.push_count = 0
        self.started: int | None = None
        """The latest push that may have started, once the lease is fenced (`owner/shell/submission/fences.py`)."""


class ClassQueue(TaskQueue):
    """Tasks with the same requirements, and the leases that serve them."""

    __slots__ = (
        "__weakref__", "awaits_group", "backlog", "base", "class_id", "declared", "environment", "failed_on",
        "full_nodes", "group", "group_removed", "heap_bytes", "leases", "name", "paused", "prefer", "priority",
        "resources", "retriable", "room", "run_ms", "sent_want", "siblings", "speculative", "spread", "unneeded",
        "want", "want_extra", "want_max", "where", "workers", "workers_max",
    )  # fmt: skip

    def __init__(self, class_id: int, resources: Mapping[str, float], name: str, retriable: bool = True) -> None:
        super().__init__()
        self.class_id = class_id
        self.resources = dict(resources)
        self.name = name
        self.retriable = retriable
        """Whether the tasks may be retried. The memory monitor kills such tasks first."""
        self.environment = ""
        """The packed runtime environment of the tasks."""
        self.prefer = b""
        """The node that holds most of the arguments of its tasks, if that is another one."""
        self.heap_bytes = 0
        """For a variant: the memory that each of its tasks is expected to need."""
        self.run_ms = 0
        """For a variant: the time that each of its tasks is expected to need."""
        self.priority = 0.0
        """The priority of the next task, as last reported to the raylet."""
        self.spread = False
        """Whether the tasks are spread across the nodes."""
        self.group = b""
        """The placement group whose resources the tasks request."""
        self.awaits_group = False
        """Whether the class declares no demand until its placement group is placed."""
        self.group_removed: str | None = None
        """The reason why the placement group was removed; None while it exists."""
        self.where: Where | None = None
        """The restriction on the nodes that may run the tasks."""
        self.base: ClassQueue | None = None
        """For a variant: its base class, with the same requirements and other preferred nodes."""
        self.speculative = False
        """A variant for backups of stragglers."""
        self.failed_on: tuple[bytes, ...] = ()
        """For a retry variant: the nodes on which its tasks have failed."""
        self.full_nodes: tuple[bytes, ...] = ()
        """For a retry variant: the nodes that had no space for its tasks."""
        self.paused: tuple[tuple[bytes, ...], tuple[bytes, ...]] = ((), ())
        """Nodes to stay away from: for all tasks of the family, and for retries (`node_failures.py`)."""
        self.leases: dict[int, Lease] = {}
        self.room: deque[Lease] = deque()
        self.want_max = 0
        """The maximum number of leases, which limits how many tasks of the class run at once."""
        self.want_extra = 0
        """The leases allowed beyond `want_max`, while the class uses several nodes (`_widen`) or its tasks block
        (`raise_limit`)."""
        self.workers_max = sys.maxsize
        """The user's own limit for the sum of `want_max` and `want_extra`."""
        self.workers: dict[bytes, str] | None = None
        """If set, it gets the endpoint of each worker that is leased for the family, by the worker's id."""
        self.want = 0
        self.sent_want = 0
        """The last `want` sent to the raylet."""
        self.unneeded = 0
        """How many leases in a row were granted beyond `want`, with nothing queued."""
        self.declared = False
        self.siblings: Siblings | None = None
        self.backlog = 0
        """The held siblings that the class's demand stands for (`LeaseDemand.backlog`)."""

    def has(self, task: TaskRecord) -> bool:
        return task.state is QUEUED and task.cls is self

    @property
    def next_name(self) -> str:
        """The function name of the next task. `name` is that of the class's first task, which may have ended long
        ago."""
        return self.queue[0].function.name if self.queue else self.name

    @property
    def family(self) -> ClassQueue:
        return self.base or self

    @property
    def excluded(self) -> tuple[bytes, ...]:
        return (self.base or self).paused[bool(self.failed_on)] + self.full_nodes


class TaskDispatcher:
    """The task queues and leases of one owner. Not thread-safe: the shell holds its lock."""

    def __init__(
        self,
        tasks: TaskTable,
        want_max: int,
        depth_max: int,
        pipeline_work_us: float,
        tick_us: float = 20_000.0,
        entries: Mapping[bytes, Entry] | None = None,
        effects: Effects | None = None,
    ) -> None:
        self.tasks = tasks
        self.effects: Effects = deque() if effects is None else effects
        self.backpressure = Backpressure(tasks, {} if entries is None else entries, self.effects)
        self.now_ms = 0.0
        """The sum of the ticks."""
        self.blocked_classes: dict[ClassQueue, None] = {}
        """The classes that had both blocked and queued tasks at the last tick."""
        self.tick_us = tick_us
        self.want_max = want_max
        self.depth_max = depth_max
        self.pipeline_work_us = pipeline_work_us
        self.classes: WeakValueDictionary[Any, ClassQueue] = WeakValueDictionary()
        self.by_id: dict[int, ClassQueue] = {}
        """The classes that are not deleted."""
        self.classes_max = CLASSES_KEPT
        """The number of classes above which the shell calls `forget_idle`."""
        self._ids = itertools.count(1)
        self.leases: dict[int, Lease] = {}
        self.changes = LeaseChanges()
        """The changes that the shell has yet to send. They are in `effects` unless they are empty."""
        self.lagging: dict[int, ClassQueue] = {}
        """Demands that may be sent a little later."""
        self.reclaimed_early: dict[int, None] = {}
        """Leases that the raylet reclaimed before their grant arrived. Leases that were just returned look the same, so
        the oldest entries are dropped.
        """
        self._families: WeakValueDictionary[Any, Siblings] = WeakValueDictionary()
        self._lines: dict[Siblings, None] = {}
        """The families that may have classes in their line."""
        self._is_handover_due = False
        self._replacing: dict[ClassQueue, int] = {}
        """The classes of leases that have ended with their workers, and the ticks since then. The demand for a
        replacement lingers like an idle lease."""

    def class_for(self, key: Any, resources: Mapping[str, float], name: str, retriable: bool = True) -> ClassQueue:
        """The queue of a scheduling class, created on first use."""
        cls = self.classes.get(key)
        if cls is None:
            cls = ClassQueue(next(self._ids), resources, name, retriable)
            cls.want_max = self.want_max
            self.classes[key] = cls
        self.by_id[cls.class_id] = cls
        return cls

    def forget_idle(self) -> list[int]:
        """Deletes the classes without tasks and leases; returns the ids of those that the raylet knows."""
        known = []
        for cls in [cls for cls in self.by_id.values() if not cls.queue and not cls.leases]:
            for table in (self.by_id, self.changes.demands, self.lagging):
                table.pop(cls.class_id, None)
            if cls.declared:
                known.append(cls.class_id)
            cls.class_id = next(self._ids)
            cls.want = 0
            cls.sent_want = 0
            cls.declared = False
        self.classes_max = max(CLASSES_KEPT, 2 * len(self.by_id))
        return known

    # --- what the raylet is told -------------------------------------------------------------------------------------

    def report_demand(self, cls: ClassQueue, at_once: bool = True) -> None:
        (self._open_changes().demands if at_once else self.lagging)[cls.class_id] = cls

    def report_lagging(self) -> None:
        if self.lagging:
            self._open_changes().demands.update(self.lagging)
            self.lagging.clear()

    def return_lease(self, lease_id: int) -> None:
        self._open_changes().returns.append(lease_id)

    def _open_changes(self) -> LeaseChanges:
        changes = self.changes
        if not (changes.demands or changes.returns or changes.shrunk):
            self.effects.append(changes)
        return changes

    def on_changes_taken(self) -> None:
        """The shell sends `changes` now, with the lagging demands."""
        self.report_lagging()
        self.changes = LeaseChanges()
        self.classes_max = max(CLASSES_KEPT, self.classes_max - SWEPT_PER_CHANGE)

    # --- variants of a class -----------------------------------------------------------------------------------------

    def has_variants(self, cls: ClassQueue) -> bool:
        """Whether a class may have variants. It may not if it is in a placement group, or has a concurrency limit,
        which holds for all its tasks."""
        return cls.want_max == self.want_max and not cls.group

    def _variant(self, cls: ClassQueue, heap_bytes: int, *key: object) -> ClassQueue:
        base = cls.family
        made = self.class_for((base.class_id, heap_bytes, *key), base.resources, base.name, base.retriable)
        made.base = base
        made.environment = base.environment
        made.where = base.where
        made.heap_bytes = heap_bytes
        if base.siblings is not None:  # Equal variants of siblings are siblings.
            self._join(made, (base.siblings, heap_bytes, *key), base.siblings.shares_leases)
        return made

    def _variant_on_same_nodes(self, cls: ClassQueue, heap_bytes: int, *key: object) -> ClassQueue:
        made = self._variant(cls, heap_bytes, *key)
        made.prefer = cls.prefer
        made.spread = cls.spread
        made.failed_on = cls.failed_on
        made.full_nodes = cls.full_nodes
        return made

    def with_heap(self, cls: ClassQueue, heap_bytes: int) -> ClassQueue:
        """The variant for tasks that are expected to need so much memory."""
        if cls.heap_bytes == heap_bytes or cls.speculative or not self.has_variants(cls):
            return cls
        return self._variant_on_same_nodes(cls, heap_bytes, "heap", cls.prefer, cls.failed_on, cls.full_nodes)

    def away(self, cls: ClassQueue, node_id: bytes) -> ClassQueue:
        """The variant for backups of stragglers on this node."""
        made = self._variant(cls, cls.heap_bytes, "away", node_id)
        made.where = (made.where or Where()).without([node_id.hex()])
        made.speculative = True
        return made

    def near(self, cls: ClassQueue, node_id: bytes) -> ClassQueue:
        """The variant for tasks whose arguments are mostly on this node."""
        if not self.has_variants(cls) or cls.spread or cls.failed_on or cls.where is not None or cls.prefer == node_id:
            return cls
        made = self._variant(cls, cls.heap_bytes, node_id)
        made.prefer = node_id
        return made

    def after_failure(self, cls: ClassQueue, node_id: bytes, full_nodes: tuple[bytes, ...]) -> ClassQueue:
        """The variant for the retry of a task that has failed on this node."""
        pinned = cls.where is not None and cls.where.node and not cls.where.soft
        if not self.has_variants(cls) or pinned:
            return cls
        earlier = () if node_id in cls.failed_on else cls.failed_on  # else the others were tried too, or are full
        nodes = (*earlier, node_id)[-FAILED_ON_MAX:]
        # With a pause the variant changes, so that a lease which was granted before it cannot take the task.
        made = self._variant(cls, cls.heap_bytes, "retry", nodes, full_nodes, node_id in cls.family.paused[1])
        made.failed_on = nodes
        made.full_nodes = full_nodes
        return made

    def set_apart(self, cls: ClassQueue, matches: Callable[[TaskRecord], bool]) -> None:
        """Moves queued tasks to a variant that the limits on this class's workers do not hold."""
        if not self.has_variants(cls) or cls.speculative:
            return
        for task in self._taken(cls.take_out(matches)):
            task.cls = self._variant_on_same_nodes(cls, cls.heap_bytes, "apart", cls.class_id)
            self.enqueue(task)
        self._report_priority(cls)
        self.lower_demand(cls, at_once=False)

    def move_if_late(self, lease: Lease, task: TaskRecord, now_ms: float) -> bool:
        """Takes back a pushed task that would outlast its node, and queues it in a variant that states its run time."""
        cls: ClassQueue = task.cls
        run_ms = task.function.mean_us / 1000.0
        if lease.ends_ms is None or run_ms * 1000.0 < LONG_US or now_ms + run_ms <= lease.ends_ms:
            return False
        if task.original or task.cancelled or not self.has_variants(cls) or task.task_id not in lease.inflight:
            return False
        if lease.cls.run_ms >= run_ms:
            self.close(lease)  # The variant's next task is placed anew.
            if lease.is_last_resort:
                return False
        self.take_back(lease, task)
        rounded_ms = int(RUN_STEP ** math.ceil(math.log(run_ms, RUN_STEP))) + 1
        task.cls = made = self._variant(cls, cls.heap_bytes, "run", rounded_ms, cls.failed_on, cls.full_nodes)
        made.run_ms = rounded_ms
        made.failed_on = cls.failed_on
        made.full_nodes = cls.full_nodes
        self.enqueue(task)
        return True

    def pause(self, family: ClassQueue, for_all: Iterable[bytes], for_retries: Iterable[bytes]) -> None:
        """Sets the nodes that a class and its variants stay away from."""
        paused = tuple(sorted(for_all)), tuple(sorted(for_retries))
        if paused != family.paused:
            family.paused = paused
            for cls in self.by_id.values():
                if cls.want and cls.family is family:
                    self.report_demand(cls)

    def close_on(self, family: ClassQueue, node_id: bytes) -> None:
        """Returns the family's leases on a node when their running tasks have ended."""
        for lease in [x for x in self.leases.values() if x.node_id == node_id and x.cls.family is family]:
            self.close(lease)

    def trim(self, cls: ClassQueue) -> None:
        """A task has moved to a variant, which may need the resources of the leases that this class no longer uses."""
        if cls.queue:
            return
        for lease in [lease for lease in cls.leases.values() if not lease.inflight and not lease.ending]:
            self.give_back(lease)
        if cls.want > len(cls.leases):
            cls.want = len(cls.leases)
            self.report_demand(cls)

    # --- classes that differ only in their amounts -------------------------------------------------------------------

    def join_siblings(self, cls: ClassQueue, may_share: bool) -> None:
        """Adds a class to its family. That shares no leases if it restricts its nodes or uses devices."""
        shares_leases = may_share and not (cls.group or cls.spread or cls.where is not None or "GPU" in cls.resources)
        threads = max(1, int(cls.resources.get("CPU", 0)))  # A worker's libraries keep their number of threads.
        key = cls.retriable, cls.environment, cls.spread, cls.where, threads, *sorted(cls.resources)
        self._join(cls, key, shares_leases)

    def _join(self, cls: ClassQueue, key: object, shares_leases: bool) -> None:
        if cls.siblings is None:
            siblings = self._families.get((key, shares_leases))
            if siblings is None:
                siblings = self._families[key, shares_leases] = Siblings(cls.resources, shares_leases)
            cls.siblings = siblings
            siblings.members += 1

    def _line_of(self, cls: ClassQueue) -> Siblings | None:
        """The line in which a class has to wait before it asks for leases."""
        siblings = cls.siblings
        if siblings is None or cls.leases or not siblings.has_line or cls.group_removed is not None:
            return None
        return siblings

    def _hold(self, cls: ClassQueue, siblings: Siblings) -> None:
        self.by_id[cls.class_id] = cls
        self._lines[siblings] = None
        siblings.hold(cls)

    def _enter_line(self, cls: ClassQueue, siblings: Siblings) -> None:
        """While others wait in the line, its leases have taken what they can."""
        self._hold(cls, siblings)
        if not siblings.asking():
            leases = [x for x in self.leases.values() if x.cls.siblings is siblings and not x.cls.queue]
            for lease in sorted(leases, key=lambda lease: lease.load_us):
                self._take_guests(lease, siblings)
            for lease in leases:
                self._return_if_awaited(lease, siblings)
        self._advance_line(siblings)

    def _advance_line(self, siblings: Siblings | None, asking_max: int = 0) -> None:
        if siblings is None or siblings not in self._lines:
            return
        asking_max = asking_max or asking_beside(len(self.leases))
        while (cls := siblings.next_to_ask(self._is_guest, asking_max)) is not None:
            self._ask(cls, min(cls.size, cls.want_max))

    def _review_line(self, siblings: Siblings, asking_max: int = 0) -> None:
        self._advance_line(siblings, asking_max)
        for cls, replaced in siblings.new_extremes():
            self._ask(cls, min(cls.size, cls.want_max))
            if replaced is not None:
                self._ask(replaced, 0)
                self._hold(replaced, siblings)

    def _ask(self, cls: ClassQueue, want: int) -> None:
        cls.backlog = 0
        cls.want = want
        self.report_demand(cls)

    def on_infeasible(self, cls: ClassQueue) -> None:
        """A class whose tasks are about to fail keeps no sibling from asking."""
        if cls.siblings is not None:
            cls.siblings.leave(cls)
            self._advance_line(cls.siblings)

    def _is_guest(self, cls: ClassQueue) -> bool:
        """Whether the next task of a class may run on a sibling's lease."""
        task = cls.queue[0]
        function = task.function
        return (
            0 <= function.mean_us < self.tick_us
            and not (task.attempt or task.rerun or task.original or task.options.speculative or task.options.max_calls)
            and not (function.output_bytes or cls.heap_bytes or any(cls.family.paused))
            and cls.siblings is not None
            and cls.siblings.shares_leases
        )

    def _take_guests(self, lease: Lease, siblings: Siblings) -> None:
        amounts = lease.amounts
        inflight = lease.inflight
        if amounts is None or lease.closing or lease.solo or lease.only is not None:
            return
        while lease.has_free_slot and lease.load_us < self.pipeline_work_us and len(inflight) < self.depth_max:
            for cls in siblings.front():
                task = cls.queue[0]
                fits = covers(amounts, cls.resources) and cls.priority == lease.cls.priority
                if fits and not (task.solo and inflight) and self._is_guest(cls):
                    break
            else:
                return
            self.tasks.move(cls.pop(), SENT)
            self._settle(cls)
            inflight[task.task_id] = task
            task.expect_us = task.function.mean_us + OVERHEAD_US
            lease.load_us += task.expect_us
            self.effects.append(Push(lease, task))
            if task.solo:
                lease.solo = True
                self._mark_full(lease)
            if cls.want:
                self.lower_demand(cls, at_once=False)

    def _serve_siblings(self, lease: Lease) -> None:
        """A lease's own class has no queued tasks."""
        if (siblings := lease.cls.siblings) is not None and siblings in self._lines:
            self._take_guests(lease, siblings)
            self._return_if_awaited(lease, siblings)

    def _return_if_awaited(self, lease: Lease, siblings: Siblings) -> None:
        if not (lease.inflight or lease.ending) and lease.lease_id in self.leases and siblings.front():
            self.give_back(lease)

    def _tick_line(self, siblings: Siblings) -> None:
        self._review_line(siblings, siblings.tick(self.now_ms, self.backpressure.stall_after_ms))
        if not (asking := siblings.asking()):
            siblings.stall.on_progress()
            del self._lines[siblings]
            return
        smallest = min(asking, key=lambda cls: sorted(cls.resources.items()))
        for cls in asking:
            backlog = min(siblings.held_count, cls.want_max) if cls is smallest else 0
            if backlog != cls.backlog:
                cls.backlog = backlog
                self.report_demand(cls)

    def _shrink(self, lease: Lease) -> None:
        """A lease with a slow task gives up what its tasks do not need, and takes no more."""
        assert lease.amounts is not None
        needed = {name: max(task.cls.resources[name] for task in lease.inflight.values()) for name in lease.amounts}
        if needed != lease.amounts:
            lease.amounts = self._open_changes().shrunk[lease.lease_id] = needed
            self.close(lease)

    # --- tasks -------------------------------------------------------------------------------------------------------

    def try_push(self, task: TaskRecord) -> Lease | None:
        """The common case of `enqueue`: a lease with an open channel has room. Returns it, and the caller sends the
        task. Returns None, and does nothing, in any other case."""
        cls = task.cls
        function = task.function
        room = cls.room
        mean_us = function.mean_us
        if cls.queue or not room or task.solo or not 0 <= mean_us < LONG_US:
            return None
        if function.heap_bytes or function.output_bytes or task.options.priority != cls.priority:
            return None
        lease: Lease = room[0]
        inflight = lease.inflight
        link = lease.link
        if link is None or link.closed or not lease.has_free_slot or lease.only is not None:
            return None
        if lease.load_us >= self.pipeline_work_us or len(inflight) >= self.depth_max:
            return None
        self.tasks.move(task, SENT)
        inflight[task.task_id] = task
        task.expect_us = mean_us = mean_us + OVERHEAD_US
        lease.load_us += mean_us
        if lease.solo or lease.load_us >= self.pipeline_work_us or len(inflight) >= self.depth_max:
            room.popleft()
            lease.has_free_slot = False
        else:
            room.rotate(-1)
        return lease

    def enqueue(self, task: TaskRecord) -> None:
        """Queues a task whose dependencies are ready."""
        if task.function.heap_bytes or task.cls.heap_bytes:
            task.cls = self.with_heap(task.cls, max(task.function.heap_bytes, task.heap_bytes))
        cls = task.cls
        self.tasks.move(task, QUEUED)
        if task.tier or task.options.priority or cls.priority or cls.irregular:
            cls.add(task, (task.options.priority, task.tier))
            self._report_priority(cls)
        else:
            cls.queue.append(task)
        if cls.room:
            self.pump(cls)
        if cls.queue:
            self._raise_demand(cls)

    def enqueue_first(self, task: TaskRecord) -> None:
        """Queues a backup attempt at the front, since its task has already waited its turn."""
        self._serve([self._put_first(task)])

    def requeue(self, tasks: Iterable[TaskRecord]) -> None:
        """Puts returned tasks at the front, in order, except cancelled ones."""
        touched: dict[ClassQueue, None] = {}
        for task in reversed(list(tasks)):
            if task.cancelled or task.original is not None:
                self.effects.append(Unstarted(task))
            else:
                task.cls = self.with_heap(task.cls, max(task.function.heap_bytes, task.heap_bytes))
                touched[self._put_first(task)] = None
        self._serve(touched)

    def _put_first(self, task: TaskRecord) -> ClassQueue:
        cls: ClassQueue = task.cls
        self.tasks.move(task, QUEUED)
        cls.add(task, (task.options.priority, cls.rank[1]), first=True)
        return cls

    def promote(self, task: TaskRecord, tier: int) -> None:
        """Moves a task into this tier, if it waits for its turn."""
        if task.state is THROTTLED:
            self.backpressure.throttled[task].promote(task, (task.options.priority, tier))
        elif task.state is QUEUED and task.actor is None:
            task.cls.promote(task, (task.options.priority, tier))
            if not task.cls.want:
                self._raise_demand(task.cls)

    def let_pass(self, task: TaskRecord) -> None:
        """Queues a throttled task, whatever its pipeline holds."""
        self.backpressure.let_pass(task)
        task.cls.add(task, (task.options.priority, task.tier))
        self._serve([task.cls])

    def release_throttled(self) -> None:
        touched: dict[ClassQueue, None] = {}
        for task, (priority, tier) in self.backpressure.release():
            task.cls.add(task, (priority, max(tier, 1)))  # before the tasks that were submitted since
            touched[task.cls] = None
        self._serve(touched)

    def on_group_placed(self, cls: ClassQueue) -> None:
        if cls.awaits_group:
            cls.awaits_group = False
            self._serve([cls])

    def _serve(self, classes: Iterable[ClassQueue]) -> None:
        for cls in classes:
            self._report_priority(cls)
            self.pump(cls)
            if cls.queue:
                self._raise_demand(cls)

    def _report_priority(self, cls: ClassQueue) -> None:
        """The demand has the priority of the next task. A rise is sent at once."""
        if cls.queue and cls.rank[0] != cls.priority:
            if cls.want or cls.leases:  # The others may be thousands, of which the raylet need not know.
                self.by_id[cls.class_id] = cls
                self.report_demand(cls, at_once=cls.rank[0] > cls.priority)
            cls.priority = cls.rank[0]

    def _raise_demand(self, cls: ClassQueue) -> None:
        """Raises the demand when the queue has outgrown it. Only doublings are sent at once, so a burst needs few
        messages. The rest is sent when the caller blocks, or at the next tick.
        """
        need = len(cls.queue) + cls.extra + len(cls.leases)
        if need > cls.want_max + cls.want_extra:
            need = cls.want_max + cls.want_extra
        if cls.awaits_group:
            self.by_id[cls.class_id] = cls
        elif not cls.want and (siblings := self._line_of(cls)) is not None:
            self._enter_line(cls, siblings)
        elif need > cls.want:
            cls.want = need
            self.by_id[cls.class_id] = cls
            self.report_demand(cls, at_once=cls.sent_want < 4 or need >= 2 * cls.sent_want)
        elif cls.group_removed is not None:  # no lease will come: the shell fails these tasks when it sends demands
            self.by_id[cls.class_id] = cls
            self.report_demand(cls)

    def pump(self, cls: ClassQueue) -> None:
        """Pushes as many tasks as the class's leases can take."""
        queue = cls.queue
        room = cls.room
        effects = self.effects
        depth = self.depth_max
        work_us = self.pipeline_work_us
        passed = 0
        while queue and room:
            lease = room[0]
            inflight = lease.inflight
            if not lease.has_free_slot or lease.load_us >= work_us or len(inflight) >= depth:
                room.popleft()
                lease.has_free_slot = False
                continue
            task = queue[0]
            if lease.only is not None and task.function is not lease.only:
                self.close(lease)
                continue
            function = task.function
            expect_us = work_us if function.mean_us < 0 else function.mean_us + OVERHEAD_US
            if function.output_bytes:
                if self.backpressure.is_active and self.backpressure.throttles(task, cls.rank):
                    queue.popleft()
                    queue = self._settle(cls)
                    self.lower_demand(cls, at_once=False)
                if task.state is THROTTLED or room[0] is not lease:
                    continue
                share = self.backpressure.stored.share_of_worker_queue(function.output_bytes, lease.node_id)
                expect_us = max(expect_us, work_us * share)
            if task.solo:
                if inflight:
                    passed += 1
                    if passed > len(room):
                        return
                    room.rotate(-1)
                    continue
                lease.solo = True
            self.tasks.move(queue.popleft(), SENT)
            if cls.irregular:
                queue = self._settle(cls)
            passed = 0
            inflight[task.task_id] = task
            task.expect_us = expect_us
            lease.load_us += expect_us
            effects.append(Push(lease, task))
            if lease.solo or lease.load_us >= work_us or len(inflight) >= depth:
                room.popleft()
                lease.has_free_slot = False
            elif len(room) > 1:
                room.rotate(-1)

    def _settle(self, cls: ClassQueue) -> deque[TaskRecord]:
        cls.settle()
        self._report_priority(cls)
        return cls.queue

    # --- cancelling --------------------------------------------------------------------------------------------------

    def lease_of(self, task: TaskRecord) -> Lease | None:
        """The lease on which a task is in flight. For a racing task, that is the lease of its first attempt."""
        for lease in self.leases.values():
            found = lease.inflight.get(task.task_id)
            if found is task or (found is not None and found.original is task and not found.cancelled):
                return lease
        return None

    def cancel_queued(self, task: TaskRecord) -> None:
        """Cancels a queued or throttled task, and lowers the demand."""
        cls = task.cls
        was_throttled = task.state is THROTTLED
        self.tasks.move(task, TAKEN)
        task.cancelled = True
        if was_throttled:
            self.backpressure.take_out(task)
        else:
            cls.on_left()
            self._report_priority(cls)
            self.lower_demand(cls, at_once=False)

    def lower_demand(self, cls: ClassQueue, at_once: bool = True) -> None:
        """Lowers the demand to what is held and queued."""
        want = min(cls.size + len(cls.leases), cls.want_max + cls.want_extra)
        if want < cls.want:
            cls.want = want
            self.report_demand(cls, at_once)
            self._advance_line(cls.siblings)

    def end_worker(self, lease: Lease) -> None:
        """Marks a lease whose worker is about to be killed on purpose."""
        lease.ending = True
        self._mark_full(lease)

    def keep_worker(self, lease: Lease) -> None:
        """Undoes `end_worker`."""
        if lease.lease_id not in self.leases:
            return  # the worker is exiting by itself
        lease.ending = False
        if lease.closing:
            if not lease.inflight:
                self.give_back(lease)
        elif not lease.has_free_slot and not lease.blocked and lease.load_us < self.pipeline_work_us:
            lease.has_free_slot = True
            lease.cls.room.append(lease)
            self.pump(lease.cls)

    # --- replies -----------------------------------------------------------------------------------------------------

    def done(self, lease: Lease, task_id: bytes, work_us: int, refills: bool = True) -> TaskRecord | None:
        """A reply arrived; returns its task, or None for one that this lease does not run. A negative `work_us` is not
        counted in the function's mean time. Unless it `refills`, the caller must call `refill`."""
        task = lease.inflight.pop(task_id, None)
        if task is None:
            return None
        self.tasks.move(task, SETTLING)
        cls = lease.cls
        if work_us >= 0:
            function = task.function  # `add_time`, inlined
            mean = function.mean_us
            function.mean_us = work_us if mean < 0 else mean + (work_us - mean) * MEAN_WEIGHT
        if lease.inflight:
            lease.load_us -= task.expect_us
        else:
            lease.load_us = 0.0  # no drift by rounding
            if lease.is_awaited and not (cls.queue or self._is_handover_due):
                self._is_handover_due = True
                self.effects.append(ReturnIdleSoon())
        lease.done_count += 1
        lease.blocked = lease.has_waited = lease.solo = False
        if lease.closing or lease.ending:
            if not lease.inflight and not lease.ending:
                self.give_back(lease)
        elif not lease.has_free_slot and lease.load_us < self.pipeline_work_us:
            if (depth := len(lease.inflight)) < REFILL_FROM or not depth % REFILL:
                lease.has_free_slot = True
                cls.room.append(lease)
        if refills and ((cls.queue and cls.room) or self._lines):
            self.refill(lease)
        return task

    def refill(self, lease: Lease) -> None:
        cls = lease.cls
        if cls.queue:
            self.pump(cls)
        else:
            self._serve_siblings(lease)

    def prefer(self, lease: Lease) -> None:
        """Gives an idle lease the next task, which may take the result that its worker has just stored."""
        room = lease.cls.room
        if lease.has_free_slot and not lease.inflight and room and room[-1] is lease:
            room.rotate(1)

    def on_tasks_returned(self, lease: Lease, task_ids: Iterable[bytes], blocked: bool) -> None:
        """Requeues tasks that the worker had not started. The worker may have another owner by now."""
        if lease.lease_id not in self.leases:
            return
        if blocked and lease.inflight:
            self._block(lease)
            lease.has_waited = True
        tasks = self._taken([task for task_id in task_ids if (task := lease.inflight.pop(task_id, None)) is not None])
        lease.load_us = sum(task.expect_us for task in lease.inflight.values())
        if not lease.inflight:
            lease.blocked = lease.has_waited = lease.solo = False
            if lease.ending:
                pass
            elif lease.closing:
                self.give_back(lease)
            elif not lease.has_free_slot:
                lease.has_free_slot = True
                lease.cls.room.append(lease)
        self.requeue(tasks)

    def take_back(self, lease: Lease, task: TaskRecord) -> bool:
        """Removes a task that cannot be pushed after all, without queueing it. False if the lease does not have it."""
        if lease.inflight.get(task.task_id) is not task:
            return False
        del lease.inflight[task.task_id]
        self.tasks.move(task, TAKEN)
        self.on_tasks_returned(lease, (), False)
        if lease.cls.queue:
            self.pump(lease.cls)
        return True

    def _taken(self, tasks: list[TaskRecord]) -> list[TaskRecord]:
        for task in tasks:
            self.tasks.move(task, TAKEN)
        return tasks

    def _block(self, lease: Lease) -> None:
        lease.blocked = True
        self._mark_full(lease)

    def _mark_full(self, lease: Lease) -> None:
        lease.has_free_slot = False
        if lease in lease.cls.room:
            lease.cls.room.remove(lease)

    # --- leases ------------------------------------------------------------------------------------------------------

    def grant(self, lease: Lease, once: bool = False) -> None:
        """Adds a granted lease; `once`: for one task. An unneeded lease is returned at once. One that was already
        reclaimed runs one task first, or else classes with slow worker startup could recall each other's leases
        forever.
        """
        cls = lease.cls
        cls.leases[lease.lease_id] = lease
        self.leases[lease.lease_id] = lease
        if (workers := cls.family.workers) is not None:
            workers[lease.worker_id] = lease.endpoint
        if cls.siblings in self._lines:
            cls.siblings.stall.on_progress()
            self._review_line(cls.siblings)
        early = once or lease.lease_id in self.reclaimed_early
        if early:
            self.reclaimed_early.pop(lease.lease_id, None)
            lease.closing = lease.solo = True
        cls.unneeded = cls.unneeded + 1 if not cls.queue and len(cls.leases) > cls.want else 0
        is_replaced = cls.unneeded > UNNEEDED_MAX and cls.want > 0
        if not cls.queue and (early or cls.unneeded or lease.is_awaited) and not is_replaced:
            self.give_back(lease)
            return
        lease.has_free_slot = True
        cls.room.append(lease)
        self.pump(cls)
        if cls.queue and not cls.want:  # It was granted before the class went back into its line.
            self._raise_demand(cls)
        elif cls.queue and cls.want_max >= WIDENED_FROM:
            self._widen(cls)
        elif not cls.queue:
            self._serve_siblings(lease)

    def _widen(self, cls: ClassQueue) -> None:
        """Doubles the limit of a class that has nearly reached it, up to `want_max` for each node that it uses. Tasks
        that request nothing are excepted: only the limit bounds their workers."""
        limit = cls.want_max + cls.want_extra
        if 4 * len(cls.leases) >= 3 * limit and any(cls.resources.values()):
            nodes = len({lease.node_id for lease in cls.leases.values()})
            cls.want_extra = max(limit, min(2 * limit, nodes * cls.want_max, cls.workers_max)) - cls.want_max
            self._raise_demand(cls)

    def raise_limit(self, cls: ClassQueue) -> None:
        """Lets a class that has reached its limit have one more lease, unless the limit is the user's."""
        if cls.want_max + cls.want_extra <= len(cls.leases) < cls.workers_max:
            cls.want_extra = len(cls.leases) + 1 - cls.want_max
            self._raise_demand(cls)

    def owns(self, lease: Lease) -> None:
        """Records that the lease's worker now owns objects that others hold."""
        if lease.lease_id not in self.leases:
            return
        inflight = iter(lease.inflight.values())
        head = next(inflight, None)
        if head is None:
            if not lease.ending:
                self.give_back(lease)
            return
        lease.only = head.function
        others = tuple(task.task_id for task in inflight if task.function is not head.function)
        if others and not lease.ending:
            self.effects.append(Recall(lease, others))

    def close(self, lease: Lease) -> None:
        """Returns the lease once its running tasks are done."""
        lease.closing = True
        self._mark_full(lease)
        if not lease.inflight and not lease.ending:
            self.give_back(lease)

    def on_channel_closed(self, lease: Lease) -> None:
        """Closes a lease whose tasks are settled later. Its worker has probably ended, so the demand stops counting it:
        the raylet would replace it again and again, and lower priorities would starve."""
        self.close(lease)
        lease.cls.leases.pop(lease.lease_id, None)
        self._replacing[lease.cls] = 0

    def give_back(self, lease: Lease) -> None:
        """Returns an idle lease to the raylet and lowers the demand to what is held and needed."""
        self._remove(lease)
        self.return_lease(lease.lease_id)
        cls = lease.cls
        if not cls.leases:
            cls.want_extra = 0
        want = min(len(cls.leases) + cls.size, cls.want_max + cls.want_extra)
        siblings = self._line_of(cls) if want else None
        if siblings is not None:
            want = 0
            self._hold(cls, siblings)
        if want != cls.want:
            cls.want = want
            self.report_demand(cls)
        self._advance_line(siblings)

    def _remove(self, lease: Lease) -> None:
        self.leases.pop(lease.lease_id, None)
        lease.cls.leases.pop(lease.lease_id, None)
        if lease.has_free_slot:
            self._mark_full(lease)

    def lost(self, lease: Lease) -> list[TaskRecord]:
        """The worker died. Returns its unfinished tasks, oldest first, marked solo unless it was killed on purpose. The
        demand is unchanged for now. If the running task is known, it comes first.
        """
        self._remove(lease)
        self._replacing[lease.cls] = 0
        tasks = sorted(lease.inflight.values(), key=lambda task: task.push_number != lease.started)
        lease.inflight.clear()
        for task in tasks:
            self.tasks.move(task, SETTLING)
            task.solo = task.solo or not lease.ending
        return tasks

    def leaving(self, lease: Lease, task_id: bytes, work_us: int = -1) -> TaskRecord | None:
        """The worker exits by itself after this task, so its unstarted tasks are requeued.

        The lease is not returned: it ends with the worker, which must not be leased again meanwhile.
        A function with `max_calls=1` is timed only here. It never counts as short, since no task can wait behind it.
        """
        task = lease.inflight.pop(task_id, None)
        if task is not None:
            self.tasks.move(task, SETTLING)
            if work_us >= 0 and task.options.max_calls == 1:
                task.function.add_time(max(work_us, self.pipeline_work_us))
        unstarted = self._taken(list(lease.inflight.values()))
        lease.inflight.clear()
        self._remove(lease)
        self._replacing[lease.cls] = 0
        self.requeue(unstarted)
        return task

    def return_idle(self) -> None:
        self._is_handover_due = False
        for lease in list(self.leases.values()):
            if not lease.inflight and not lease.cls.queue and not lease.ending:
                self.give_back(lease)

    def reclaim(self, lease_id: int) -> None:
        """Others wait: returns each lease once it is idle, and the named one once its running tasks are done."""
        self.return_idle()
        for lease in self.leases.values():
            lease.is_awaited = True
        named = self.leases.get(lease_id)
        if named is not None:
            self.close(named)
            if len(named.inflight) > 1 and not named.ending:
                self.effects.append(Recall(named, tuple(named.inflight)[1:]))
        elif lease_id:
            put_bounded(self.reclaimed_early, lease_id, None, RECLAIMED_EARLY_MAX)

    def recall_queued(self, cls: ClassQueue) -> None:
        """Asks the workers of a class to return the tasks that they have not started."""
        self.effects += [Recall(x, tuple(x.inflight)[1:]) for x in cls.leases.values() if len(x.inflight) > 1]

    def tick(self, linger_ticks: int) -> bool:
        """Recalls tasks from stuck leases and returns long idle leases. True while further ticks are needed."""
        self.now_ms += self.tick_us / 1000.0
        self.blocked_classes.clear()
        for lease in list(self.leases.values()):
            if lease.inflight:
                self._tick_busy(lease)
            elif not lease.cls.queue and not lease.ending:
                lease.idle_ticks += 1
                if lease.idle_ticks > linger_ticks * max(1, lease.cls.unneeded - UNNEEDED_MAX) or lease.is_awaited:
                    self.give_back(lease)
        for cls, ticks in list(self._replacing.items()):
            self._replacing[cls] = ticks + 1
            if ticks >= linger_ticks:
                del self._replacing[cls]
                self.lower_demand(cls)
        for siblings in list(self._lines):
            self._tick_line(siblings)
        return bool(self.leases or self._replacing or self.backpressure.held or self._lines)

    def _tick_busy(self, lease: Lease) -> None:
        """Notices whether a lease with tasks in flight is blocked, is stuck, or runs a straggler."""
        lease.idle_ticks = 0
        if lease.has_waited and lease.cls.queue:
            self.blocked_classes[lease.cls] = None
        stuck = lease.seen_count == lease.done_count
        if stuck and len(lease.inflight) > 1 and not lease.blocked:
            self._block(lease)
            self.effects.append(Recall(lease, tuple(lease.inflight)[1:]))
        elif len(lease.inflight) > 1 and lease.load_us >= SPREAD_US * len(lease.inflight):
            self._spread(lease.cls)
        if stuck and lease.amounts is not None:
            self._shrink(lease)
        lease.slow_ticks = lease.slow_ticks + 1 if stuck else 0
        lease.seen_count = lease.done_count

    def _spread(self, cls: ClassQueue) -> None:
        """Asks for one more lease, although nothing is queued: a few short tasks at a time all fit one pipeline."""
        is_met = cls.want == len(cls.leases) < cls.want_max
        if is_met and all(lease.inflight and not lease.is_awaited for lease in cls.leases.values()):
            cls.want += 1
            self.report_demand(cls)

    def stragglers(self) -> Iterator[tuple[Lease, TaskRecord]]:
        """The speculative tasks that take much longer than usual, as of the last tick."""
        for lease in list(self.leases.values()):
            if lease.inflight and lease.slow_ticks >= STRAGGLES_TICKS and not lease.cls.queue:
                task = next(iter(lease.inflight.values()))
                usual_us = task.function.mean_us
                if task.options.speculative and 0 <= STRAGGLES * usual_us < lease.slow_ticks * self.tick_us:
                    yield lease, task

    def withdraw(self, class_id: int) -> list[TaskRecord]:
        """Removes the queued tasks and the demand of an infeasible class."""
        cls = self.by_id.get(class_id)
        if cls is None:
            return []
        throttled = [task for task in self.backpressure.throttled if task.cls is cls]
        for task in throttled:
            self.backpressure.take_out(task)
        tasks = self._taken(cls.take_out(lambda task: True) + throttled)
        cls.want = len(cls.leases)
        self.report_demand(cls)
        self._advance_line(cls.siblings)
        return tasks

    def take_out(self, lacks: Callable[[TaskRecord], bool]) -> list[TaskRecord]:
        """Removes the queued tasks that match `lacks`, and their demand. Scans all queues."""
        taken: list[TaskRecord] = []
        for cls in list(self.by_id.values()):
            if found := cls.take_out(lacks):
                taken += found
                self._report_priority(cls)
                self.lower_demand(cls, at_once=False)
        return self._taken(taken)
