"""Hungry tasks are admitted by their measured size, and blocked tasks do not start processes without bound."""

from __future__ import annotations

import asyncio
import time

import pytest
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.owner.shell.runtime import context
from ftray.sim.kernel.scheduler import running
from ftray.util.placement_group import placement_group, remove_placement_group

pytestmark = pytest.mark.heavy

MIB = 1 << 20
LIMITED = {"memory_monitor_period_ms": 250, "memory_limit_bytes": 2_000 * MIB}


def take(megabytes):
    running.thread.process.heap_bytes += megabytes * MIB


def hold(megabytes, seconds):
    take(megabytes)
    time.sleep(seconds)
    take(-megabytes)
    return ftray.get_runtime_context().get_node_id()


class Gate:
    def __init__(self):
        self.arrivals = 0

    async def arrive(self):
        self.arrivals += 1

    async def wait(self, arrivals):
        while self.arrivals < arrivals:
            await asyncio.sleep(0.5)


def kills(cluster):
    return sum(host.node.raylet.memory.kills for host in cluster.nodes)


def seconds_for(submit):
    started = time.monotonic()
    ftray.get(submit())
    return time.monotonic() - started


@pytest.mark.heavy
@simulated(cpus=4, settings=LIMITED)
def test_hungry_tasks_take_turns_until_they_turn_out_small(cluster):
    task = ftray.remote(hold)
    assert seconds_for(lambda: [task.remote(1_000, 1.5) for _ in range(12)]) < 20
    assert 1 <= kills(cluster) <= 3
    assert seconds_for(lambda: [task.remote(0, 1) for _ in range(25)]) < 11.5


@simulated(cpus=1, settings=LIMITED)
def test_the_successor_of_a_victim_is_not_taken_for_it(cluster):
    @ftray.remote(num_cpus=0)
    class Owner:
        def put(self):
            return [ftray.put("kept")]

        def hold(self):
            hold(100_000, 60)

    refs = []
    for count in (1, 2):
        owner = Owner.remote()
        refs += ftray.get(owner.put.remote())
        with pytest.raises(ftray.exceptions.FtrayError, match="memory"):
            ftray.get(owner.hold.remote(), timeout=30)
        time.sleep(1)  # Virtual time, in which the monitor's timer must not kill again.
        assert kills(cluster) == count and ftray.get(refs) == ["kept"] * count
    assert sum("has taken over" in line for line in cluster.world.sim.log) == 2


@simulated(settings=LIMITED)
def test_a_task_that_has_spent_its_retries_is_still_retried_for_memory(cluster):
    @ftray.remote(retry_exceptions=True)
    def work(raises):
        attempt = context.current_task.get().attempt
        if attempt < raises:
            raise ValueError
        hold(100_000 if attempt == raises else 0, 2)
        return attempt

    assert ftray.get(work.options(max_retries=1).remote(1)) == 2
    with pytest.raises(ftray.exceptions.OutOfMemoryError):
        ftray.get(work.options(max_retries=0).remote(0))


@simulated(cpus=4, settings=LIMITED)
def test_a_size_is_learned_without_a_kill(cluster):
    task = ftray.remote(hold)
    ftray.get(task.remote(700, 1.5))
    assert 5.9 < seconds_for(lambda: [task.remote(700, 1.5) for _ in range(8)]) < 7
    assert kills(cluster) == 0


@simulated(cpus=4, settings=LIMITED)
def test_what_an_earlier_task_left_in_the_worker_is_not_blamed_on_the_next(cluster):
    task = ftray.remote(hold)
    ftray.get(ftray.remote(take).remote(900))
    ftray.get(task.remote(0, 2))
    assert seconds_for(lambda: [task.remote(0, 2) for _ in range(8)]) < 6.5
    assert seconds_for(lambda: [task.remote(0, 2) for _ in range(8)]) < 4.5


