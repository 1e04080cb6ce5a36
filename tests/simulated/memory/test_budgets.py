"""A small head keeps only as much for others as its memory and its disk allow."""

from __future__ import annotations

import logging
import time

import pytest
from support.processes import wait_until
from support.simulated.committed_state import cycle_power, files_of
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import CopiesUnavailableError
from ftray.features.durable.replication.copies import Copy
from ftray.raylet import node
from ftray.raylet.memory.logic.victims import Usage
from ftray.raylet.scheduling import budgets
from property_tests.searches.disk import SimFiles

pytestmark = pytest.mark.heavy

LIMIT_S = 60.0
ROOM = 1_000_000
patch = pytest.MonkeyPatch()  # Each test has a process of its own.


@ftray.remote(durable=True, num_cpus=0.25)
class Table:
    version = 0

    def fill(self, percent):
        self.version += 1
        self.data = bytes([self.version]) * (ROOM * percent // 100)
        return self.version


def detached(count):
    return [Table.options(lifetime="detached", name=f"table{each}").remote() for each in range(count)]


def fill(tables, percent):
    return ftray.get([each.fill.remote(percent) for each in tables], timeout=LIMIT_S)


def end(tables):
    while tables:
        ftray.kill(tables.pop())


def head_of(cluster):
    return cluster.world.cluster.heads[0]


def after_each(cls, method, measure):
    values = []
    original = getattr(cls, method)

    def measured(*arguments):
        result = original(*arguments)
        values.append(measure())
        return result

    patch.setattr(cls, method, measured)
    return values


def limit_memory(cluster):
    """Gives the head `ROOM` for state. Returns a growing list of what it uses."""
    head = head_of(cluster).node
    head.info.memory_bytes = 8 * ROOM
    copies = head.features.state_replica.copies.values()
    return after_each(Copy, "stage", lambda: sum(each.used_bytes for each in copies))


def limit_disk(cluster):
    """Gives the head a volume of `ROOM`. Returns a growing list of its free space."""

    def free(path=""):
        return ROOM - sum(len(each.data) for each in files_of(head_of(cluster)))

    patch.setattr(budgets, "JOURNAL_BYTES_MIN", 0)
    patch.setattr(system, "free_disk_bytes", free)
    return after_each(SimFiles, "pwrite", free)


def restart_with_memory(cluster, size_bytes):
    head = head_of(cluster)
    with pytest.MonkeyPatch.context() as limit:
        limit.setattr(node, "memory_readings", lambda groups: [Usage(0, size_bytes, "a test")])
        head.machine.power_off()
        time.sleep(0.1)
        head.start()
        wait_until(lambda: head.running, LIMIT_S, "the head is back")


def warnings():
    found = []
    patch.setattr(logging.getLogger("ftray.durable.replication"), "warning", lambda form, text: found.append(text))
    return found


@pytest.mark.parametrize(("others", "warning"), [(0, "too few nodes can hold it"), (1, "no stable node holds it")])
@simulated(nodes=1)
def test_states_that_outgrow_the_head_leave_it_and_say_so(cluster, others, warning):
    for _ in range(others):
        cluster.add_node(0)
    used = limit_memory(cluster)
    logged = warnings()
    tables = [Table.remote() for _ in range(3)]
    assert [fill(tables, percent) for percent in (1, 40, 40)] == [[1] * 3, [2] * 3, [3] * 3]
    assert max(used) <= ROOM
    assert logged and all(warning in each and "calls go on" in each for each in logged)
    assert "held_state_memory_bytes" in cluster.query(cluster.nodes[0], "node")["exposed"][0]


@simulated(nodes=0, driver_cpus=1, settings={"held_state_memory_bytes": ROOM // 10})
def test_a_single_node_holds_the_state_of_its_own_actors(cluster):
    assert head_of(cluster).node.features.state_replica.budget_bytes == ROOM // 10
    assert fill([Table.remote()], 30) == [1]


@simulated(nodes=2)
def test_detached_states_displace_others_and_are_rewritten_in_turn(cluster):
    used = limit_memory(cluster)
    other = [Table.remote()]
    fill(other, 45)
    tables = detached(3)
    assert [fill(tables, 23) for _ in range(2)] == [[1] * 3, [2] * 3]
    assert fill(other, 45) == [2]
    assert max(used) <= ROOM * 1.07  # A part is refused after it has arrived.
    end(tables)


@pytest.mark.parametrize(("count", "percent"), [(1, 30), (3, 20)])
@simulated(nodes=1)
def test_states_that_take_much_of_the_volume_are_rewritten(cluster, count, percent):
    free = limit_disk(cluster)
    tables = detached(count)
    assert [fill(tables, percent) for _ in range(4)][-1] == [4] * count
    assert min(free) >= ROOM // 8
    end(tables)


@simulated(nodes=1)
def test_a_state_that_does_not_fit_on_the_volume_waits_with_a_warning_and_stops_no_other(cluster):
    free = limit_disk(cluster)
    logged = warnings()
    tables = detached(2)
    waiting = tables[0].fill.remote(95)
    wait_until(lambda: logged, 10.0, "a warning")
    assert "enlarge the volume" in logged[0] and "calls wait" in logged[0]
    assert fill(tables[1:], 20) == [1] and min(free) > ROOM // 2
    patch.setattr(system, "free_disk_bytes", lambda path: 10 * ROOM)
    assert ftray.get(waiting, timeout=LIMIT_S) == 1
    end(tables)


@simulated(nodes=1, driver_on_head=False)
def test_a_head_keeps_the_files_that_it_has_no_memory_to_load(cluster):
    tables = detached(3)
    fill(tables, 40)
    restart_with_memory(cluster, 8 * ROOM)
    time.sleep(1.0)
    assert 0 < head_of(cluster).node.features.state_replica.room.size_bytes <= ROOM
    cycle_power(cluster, [head_of(cluster)])
    assert fill(tables, 1) == [2] * 3
    end(tables)


@simulated(nodes=1, store_bytes=2 << 20)
def test_required_copies_leave_room_for_the_journal(cluster):
    @ftray.remote
    def put_many():
        return len([ftray.put(bytes(ROOM // 2), copies=2) for _ in range(5)])

    patch.setattr(system, "free_disk_bytes", lambda path: budgets.JOURNAL_BYTES_MIN)
    with pytest.raises(CopiesUnavailableError, match="nearly full"):
        ftray.get(put_many.remote(), timeout=LIMIT_S)


@simulated(nodes=0, driver_on_head=False)
def test_records_that_outgrow_the_head_move_and_still_survive_their_node(cluster):
    @ftray.remote(resources={"owner": 1}, max_retries=0)
    def put_many():
        return [ftray.put(bytes([each]) * 8_000) for each in range(40)]

    restart_with_memory(cluster, 16 * 20_000)
    cluster.add_node(1)
    host = cluster.add_node(1, {"owner": 1})
    refs = ftray.get(put_many.remote(), timeout=LIMIT_S)
    replica = head_of(cluster).node.features.succession.logic.replica
    wait_until(lambda: not replica.count_needed(), 10.0, "the head drops the records")
    assert "records of owners" in cluster.query(host, "node")["exposed"][0]
    cluster.kill_node(host)
    assert [each[0] for each in ftray.get(refs, timeout=LIMIT_S)] == list(range(40))


@simulated(nodes=0, store_bytes=4 * ROOM, settings={"spill_bytes_max": ROOM})
def test_protected_results_leave_room_for_the_drivers_own_objects(cluster):
    @ftray.remote
    def shard():
        time.sleep(10)
        return bytes(ROOM // 4)

    cluster.add_node(10, labels={"ray.io/market-type": "spot"}, object_store_bytes=10 * ROOM)
    shards = [shard.remote() for _ in range(20)]
    ftray.wait(shards, num_returns=len(shards), fetch_local=False)
    time.sleep(30)
    assert cluster.world.cluster.home.node.raylet.store.table.stats().pinned_bytes >= ROOM
    assert len(ftray.get(ftray.put(bytes(2 * ROOM)))) == 2 * ROOM
