"""What the pickler and the reducers of libraries share: the protocol, and a call that runs when it is unpickled.

Role: data.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

PROTOCOL = 5


class Call:
    """Loads as the result of `function(*args)`."""

    __slots__ = ("_reduced",)

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._reduced = function, args

    def __reduce__(self) -> Any:
        return self._reduced
