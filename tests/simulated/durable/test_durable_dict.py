"""A `DurableDict` in an actor: references in its values, failed calls, restarts and power cycles."""

from __future__ import annotations

import time

import pytest
from support.keyed_calls import keyed, till
from support.processes import wait_until
from support.simulated.backups import simulated_backups  # noqa: F401
from support.simulated.committed_state import cycle_power
from support.simulated.durable_actors import LARGE, LOGS, SPOT, add_spot, get, inject, place_of, slowly
from support.simulation import QUICK_DEATHS, simulated

import ftray
from ftray.exceptions import SerializationError
from ftray.features.current_core import get_core
from ftray.operations.admin.backup import back_up, restore
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.sim.cluster.nodes import TOKEN
from ftray.util import DurableDict

pytestmark = pytest.mark.heavy


@ftray.remote(durable=True, **SPOT)
class Store:
    def __init__(self):
        self.values = DurableDict(inner=DurableDict())

    def add(self, key, value):
        self.values["inner"].setdefault(key, []).append((x for x in ()) if value == "unpicklable" else value)
        if value == "raise":
            raise KeyError(key)

    def add_own(self):
        self.add("own", [ftray.put(bytes(LARGE)), slowly.remote("late")])

    def clear(self):
        self.values = DurableDict(inner=DurableDict())

    @ftray.method(read_only=True)
    def read(self):
        return self.values["inner"]


@LOGS
@simulated(nodes=0, driver_on_head=False, settings=QUICK_DEATHS)
def test_entries_and_their_references_outlast_crashes_and_power_cycles(cluster, every):
    add_spot(cluster), add_spot(cluster)
    store = Store.options(lifetime="detached", name="store", checkpoint_every=every).remote()
    get(store.add_own.remote())
    inject(cluster, "worker", *place_of(cluster, store))
    time.sleep(3)
    for number in range(2):
        get(store.add.remote("numbers", number))
        cycle_power(cluster, cluster.world.cluster.heads)
    values = get(store.read.remote())
    assert values["numbers"] == [0, 1] and get(values["own"][0]) == [bytes(LARGE), "late"]
    ftray.kill(store)


@simulated(nodes=1)
def test_objects_and_actors_last_as_long_as_their_entries(cluster):
    add_spot(cluster)
    store = Store.remote()
    box = [ftray.put("value"), till()]
    object_id = box[0].binary()
    get(store.add.remote("box", box))
    del box
    for number in range(2):
        inject(cluster, "worker", *place_of(cluster, store))
        get(store.add.remote("numbers", number))
        time.sleep(1)
    ((ref, actor),) = get(store.read.remote())["box"]
    assert get([ref, actor.add.remote(0)]) == ["value", 1]
    del ref, actor
    get(store.clear.remote())
    wait_until(lambda: object_id not in get_core().runtime.entries, 10, "the object is freed")


@simulated(nodes=1)
def test_a_call_that_raises_keeps_its_write_and_one_that_cannot_be_saved_is_undone(cluster):
    add_spot(cluster)
    store = Store.remote()
    refs = [store.add.remote("a", value) for value in (1, "raise", "unpicklable", *range(2, 60))]
    with pytest.raises(KeyError):
        get(refs[1])
    with pytest.raises(SerializationError, match=r"\['a'\]\[2\].*no effect"):
        get(refs[2])
    inject(cluster, "worker", *place_of(cluster, store))
    assert get(store.read.remote()) == {"a": [1, "raise", *range(2, 60)]}


def connect(cluster):
    heads = tuple(f"tcp:{each.machine.address}:{each.spec.port}" for each in cluster.world.cluster.heads)
    return ClusterConnection(ClusterAddress(heads, bytes.fromhex(TOKEN)))


@simulated(nodes=1)
def test_a_backup_has_the_entries_and_the_idempotency_keys_of_one_moment(cluster, tmp_path):
    add_spot(cluster)
    store = Store.options(lifetime="detached", name="store").remote()
    get(keyed(store.add, "before", "a", 1))
    with connect(cluster) as connection:
        back_up(connection, str(tmp_path / "backup"), "test")
        get(keyed(store.add, "after", "a", 2))
        ftray.kill(store)
        restore(connection, str(tmp_path / "backup"))
    store = ftray.get_actor("store")
    get([keyed(store.add, "before", "a", 3), keyed(store.add, "after", "a", 4)])
    assert get(store.read.remote()) == {"a": [1, 4]}
    ftray.kill(store)
