"""The order of tasks with stored results, backpressure and priorities."""

from __future__ import annotations

import time
from collections import deque
from itertools import pairwise

import pytest
from support.processes import wait_for_file, wait_until
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import TaskCancelledError
from ftray.features.current_core import get_core
from ftray.owner.tasks.states import THROTTLED

pytestmark = pytest.mark.heavy

BLOCK = 200_000
STORE = 16 * 200_000
COUNT = 48
small_store = simulated(nodes=0, driver_cpus=2, store_bytes=STORE)


@ftray.remote
def load(number):
    time.sleep(0.001)
    return bytes([number]) * BLOCK


@ftray.remote
def copy(block):
    time.sleep(0.001)
    return bytes(block)


@ftray.remote
def first(*blocks, sleep=0.001):
    time.sleep(sleep)
    return sum(block[0] for block in blocks)


@ftray.remote(num_cpus=0)
class Reader:
    def __init__(self, start_s=0.0):
        time.sleep(start_s)

    def first(self, block, sleep=0.05):
        time.sleep(sleep)
        return block[0]

    def wait_for(self, block, refs):
        ftray.wait(refs, num_returns=len(refs), fetch_local=False)


def get(refs):
    return ftray.get(refs, timeout=600)


def loads(count=COUNT):
    return [load.remote(number) for number in range(count)]


def status(cluster, host=None):
    return cluster.query(host or cluster.world.cluster.home, "status")


def spilled(cluster):
    return sum(status(cluster, host)["store"]["spilled_bytes_total"] for host in [None, *cluster.nodes])


def throttled():
    return [task for task in get_core().submitter.table.by_id.values() if task.state is THROTTLED]


def stages():
    refs = loads()
    refs = [copy.remote(ref) for ref in refs]
    return [first.remote(ref) for ref in refs], list(range(COUNT))


def pairs():
    left = [copy.remote(ref) for ref in loads()]
    right = loads()
    return [first.remote(a, b) for a, b in zip(left, right)], list(range(0, 2 * COUNT, 2))


def groups():
    refs = loads()
    return [first.remote(*refs[start::12]) for start in range(12)], [sum(range(x, COUNT, 12)) for x in range(12)]


def other_shape():
    return [first.options(num_cpus=2).remote(ref, sleep=0.02) for ref in loads()], list(range(COUNT))


def slow_actor(start_s=0.0, sleep=0.05, step=1):
    reader = Reader.remote(start_s)
    return [reader.first.remote(ref, sleep) for ref in loads()[::step]], list(range(COUNT))[::step]


def stage_before_an_actor():
    reader = Reader.remote()
    return [reader.first.remote(ref) for ref in [copy.remote(ref) for ref in loads()]], list(range(COUNT))


@ftray.remote
def blocks():
    for number in range(COUNT):
        time.sleep(0.001)
        yield bytes([number]) * BLOCK


@ftray.remote(num_cpus=0)
class Camera:
    def frame(self, number):
        time.sleep(0.002)
        return bytes([number]) * BLOCK

    def ping(self):
        pass


def generator_source():
    return [first.remote(ref, sleep=0.05) for ref in blocks.remote()], list(range(COUNT))


def generator_before_an_actor():
    reader = Reader.remote()
    return [reader.first.remote(ref) for ref in blocks.remote()], list(range(COUNT))


def generator_and_stage_before_an_actor():
    reader = Reader.remote()
    return [reader.first.remote(copy.remote(ref)) for ref in blocks.remote()], list(range(COUNT))


def actor_source():
    camera = Camera.remote()
    get(camera.ping.remote())
    frames = [camera.frame.remote(number) for number in range(COUNT)]
    return [first.remote(ref, sleep=0.05) for ref in frames], list(range(COUNT))


def slow_submission():
    reader = Reader.remote()
    refs = []
    for number in range(COUNT):
        refs.append(reader.first.remote(load.remote(number)))
        time.sleep(0.01)
    return refs, list(range(COUNT))


def wait_loop():
    pending = loads()
    numbers = []
    while pending:
        done, pending = ftray.wait(pending)
        numbers.append(get(done)[0][0])
        time.sleep(0.05)
    return ftray.put(sorted(numbers)), list(range(COUNT))


def as_completed():
    numbers = []
    for block in ftray.util.as_completed(loads()):
        numbers.append(block[0])
        time.sleep(0.05)
    return ftray.put(sorted(numbers)), list(range(COUNT))


def loop_behind_two_stages():
    refs = deque(copy.remote(load.remote(number)) for number in range(COUNT))
    numbers = []
    while refs:
        numbers.append(get(refs.popleft())[0])
        time.sleep(0.05)
    return ftray.put(numbers), list(range(COUNT))


