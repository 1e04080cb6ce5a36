"""Reconstruction of generator items, of inputs that cannot be made again, with scarce resources, and by successors."""

from __future__ import annotations

import itertools
import time

import pytest
from support.processes import wait_until
from support.simulated.lineage import LIMIT_S, SIZE, SPOT, add_spot, attempt, finished, get
from support.simulation import id_of, simulated

import ftray
from ftray.exceptions import GetTimeoutError, ObjectReconstructionFailedError
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.heavy


def replace(cluster, node, count=1):
    cluster.kill_node(node)
    return add_spot(cluster, count)


@ftray.remote(**SPOT)
def make(letter=b"a"):
    return letter * SIZE


@ftray.remote(**SPOT)
def upper(data):
    return data.upper()


@pytest.mark.parametrize("num_returns", ["streaming", "dynamic"])
@pytest.mark.parametrize("again", [2, 4])
@simulated()
def test_a_replay_that_divides_its_data_differently_is_an_error(cluster, num_returns, again):
    @ftray.remote(**SPOT, num_returns=num_returns)
    def chunks():
        count = again if attempt() else 3
        yield from [bytes(3 * SIZE // count)] * count

    node = add_spot(cluster)
    refs = list(chunks.remote() if num_returns == "streaming" else get(chunks.remote()))
    replace(cluster, node)
    for ref in refs:
        with pytest.raises(ObjectReconstructionFailedError, match="had yielded 3 items"):
            get(ref)


@pytest.mark.parametrize("num_returns", ["streaming", "dynamic"])
@simulated()
def test_a_replay_that_raises_gives_no_item_the_exception_of_a_later_one(cluster, num_returns):
    @ftray.remote(**SPOT, num_returns=num_returns)
    def pages():
        for number in range(4):
            if number == 2 and attempt():
                raise OSError("page 2 is gone")
            yield bytes(SIZE)

    node = add_spot(cluster)
    refs = list(pages.remote() if num_returns == "streaming" else get(pages.remote()))
    replace(cluster, node)
    assert get(refs[:2]) == [bytes(SIZE)] * 2
    for ref in refs[2:]:
        with pytest.raises(ObjectReconstructionFailedError, match=r"(?s)raised after 2.*OSError: page 2 is gone"):
            get(ref)


@simulated()
def test_a_retry_that_ends_before_the_items_that_have_arrived_is_an_error(cluster):
    @ftray.remote(retry_exceptions=True)
    def shrinking():
        yield from range(1 if attempt() else 3)
        if not attempt():
            raise ConnectionError

    *items, last = shrinking.remote()
    assert get(items) == [0, 1, 2]
    with pytest.raises(ObjectReconstructionFailedError, match="yielded only 1"):
        get(last)


@pytest.mark.parametrize("pause_s", [0.0, 1.0])
@simulated()
def test_items_of_a_dropped_generator_are_reconstructed(cluster, pause_s):
    @ftray.remote(**SPOT, max_retries=1, generator_backpressure_num_objects=2)
    def endless():
        for number in itertools.count():
            yield bytes([number]) * SIZE

    node = add_spot(cluster)
    refs = list(itertools.islice(endless.remote(), 3))
    time.sleep(pause_s)
    replace(cluster, node)
    assert [get(ref)[0] for ref in refs] == [0, 1, 2]


@ftray.remote(**SPOT, max_restarts=1, max_task_retries=1)
class Source:
    def __init__(self):
        self.made = 0

    @ftray.method(generator_backpressure_num_objects=2)
    def items(self, count=None):
        for number in itertools.islice(itertools.count(), count):
            self.made += 1
            yield bytes([number % 256]) * (SIZE if number < 20 else 1)

    def count(self):
        return self.made


def lose_the_first_item(node, items):
    """Reads until it has been spilled, and deletes its file."""
    refs = list(itertools.islice(items, 15))
    del node.machine.files[next(path for path in node.machine.files if "/spill/" in path)]
    return refs


@pytest.mark.parametrize("has_later_call", [False, True])
@simulated(store_bytes=2 << 20)
def test_an_actors_endless_generator_is_restarted_for_a_lost_item_and_keeps_its_backpressure(cluster, has_later_call):
    node = add_spot(cluster)
    source = Source.remote()
    items = source.items.remote()
    later = source.count.remote() if has_later_call else None
    refs = lose_the_first_item(node, items)
    assert [get(ref)[0] for ref in refs] == list(range(15))
    assert [get(next(items))[0] for _ in range(10)] == list(range(15, 25))
    time.sleep(1)  # virtual time, in which a generator without backpressure would run far ahead
    del items
    first_run = get(later) if has_later_call else 17
    assert get(source.count.remote()) - first_run <= 27


@simulated(store_bytes=2 << 20)
def test_an_actors_generator_that_has_lost_an_item_ends_before_a_later_call(cluster):
    node = add_spot(cluster)
    source = Source.remote()
    items = source.items.remote(100)
    later = source.count.remote()
    refs = lose_the_first_item(node, items)
    assert get(refs[0])[0] == 0
    assert get(later) == 100
    assert [get(ref)[0] for ref in (*refs, *items)] == list(range(100))


@simulated()
def test_an_actors_generator_keeps_its_backpressure_when_its_node_is_lost(cluster):
    node = add_spot(cluster)
    source = Source.remote()
    items = source.items.remote()
    first = next(items)
    replace(cluster, node)
    assert get(first)[0] == 0
    time.sleep(1)  # virtual time, in which a generator without backpressure would run far ahead
    del items
    assert get(source.count.remote()) <= 3


@simulated()
def test_a_durable_actors_large_items_are_not_lost_with_its_node(cluster):
    node = add_spot(cluster)
    source = Source.options(durable=True).remote()
    items = source.items.remote(10)
    first = next(items)
    replace(cluster, node)
    assert [get(ref)[0] for ref in (first, *items)] == list(range(10))
    assert get(source.count.remote()) == 10


@pytest.mark.parametrize("num_returns", ["streaming", 3])
@simulated()
def test_items_of_a_failed_generator_are_reconstructed(cluster, num_returns):
    @ftray.remote(**SPOT, num_returns=num_returns)
    def failing():
        yield b"a" * SIZE
        yield b"b" * SIZE
        raise KeyError

    node = add_spot(cluster)
    first, second, last = failing.remote()
    finished(last)
    replace(cluster, node)
    assert (get(first)[:1], get(second)[:1]) == (b"a", b"b")


@simulated()
def test_an_input_made_without_retries_is_kept_for_its_consumer(cluster):
    cluster.add_node(1, resources={"steady": 1})
    node = add_spot(cluster)
    ref = finished(upper.remote(make.options(max_retries=0, resources={"steady": 1}).remote()))
    replace(cluster, node)
    assert get(ref)[:1] == b"A"


@simulated()
def test_a_restarting_actor_gives_up_the_resource_that_its_argument_needs(cluster):
    @ftray.remote(**SPOT, max_restarts=1, max_task_retries=1)
    class Model:
        def __init__(self, weights):
            self.weights = weights

        def size(self):
            return len(self.weights)

    node = add_spot(cluster)
    model = Model.remote(make.remote())
    assert get(model.size.remote()) == SIZE
    replace(cluster, node)
    assert get(model.size.remote()) == SIZE


@simulated()
def test_a_borrowers_task_gives_up_the_resource_that_its_argument_needs(cluster):
    @ftray.remote
    class Borrower:
        def keep(self, refs):
            self.ref = finished(refs[0])

        def use(self):
            return get(upper.remote(self.ref))[:1]

    borrower = Borrower.remote()
    get(borrower.keep.remote([ftray.put(0)]))
    node = add_spot(cluster)
    get(borrower.keep.remote([make.remote()]))
    replace(cluster, node)
    assert get(borrower.use.remote()) == b"A"


@simulated()
def test_a_rerun_of_an_actor_call_goes_before_a_call_that_waits_for_it(cluster):
    @ftray.remote(**SPOT, max_restarts=1, max_task_retries=2)
    class Stage:
        def upper(self, data):
            return data.upper()

    node = add_spot(cluster, 2)
    stage = Stage.remote()
    ref = finished(stage.upper.remote(make.remote()))
    replace(cluster, node, 2)
    assert get(stage.upper.remote(ref))[:1] == b"A"


@pytest.mark.parametrize("ending", ["exit", "drain"])
@simulated()
def test_a_successor_reconstructs_what_its_predecessor_had_submitted(cluster, ending):
    @ftray.remote(**SPOT, max_restarts=1, max_task_retries=1)
    class Stage:
        def swap(self, data):
            return data.swapcase()

    @ftray.remote
    class Owner:
        def submit(self, stage):
            chain = upper.remote(make.remote(ftray.put(b"x")))
            return [finished(chain), finished(stage.swap.remote(chain))]

        def leave(self):
            ftray.actor.exit_actor()

    home = cluster.add_node(1)
    node = add_spot(cluster, 2)
    owner = Owner.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(home), soft=False)).remote()
    refs = get(owner.submit.remote(Stage.remote()))
    if ending == "exit":
        finished(owner.leave.remote())
        wait_until(home.node.features.succession.owners.serving, LIMIT_S, "the successor starts")
    else:
        del owner
        wait_until(home.node.features.succession.owners.serving, LIMIT_S, "the successor starts")
        cluster.drain(home)
    replace(cluster, node, 2)
    assert [value[:1] for value in get(refs)] == [b"X", b"x"]


