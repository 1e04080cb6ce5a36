"""xgboost_ray: trains on several actors with checkpoints, and predicts on them. The predictions must be those of
XGBoost alone. With the argument `elastic`, training goes on without a lost actor's rows, and must be as accurate."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
import xgboost
from probe import Probe
from xgboost_ray import RayDMatrix, RayParams, predict, train

ROWS = 60_000
TREES = 8
PARAMETERS = {"objective": "binary:logistic", "tree_method": "hist", "max_depth": 3, "base_score": 0.5}

probe = Probe()
elastic = sys.argv[1:] == ["elastic"]
# Features with few values have the same bins however the rows are divided.
x = np.random.default_rng(0).integers(16, size=(ROWS, 12)).astype(np.float32)
y = (x[:, 0] * x[:, 1] + 5 * x[:, 2] > 90).astype(np.float32)


class Visit(xgboost.callback.TrainingCallback):  # type: ignore[misc]
    def after_iteration(self, model: Any, epoch: int, evals_log: Any) -> None:
        probe.visit(may_die=epoch == TREES // 2)


def train_and_predict() -> tuple[Any, Any]:
    actors = {"num_actors": 3 if probe.on_cluster else 2, "cpus_per_actor": 1}
    recovery = {"max_actor_restarts": 2, "elastic_training": elastic, "max_failed_actors": 2 if elastic else 0}
    data = RayDMatrix(x, y)
    settings = RayParams(**actors, **recovery, checkpoint_frequency=2)
    model = train(
        PARAMETERS, data, TREES, evals=[(data, "train")], verbose_eval=False, callbacks=[Visit()], ray_params=settings
    )
    return model, predict(model, RayDMatrix(x), ray_params=RayParams(**actors))


model, predictions = probe.measure(train_and_predict)
expected = xgboost.train(PARAMETERS, xgboost.DMatrix(x, y), TREES).predict(xgboost.DMatrix(x))
assert model.num_boosted_rounds() == TREES
np.testing.assert_array_equal(predictions, model.predict(xgboost.DMatrix(x)))
if elastic and probe.faulty:
    assert np.mean((predictions > 0.5) == y) > np.mean((expected > 0.5) == y) - 0.01
else:
    np.testing.assert_allclose(predictions, expected, atol=1e-4)
