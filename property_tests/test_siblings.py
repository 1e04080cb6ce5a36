"""An owner with tasks of many amounts, against a real scheduler: no task runs without its resources, none is forgotten,
and slow tasks hold only what they have asked for."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from support.effects import take, take_changes

from ftray.owner.tasks.dispatch import Lease, TaskDispatcher
from ftray.owner.tasks.effects import Push, Recall
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.states import ENDED
from ftray.owner.tasks.table import TaskTable
from ftray.raylet.scheduling.leases import Grant, LeaseScheduler
from property_tests.validators.tasks import check_tasks

TOTAL = {"CPU": 3.0, "memory": 1000.0}


class World:
    def __init__(self) -> None:
        self.owner = TaskDispatcher(TaskTable(), 64, 256, 4000.0)
        self.node = LeaseScheduler(TOTAL)
        self.function = FunctionInfo(b"f", "f")
        self.function.mean_us = 10.0
        self.tasks: dict[bytes, TaskRecord] = {}
        self.count = self.grants = 0
        self.now_ms = 0.0

    def submit(self, memory: int, cpus: float = 1.0, solo: bool = False) -> None:
        self.count += 1
        cls = self.owner.class_for((memory, cpus), {"CPU": cpus, "memory": float(memory)}, "f")
        self.owner.join_siblings(cls, True)
        task = self.tasks[b"%d" % self.count] = TaskRecord(b"%d" % self.count, self.function, 1, 3, cls=cls, solo=solo)
        self.owner.enqueue(task)

    def talk(self) -> None:
        owner = self.owner
        node = self.node
        changes = take_changes(owner)
        for cls in changes.demands.values():
            node.set_demand(b"o", cls.class_id, cls.want, cls.resources)
            cls.declared = True
        for lease_id in changes.returns:
            node.end_lease(lease_id)
        for lease_id, amounts in changes.shrunk.items():
            node.shrink(lease_id, amounts)
        take(owner, Push)
        for recall in take(owner, Recall):
            owner.on_tasks_returned(recall.lease, recall.task_ids, False)
        for grant in node.dispatch(self.now_ms, 64):
            assert isinstance(grant, Grant)
            self.grants += 1
            lease = Lease(grant.lease_id, owner.by_id[grant.class_id], b"w", "", b"n", 0)
            lease.amounts = lease.cls.resources
            owner.grant(lease)
        for reclaim in node.reclaims(self.now_ms):
            owner.reclaim(reclaim.lease_id or 0)
        held = {row.lease_id: row.resources for row in node.leases()}
        for lease in owner.leases.values():
            for task in lease.inflight.values():
                assert task.cls.resources["memory"] <= held[lease.lease_id]["memory"]
                assert task.cls.resources["CPU"] == held[lease.lease_id]["CPU"]
                assert not task.solo or len(lease.inflight) == 1 or task is next(iter(lease.inflight.values()))
        assert owner.tasks.by_id == self.tasks
        check_tasks(owner, {}, ())

    def tick(self) -> bool:
        self.now_ms += 20.0
        return self.owner.tick(5)

    def busy(self) -> list[Lease]:
        return [lease for lease in self.owner.leases.values() if lease.inflight]

    def finish(self, lease: Lease) -> None:
        task_id = next(iter(lease.inflight))
        task = self.tasks.pop(task_id)
        assert self.owner.done(lease, task_id, 10) is task
        self.owner.tasks.move(task, ENDED)


events = st.one_of(
    st.tuples(st.just("submit"), st.integers(1, 1000), st.sampled_from([1.0, 1.0, 1.0, 2.0]), st.booleans()),
    st.tuples(st.just("burst"), st.lists(st.integers(1, 400), min_size=5, max_size=12)),
    st.tuples(st.sampled_from(["finish", "finish", "die"]), st.integers(0, 2)),
    st.tuples(st.sampled_from(["talk", "talk", "tick"])),
)


@given(st.lists(events, max_size=30))
def test_tasks_have_their_resources_and_all_run(steps: list[tuple]) -> None:
    world = World()
    for kind, *rest in steps:
        busy = world.busy()
        if kind == "submit":
            world.submit(*rest)
        elif kind == "burst":
            for memory in rest[0]:
                world.submit(memory)
        elif kind == "finish" and busy:
            world.finish(busy[rest[0] % len(busy)])
        elif kind == "die" and busy:
            lease = busy[rest[0] % len(busy)]
            world.node.end_lease(lease.lease_id)
            world.owner.requeue(world.owner.lost(lease))
        elif kind in ("talk", "tick"):
            getattr(world, kind)()
    for _ in range(12):  # every task is slow now
        world.tick()
        world.talk()
    held = {row.lease_id: row.resources for row in world.node.leases()}
    for lease in world.busy():
        if lease.slow_ticks > 2:
            assert [held[lease.lease_id]] == [task.cls.resources for task in lease.inflight.values()]
    for _ in range(20 * len(world.tasks) + 20):
        for lease in world.busy():
            world.finish(lease)
        world.tick()
        world.talk()
        if not world.tasks and world.node.available == TOTAL:
            break
    assert not world.tasks
    assert world.node.available == TOTAL


@settings(max_examples=4)
@given(st.permutations(range(1, 301)))
def test_short_tasks_need_few_leases(amounts: list[int]) -> None:
    world = World()
    for memory in amounts:
        world.submit(memory)
    for _ in range(1_000):  # without any tick
        world.talk()
        for lease in world.busy():
            world.finish(lease)
        if not world.tasks:
            break
    assert not world.tasks
    assert world.grants <= 50
    assert sum(cls.declared for cls in world.owner.by_id.values()) <= 60