@simulated()
def test_an_actor_waits_for_an_argument_that_is_lost_while_it_waits_for_another(cluster, tmp_path):
    @ftray.remote
    def gate():
        wait_until((tmp_path / "open").exists, LIMIT_S, "the gate opens")

    @ftray.remote
    class Sizer:
        def __init__(self, data, _):
            self.size = len(data)

        def get(self):
            return self.size

    node = add_spot(cluster)
    data = finished(make.remote())
    opened = gate.options(resources={"steady": 1}).remote()
    cluster.add_node(1, resources={"steady": 1})
    sizer = Sizer.remote(data, opened)
    cluster.kill_node(node)
    with pytest.raises(GetTimeoutError):
        ftray.get(data, timeout=1)
    (tmp_path / "open").touch()
    finished(opened)
    add_spot(cluster)
    assert get(sizer.get.remote()) == SIZE


@simulated()
def test_lineage_survives_a_rerun_whose_only_lost_result_is_dropped(cluster):
    @ftray.remote(**SPOT, num_returns=2)
    def halves(data):
        time.sleep(1)
        return data, data

    node = add_spot(cluster)
    other = cluster.add_node(1, resources={"other": 1})
    first, second = halves.remote(ftray.put(b"a" * SIZE))
    last = finished(upper.options(resources={"other": 1}).remote(second))
    del second
    replace(cluster, node)
    with pytest.raises(GetTimeoutError):
        ftray.get(first, timeout=0.5)
    del first
    time.sleep(3)
    cluster.kill_node(other)
    cluster.add_node(1, resources={"other": 1})
    assert get(last)[:1] == b"A"


