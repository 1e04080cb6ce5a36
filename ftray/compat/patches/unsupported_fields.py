"""Refuses an unsupported field of a runtime environment when it is used, not when it is declared.

A project often defines classes for setups that a run does not use, such as a profiler. Every use of an environment goes
through `RuntimeEnv.of`, which still refuses.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from importlib import import_module
from typing import Any


def _split(environment: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the fields that can be validated, and the unsupported ones that are set."""
    later = import_module("ftray.runtime_env").LATER
    unsupported = {name: value for name, value in environment.items() if name in later and value is not None}
    return {name: value for name, value in environment.items() if name not in unsupported}, unsupported


def accept_in_constructor(runtime_env: Any) -> None:
    own_init = runtime_env.RuntimeEnv.__init__
    own_of = runtime_env.RuntimeEnv.of.__func__

    @functools.wraps(own_init)
    def init(self: Any, **fields: Any) -> None:
        supported, unsupported = _split(fields)
        own_init(self, **supported)
        dict.update(self, unsupported)

    @functools.wraps(own_of)
    def of(cls: Any, value: Any) -> Any:
        environment = own_of(cls, value)
        runtime_env._refuse(_split(environment)[1])
        return environment

    runtime_env.RuntimeEnv.__init__ = init
    runtime_env.RuntimeEnv.of = classmethod(of)


def accept_in_options(options: Any) -> None:
    own = options.VALUE_CHECKS["runtime_env"]

    def check_environment(name: str, value: Any, what: str) -> None:
        own(name, _split(value)[0] if isinstance(value, Mapping) else value, what)

    options.VALUE_CHECKS["runtime_env"] = check_environment


def accept_in_pickles(packaging: Any) -> None:
    own = packaging.portable

    def portable(options: dict[str, Any], core: Any) -> Any:
        environment = dict(options.get("runtime_env") or {})
        return {**options, "runtime_env": environment} if _split(environment)[1] else own(options, core)

    packaging.portable = portable
