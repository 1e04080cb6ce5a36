"""`Queue.take` loses no item, whichever of the consumer, its node and the queue's actor dies."""

from __future__ import annotations

import signal
import time

import pytest
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError, ObjectReconstructionFailedError, WorkerCrashedError
from ftray.util.queue import Empty, Queue
from ftray.util.queue_channel import CALLS_BEFORE_OPENING
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

both_kinds = pytest.mark.parametrize("durable", [False, True], ids=["ordinary", "durable"])


def on_node(node_id):
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node_id, soft=False)}


def queue_with(items, **options):
    queue = Queue(actor_options=on_node(ftray.get_runtime_context().get_node_id()), **options)
    queue.put_nowait_batch(items)
    return queue


def die():
    system.kill(system.getpid(), signal.SIGKILL)


def finish_next(queue, timeout=30):
    with queue.take(timeout=timeout) as item:
        return item


@ftray.remote(num_cpus=0)
class Holder:
    """Stays in a block between its calls."""

    def begin(self, queue):
        self.block = queue.take()
        return self.block.__enter__()

    def end(self):
        self.block.__exit__(None, None, None)

    def share(self):
        """Gives this process a successor."""
        return [ftray.put("shared")]

    def die(self):
        die()


@both_kinds
@simulated(nodes=0, driver_cpus=2)
def test_an_item_whose_block_raises_comes_again_and_is_then_set_aside(cluster, durable):
    queue = queue_with(["bad", "good"], durable=durable, max_attempts=3)
    deliveries = []
    for _ in range(3):
        block = queue.take()
        with pytest.raises(ValueError, match="cannot parse"), block as item:
            assert (item, queue.qsize(), queue.unfinished()) == ("bad", 1, 2)
            raise ValueError("cannot parse")
        deliveries.append(block.is_repeated)
    assert deliveries == [False, True, True]
    assert not queue.join(timeout=1)
    block = queue.take()
    with block as item:
        assert item == "good" and not block.is_repeated
    assert queue.join() and queue.unfinished() == 0
    [(item, attempts, reason)] = queue.failed_items(clear=True)
    assert (item, attempts) == ("bad", 3) and reason.endswith("ValueError: cannot parse")
    assert queue.failed_items() == []
    for arguments in ({"block": False}, {"timeout": 0.5}):
        with pytest.raises(Empty), queue.take(**arguments):
            pass
    with pytest.raises(RuntimeError, match="used already"), block:
        pass


@both_kinds
@simulated(nodes=0, driver_cpus=2)
def test_a_failed_batch_comes_again_as_it_was(cluster, durable):
    queue = queue_with([0, 1], maxsize=3, durable=durable)
    producer = ftray.remote(num_cpus=0)(lambda x: time.sleep(1) or x.put_nowait_batch([2, 3, 4])).remote(queue)
    with pytest.raises(KeyError), queue.take_batch(5) as items:
        assert items == [0, 1]
        ftray.get(producer)  # Taken items leave their slots.
        raise KeyError
    assert queue.full()
    for expected in ([0, 1], [2, 3, 4]):
        with queue.take_batch(5) as items:
            assert items == expected


@both_kinds
@pytest.mark.parametrize("death", ["crash", "crash with successor", "kill", "node"])
@simulated(nodes=1)
def test_the_item_of_a_dead_consumer_comes_again(cluster, durable, death):
    node = cluster.add_node(1)
    queue = queue_with(["item"], durable=durable)
    holder = Holder.options(**on_node(id_of(node))).remote()
    assert ftray.get(holder.begin.remote(queue)) == "item"
    shared = ftray.get(holder.share.remote()) if death == "crash with successor" else None
    with pytest.raises(Empty):
        finish_next(queue, timeout=1)
    if death == "node":
        cluster.kill_node(node)
    elif death == "kill":
        ftray.kill(holder)
    else:
        with pytest.raises(ActorDiedError):
            ftray.get(holder.die.remote())
    assert finish_next(queue, timeout=120) == "item"
    assert queue.unfinished() == 0
    assert shared is None or ftray.get(shared) == ["shared"]


@pytest.mark.parametrize("consumer_dies", [False, True])
@simulated(nodes=1)
def test_a_block_outlasts_a_crash_of_a_durable_queue(cluster, consumer_dies):
    queue = queue_with(["in a snapshot", "in the log"], durable=True)
    holders = [Holder.remote(), Holder.remote()]
    ftray.get(holders[0].begin.remote(queue))
    queue.put([ftray.put("A reference causes a snapshot.")])
    ftray.get(holders[1].begin.remote(queue))
    queue.get()
    ftray.kill(queue.actor, no_restart=False)
    if consumer_dies:
        for holder in holders:
            ftray.kill(holder)
        assert {finish_next(queue), finish_next(queue)} == {"in a snapshot", "in the log"}
    else:
        with pytest.raises(Empty):
            finish_next(queue, timeout=5)
        ftray.get([holder.end.remote() for holder in holders])
    assert queue.join(timeout=30)


