"""RLlib: PPO on CartPole, with a remote runner on each node."""

from __future__ import annotations

import numpy as np
import ray
from cases import main
from ray import tune
from ray.rllib.algorithms.algorithm import Algorithm
from ray.rllib.algorithms.ppo import PPOConfig

LEARNT = 100
"""A random policy's episodes last about 20 steps."""
ITERATIONS_MAX = 30


def build():
    return (
        PPOConfig()
        .environment("CartPole-v1")
        .env_runners(num_env_runners=2, num_cpus_per_env_runner=2, num_envs_per_env_runner=4)
        .training(lr=1e-3, train_batch_size_per_learner=2000, num_epochs=6, minibatch_size=250, vf_loss_coeff=0.01)
        .rl_module(model_config={"fcnet_hiddens": [32]})
        .debugging(seed=1)
        .build_algo()
    )


def learn(algorithm):
    for _ in range(ITERATIONS_MAX):
        result = algorithm.train()
        if result["env_runners"].get("episode_return_mean", 0) >= LEARNT:
            return result
    raise AssertionError(f"not learnt: {result['env_runners']}")


def runners_nodes(algorithm):
    group = algorithm.env_runner_group
    return group.foreach_env_runner(lambda _: ray.get_runtime_context().get_node_id(), local_env_runner=False)


def case_learns_and_resumes(nodes, folder):
    algorithm = build()
    iterations = learn(algorithm)["training_iteration"]
    weights = algorithm.get_module().get_state()
    algorithm.save_to_path(folder)
    algorithm.stop()

    resumed = Algorithm.from_checkpoint(folder)
    for name, value in resumed.get_module().get_state().items():
        np.testing.assert_array_equal(value, weights[name])
    # RLlib drops the restored weights for a runner that is still loading its first ones. Any answer comes after those.
    runners_nodes(resumed)
    resumed.env_runner_group.sync_weights(from_worker_or_learner_group=resumed.learner_group, inference_only=True)
    result = resumed.train()
    assert result["training_iteration"] == iterations + 1
    assert result["env_runners"]["episode_return_mean"] >= LEARNT / 2
    resumed.stop()


def case_as_a_trial_of_tune(nodes, folder):
    config = PPOConfig().environment("CartPole-v1").env_runners(num_env_runners=1)
    config.training(train_batch_size_per_learner=200, num_epochs=1)
    run_config = tune.RunConfig(stop={"training_iteration": 1}, storage_path=str(folder), verbose=0)
    (result,) = tune.Tuner("PPO", param_space=config, run_config=run_config).fit()
    assert result.error is None and result.metrics["num_env_steps_sampled_lifetime"] == 200


def case_killed_node_of_a_runner(nodes, folder):
    algorithm = build()
    algorithm.train()
    nodes.replace(runners_nodes(algorithm)[0])
    learn(algorithm)
    for _ in range(ITERATIONS_MAX):  # RLlib takes a restarted runner back between iterations.
        if set(runners_nodes(algorithm)) == set(nodes.workers):
            break
        algorithm.train()
    assert set(runners_nodes(algorithm)) == set(nodes.workers)
    algorithm.stop()


if __name__ == "__main__":
    main(globals())
