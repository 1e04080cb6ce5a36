"""An object that takes the place of a built-in function.

Role: leaf. Like such a function, it is pickled by name and does not become a method in a class.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class StandIn:
    """Calls `target`, which may be changed. `real` is the function that it has replaced."""

    def __init__(self, module: str, name: str, target: Callable[..., Any]) -> None:
        self.__module__ = module
        self.__name__ = name
        self.__qualname__ = name
        self.__doc__ = target.__doc__
        self.real = self.target = target

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.target(*args, **kwargs)

    def __reduce__(self) -> str:
        return self.__name__

    def __repr__(self) -> str:
        return repr(self.real)

    # `threading.Lock` is a class, so programs use it in annotations and `isinstance`.
    def __or__(self, other: object) -> Any:
        return Any

    __ror__ = __or__

    def __instancecheck__(self, value: object) -> bool:
        return isinstance(value, tuple(each for each in (self.real, self.target) if isinstance(each, type)))
