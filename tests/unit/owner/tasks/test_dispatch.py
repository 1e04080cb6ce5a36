"""The owner's half of scheduling: which task goes to which lease, without any process."""

from __future__ import annotations

import pytest
from support.effects import queued, take

from ftray.base.wire.placement import labels_of
from ftray.base.wire.task_messages import TaskOptions
from ftray.owner.tasks.dispatch import UNNEEDED_MAX, ClassQueue, Lease, TaskDispatcher
from ftray.owner.tasks.effects import Push, Recall, Unstarted
from ftray.owner.tasks.policy import OwnerPolicy
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.states import QUEUED
from ftray.owner.tasks.table import TaskTable


class Setup:
    def __init__(self, leases: int = 0, work_us: float = 4000.0, depth: int = 256) -> None:
        self.dispatcher = TaskDispatcher(TaskTable(), want_max=64, depth_max=depth, pipeline_work_us=work_us)
        self.cls: ClassQueue = self.dispatcher.class_for("c", {"CPU": 1.0}, "f")
        self.function = FunctionInfo(b"f", "f")
        self.options = TaskOptions()
        self.count = 0
        self.lease_count = 0
        self.leases: list[Lease] = []
        if leases:
            self.cls.want = leases
        for _ in range(leases):
            self.grant()

    def grant(self, once: bool = False) -> Lease:
        self.lease_count += 1
        number = self.lease_count
        lease = Lease(number, self.cls, b"w%d" % number, f"unix:/w{number}", b"n", 100 + number)
        self.leases.append(lease)
        self.dispatcher.grant(lease, once)
        return lease

    def submit(self, retries: int = 3) -> TaskRecord:
        self.count += 1
        task = TaskRecord(b"t%d" % self.count, self.function, 1, retries, self.options, cls=self.cls, solo=retries == 0)
        self.dispatcher.enqueue(task)
        return task

    def queued(self) -> int:
        return sum(task.state is QUEUED for task in self.dispatcher.tasks.by_id.values())

    def pushed(self) -> list[tuple[int, bytes]]:
        pushes = [(each.lease.lease_id, each.task.task_id) for each in take(self.dispatcher, Push)]
        return pushes


@pytest.mark.parametrize("once", [False, True])
def test_the_replacement_of_a_lease_that_has_ended_unnoticed_is_not_returned_in_a_busy_loop(once: bool) -> None:
    setup = Setup(leases=1)
    dispatcher = setup.dispatcher
    setup.submit()
    while (
        setup.grant(once).lease_id in dispatcher.changes.returns
    ):  # The raylet counts no lease, and sees a demand of one.
        assert len(dispatcher.changes.returns) <= UNNEEDED_MAX
    assert len(dispatcher.changes.returns) == UNNEEDED_MAX
    for ticks in range(1, 4):
        kept = setup.leases[-1].lease_id
        for _ in range(ticks):
            dispatcher.tick(1)
        assert kept not in dispatcher.changes.returns
        dispatcher.tick(1)
        assert (dispatcher.changes.returns[-1], setup.cls.want) == (kept, 1)
        setup.grant()
    dispatcher.reclaim(0)
    assert dispatcher.changes.returns[-1] == setup.leases[-1].lease_id


@pytest.mark.parametrize("end", ["exit", "death"])
def test_the_demand_for_a_replacement_that_never_comes_only_lingers(end: str) -> None:
    setup = Setup(leases=1)
    dispatcher = setup.dispatcher
    task = setup.submit()
    if end == "exit":
        dispatcher.leaving(setup.leases[0], task.task_id)
    else:
        dispatcher.lost(setup.leases[0])
    assert dispatcher.tick(1) and setup.cls.want == 1
    assert not dispatcher.tick(1) and setup.cls.want == 0
    assert setup.cls in dispatcher.changes.demands.values()


def test_a_class_without_demand_keeps_no_lease() -> None:
    setup = Setup()
    assert [setup.grant().lease_id for _ in range(2 * UNNEEDED_MAX)] == setup.dispatcher.changes.returns


def test_demand_is_declared_with_the_queue_and_doubles() -> None:
    setup = Setup()
    wants = []
    for _ in range(20):
        setup.submit()
        if setup.dispatcher.changes.demands:
            wants.append(setup.cls.want)
            setup.cls.sent_want = setup.cls.want
            setup.dispatcher.changes.demands.clear()
    assert wants == [1, 2, 3, 4, 8, 16]
    assert setup.cls.want == 20
    assert setup.dispatcher.lagging  # and is sent when the caller blocks


