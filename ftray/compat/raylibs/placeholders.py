"""Refuses a library, unless the importer only needs one of its names to exist.

Role: shell. Modin and xgboost_ray import a name of Ray Data or Train unconditionally, although they work without these.
They get placeholder modules with just that name. Any other use of a placeholder raises the refusal.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import Any, NoReturn

NEEDED = {
    "modin.core.execution.ray.implementations.pandas_on_ray.io.io": ("ray.data",),
    "xgboost_ray.tune": ("ray.train", "ray.train._internal", "ray.train._internal.session"),
}
"""Importing module -> the placeholders that it gets."""


def spec_or_refuse(name: str, reason: str) -> ModuleSpec | None:
    """A placeholder's spec, or None if the caller only probes with `find_spec`. Otherwise raises ImportError."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and (module := _module_of(frame)).startswith(("ftray.compat", "importlib")):
        if module == "importlib.util" and frame.f_code.co_name == "find_spec":
            return None
        frame = frame.f_back
    if frame is not None and name in NEEDED.get(_module_of(frame), ()):
        return ModuleSpec(name, _Placeholder(reason), is_package=True)
    # `name` is not set: otherwise `from ray import tune` would replace this message with its own.
    raise ModuleNotFoundError(reason)


def fill_or_refuse(module: ModuleType, reason: str) -> None:
    """Turns a library whose import has begun into a placeholder, or raises as `spec_or_refuse` does."""
    spec_or_refuse(module.__name__, reason)
    _Placeholder(reason).exec_module(module)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).replace("_frozen_importlib", "importlib")


def _no_session() -> None:
    """Stands in for the lookup of a training session. Without Train, no process is in a training session."""


class _Placeholder(Loader):
    def __init__(self, reason: str) -> None:
        self._reason = reason

    def exec_module(self, module: ModuleType) -> None:
        def refuse(*args: Any, **kwargs: Any) -> NoReturn:
            raise ImportError(self._reason)

        def attribute(name: str) -> NoReturn:
            # Tools look for private names in all modules, and picklers for the names of compiled functions.
            if name.startswith("_") or _module_of(sys._getframe(1)).startswith(("cloudpickle", "pickle")):
                raise AttributeError(name)
            refuse()

        names: dict[str, dict[str, Callable[..., Any]]] = {
            "ray.data": {"from_pandas_refs": refuse},
            "ray.train._internal.session": {"get_session": _no_session},
        }
        vars(module).update(names.get(module.__name__, {}), __getattr__=attribute)
