"""A backup and its restore, while the leader dies."""

from __future__ import annotations

import pytest
from support.processes import wait_until
from support.simulated.backups import KillsLeader, simulated_backups  # noqa: F401
from support.simulated.checkpoints import warnings_logged
from support.simulation import TIMEOUT_S, simulated

import ftray
from ftray.features.current_core import get_core
from ftray.operations.admin.backup import back_up, restore


@ftray.remote(num_cpus=1, max_restarts=1)
class Named:
    def __init__(self, value):
        self.value = value

    def get(self):
        return self.value


@pytest.mark.slow
@simulated(heads=3, driver_on_head=False)
def test_the_leader_dies_at_each_step(cluster, tmp_path):
    file = str(tmp_path / "backup")
    world = cluster.world.cluster
    original = Named.options(name="a", lifetime="detached").remote("original")
    assert ftray.get(original.get.remote()) == "original"
    with KillsLeader(world, 2) as connection:
        back_up(connection, file, "test")
    for at in range(2, 11, 2):
        ftray.kill(original)
        later = Named.options(name="a", lifetime="detached").remote("later")
        assert ftray.get(later.get.remote()) == "later"
        with KillsLeader(world, at) as connection:
            restore(connection, file)
            assert connection.victim is not None
        assert ftray.get(ftray.get_actor("a").get.remote()) == "original"
        assert len(cluster.nodes[0].node.raylet.actors.hosted) == 1
    wait_until(lambda: len({head.node.hosting.replica.state.snapshot() for head in world.heads}) == 1, TIMEOUT_S)
    ftray.kill(original)


@simulated(heads=3)
def test_a_detached_actors_large_argument_is_in_its_backup(cluster, tmp_path):
    options = {"lifetime": "detached", "max_restarts": -1}
    file = str(tmp_path / "backup")
    actor = Named.options(name="model", **options).remote(bytes(3 << 20))
    ftray.get(actor.get.remote())
    with KillsLeader(cluster.world.cluster, at=0) as connection:
        back_up(connection, file, "test")
        ftray.kill(actor)
        wait_until(lambda: not get_core().actors.creation.holds, what="the release of the constructor's arguments")
        restore(connection, file)
    assert ftray.get(ftray.get_actor("model").get.remote(), timeout=TIMEOUT_S) == bytes(3 << 20)
    ftray.kill(actor)


@simulated()
def test_arguments_that_are_too_large_for_the_heads_are_objects_and_give_a_warning(cluster):
    @ftray.remote(lifetime="detached", max_restarts=-1)
    class Model:
        def __init__(self, *parts):
            self.size = sum(map(len, parts))

        def get(self):
            return self.size

    with warnings_logged("ftray.worker") as warnings:
        for parts in ([bytes(5 << 20)], [bytes([n]) * (3 << 20) for n in range(2)]):
            actor = Model.remote(*parts)
            assert ftray.get(actor.get.remote()) == sum(map(len, parts))
            ftray.kill(actor)
    assert len(warnings) == 2 and "detached actor Model have more than 4,194,304 bytes" in warnings[0]
