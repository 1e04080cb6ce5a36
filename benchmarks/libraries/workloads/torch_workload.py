"""torch.distributed: data-parallel training over Gloo, one actor in each bundle of a placement group. After a failure
the actors are replaced in the same group, and go on from the last epoch. The weights must be those of one process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ray
import torch
import torch.distributed as dist
from probe import Probe
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

EPOCHS = 5
BATCHES = 12

probe = Probe()
torch.set_num_threads(1)


def new_model() -> Any:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(256, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))


def descend(model: Any, x: Any, average: Callable[[Any], Any] = lambda gradient: gradient) -> None:
    loss = torch.nn.functional.mse_loss(model(x), x[:, :3].sum(dim=1, keepdim=True))
    gradient = average(torch.nn.utils.parameters_to_vector(torch.autograd.grad(loss, model.parameters())))
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    torch.nn.utils.vector_to_parameters(weights - 0.02 * gradient, model.parameters())


@ray.remote(num_cpus=1)
class Trainer:
    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.model = new_model()

    def listen(self) -> tuple[str, int]:
        host = ray.util.get_node_ip_address()
        self.store = dist.TCPStore(host, 0, self.size, is_master=True, wait_for_workers=False)
        return host, self.store.port

    def join(self, address: tuple[str, int]) -> None:
        store = self.store if self.rank == 0 else dist.TCPStore(*address, self.size)
        dist.init_process_group("gloo", store=store, rank=self.rank, world_size=self.size)

    def load(self, weights: Any) -> None:
        self.model.load_state_dict(weights)

    def step(self, batch: Any, epoch: int) -> None:
        probe.visit(may_die=epoch == EPOCHS // 2)
        descend(self.model, batch.chunk(self.size)[self.rank], self.average)

    def average(self, gradient: Any) -> Any:
        dist.all_reduce(gradient)
        return gradient / self.size

    def weights(self) -> Any:
        return self.model.state_dict()


def start_trainers() -> list[Any]:
    places = [PlacementGroupSchedulingStrategy(group, index) for index in range(size)]
    trainer_class: Any = Trainer
    started = [trainer_class.options(scheduling_strategy=place).remote(rank, size) for rank, place in enumerate(places)]
    address = started[0].listen.remote()
    ray.get([trainer.join.remote(address) for trainer in started])
    return started


def train() -> Any:
    weights = new_model().state_dict()
    epoch = 0
    failures = 0
    while epoch < EPOCHS:
        try:
            ray.get([trainer.load.remote(weights) for trainer in trainers])
            for batch in map(ray.put, batches):
                ray.get([trainer.step.remote(batch, epoch) for trainer in trainers])
            weights = ray.get(trainers[0].weights.remote())
            epoch = epoch + 1
        except ray.exceptions.RayError:
            failures += 1
            if failures > probe.faulty:
                raise
            for trainer in trainers:
                ray.kill(trainer)
            trainers[:] = start_trainers()
    return weights


ray.init()
size = 3 if probe.on_cluster else 2
group = placement_group([{"CPU": 1}] * size, strategy="STRICT_SPREAD" if probe.on_cluster else "PACK")
ray.get(group.ready())
trainers = start_trainers()
batches = [torch.randn(768, 256, generator=torch.Generator().manual_seed(seed)) for seed in range(BATCHES)]
result = probe.measure(train)
remove_placement_group(group)

expected = new_model()
for batch in batches * EPOCHS:
    descend(expected, batch)
torch.testing.assert_close(dict(result), dict(expected.state_dict()), atol=1e-4, rtol=1e-4)
