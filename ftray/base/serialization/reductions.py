"""What picklers, reducers and digests share: their formats, and a call that runs when it is unpickled.

Role: data.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import getitem
from typing import Any

PROTOCOL = 5
MARSHAL_VERSION = 2
"""The newest format of `marshal` whose output does not depend on which objects are shared or interned."""
SCALARS = frozenset((type(None), bool, int, float, complex, str, bytes))
"""The types that `marshal` writes, and whose instances have no parts. Stored digests depend on both constants."""


class Call:
    """Loads as the result of `function(*args)`."""

    __slots__ = ("_reduced",)

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._reduced = function, args

    def __reduce__(self) -> Any:
        return self._reduced


class WithReducer:
    """Loads as `value`. From here on ftray's pickler first asks `reducer`, as it would `reducer_override`.
    Functions travel without the globals in `left_out`, each of which is the name of a module and of a variable."""

    __slots__ = ("left_out", "reducer", "value")

    def __init__(self, value: Any, reducer: Callable[[Any], Any], left_out: tuple[tuple[str, str], ...] = ()) -> None:
        self.value = value
        self.reducer = reducer
        self.left_out = left_out

    def __reduce__(self) -> Any:
        return getitem, ((self.value,), 0)