@pytest.mark.parametrize(
    ("want_max", "resources", "nodes", "workers_max", "held"),
    [
        (256, {"CPU": 1.0}, 1_000, 10_000, 2_000),
        (256, {"CPU": 1.0}, 3, 10_000, 768),
        (256, {"CPU": 1.0}, 1, 10_000, 256),
        (256, {"CPU": 1.0}, 1_000, 300, 300),
        (256, {}, 1_000, 10_000, 256),
        (64, {"CPU": 1.0}, 1_000, 10_000, 64),
    ],
)
def test_one_owner_can_fill_a_large_cluster(
    want_max: int, resources: dict[str, float], nodes: int, workers_max: int, held: int
) -> None:
    dispatcher = TaskDispatcher(TaskTable(), want_max, depth_max=1, pipeline_work_us=4000.0)
    cls = dispatcher.class_for("c", resources, "f")
    function = FunctionInfo(b"f", "f")
    cls.workers_max = workers_max
    for number in range(2_000):
        dispatcher.enqueue(TaskRecord(b"t%d" % number, function, 1, 3, cls=cls))
    while (number := len(cls.leases)) < cls.want:
        dispatcher.grant(Lease(number + 1, cls, b"w%d" % number, "", b"%d" % (number % nodes), 1))
    assert len(cls.leases) == held


def test_demand_has_a_ceiling() -> None:
    setup = Setup()
    for _ in range(1000):
        setup.submit()
    assert setup.cls.want == 64


def workers_after(seconds: float, waits: bool, workers_max: int = 10_000, one_ends_each_s: float = 1e9) -> int:
    """How many leases a class with the limit 4 and a long queue has by then."""
    setup = Setup()
    setup.cls.want_max = 4
    setup.cls.workers_max = workers_max
    setup.dispatcher.tick_us = 1e5
    policy = OwnerPolicy(setup.dispatcher, {})
    for _ in range(300):
        setup.submit()
    for tick in range(1, int(seconds * 10)):
        while len(setup.cls.leases) < setup.cls.want:
            setup.grant()
        for push in queued(setup.dispatcher, Push) if waits else ():
            setup.dispatcher.on_tasks_returned(push.lease, (), blocked=True)
        setup.pushed()
        setup.dispatcher.tick(1)
        policy.tick()
        if not tick % int(one_ends_each_s * 10):
            setup.dispatcher.done(setup.leases[0], next(iter(setup.leases[0].inflight)), 10**6)
    return len(setup.cls.leases)


def test_the_limit_yields_ever_more_slowly_while_all_tasks_wait() -> None:
    assert [workers_after(seconds, waits=True) for seconds in (1, 2, 10, 100, 1_000)] == [4, 5, 12, 51, 173]


def test_the_limit_holds_while_tasks_run_or_end_and_an_executors_limit_always() -> None:
    assert workers_after(100, waits=False) == 4
    assert workers_after(100, waits=True, one_ends_each_s=0.5) == 4
    assert workers_after(100, waits=True, workers_max=6) == 6


def test_an_unmeasured_function_is_not_pipelined() -> None:
    setup = Setup(leases=2)
    for _ in range(4):
        setup.submit()
    assert setup.pushed() == [(1, b"t1"), (2, b"t2")]


def test_short_tasks_are_pipelined_round_robin_once_measured() -> None:
    setup = Setup(leases=2)
    setup.submit()
    setup.pushed()
    setup.dispatcher.done(setup.leases[0], b"t1", 10)
    for _ in range(6):
        setup.submit()
    pushed = setup.pushed()
    assert len(pushed) == 6
    assert [lease for lease, _ in pushed].count(1) == 3


def test_long_tasks_are_never_pipelined() -> None:
    setup = Setup(leases=1)
    setup.submit()
    setup.pushed()
    setup.dispatcher.done(setup.leases[0], b"t1", 50_000)
    setup.submit()
    setup.submit()
    assert setup.pushed() == [(1, b"t2")]


def test_tasks_queued_behind_a_stuck_task_are_recalled() -> None:
    setup = Setup(leases=1)
    setup.submit()
    setup.dispatcher.done(setup.leases[0], b"t1", 10)
    for _ in range(3):
        setup.submit()
    setup.pushed()
    setup.dispatcher.tick(100)
    assert not queued(setup.dispatcher, Recall)  # the first tick only looks
    setup.dispatcher.tick(100)
    assert queued(setup.dispatcher, Recall) == [Recall(setup.leases[0], (b"t3", b"t4"))]
    setup.dispatcher.on_tasks_returned(setup.leases[0], (b"t3", b"t4"), False)
    assert not setup.pushed()  # the lease stays blocked until its head is done
    other = setup.grant()
    assert setup.pushed() == [(other.lease_id, b"t3"), (other.lease_id, b"t4")]