@pytest.mark.heavy
@simulated(nodes=1, settings=LIMITED, seeds=(0, 1))
def test_hungry_tasks_leave_a_crowded_node(cluster):
    @ftray.remote(resources={"crowded": 1})
    class Cache:
        def rows(self):
            take(1_200)
            return bytes(2 * MIB)

    cluster.add_node(2, resources={"crowded": 1})
    cache = Cache.remote()
    rows = cache.rows.remote()
    task = ftray.remote(lambda rows: hold(900, 1.5))
    assert set(ftray.get([task.remote(rows) for _ in range(10)])) == {id_of(cluster.nodes[0])}
    assert kills(cluster) <= 3


@simulated(cpus=2, settings=LIMITED)
def test_hungry_tasks_may_wait_for_hungry_children(cluster):
    @ftray.remote
    def nest(depth):
        hold(1_000, 1.2)
        return 1 + ftray.get(nest.remote(depth - 1)) if depth else 0

    assert ftray.get([nest.remote(2) for _ in range(3)]) == [2, 2, 2]


@simulated(cpus=2, settings=LIMITED)
def test_hungry_tasks_that_a_blocked_sibling_waits_for_keep_their_pace(cluster):
    gate = ftray.remote(num_cpus=0)(Gate).remote()

    @ftray.remote
    def work(gate, waits):
        hold(1_200, 1.5)
        ftray.get(gate.wait.remote(10)) if waits else gate.arrive.remote()

    ftray.get(work.remote(gate, False))
    waiting = work.remote(gate, True)
    assert sum(seconds_for(lambda: work.remote(gate, False)) for _ in range(9)) < 40
    ftray.get(waiting)
    assert kills(cluster) == 0


@simulated(cpus=2, settings=LIMITED)
def test_hungry_tasks_beside_a_blocked_sibling_are_tried_ever_more_rarely_while_they_are_killed(cluster):
    gate = ftray.remote(num_cpus=0)(Gate).remote()

    @ftray.remote
    def work(gate, arrivals):
        take(1_200)
        time.sleep(1.5)
        ftray.get(gate.wait.remote(arrivals))
        take(-1_200)

    ftray.get(work.remote(gate, 0))
    refs = [work.remote(gate, 1), work.remote(gate, 0)]
    time.sleep(60)  # Virtual time, in which the first task keeps its memory.
    gate.arrive.remote()
    ftray.get(refs)
    assert 1 <= kills(cluster) <= 4


@simulated(cpus=4, settings=LIMITED)
def test_rare_large_inputs_hold_back_no_small_ones(cluster):
    task = ftray.remote(hold)
    sizes = [(1_100, 3) if number % 30 == 0 else (1, 0.5) for number in range(90)]
    assert seconds_for(lambda: [task.remote(*size) for size in sizes]) < 14  # The sleeps take 13.1 s.
    assert kills(cluster) == 0


@simulated(cpus=4, settings=LIMITED)
def test_two_large_inputs_that_do_not_fit_together_kill_no_small_one(cluster):
    @ftray.remote
    def convert(megabytes, seconds):
        hold(megabytes, seconds)
        return context.current_task.get().attempt

    attempts = ftray.get([convert.remote(*size) for size in [(1_100, 3)] * 2 + [(1, 0.3)] * 40])
    assert sum(attempts[:2]) == 1 and not any(attempts[2:])


@simulated(cpus=2, settings=LIMITED)
def test_tasks_that_wait_for_a_slow_actor_fit_into_memory_and_let_other_functions_pass(cluster):
    @ftray.remote
    class Loader:
        def load(self):
            time.sleep(10)

    @ftray.remote
    def use(refs):
        take(80)
        time.sleep(0.1)
        ftray.get(refs[0])
        take(-80)
        return system.getpid()

    loader = Loader.remote()
    table = loader.load.remote()
    refs = [use.remote([table]) for _ in range(40)]
    assert seconds_for(lambda: ftray.remote(hold).remote(0, 0)) < 3
    assert len(set(ftray.get(refs))) <= 18
    assert kills(cluster) == 0


