"""Pickles the lazily evaluated names in functions and classes that are sent by value.

Role: shell, called by the pickler.
- Annotations are evaluated on access, and may name something imported only for type checkers or defined later.
  cloudpickle reads function annotations, so such a function is sent with them as text, as under `from __future__ import
  annotations`. A dataclass keeps such a name as a `ForwardRef`, which holds its module's globals; it is sent without
  them.
- Since Python 3.15, a global may be an unresolved `lazy import`. The imported object is sent instead.
"""

from __future__ import annotations

import annotationlib
import types
import typing
from collections.abc import Callable
from types import FunctionType
from typing import Any

from ftray.base.pickled_names import stable_name


def annotations_of(function: FunctionType | type) -> dict[str, Any]:
    """A function's or class's annotations; as text if they can't be evaluated."""
    try:
        return function.__annotations__
    except Exception:  # evaluating them runs user code
        return annotationlib.get_annotations(function, format=annotationlib.Format.STRING)


def with_text(function: Any) -> FunctionType | None:
    """A copy of a function with its annotations as text, if they cannot be evaluated."""
    if type(function) is not FunctionType:
        return None
    try:
        _ = function.__annotations__
        return None
    except Exception:
        same = FunctionType(
            function.__code__, function.__globals__, function.__name__, function.__defaults__, function.__closure__
        )
        for name in ("__qualname__", "__module__", "__doc__", "__kwdefaults__"):
            setattr(same, name, getattr(function, name))
        same.__dict__.update(function.__dict__)
        same.__annotations__ = annotations_of(function)
        return same


def _reduce_forward_ref(ref: Any) -> Any:
    return make_forward_ref, (ref.__forward_arg__, ref.__forward_module__, ref.__forward_is_class__)


@stable_name
def make_forward_ref(text: str, module: Any, is_class: bool) -> typing.ForwardRef:
    """Rebuilds a forward reference."""
    return typing.ForwardRef(text, module=module, is_class=is_class)


def _reduce_lazy_import(late: Any) -> Any:
    return imported, (late.resolve(),)


@stable_name
def imported(thing: Any) -> Any:
    """Returns the target of a lazy import."""
    return thing


TABLE: dict[type, Callable[[Any], Any]] = {typing.ForwardRef: _reduce_forward_ref}
if hasattr(types, "LazyImportType"):
    TABLE[types.LazyImportType] = _reduce_lazy_import
