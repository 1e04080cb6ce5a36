"""`ray._private.state` and `ray._private.internal_api` describe a cluster of several nodes."""

from __future__ import annotations

import pytest
from support.processes import wait_until
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.compat.ray_only._private import internal_api, state
from ftray.util import placement_group, remove_placement_group


@ftray.remote(num_cpus=0, resources={"slot": 1})
class Holder:
    def address(self):
        return ftray.util.get_node_ip_address()


@simulated(nodes=0)
def test_free_resources_follow_groups_actors_and_deaths_on_each_node(cluster):
    large = cluster.add_node(2, resources={"slot": 3})
    small = cluster.add_node(1, resources={"rare": 1})
    group = placement_group([{"slot": 1}, {"rare": 1}], name="pair")
    holder = Holder.remote()
    ftray.get([group.ready(), holder.address.remote()])

    free = state.available_resources_per_node()
    assert free[id_of(large)]["slot"] == 1
    assert free[id_of(small)]["CPU"] == 1 and "rare" not in free[id_of(small)]
    assert {name for amounts in free.values() for name in amounts} == set(state.available_resources())
    row = state.state.placement_group_table(group.id)
    assert row["bundles_to_node_id"] == {0: id_of(large), 1: id_of(small)}
    assert state.state.get_placement_group_by_name("pair", ftray.get_runtime_context().namespace) == row
    assert state.state.get_placement_group_by_name("pair", "other") is None

    ftray.kill(holder)
    wait_until(lambda: state.available_resources_per_node()[id_of(large)]["slot"] == 2, TIMEOUT_S, "a slot is free")
    remove_placement_group(group)
    cluster.kill_node(small)
    wait_until(lambda: id_of(small) not in state.available_resources_per_node(), TIMEOUT_S, "the node is dead")


@simulated(nodes=0)
def test_actors_are_selected_by_job_and_state(cluster):
    node = cluster.add_node(1, resources={"slot": 1})
    holder = Holder.remote()
    address = ftray.get(holder.address.remote())
    (row,) = state.actors(job_id=ftray.get_runtime_context().job_id, actor_state_name="ALIVE").values()
    assert row["Address"] == {"NodeID": id_of(node), "IPAddress": address}
    assert state.actors(actor_state_name="DEAD") == state.actors(job_id=ftray.JobID.from_int(999)) == {}
    with pytest.raises(ValueError, match="must be one of"):
        state.actors(actor_state_name="alive")


@simulated(nodes=1)
def test_the_hint_to_free_an_object_loses_nothing(cluster):
    ref = ftray.put("kept")
    internal_api.free([ref])
    assert ftray.get(ref) == "kept"
    with pytest.raises(TypeError, match="not str"):
        internal_api.free(["kept"])