def test_a_blocked_worker_gets_nothing_until_its_task_is_done() -> None:
    setup = Setup(leases=1)
    setup.submit()
    setup.dispatcher.done(setup.leases[0], b"t1", 10)
    setup.submit()
    setup.submit()
    setup.pushed()
    setup.dispatcher.on_tasks_returned(setup.leases[0], (b"t3",), True)
    assert not setup.pushed()
    setup.dispatcher.done(setup.leases[0], b"t2", 10)
    assert setup.pushed() == [(1, b"t3")]


def test_after_a_death_the_unfinished_run_alone() -> None:
    setup = Setup(leases=1)
    setup.submit()
    setup.dispatcher.done(setup.leases[0], b"t1", 10)
    for _ in range(3):
        setup.submit()
    setup.pushed()
    tasks = setup.dispatcher.lost(setup.leases[0])
    assert [task.task_id for task in tasks] == [b"t2", b"t3", b"t4"]
    setup.dispatcher.requeue(tasks)
    lease = setup.grant()
    assert setup.pushed() == [(lease.lease_id, b"t2")]
    setup.dispatcher.done(lease, b"t2", 10)
    assert setup.pushed() == [(lease.lease_id, b"t3")]


def test_a_task_without_retries_does_not_share_a_worker() -> None:
    setup = Setup(leases=2)
    setup.submit()
    setup.dispatcher.done(setup.leases[0], b"t1", 10)
    setup.pushed()
    setup.submit(retries=0)
    setup.submit()
    setup.submit()
    pushed = setup.pushed()
    alone = next(lease for lease, task in pushed if task == b"t2")
    assert [lease for lease, _ in pushed].count(alone) == 1


def test_an_idle_lease_goes_back_after_lingering_and_demand_falls() -> None:
    setup = Setup(leases=1)
    setup.submit()
    setup.dispatcher.done(setup.leases[0], b"t1", 10)
    for _ in range(4):
        setup.dispatcher.tick(3)
    assert setup.dispatcher.changes.returns == [1]
    assert setup.cls.want == 0
    assert not setup.dispatcher.leases


def test_reclaim_returns_idle_leases_at_once_and_busy_ones_when_done() -> None:
    setup = Setup(leases=2)
    setup.submit()
    setup.pushed()
    busy = next(lease for lease in setup.leases if lease.inflight)
    setup.dispatcher.reclaim(busy.lease_id)
    idle = next(lease for lease in setup.leases if lease is not busy)
    assert setup.dispatcher.changes.returns == [idle.lease_id]
    setup.dispatcher.done(busy, b"t1", 10)
    assert setup.dispatcher.changes.returns == [idle.lease_id, busy.lease_id]


def test_a_lease_that_is_recalled_before_it_is_granted_runs_one_task() -> None:
    """Workers that take long to get ready would be asked for by turns, and none would ever be used."""
    setup = Setup()
    setup.submit()
    setup.submit()
    setup.dispatcher.reclaim(1)
    lease = setup.grant()
    assert lease.lease_id == 1
    assert setup.pushed() == [(1, b"t1")]
    assert not setup.dispatcher.changes.returns
    setup.dispatcher.done(lease, b"t1", 10)
    assert not setup.pushed()
    assert setup.dispatcher.changes.returns == [1]
    setup.dispatcher.cancel_queued(setup.cls.queue[0])
    setup.dispatcher.reclaim(2)
    setup.cls.want = 1
    assert setup.grant().lease_id == 2
    assert setup.dispatcher.changes.returns == [1, 2]  # without a task it goes straight back


def test_an_unneeded_grant_is_returned_at_once() -> None:
    setup = Setup()
    lease = setup.grant()
    assert setup.dispatcher.changes.returns == [lease.lease_id]


def test_a_worker_that_leaves_gets_nothing_more_and_costs_no_retry() -> None:
    setup = Setup(leases=1)
    setup.submit()
    setup.dispatcher.done(setup.leases[0], b"t1", 10)
    for _ in range(3):
        setup.submit()
    setup.pushed()
    task = setup.dispatcher.leaving(setup.leases[0], b"t2")
    assert task is not None
    assert task.task_id == b"t2"
    assert not setup.dispatcher.changes.returns  # it ends with its worker, which must not be leased to others meanwhile
    lease = setup.grant()
    pushed = setup.pushed()
    assert [task_id for _, task_id in pushed] == [b"t3", b"t4"]
    assert all(task.retries_left == 3 for task in lease.inflight.values())


