"""A detached actor without restarts left keeps its state or ends. It never starts again with an empty one."""

from __future__ import annotations

import pytest
from support.simulation import TIMEOUT_S, simulated

import ftray
from ftray.exceptions import ActorDiedError


@ftray.remote(resources={"desk": 1}, lifetime="detached")
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count


def add(counter):
    return ftray.get(counter.add.remote(), timeout=TIMEOUT_S)


@simulated(nodes=0)
def test_a_stopped_node_ends_a_detached_actor_unless_it_may_restart_or_is_durable(cluster):
    node = cluster.add_node(resources={"desk": 3})
    once = Counter.options(name="once").remote()
    again = Counter.options(name="again", max_restarts=1).remote()
    durable = Counter.options(name="durable", durable=True, max_restarts=0).remote()
    assert [add(once), add(again), add(durable)] == [1, 1, 1]
    cluster.add_node(resources={"desk": 3})
    assert cluster.stop_node(node) == 0
    with pytest.raises(ActorDiedError, match=r"(?s)drained.*max_restarts") as raised:
        add(once)
    assert raised.value.preempted
    assert [add(again), add(durable)] == [1, 2]
    assert sorted(ftray.util.list_named_actors()) == ["again", "durable"]
    ftray.kill(again)
    ftray.kill(durable)