@simulated(cpus=2)
def test_tasks_that_wait_for_one_behind_them_are_hardly_delayed(cluster):
    first = ftray.remote(time.sleep).remote(0.2)
    second = ftray.remote(lambda _: 1).remote(first)
    use = ftray.remote(lambda refs: ftray.get(refs[0]))
    assert seconds_for(lambda: [use.remote([second]) for _ in range(30)]) < 3


@pytest.mark.heavy
@simulated(cpus=2)
def test_tasks_that_poll_an_actor_for_each_other_all_start_soon(cluster):
    @ftray.remote(num_cpus=0, max_concurrency=24)
    class Meeting:
        def __init__(self):
            self.arrived = set()

        def poll(self, number):
            self.arrived.add(number)
            time.sleep(0.3)
            return len(self.arrived) == 24

    @ftray.remote
    def attend(meeting, number):
        while not ftray.get(meeting.poll.remote(number)):
            pass

    meeting = Meeting.remote()
    assert seconds_for(lambda: [attend.remote(meeting, number) for number in range(24)]) < 10


@pytest.mark.heavy
@simulated(cpus=2)
def test_recursion_goes_down_instead_of_across(cluster):
    @ftray.remote
    def tree(depth):
        time.sleep(0.03)
        below = ftray.get([tree.remote(depth - 1) for _ in range(2)]) if depth else []
        return {system.getpid()}.union(*below)

    started = time.monotonic()
    assert len(ftray.get(tree.remote(7))) < 46
    assert time.monotonic() - started < 6  # The sleeps take 3.8 s.


@pytest.mark.heavy
@simulated(cpus=2, settings=LIMITED)
def test_the_task_for_which_hungry_tasks_block_goes_before_further_ones(cluster):
    @ftray.remote
    def step(refs=(), after=None, megabytes=0):
        ftray.get(list(refs))
        hold(megabytes, 1 if megabytes else 0)

    ftray.get(step.remote(megabytes=1_200))
    time.sleep(1)
    first = step.remote(after=ftray.remote(num_cpus=0)(time.sleep).remote(0.5))
    assert seconds_for(lambda: [step.remote([first]) for _ in range(8)]) < 10


@simulated(nodes=2, cpus=2, settings=LIMITED)
def test_a_spread_task_waits_where_a_blocked_task_has_the_memory_and_not_where_a_group_has_the_cpus(cluster):
    @ftray.remote
    def hungry(refs=()):
        hold(1_200, 1)
        ftray.get(list(refs))

    group = placement_group([{"CPU": 2}])
    ftray.get([group.ready(), hungry.remote()])
    late = hungry.options(scheduling_strategy="SPREAD").remote(ftray.remote(lambda: time.sleep(3) or ()).remote())
    ftray.get(hungry.remote([late]), timeout=60)
    remove_placement_group(group)


@simulated(cpus=2, settings={**LIMITED, "admit_by_memory": 0})
def test_a_node_that_joins_follows_the_switch_of_its_cluster(cluster):
    task = ftray.remote(hold)
    ftray.get(task.remote(1_200, 1.5))
    assert seconds_for(lambda: [task.remote(0, 1), task.remote(0, 1)]) < 1.5


@simulated(cpus=4)
def test_only_short_tasks_use_the_cpus_that_are_reserved_for_a_large_one(cluster):
    nap = ftray.remote(time.sleep)
    quick = ftray.remote(lambda: time.sleep(0.05))
    ftray.get([quick.remote(), nap.remote(0)])
    started = time.monotonic()
    running = nap.remote(15)
    time.sleep(0.3)
    large = ftray.remote(num_cpus=4)(lambda: time.monotonic()).remote()
    time.sleep(1.5)
    assert seconds_for(lambda: [quick.remote() for _ in range(60)]) < 1.5
    backlog = [nap.remote(6) for _ in range(4)]
    assert ftray.get(large) - started < 15.2
    ftray.get([running, *backlog])
