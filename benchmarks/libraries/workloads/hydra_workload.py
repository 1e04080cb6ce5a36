"""Hydra: a sweep over the settings of a ridge regression, launched on Ray. Each job's file must hold the loss that the
plain function gives."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import hydra
import numpy as np
from hydra.core.config_store import ConfigStore
from hydra.core.hydra_config import HydraConfig
from probe import Probe

PENALTIES = [0.01, 1.0]
DEGREES = [1, 3, 5]

probe = Probe()
ConfigStore.instance().store(name="ridge", node={"penalty": 1.0, "degree": 1})


def loss(penalty: float, degree: int) -> float:
    x = np.random.default_rng(0).uniform(-2, 2, 100_000)
    powers = np.vander(x, degree + 1)
    weights = np.linalg.solve(powers.T @ powers + penalty * np.eye(degree + 1), powers.T @ np.sin(x))
    return float(np.mean((powers @ weights - np.sin(x)) ** 2))


@hydra.main(config_name="ridge", version_base=None)  # type: ignore[untyped-decorator]
def fit(config: Any) -> None:
    probe.visit()
    Path(HydraConfig.get().runtime.output_dir, "loss").write_text(repr(loss(config.penalty, config.degree)))


sys.argv[1:] = [
    "--multirun",
    "hydra/launcher=ray",
    "+hydra.launcher.ray.remote.scheduling_strategy=SPREAD",
    f"hydra.sweep.dir={probe.folder}/sweep",
    "hydra.sweep.subdir=${penalty}_${degree}",
    "penalty=" + ",".join(map(str, PENALTIES)),
    "degree=" + ",".join(map(str, DEGREES)),
]
if probe.on_cluster:  # The launcher's default is a size for a new store, which Ray refuses when it joins a cluster.
    sys.argv.append("+hydra.launcher.ray.init.object_store_memory=null")
probe.measure(fit)
for penalty in PENALTIES:
    for degree in DEGREES:
        written = (probe.folder / "sweep" / f"{penalty}_{degree}" / "loss").read_text()
        np.testing.assert_allclose(float(written), loss(penalty, degree), rtol=1e-6)
