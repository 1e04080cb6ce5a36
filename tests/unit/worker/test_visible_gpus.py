"""Which of its node's GPUs a worker without any may see."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from ftray.compat import child_variables
from ftray.worker.execution import gpus


@pytest.mark.parametrize(
    ("alias", "setting", "seen"), [(False, "", ""), (True, "", "0,1"), (True, "1", ""), (False, "0", "0,1")]
)
def test_gpus_are_hidden_from_tasks_without_any_except_under_the_alias(alias, setting, seen, monkeypatch):
    environ = {"CUDA_VISIBLE_DEVICES": "0,1", "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": setting}
    monkeypatch.setattr(os, "environ", environ | (child_variables({}) if alias else {}))
    assigned = SimpleNamespace(gpu_ids=(), environment=b"", accelerators={}, gpu_variables={"CUDA_VISIBLE_DEVICES": ""})
    gpus.set_visible_gpus(assigned)
    assert os.environ["CUDA_VISIBLE_DEVICES"] == seen