@ftray.remote
def add(total, block):
    time.sleep(0.02)
    return total + block[0]


def fold(options_of):
    total = 0
    for number in range(COUNT):
        total = add.remote(total, load.options(**options_of(number)).remote(number))
    return total, sum(range(COUNT))


def three_owners():
    nested = ftray.remote(lambda: get(stages()[0]))
    return [nested.remote() for _ in range(3)], [list(range(COUNT))] * 3


PROGRAMS = {
    "generator source": generator_source,
    "generator before an actor": generator_before_an_actor,
    "generator and stage before an actor": generator_and_stage_before_an_actor,
    "actor source": actor_source,
    "slow submission": slow_submission,
    "wait loop": wait_loop,
    "as_completed": as_completed,
    "loop behind two stages": loop_behind_two_stages,
    "own amounts": lambda: fold(lambda number: {"memory": 1000 + number * 37 % COUNT}),
    "own names": lambda: fold(lambda number: {"name": f"load-{number}"}),
    "options for each task": lambda: fold(lambda number: {"timeout_s": 60}),
    "three owners": three_owners,
    "stages": stages,
    "pairs": pairs,
    "groups": groups,
    "other shape": other_shape,
    "slow actor": slow_actor,
    "actor that starts late": lambda: slow_actor(start_s=3.0),
    "actor in reverse": lambda: slow_actor(step=-1),
    "stage before an actor": stage_before_an_actor,
}


@pytest.mark.parametrize("name", PROGRAMS)
@small_store
def test_a_pipeline_larger_than_the_store_spills_nothing(cluster, name):
    refs, expected = PROGRAMS[name]()
    assert get(refs) == expected
    assert spilled(cluster) == 0


@pytest.mark.parametrize("name", ["stages", "pairs"])
@simulated(nodes=2, cpus=1, store_bytes=2 * STORE)
def test_nor_does_it_on_several_nodes(cluster, name):
    refs, expected = PROGRAMS[name]()
    assert get(refs) == expected
    assert spilled(cluster) == 0


@simulated(nodes=2, cpus=1, store_bytes=2 * STORE, seeds=range(3))
def test_slow_actors_on_several_nodes_spill_nothing(cluster):
    for refs, expected in [slow_actor() for _ in range(3)]:
        assert get(refs) == expected
    assert spilled(cluster) == 0


@small_store
def test_a_barrier_gets_its_arguments_without_waiting_for_a_slow_reader(cluster):
    reader = Reader.remote()
    refs = loads()
    read = [reader.first.remote(ref, 1.0) for ref in refs]
    total = first.remote(*refs)
    del refs
    assert get(total) == sum(range(COUNT))
    assert len(ftray.wait(read, num_returns=COUNT, timeout=0)[0]) < 3
    get(read)


@pytest.mark.parametrize("destination", ["program", "actor", "task"])
@small_store
def test_results_with_a_new_destination_do_not_wait_for_the_former_one(cluster, destination):
    slow, fast = Reader.remote(), Reader.remote()
    backlog = [slow.first.remote(copy.remote(ref), 0.5) for ref in loads()]
    ftray.wait(backlog, num_returns=2)
    started = time.monotonic()
    for number in range(8):
        result = copy.remote(load.remote(number))
        wait_until(throttled, 60, "producers are held")
        if destination == "program":
            assert get(result)[0] == number
        else:
            assert get(fast.first.remote(result, 0) if destination == "actor" else first.remote(result)) == number
    assert time.monotonic() - started < 0.5
    assert get(backlog) == list(range(COUNT))


