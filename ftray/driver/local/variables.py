"""Applies a runtime environment's variables for the duration of a local-mode call.

Role: shell. No other part of a runtime environment can be applied to a running process.
"""

from __future__ import annotations

import functools
import logging
import os
import threading

from ftray.runtime_env import decode, expand

_lock = threading.RLock()
"""All threads share the environment, so only one call at a time may override it."""


@functools.lru_cache(maxsize=256)
def _variables_of(environment: str) -> dict[str, str]:
    """Cached, so that each environment is warned about once."""
    env = decode(environment)
    if env.installer:
        logging.getLogger("ftray").warning(
            "local mode does not install the %r packages of runtime_env: calls use this program's packages",
            env.installer,
        )
    return env.env_vars()


class Variables:
    """`with Variables(environment):` sets the variables and restores them afterwards."""

    def __init__(self, environment: str) -> None:
        self._variables = _variables_of(environment)

    def __enter__(self) -> None:
        _lock.acquire()
        self._before = {name: os.environ.get(name) for name in self._variables}
        os.environ.update(expand(self._variables, dict(os.environ)))

    def __exit__(self, *exc_info: object) -> None:
        for name, value in self._before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        _lock.release()
