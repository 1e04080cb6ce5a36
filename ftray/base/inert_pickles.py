"""Reads a pickle without building its value, for scans that look for something inside it.

Role: pure in effect. Every class and function is replaced by `Inert`, so no module is imported and no user code runs.
"""

from __future__ import annotations

import copyreg
import pickle
from typing import Any


class _InertType(type):
    def __setitem__(cls, key: object, value: object) -> None:
        pass


class Inert(metaclass=_InertType):
    """Stands in for every class, function and instance. The result of a call may be used as a class again."""

    def __new__(cls, /, *args: object, **kwargs: object) -> Any:
        return cls

    @staticmethod
    def __setstate__(state: object) -> None:
        pass

    append = extend = add = __setstate__


class InertUnpickler(pickle.Unpickler):
    """A subclass overrides `find_class` for the names that it looks for."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) in vars(copyreg)["_extension_registry"]:  # All unpicklers share the result for these.
            return super().find_class(module, name)
        return Inert
