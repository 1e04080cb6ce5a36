"""Ray Tune: searches, schedulers, checkpoints and recovery."""

from __future__ import annotations

import json
import os
import tempfile
from pathlib import Path

import numpy as np
import ray
from cases import crash_once, main, request_fault
from ray import tune
from ray.tune.schedulers import ASHAScheduler, PopulationBasedTraining


def report_with_checkpoint(metrics):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "state.json").write_text(json.dumps(metrics))
        tune.report(metrics, checkpoint=tune.Checkpoint.from_directory(folder))


def restored_state():
    checkpoint = tune.get_checkpoint()
    if checkpoint is None:
        return None
    with checkpoint.as_directory() as folder:
        return json.loads(Path(folder, "state.json").read_text())


def run_config(folder, **options):
    return tune.RunConfig(name="experiment", storage_path=str(folder), verbose=0, **options)


def weighted_sum(config, data):
    context = ray.get_runtime_context()
    tune.report(
        {
            "score": config["x"] * float(data.sum()),
            "cpus": context.get_assigned_resources()["CPU"],
            "node": context.get_node_id(),
        }
    )


# Both happen before `ray.init`, so Tune completes them when the session starts.
tune.register_trainable("weighted_sum", tune.with_parameters(weighted_sum, data=np.ones(500_000)))


def case_grid(nodes, folder):
    trainable = tune.with_resources(tune.with_parameters(weighted_sum, data=np.ones(500_000)), {"cpu": 2})
    results = tune.Tuner(trainable, param_space={"x": tune.grid_search([1, 2, 3])}, run_config=run_config(folder)).fit()
    assert sorted(result.metrics["score"] for result in results) == [500_000, 1_000_000, 1_500_000]
    assert {result.metrics["cpus"] for result in results} == {2}
    assert {result.metrics["node"] for result in results} == set(nodes.workers)
    assert results.get_best_result("score", "max").config == {"x": 3}
    assert len(results.get_dataframe()) == 3


def case_random(nodes, folder):
    analysis = tune.run(
        "weighted_sum", config={"x": tune.uniform(1, 2)}, num_samples=2, storage_path=str(folder), verbose=1
    )
    scores = {trial.config["x"]: trial.last_result["score"] for trial in analysis.trials}
    assert len(scores) == 2
    assert all(1 <= x <= 2 and score == x * 500_000 for x, score in scores.items())


class Climber(tune.Trainable):
    def setup(self, config):
        self.height = 0.0

    def step(self):
        self.height += self.config["rate"]
        return {"height": self.height}

    def save_checkpoint(self, folder):
        return {"height": self.height}

    def load_checkpoint(self, state):
        self.height = state["height"]

    def reset_config(self, config):
        self.height = 0.0
        return True


def case_asha(nodes, folder):
    results = tune.Tuner(
        Climber,
        param_space={"rate": tune.grid_search([6, 5, 4, 3, 2, 1])},
        tune_config=tune.TuneConfig(
            metric="height", mode="max", scheduler=ASHAScheduler(max_t=16, grace_period=2, reduction_factor=2),
            max_concurrent_trials=2, reuse_actors=True,
        ),
        run_config=run_config(folder),
    ).fit()  # fmt: skip
    steps = {result.config["rate"]: result.metrics["training_iteration"] for result in results}
    assert not results.errors
    assert steps[6] == 16 and steps[1] == 2, steps
    assert results.get_best_result().metrics["height"] == 96


def case_pbt(nodes, folder):
    scheduler = PopulationBasedTraining(
        time_attr="training_iteration", perturbation_interval=3, quantile_fraction=0.5, synch=True,
        hyperparam_mutations={"rate": tune.uniform(1, 2)},
    )  # fmt: skip
    results = tune.Tuner(
        Climber,
        param_space={"rate": tune.grid_search([0.001, 100])},
        tune_config=tune.TuneConfig(metric="height", mode="max", scheduler=scheduler, reuse_actors=True),
        run_config=run_config(folder, stop={"training_iteration": 5}),
    ).fit()
    assert not results.errors
    assert all(result.metrics["height"] > 300 for result in results)  # The slow one took the other's checkpoint.


def count_to_five(config):
    state = restored_state()
    first = state["step"] + 1 if state else 0
    for step in range(first, 5):
        if step == 3:
            config["fault"]()
        report_with_checkpoint({"step": step, "first": first})


def check_resumes(folder, fault):
    config = run_config(folder, failure_config=tune.FailureConfig(max_failures=2))
    (result,) = tune.Tuner(count_to_five, param_space={"fault": fault}, run_config=config).fit()
    assert result.error is None
    assert result.metrics["step"] == 4 and result.metrics["first"] in (2, 3), result.metrics


def case_killed_worker(nodes, folder):
    check_resumes(folder, lambda: crash_once(folder / "fault"))


def case_killed_node(nodes, folder):
    with nodes.on_request(folder / "fault"):
        check_resumes(folder, lambda: request_fault(folder / "fault"))


def case_restore(nodes, folder):
    def fail_while_broken():
        if os.path.exists(folder / "broken"):
            raise ValueError("it is broken")

    (folder / "broken").touch()
    space = {"fault": fail_while_broken}
    (failed,) = tune.Tuner(count_to_five, param_space=space, run_config=run_config(folder)).fit()
    assert isinstance(failed.error, ValueError) and "it is broken" in str(failed.error), repr(failed.error)
    (folder / "broken").unlink()
    tuner = tune.Tuner.restore(str(folder / "experiment"), count_to_five, resume_errored=True, param_space=space)
    (result,) = tuner.fit()
    assert result.error is None
    assert (result.metrics["step"], result.metrics["first"]) == (4, 3)


def case_dataset_parameter(nodes, folder):
    def total(config):
        tune.report({"total": sum(row["id"] for row in config["data"].iter_rows())})

    space = {"data": ray.data.range(100, override_num_blocks=2)}
    (result,) = tune.Tuner(total, param_space=space, run_config=run_config(folder)).fit()
    assert result.metrics["total"] == 4950


if __name__ == "__main__":
    main(globals())
