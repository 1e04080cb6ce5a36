"""`rllib_rates.py sampling|training`: prints the steps of CartPole a second that two runners sample for PPO."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable

import ray
from ray.rllib.algorithms.ppo import PPOConfig
from ray.rllib.execution.rollout_ops import synchronous_parallel_sample

BATCH = 4000
ROUNDS = 4


def rate(work: Callable[[], object]) -> float:
    work()
    began = time.perf_counter()
    for _ in range(ROUNDS):
        work()
    return BATCH * ROUNDS / (time.perf_counter() - began)


def main() -> None:
    ray.init(log_to_driver=False)
    config = PPOConfig().environment("CartPole-v1").env_runners(num_env_runners=2)
    algorithm = config.training(train_batch_size_per_learner=BATCH, num_epochs=1).build_algo()

    def sample() -> None:
        group = algorithm.env_runner_group
        synchronous_parallel_sample(worker_set=group, max_env_steps=BATCH, _uses_new_env_runners=True)

    print(json.dumps({"value": rate(sample if sys.argv[1] == "sampling" else algorithm.train)}))
    algorithm.stop()


if __name__ == "__main__":
    main()
