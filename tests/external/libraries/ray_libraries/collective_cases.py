"""`ray.util.collective` with gloo, and the communicators that inference engines declare for compiled graphs."""

from __future__ import annotations

import pytest
import ray
import torch
from cases import WAIT_S, main, request_fault
from ray.util import collective


@ray.remote(num_cpus=2)
class Member:
    def join(self, rank, group):
        collective.init_collective_group(2, rank, backend="gloo", group_name=group)

    def total(self, value, group):
        tensor = torch.tensor([value])
        collective.allreduce(tensor, group_name=group)
        return tensor.item()

    def first_members(self, value, group):
        tensor = torch.tensor([value])
        collective.broadcast(tensor, src_rank=0, group_name=group)
        return tensor.item()

    def die(self, marker):
        request_fault(marker)


def joined(group):
    members = [Member.remote(), Member.remote()]
    ray.get([member.join.remote(rank, group) for rank, member in enumerate(members)], timeout=WAIT_S)
    return members


def case_members_join(cluster, folder):
    first, second = joined("joined")
    assert ray.get([first.total.remote(3, "joined"), second.total.remote(4, "joined")]) == [7, 7]
    assert ray.get([first.first_members.remote(3, "joined"), second.first_members.remote(4, "joined")]) == [3, 3]


def case_driver_declares(cluster, folder):
    first, second = Member.remote(), Member.remote()
    collective.create_collective_group([first, second], 2, [1, 0], backend="gloo", group_name="declared")
    assert ray.get([first.first_members.remote(3, "declared"), second.first_members.remote(4, "declared")]) == [4, 4]


def case_communicator_of_a_graph(cluster, folder):
    from ray.experimental.channel.accelerator_context import register_accelerator_context
    from ray.experimental.channel.communicator import Communicator

    register_accelerator_context(torch_module_name="cpu", communicator_cls=type("Own", (Communicator,), {}))
    members = joined("graph")
    with ray.dag.InputNode() as value:
        graph = ray.dag.MultiOutputNode([member.total.bind(value, "graph") for member in members])
    compiled = graph.experimental_compile()
    assert [result.get() for result in compiled.execute(4)] == [8, 8]
    compiled.teardown()


def case_killed_member(cluster, folder):
    survivor, victim = joined("mortal")
    with cluster.on_request(folder / "victim"):
        waiting = survivor.total.remote(1, "mortal")
        with pytest.raises(ray.exceptions.RayActorError):
            ray.get(victim.die.remote(folder / "victim"), timeout=WAIT_S)
        with pytest.raises(ray.exceptions.RayTaskError, match="by peer"):
            ray.get(waiting, timeout=WAIT_S)


def case_killed_before_its_first_operation(cluster, folder):
    survivor, victim = Member.remote(), Member.remote()
    collective.create_collective_group([survivor, victim], 2, [0, 1], backend="gloo", group_name="unformed")
    waiting = survivor.total.remote(1, "unformed")
    ray.kill(victim)
    with pytest.raises(RuntimeError, match="its rank 1 .* is dead"):
        ray.get(waiting, timeout=WAIT_S)


if __name__ == "__main__":
    main(globals())