@simulated(nodes=1)
def test_a_stopped_consumer_keeps_its_item(cluster):
    node = cluster.add_node(1)
    queue = queue_with(["item"])
    holder = Holder.options(**on_node(id_of(node))).remote()
    ftray.get(holder.begin.remote(queue))
    process = cluster.process(id_of(node), ftray.get(holder.__ftray_call__.remote(lambda _: system.getpid())))
    process.freeze()
    with pytest.raises(Empty):
        finish_next(queue, timeout=40)
    process.thaw()
    ftray.get(holder.end.remote())
    assert queue.join(timeout=30)


@ftray.remote(max_retries=-1)
def consume(queue, folder):
    while queue.unfinished():
        with queue.take() as item:
            if item == "poison":
                die()
            with open(folder / "done", "a") as file:
                print(item, file=file)
        if item == "last":
            die()


@both_kinds
@simulated(nodes=0, driver_cpus=2)
def test_an_item_that_kills_its_consumers_is_set_aside(cluster, durable, tmp_path):
    """The ordinary queue has a channel by then. The last block ends just before a death."""
    numbers = list(range(CALLS_BEFORE_OPENING))
    queue = queue_with([*numbers, "poison", *numbers, "last"], durable=durable, max_attempts=2)
    ftray.get(consume.remote(queue, tmp_path))
    assert (tmp_path / "done").read_text().split() == [*map(str, numbers * 2), "last"]
    [(item, attempts, reason)] = queue.failed_items()
    assert (item, attempts) == ("poison", 2) and "SIGKILL" in reason


@both_kinds
@simulated(nodes=0, driver_cpus=2)
def test_a_shutdown_ends_waiting_consumers_and_joins(cluster, durable):
    queue = queue_with(["held"], durable=durable)
    with queue.take():
        waiting = [ftray.remote(finish_next).remote(queue, None), ftray.remote(lambda x: x.join()).remote(queue)]
        assert not ftray.wait(waiting, timeout=3)[0]
        queue.shutdown()
    for ref in waiting:
        with pytest.raises(ActorDiedError):
            ftray.get(ref)


@simulated(nodes=0, driver_cpus=2)
def test_a_durable_actor_is_told_to_use_get(cluster):
    actor = Holder.options(durable=True).remote()
    with pytest.raises(RuntimeError, match="Use `get` of a durable queue"):
        ftray.get(actor.begin.remote(queue_with([1])))


@simulated()
def test_the_result_of_a_consumer_is_not_reconstructed_from_other_items(cluster):
    node = cluster.add_node(1)
    queue = queue_with([1, 2])
    there = NodeAffinitySchedulingStrategy(id_of(node), soft=True)
    consume = ftray.remote(max_retries=-1, scheduling_strategy=there)(lambda x: bytes(200_000 * finish_next(x)))
    ftray.wait([ref := consume.remote(queue)], fetch_local=False)
    cluster.kill_node(node)
    with pytest.raises(ObjectReconstructionFailedError, match="has finished items of a queue"):
        ftray.get(ref)
    assert finish_next(queue) == 2


@ftray.remote(num_cpus=0)
def collect(queue, fatal_item, returns=True):
    items = []
    while queue.unfinished():
        with queue.take() as item:
            if item == fatal_item and not ftray.get_runtime_context().get_attempt_number():
                die()
            items.append(item)
    return items if returns else None


@ftray.remote(num_cpus=0)
def collect_in_a_subtask_and_die(queue):
    items = ftray.get(collect.remote(queue, None))
    if not ftray.get_runtime_context().get_attempt_number():
        die()
    return items


@simulated()
def test_a_retried_consumer_returns_no_value_that_lacks_finished_items(cluster):
    for ref in (
        collect.remote(queue_with([1, 2, 3]), 2),
        collect.remote(queue_with([1, 2, 3]), ftray.put(2)),
        collect_in_a_subtask_and_die.remote(queue_with([1, 2, 3])),
    ):
        with pytest.raises(WorkerCrashedError, match="would be incomplete"):
            ftray.get(ref)
    assert ftray.get(collect.remote(queue_with([1, 2, 3]), 1)) == [1, 2, 3]
    assert ftray.get(collect.remote(queue_with([1, 2, 3]), 2, returns=False)) is None
    assert ftray.get(collect.options(max_retries=1).remote(queue_with([1, 2, 3]), 2)) == [2, 3]