@simulated(latency_ms=5.0, seeds=range(3))
def test_a_successor_gets_no_worker_that_drops_its_predecessors_tasks(cluster):
    @ftray.remote
    class Owner:
        def submit(self):
            return [finished(make.remote(b"x"))]

        def leave(self):
            make.remote(b"y")  # its lease is granted while this process exits
            time.sleep(0.0005)
            ftray.actor.exit_actor()

    home = cluster.add_node(1)
    node = add_spot(cluster)
    owner = Owner.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(home), soft=False)).remote()
    (ref,) = get(owner.submit.remote())
    replace(cluster, node)
    finished(make.remote(b"z"))  # leaves an idle worker
    time.sleep(1)
    finished(owner.leave.remote())
    wait_until(home.node.features.succession.owners.serving, LIMIT_S, "the successor starts")
    assert get(ref)[:1] == b"x"


@simulated(nodes=0)
def test_a_task_returned_for_a_lost_argument_does_not_count_towards_max_calls(cluster):
    reader = {"resources": {"reader": 1}}

    @ftray.remote(**reader)
    class Counter:
        def ping(self):
            return True

    node = add_spot(cluster)
    other = cluster.add_node(1, **reader)
    ref = finished(make.remote())
    both_ways = [(node.machine, other.machine), (other.machine, node.machine)]
    both_ways += [(node.machine, head.machine) for head in cluster.world.cluster.heads]
    cluster.world.cluster.network.cut(both_ways)
    size = ftray.remote(lambda data: len(data)).options(max_calls=1, **reader).remote(ref)
    time.sleep(4)

    counter = Counter.remote()
    assert get(counter.ping.remote())
    assert get(counter.ping.remote())
    ftray.kill(counter)
    cluster.world.cluster.network.heal(both_ways)
    assert get(size) == SIZE


@simulated(nodes=0)
def test_cancel_all_leaves_the_reconstruction_of_a_finished_task(cluster):
    host = cluster.add_node(1, {"place": 1})
    ref = ftray.remote(resources={"place": 1})(lambda: bytes(300_000)).remote()
    ftray.wait([ref], fetch_local=False)
    cluster.kill_node(host)
    with pytest.raises(ftray.exceptions.GetTimeoutError):
        ftray.get(ref, timeout=1)
    ftray.cancel_all()
    cluster.add_node(1, {"place": 1})
    assert ftray.get(ref) == bytes(300_000)