@small_store
def test_slow_producers_use_all_cpus_although_their_results_fill_the_store(cluster):
    @ftray.remote
    def compute(block=None):
        time.sleep(1)
        return bytes(STORE * 2 // 5)

    started = time.monotonic()
    get([first.remote(compute.remote(compute.remote())) for _ in range(8)])
    assert time.monotonic() - started < 9


@small_store
def test_a_reader_that_waits_for_all_producers_gets_them(cluster):
    reader = Reader.remote()
    refs = loads()
    done = [reader.wait_for.remote(refs[0], refs), *(reader.first.remote(ref, 0) for ref in refs)]
    assert get(done)[1:] == list(range(COUNT))


@small_store
def test_an_actor_that_gathers_batches_delays_only_the_first(cluster):
    @ftray.remote(num_cpus=0, max_concurrency=COUNT)
    class Batcher:
        calls = 0

        def add(self, block):
            self.calls += 1
            full = -(-self.calls // COUNT) * COUNT
            wait_until(lambda: self.calls >= full, 600)

    batcher = Batcher.remote()
    get([batcher.add.remote(ref) for ref in loads()])
    started = time.monotonic()
    get([batcher.add.remote(ref) for ref in loads()])
    assert time.monotonic() - started < 2


@pytest.mark.parametrize("sizes", [[BLOCK, *[10] * 7] * COUNT, [10] * 200 + [BLOCK] * COUNT], ids=["filter", "late"])
@small_store
def test_small_results_do_not_hide_the_large_ones_of_a_function(cluster, sizes):
    @ftray.remote
    def make(size):
        time.sleep(size / BLOCK / 1000)
        return bytes(size)

    reader = Reader.remote()
    get([reader.first.remote(make.remote(size), 0.05 * size / BLOCK) for size in sizes])
    assert spilled(cluster) < STORE  # The recall of queued tasks takes as long as several of them.


@small_store
def test_throttled_tasks_say_why_are_passed_and_can_be_cancelled(cluster, tmp_path):
    @ftray.remote(num_cpus=0)
    class Stuck:
        def read(self, block):
            wait_for_file(tmp_path / "go")

    reader = Stuck.remote()
    refs = loads()
    done = [reader.read.remote(ref) for ref in refs]
    wait_until(lambda: status(cluster)["waiting_tasks"], 3, "the node knows")
    reason = "waits until results that fill the object store have been read"
    assert status(cluster)["waiting_tasks"] == [{"name": "load", "reason": reason}]
    assert get(first.remote()) == 0
    assert ftray.get(refs[-2], timeout=0.1)[0] == COUNT - 2
    count = len(throttled())
    ftray.cancel(refs[-1])
    assert len(throttled()) == count - 1 > COUNT // 2
    (tmp_path / "go").touch()
    get(done[:-1])
    with pytest.raises(TaskCancelledError):
        get(refs[-1])
    wait_until(lambda: not status(cluster)["waiting_tasks"], 3, "the reason is gone")


@small_store
def test_actors_that_are_fed_in_turn_work_together(cluster):
    readers = [Reader.remote() for _ in range(6)]
    started = time.monotonic()
    get([reader.first.remote(copy.remote(load.remote(0)), 0.25) for reader in readers for _ in range(12)])
    assert time.monotonic() - started < 3.5


@pytest.mark.parametrize("has_stage", [False, True])
@pytest.mark.parametrize("in_order", [True, False])
@small_store
def test_a_program_that_keeps_what_it_reads_does_not_wait_for_a_stall(cluster, in_order, has_stage):
    refs = [copy.remote(ref) for ref in loads()] if has_stage else loads()
    started = time.monotonic()
    for ref in refs if in_order else ftray.util.as_completed(refs, yield_obj_refs=True):
        get(ref)
        time.sleep(0.01)
    assert time.monotonic() - started < 0.9


@pytest.mark.parametrize("wanted", [slice(None), slice(-1, None)], ids=["all", "the last"])
@small_store
def test_a_late_get_behind_two_stages_does_not_wait_for_a_stall(cluster, wanted):
    refs = [copy.remote(ref) for ref in loads()]
    wait_until(throttled, 1, "tasks are held")
    time.sleep(0.1)
    started = time.monotonic()
    get(refs[wanted])
    assert time.monotonic() - started < 0.5


@small_store
def test_a_task_that_waits_for_all_blocks_gets_them_although_their_readers_wait_for_it(cluster):
    refs = loads()
    gate = ftray.remote(lambda refs: ftray.wait(refs, num_returns=len(refs), fetch_local=False) and [0]).remote(refs)
    started = time.monotonic()
    assert get([first.remote(ref, gate) for ref in refs]) == list(range(COUNT))
    assert time.monotonic() - started < 0.9


@pytest.mark.parametrize("caller", ["the owner", "another process"])
@small_store
def test_a_paused_actor_does_not_keep_a_caller_waiting(cluster, caller):
    camera = Camera.remote()
    reader = Reader.remote()
    done = [reader.first.remote(camera.frame.remote(number), 0.1) for number in range(COUNT)]
    wait_until(lambda: status(cluster)["waiting_tasks"], 3, "the actor is paused")
    ask = ftray.remote(lambda camera: get(camera.ping.remote()))
    ftray.get(camera.ping.remote() if caller == "the owner" else ask.remote(camera), timeout=0.5)
    assert get(done) == list(range(COUNT))


@small_store
def test_a_generator_goes_on_if_its_readers_wait_for_its_end(cluster, tmp_path):
    read = ftray.remote(lambda block: wait_for_file(tmp_path / "end"))
    refs = [read.remote(ref) for ref in blocks.remote()]
    (tmp_path / "end").touch()
    get(refs)


@small_store
def test_chains_do_not_overtake_a_plain_task_under_pressure(cluster):
    kept = loads(8)
    chains = kept[:3]
    for _ in range(60):
        chains = [copy.remote(ref) for ref in chains]
    get(kept)
    get(first.remote())
    assert not ftray.wait(chains, timeout=0)[0]
    get(chains)


@ftray.remote
def started_at(*arguments):
    time.sleep(0.01)
    return time.monotonic()


@simulated(nodes=0, driver_cpus=1)
def test_priority_overrides_the_order_and_equal_ones_keep_it(cluster):
    block = load.remote(0)
    priorities = [0, -1, 3, 0, 2.5, 3, -1]
    refs = [started_at.options(priority=priority).remote() for priority in priorities]
    consumer = started_at.options(priority=-2).remote(block)
    times = get(refs)
    assert sorted(range(len(refs)), key=times.__getitem__) == [2, 5, 4, 0, 3, 1, 6]
    assert get(consumer) > max(times)


@simulated(nodes=0, driver_cpus=1, store_bytes=STORE)
def test_an_endless_chain_does_not_starve_an_older_task(cluster):
    kept = loads(8)
    get(kept)
    chain = [copy.remote(load.remote(1))]
    chain.append(copy.remote(chain[0]))
    other = first.remote(load.remote(0))
    started = time.monotonic()
    while not ftray.wait([other], timeout=0)[0]:
        assert time.monotonic() < started + 5
        chain.append(copy.remote(chain[-1]))
        ftray.wait([chain.pop(0)], fetch_local=False)


@simulated(nodes=0, driver_cpus=1)
def test_a_failure_reaches_the_end_of_a_long_chain(cluster):
    ref = load.remote(-1)
    for _ in range(1_000):
        ref = copy.remote(ref)
    with pytest.raises(ValueError, match="load"):
        get(ref)


def test_both_nodes_work_on_a_small_shuffle_that_fills_their_stores(tmp_path):
    side = 8
    block_bytes = 24_000_000 // side
    step_s = 0.025

    @ftray.remote
    def make():
        time.sleep(step_s)
        return bytes(block_bytes)

    @ftray.remote(num_returns=side, max_retries=0)  # Without retries each piece is an object, as large ones are.
    def cut(block):
        time.sleep(step_s)
        return [bytes(len(block) // side)] * side

    @simulated(nodes=2, cpus=1, store_bytes=12_000_000, seeds=range(12))
    def shuffle(cluster):
        get([started_at.remote() for _ in range(40)])
        began = time.monotonic()
        ranges = zip(*[cut.remote(make.remote()) for _ in range(side)])
        assert get([first.remote(*pieces) for pieces in ranges]) == [0] * side
        (tmp_path / str(time.monotonic() - began)).touch()

    shuffle()
    # One node alone would sleep so long. The best schedule counts, since two in three also wait for further spills.
    assert min(float(each.name) for each in tmp_path.iterdir()) < 2 * side * step_s


@simulated(nodes=0, driver_cpus=4, store_bytes=12_000_000)
def test_a_shuffle_of_two_stages_that_exceeds_the_store_does_not_run_one_task_at_a_time(cluster):
    side = 6
    step_s = 0.001
    starts = []

    @ftray.remote(num_returns=side + 1, max_retries=0)
    def cut(*pieces):
        started = time.monotonic()
        time.sleep(step_s)
        return *[bytes(1_000_000 // side)] * side, started

    def stage(arguments):
        """Runs `cut` for each list of arguments. Returns the pieces of each range, for each group of `side` calls."""
        outputs = [cut.remote(*pieces) for pieces in arguments]
        starts.extend(output.pop() for output in outputs)
        return [[*zip(*outputs[start : start + side])] for start in range(0, len(outputs), side)]

    get([started_at.remote() for _ in range(40)])
    groups = stage([()] * side * side)
    groups = stage([pieces for of_range in zip(*groups) for pieces in of_range])
    refs = [first.remote(*pieces) for group in groups for pieces in group]
    del groups
    assert get(refs) == [0] * side * side
    overlapping = sum(later - earlier < step_s for earlier, later in pairwise(sorted(get(starts))))
    assert overlapping >= len(starts) // 4


@simulated(nodes=0, driver_cpus=4)
def test_rounds_of_a_few_short_tasks_spread_over_the_cpus(cluster):
    step = ftray.remote(lambda: time.sleep(0.001) or system.getpid())
    ftray.get(step.remote())  # Its lease lingers, and has room for a whole round.
    for _ in range(100):
        pids = ftray.get([step.remote() for _ in range(3)])
    assert len(set(pids)) == 3