# --- cancelling -------------------------------------------------------------------------------------------------------


def test_cancelled_tasks_are_passed_over_and_the_demand_falls() -> None:
    setup = Setup()
    tasks = [setup.submit() for _ in range(4)]
    for index in (0, 2):
        setup.dispatcher.cancel_queued(tasks[index])
    assert setup.cls.want == 2
    assert setup.queued() == 2
    setup.grant()
    setup.grant()
    assert setup.pushed() == [(1, b"t2"), (2, b"t4")]
    assert not setup.cls.queue
    assert setup.cls.size == 0


def test_when_all_are_cancelled_a_lease_goes_straight_back() -> None:
    setup = Setup()
    for task in [setup.submit() for _ in range(3)]:
        setup.dispatcher.cancel_queued(task)
    assert setup.cls.want == 0
    assert setup.dispatcher.lagging  # the raylet is notified
    setup.grant()
    assert setup.dispatcher.changes.returns == [1]


def test_a_long_queue_of_cancelled_tasks_does_not_stay() -> None:
    setup = Setup()
    tasks = [setup.submit() for _ in range(1000)]
    for task in tasks[1:]:
        setup.dispatcher.cancel_queued(task)
    assert len(setup.cls.queue) < 70
    assert setup.queued() == 1


def test_a_cancelled_task_that_comes_back_is_not_queued_again() -> None:
    setup = Setup(leases=1)
    setup.submit()
    setup.dispatcher.done(setup.leases[0], b"t1", 10)
    tasks = [setup.submit() for _ in range(3)]
    setup.pushed()
    tasks[1].cancelled = True
    setup.dispatcher.on_tasks_returned(setup.leases[0], (b"t3", b"t4"), True)
    assert queued(setup.dispatcher, Unstarted) == [Unstarted(tasks[1])]
    setup.dispatcher.done(setup.leases[0], b"t2", 10)
    assert setup.pushed() == [(1, b"t4")]


def test_a_worker_that_is_ended_on_purpose_gets_nothing_and_its_tasks_are_not_suspected() -> None:
    setup = Setup(leases=1)
    setup.submit()
    lease = setup.leases[0]
    setup.dispatcher.done(lease, b"t1", 10)
    setup.submit()
    setup.submit()
    setup.pushed()
    setup.dispatcher.end_worker(lease)
    setup.submit()
    setup.dispatcher.done(lease, b"t2", 10)
    assert not setup.pushed()
    setup.dispatcher.reclaim(lease.lease_id)
    for _ in range(10):
        setup.dispatcher.tick(1)
    assert not setup.dispatcher.changes.returns  # it ends with its worker
    lost = setup.dispatcher.lost(lease)
    assert [(task.task_id, task.solo) for task in lost] == [(b"t3", False)]


def test_a_spared_worker_continues() -> None:
    setup = Setup(leases=1)
    setup.submit()
    lease = setup.leases[0]
    setup.dispatcher.done(lease, b"t1", 10)
    setup.pushed()
    setup.dispatcher.end_worker(lease)
    setup.submit()
    assert not setup.pushed()
    setup.dispatcher.keep_worker(lease)
    assert setup.pushed() == [(1, b"t2")]


def test_a_worker_that_leaves_while_it_is_to_be_ended_gets_nothing_more() -> None:
    setup = Setup(leases=1)
    setup.submit()
    lease = setup.leases[0]
    setup.pushed()
    setup.dispatcher.end_worker(lease)
    setup.dispatcher.leaving(lease, b"t1")
    setup.dispatcher.keep_worker(lease)
    setup.submit()
    assert not setup.pushed()


def test_an_ended_worker_that_was_reclaimed_is_returned_when_it_is_spared() -> None:
    setup = Setup(leases=1)
    setup.submit()
    setup.pushed()
    lease = setup.leases[0]
    setup.dispatcher.end_worker(lease)
    setup.dispatcher.reclaim(lease.lease_id)
    setup.dispatcher.done(lease, b"t1", 10)
    assert not setup.dispatcher.changes.returns
    setup.dispatcher.keep_worker(lease)
    assert setup.dispatcher.changes.returns == [1]


