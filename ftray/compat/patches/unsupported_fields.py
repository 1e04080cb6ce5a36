"""Refuses an unsupported field of a runtime environment when it is used, not when it is declared.

A project often defines classes for setups that a run does not use, such as a profiler. Every use of an environment goes
through `RuntimeEnv.of`, which still refuses.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any

from ftray.exceptions import did_you_mean


def _is_unsupported(name: str, value: Any) -> bool:
    runtime_env = import_module("ftray.runtime_env")
    if name not in ("working_dir", "py_modules"):
        return name in runtime_env.LATER and bool(value)
    paths = value if isinstance(value, list | tuple) else [value]
    return any(isinstance(x, str) and "://" in x and not runtime_env.PACKAGE_URI.fullmatch(x) for x in paths)


def _split(environment: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the fields that can be validated, and the unsupported ones that ask for something."""
    runtime_env = import_module("ftray.runtime_env")
    supported = {}
    unsupported = {}
    for name, value in environment.items():
        if _is_unsupported(name, value):
            unsupported[name] = value
        elif name not in runtime_env.LATER:
            supported[name] = value
    return supported, unsupported


def _without_own_fields(fields: dict[str, Any], known: Sequence[str]) -> dict[str, Any]:
    """Ray accepts fields that a program has made up. One that looks misspelt stays, so that it is refused."""
    own = [name for name in fields if name not in known and not did_you_mean(name, known, "")]
    for name in own:
        if not name.startswith("_"):
            warnings.warn(f"ftray ignores the unknown field {name!r} of runtime_env: use env_vars", stacklevel=1)
    return {name: value for name, value in fields.items() if name not in own}


def accept_in_constructor(runtime_env: Any) -> None:
    own_init = runtime_env.RuntimeEnv.__init__
    own_of = runtime_env.RuntimeEnv.of.__func__

    @functools.wraps(own_init)
    def init(self: Any, **fields: Any) -> None:
        supported, unsupported = _split(fields)
        own_init(self, **_without_own_fields(supported, (*runtime_env.FIELDS, *runtime_env.LATER)))
        dict.update(self, unsupported)

    @functools.wraps(own_of)
    def of(cls: Any, value: Any) -> Any:
        environment = own_of(cls, value)
        if unsupported := _split(environment)[1]:
            own_init(cls(), **unsupported)  # It raises the refusal.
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
