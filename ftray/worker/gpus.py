"""The GPUs of a worker: shown to its libraries, and told to its code.

Role: shell, in workers. The node says which devices a worker has, for good, before it runs anything; libraries look at
these variables when they are first used.

Rules: a program may have it otherwise, with the variables that Ray has for this (`RAY_` or `FTRAY_` before the name),
in the node's environment or in that of the task: `EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES=1` (and the same for others)
leaves a variable alone, `ACCEL_ENV_VAR_OVERRIDE_ON_ZERO=0` leaves all of them alone in workers without GPUs.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from ftray import system
from ftray.runtime_env import decode

if TYPE_CHECKING:
    from ftray.wire.messages import WorkerAssigned

OVERRIDE_ON_ZERO = "ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"
NOSET = "EXPERIMENTAL_NOSET_"


class _State:
    ids: tuple[int | str, ...] = ()


_state = system.process_local(_State)


def show_gpus(message: WorkerAssigned) -> None:
    """Sets the variables. In a worker that belongs to a job from now on."""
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


def get_gpu_ids() -> list[int] | list[str]:
    """The GPUs of the task or actor that asks, whole or in part: numbers, or, if the node was started with
    `CUDA_VISIBLE_DEVICES` or the like, the names that are in there. None in a driver."""
    return list(_state.ids)  # type: ignore[return-value]  # all are of one kind
