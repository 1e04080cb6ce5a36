"""Custom serializers, and diagnosis of values that cannot be pickled.

Role: shell on the pickler. A serializer is registered per process for one type, excluding subclasses. The deserializer
is sent with each value, so readers need not register anything.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TextIO

from ftray.api.calls.options import check_integer
from ftray.base.serialization.codec import attempt
from ftray.base.serialization.diagnostics import culprits, describe_error
from ftray.base.serialization.pickler import registered

_FIXED = (type(None), bool, int, float, str, bytes, bytearray, list, tuple, dict, set, frozenset, type)
"""Types that pickle handles before it consults any hook."""

program_serializers: dict[type, Callable[[Any], Any]] = {}
"""The reducers from `register_serializer`, without those that Ray's libraries install in each process."""


def register_serializer(cls: type, *, serializer: Callable[[Any], Any], deserializer: Callable[[Any], Any]) -> None:
    """Sends objects of exactly this type as `serializer(object)`. The receiver applies `deserializer` to that.

    Applies only to values that this process sends: a task that returns such objects must register in its worker too.
    Registering again replaces the serializer. Raises TypeError for invalid arguments, ValueError for a built-in type
    that is always pickled directly.
    """
    if not isinstance(cls, type):
        raise TypeError(f"cls must be a class, not {cls!r:.80}")
    for name, function in (("serializer", serializer), ("deserializer", deserializer)):
        if not callable(function):
            raise TypeError(f"{name} must be a function, not {type(function).__name__}")
    if cls in _FIXED:
        raise ValueError(f"{cls.__name__} cannot have a custom serializer: make a subclass, and register that")
    registered[cls] = program_serializers[cls] = lambda value: (deserializer, (serializer(value),))


def deregister_serializer(cls: type) -> None:
    """Removes the serializer registered for this type, if any."""
    registered.pop(cls, None)
    program_serializers.pop(cls, None)


class FailureTuple:
    """A part that cannot be pickled: the object, its name in its `parent`, and the names that lead to it (`path`)."""

    __slots__ = ("name", "obj", "parent", "path")

    def __init__(self, obj: Any, path: tuple[str, ...], parent: Any) -> None:
        self.obj = obj
        self.path = path
        self.name = path[-1] if path else ""
        self.parent = parent

    def __repr__(self) -> str:
        return f"FailureTuple({' -> '.join(self.path)}, obj={_shown(self.obj)}, parent={_shown(self.parent)})"


def inspect_serializability(
    base_obj: Any, name: str | None = None, depth: int = 3, print_file: TextIO | None = None
) -> tuple[bool, set[FailureTuple]]:
    """Returns whether a value can be sent to tasks, and the parts that prevent it.

    Searches at most `depth` levels into the value (attributes, items, closures, global variables), and prints its
    findings to `print_file` or stdout. `name` labels the value.

    Raises TypeError or ValueError for an invalid depth.
    """
    check_integer("depth", depth, "inspect_serializability", 0)
    called = name if name is not None else getattr(base_obj, "__name__", None) or type(base_obj).__name__
    found = culprits(base_obj, str(called), attempt, depth)
    if not found:
        print(f"{_shown(base_obj)} can be serialised.", file=print_file)
        return True, set()
    print(f"{_shown(base_obj)} can't be serialised:", file=print_file)
    failures = set()
    for trail, error in found:
        path = tuple(_plain(label) for label, _ in trail if label)
        failures.add(FailureTuple(trail[-1][1], path, trail[-2][1] if len(trail) > 1 else None))
        print(f"  {''.join(label for label, _ in trail)}: {describe_error(error)}", file=print_file)
        print(f"    which is {_shown(trail[-1][1])}", file=print_file)
    print("Leave these out, or make them inside the task; or say how to send them with", file=print_file)
    print("`ftray.util.register_serializer`.", file=print_file)
    return False, failures


def _plain(label: str) -> str:
    """Extracts a variable or attribute name from a path label."""
    if label.endswith("'") and "'" in label[:-1]:
        return label[label.index("'") + 1 : -1]
    return label.lstrip(".: ")


def _shown(value: Any) -> str:
    try:
        text = repr(value)
    except Exception:
        text = f"<{type(value).__name__}>"
    return text if len(text) <= 200 else f"{text[:197]}..."
