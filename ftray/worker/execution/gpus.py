"""A worker's GPUs: device variables for libraries, and `get_gpu_ids` for user code.

Role: shell, in workers. The node assigns a worker's devices permanently, before it runs anything. Libraries read the
variables on first use.

Rules: Ray's opt-out variables work (prefix `RAY_` or `FTRAY_`), in the node's or the task's environment.
`EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES=1` (likewise for others) leaves one variable alone.
`ACCEL_ENV_VAR_OVERRIDE_ON_ZERO=0` leaves them all alone in workers without GPUs.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from ftray import system
from ftray.runtime_env import decode
from ftray.serialization.pickled_names import stable_name

if TYPE_CHECKING:
    from ftray.wire.messages import WorkerAssigned

OVERRIDE_ON_ZERO = "ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"
NOSET = "EXPERIMENTAL_NOSET_"


class _State:
    ids: tuple[int | str, ...] = ()


_state = system.process_local(_State)


def set_visible_gpus(message: WorkerAssigned) -> None:
    """Sets the device variables when a worker is assigned to a job."""
    _state.ids = message.gpu_ids
    environ: dict[str, str] = dict(os.environ)
    if message.environment:
        environ |= decode(json.loads(message.environment)["environment"]).get("env_vars", {})
    if not message.gpu_ids and _setting(environ, OVERRIDE_ON_ZERO) == "0":
        return
    for name, value in message.gpu_variables.items():
        if _setting(environ, NOSET + name) in ("", "0"):
            os.environ[name] = value


def _setting(environ: Mapping[str, str], name: str) -> str:
    return environ.get("FTRAY_" + name, environ.get("RAY_" + name, ""))


@stable_name
def get_gpu_ids() -> list[int] | list[str]:
    """The GPUs, whole or fractional, of the calling task or actor: indexes, or the names from `CUDA_VISIBLE_DEVICES` or
    similar if the node was started with it. Empty in a driver."""
    return list(_state.ids)  # type: ignore[return-value]  # all are of one kind
