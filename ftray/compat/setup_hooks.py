"""Passes a driver's FTRAY_SETUP_HOOKS to its job's workers, through the job's runtime environment.

Role: shell. The variable names functions that each worker calls before the user's own setup hook.
"""

from __future__ import annotations

import gc
import os

from ftray.features.current_core import core_or_none
from ftray.runtime_env import HOOKS_VARIABLE, decode, encode, merge


def extend_running_job() -> None:
    """Applies the variable's present value to what this process submits from now on. Needs no session."""
    core = core_or_none()
    hooks = os.environ.get(HOOKS_VARIABLE)
    if core is None or not hooks:
        return
    environment = decode(core.runtime.environment)
    if environment.env_vars().get(HOOKS_VARIABLE) != hooks:
        from ftray.api.task_function import RemoteFunction  # A worker that is being set up does not get here.

        core.runtime.environment = encode(merge(environment, {"env_vars": {HOOKS_VARIABLE: hooks}}))
        for each in gc.get_objects():  # This happens once in a process, whereas a registry would cost every call.
            if issubclass(type(each), RemoteFunction):
                each._ftray_unbind()
