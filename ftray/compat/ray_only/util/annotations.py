"""Ray's decorators that mark the stability of an API. Each works with and without keyword arguments."""

from __future__ import annotations

import functools
import warnings
from typing import Any

__all__ = ["Deprecated", "DeveloperAPI", "PublicAPI", "RayDeprecationWarning"]


class RayDeprecationWarning(DeprecationWarning):
    """Use of a function or class that is marked `Deprecated(warning=True)`."""


def _unchanged(definition: Any = None, /, **details: Any) -> Any:
    """Marks a function or class for its readers only."""
    return _unchanged if definition is None else definition


PublicAPI = DeveloperAPI = _unchanged


def Deprecated(definition: Any = None, /, *, message: str = "", warning: bool = False) -> Any:
    """Marks a function or class as deprecated. With `warning`, each call of the function or class issues a
    `RayDeprecationWarning`."""
    if definition is None or isinstance(definition, str):
        return functools.partial(Deprecated, message=definition or message, warning=warning)
    if not warning or not callable(definition):
        return definition
    function = definition.__init__ if isinstance(definition, type) else definition  # type: ignore[misc]
    text = f"{getattr(definition, '__qualname__', definition)} is deprecated. {message}".strip()

    @functools.wraps(function)
    def warn_and_call(*args: Any, **kwargs: Any) -> Any:
        warnings.warn(text, RayDeprecationWarning, stacklevel=2)
        return function(*args, **kwargs)

    if not isinstance(definition, type):
        return warn_and_call
    definition.__init__ = warn_and_call  # type: ignore[misc]
    return definition