def test_an_infeasible_class_fails_only_uncancelled_tasks() -> None:
    setup = Setup()
    tasks = [setup.submit() for _ in range(3)]
    setup.dispatcher.cancel_queued(tasks[1])
    assert setup.dispatcher.withdraw(setup.cls.class_id) == [tasks[0], tasks[2]]
    assert setup.queued() == 0


def test_a_worker_that_owns_objects_runs_only_its_own_function() -> None:
    setup = Setup(leases=1)
    lends = setup.function
    other = FunctionInfo(b"g", "g")
    lends.mean_us = other.mean_us = 10.0
    setup.submit()
    setup.submit()
    setup.function = other
    setup.submit()
    assert setup.pushed() == [(1, b"t1"), (1, b"t2"), (1, b"t3")]
    dispatcher = setup.dispatcher
    lease = setup.leases[0]
    dispatcher.owns(lease)
    assert queued(dispatcher, Recall) == [Recall(lease, (b"t3",))]  # it may have been on its way when the worker looked
    dispatcher.on_tasks_returned(lease, (b"t3",), False)
    assert not setup.pushed() and lease.closing
    dispatcher.done(lease, b"t1", 10)
    assert not dispatcher.changes.returns
    dispatcher.done(lease, b"t2", 10)
    assert dispatcher.changes.returns == [1] and setup.cls.want == 1
    clean = setup.grant()
    assert setup.pushed() == [(clean.lease_id, b"t3")]


def test_a_worker_that_owns_something_is_kept_by_a_program_of_one_function() -> None:
    setup = Setup(leases=1)
    setup.submit()
    setup.pushed()
    setup.dispatcher.owns(setup.leases[0])
    for number in range(2, 10):
        setup.submit()
        setup.dispatcher.done(setup.leases[0], b"t%d" % (number - 1), 10)
        assert setup.pushed() == [(1, b"t%d" % number)]
    setup.dispatcher.done(setup.leases[0], b"t9", 10)
    setup.dispatcher.owns(setup.leases[0])  # idle: the next task may be any
    assert setup.dispatcher.changes.returns == [1]
    setup.dispatcher.owns(setup.leases[0])  # about an ended lease
    assert setup.dispatcher.changes.returns == [1]


def test_stragglers_are_reported_when_nothing_else_waits() -> None:
    setup = Setup(leases=2, work_us=1.0)
    setup.options = TaskOptions(speculative=True)
    long = setup.submit()
    other = setup.submit()
    first, second = setup.leases
    for _ in range(20):
        setup.dispatcher.tick(5)
    assert not list(setup.dispatcher.stragglers()), "how long it usually takes is not known"
    setup.dispatcher.done(second, other.task_id, 100_000)
    waiting = [setup.submit(), setup.submit()]
    setup.dispatcher.tick(5)
    assert not list(setup.dispatcher.stragglers()), "others wait for a lease"
    for task in waiting:
        setup.dispatcher.done(second, task.task_id, 100_000)
    setup.dispatcher.tick(5)
    assert list(setup.dispatcher.stragglers()) == [(first, long)]


def test_a_second_run_is_queued_for_other_nodes() -> None:
    setup = Setup()
    away = setup.dispatcher.away(setup.cls, b"n")
    assert away is setup.dispatcher.away(setup.cls, b"n") and away is not setup.dispatcher.away(setup.cls, b"m")
    assert away.where is not None
    assert [away.where.allows(node, labels_of(node, {})) for node in (b"n", b"m")] == [False, True]


def test_tasks_that_lack_something_are_taken_out_with_their_demand() -> None:
    setup = Setup()
    tasks = [setup.submit() for _ in range(6)]
    setup.dispatcher.cancel_queued(tasks[0])
    lacking = {tasks[1].task_id, tasks[4].task_id}
    assert setup.dispatcher.take_out(lambda task: task.task_id in lacking) == [tasks[1], tasks[4]]
    assert list(setup.cls.queue) == [tasks[2], tasks[3], tasks[5]] and setup.cls.want == 3
    assert setup.dispatcher.take_out(lambda task: False) == []
    setup.dispatcher.enqueue(tasks[1])  # the missing resource is available
    assert setup.cls.queue[-1] is tasks[1] and setup.cls.want == 4


def test_a_task_of_a_removed_group_is_noticed_although_an_old_demand_covers_it() -> None:
    setup = Setup(leases=1)
    setup.cls.group_removed = "by request"
    setup.dispatcher.lost(setup.leases[0])
    setup.dispatcher.changes.demands.clear()
    setup.submit()
    assert list(setup.dispatcher.changes.demands.values()) == [setup.cls]
