"""The actors that a durable actor creates live as long as it holds them, and no longer."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_until
from support.simulated.backups import simulated_backups  # noqa: F401
from support.simulated.committed_state import cycle_power
from support.simulated.durable_actors import SPOT, add_spot, die, get, inject, place_of, warnings_in
from support.simulation import simulated

import ftray
from ftray.features.current_core import get_core
from ftray.gcs.state.tables import ActorState
from ftray.operations.admin.backup import back_up, restore
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.sim.cluster.nodes import TOKEN

pytestmark = pytest.mark.heavy


@ftray.remote(durable=True, **SPOT)
class Tree:
    def __init__(self):
        self.children = {}
        self.count = 0

    def add(self, path):
        if not path:
            self.count += 1
            return self.count
        if path[0] not in self.children:
            self.children[path[0]] = Tree.remote()
        return get(self.children[path[0]].add.remote(path[1:]))

    def create_and_crash_once(self, marker, friend=None):
        self.children["a"] = Tree.remote()
        get(self.children["a"].keep.remote("friend", friend))
        get(self.children["a"].keep.remote("result", ftray.remote(**SPOT)(lambda: 1).remote()))
        if not marker.exists():
            marker.touch()
            die()

    def pop(self, name):
        return self.children.pop(name)

    def share(self, name, other):
        get(other.keep.remote(name, self.children[name]))

    def keep(self, name, child):
        self.children[name] = child


def wait_for_live_actors(count):
    def live():
        records = ask_gcs(get_core(), "the actors", get_core().gcs.actors)
        return sum(record.state is not ActorState.DEAD for record in records)

    wait_until(lambda: live() == count, 30, f"{count} actors are alive")


def detached_tree(name="root"):
    root = Tree.options(name=name, lifetime="detached").remote()
    get(root.add.remote(""))
    return root


def restore_after_kill(cluster, root, file):
    """Restored actors belong to a job that has finished."""
    heads = tuple(f"tcp:{each.machine.address}:{each.spec.port}" for each in cluster.world.cluster.heads)
    with ClusterConnection(ClusterAddress(heads, bytes.fromhex(TOKEN))) as connection:
        back_up(connection, str(file), "test")
        ftray.kill(root)
        wait_for_live_actors(0)
        restore(connection, str(file))
    return ftray.get_actor("root")


def root_of(cluster, kind, tmp_path):
    for _ in range(3):
        add_spot(cluster)
    if kind == "owned":
        return Tree.remote()
    root = detached_tree()
    return restore_after_kill(cluster, root, tmp_path / "first") if kind == "job ended" else root


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        ("owned", "node"),
        ("detached", "worker"),
        *(("job ended", fault) for fault in ("kill", "node", "drain", "power", "restore")),
    ],
)
@simulated(nodes=0, driver_on_head=False)
def test_descendants_survive_with_their_parent_and_end_without_it(cluster, tmp_path, kind, fault):
    root = root_of(cluster, kind, tmp_path)
    assert get([root.add.remote(path) for path in ("aa", "bb")]) == [1, 1]
    if fault == "kill":
        ftray.kill(root, no_restart=False)
    elif fault == "power":
        cycle_power(cluster, cluster.world.cluster.heads)
    elif fault == "restore":
        root = restore_after_kill(cluster, root, tmp_path / "second")
    else:
        inject(cluster, fault, *place_of(cluster, root))
    assert get([root.add.remote(path) for path in ("aa", "bb")]) == [2, 2]
    child = get(root.pop.remote("a"))
    time.sleep(2)
    assert get(child.add.remote("a")) == 3
    del child
    wait_for_live_actors(3)
    ftray.kill(root)
    wait_for_live_actors(0)


@pytest.mark.parametrize("kind", ["owned", "job ended"])
@simulated(nodes=0)
def test_the_child_of_a_lost_attempt_ends(cluster, tmp_path, kind):
    root = root_of(cluster, kind, tmp_path)
    get(root.create_and_crash_once.remote(tmp_path / "crashed"))
    assert get(root.add.remote("a")) == 1
    wait_for_live_actors(2)
    assert not warnings_in(cluster, "equal call")
    ftray.kill(root)
    wait_for_live_actors(0)


@simulated(nodes=0)
def test_the_child_of_a_lost_attempt_fails_its_method_if_it_could_call_others(cluster, tmp_path):
    root = root_of(cluster, "owned", tmp_path)
    with pytest.raises(ftray.exceptions.RepeatedCallError, match="has not repeated a call of Tree"):
        get(root.create_and_crash_once.remote(tmp_path / "crashed", Tree.remote()))


@simulated(nodes=0, driver_on_head=False)
def test_a_shared_child_outlives_its_parent_after_a_power_cycle(cluster, tmp_path):
    root = root_of(cluster, "detached", tmp_path)
    other = detached_tree("other")
    get([root.add.remote("a"), root.share.remote("a", other)])
    get(other.add.remote("a"))
    cycle_power(cluster, cluster.world.cluster.heads)
    assert get(root.add.remote("a")) == 3
    time.sleep(2)
    ftray.kill(root)
    time.sleep(2)
    assert get(other.add.remote("a")) == 4
    ftray.kill(get(other.pop.remote("a")))
    ftray.kill(other)
