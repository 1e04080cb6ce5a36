"""Gives each task the class attributes that its own function was sent with.

Role: shell, in workers. Each loaded function has its own globals, but a class of the script exists once in a process,
and every pickle that contains it overwrites its attributes. A later function, or an older value among the arguments,
would thus change what a task reads.

Rule: only attributes that were sent as different objects are set. So a cache that was sent as None keeps its value.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary, ref

from ftray.serialization.by_value import arrivals_of, noting_arrivals

_UNSET = object()


class _Sent:
    """The attributes of a class after one arrival. `arrivals` is the class's count when they were last in force."""

    def __init__(self, cls: type) -> None:
        self.attributes = dict(vars(cls))
        self.arrivals = arrivals_of(cls)


_in_force: WeakKeyDictionary[type, ref[_Sent]] = WeakKeyDictionary()


class ClassView:
    """The classes that have arrived with one function."""

    def __init__(self) -> None:
        self.sent: dict[type, _Sent] = {}

    def restore(self) -> None:
        for cls, own in self.sent.items():
            latest = _in_force[cls]()
            arrivals = arrivals_of(cls)
            if latest is None or latest.arrivals != arrivals:
                latest = _Sent(cls)
            if latest is not own:
                _set_differences(cls, latest.attributes, own.attributes)
                own.arrivals = arrivals
                _in_force[cls] = ref(own)


def _set_differences(cls: type, latest: dict[str, Any], own: dict[str, Any]) -> None:
    for name, value in own.items():
        if latest.get(name, _UNSET) is not value:
            type.__setattr__(cls, name, value)
    for name in latest:
        if name not in own and name in vars(cls):
            type.__delattr__(cls, name)


@contextmanager
def noting_classes() -> Iterator[ClassView]:
    """The view is complete after the block, which loads a function."""
    view = ClassView()
    with noting_arrivals() as arrived:
        yield view
    for cls in arrived:
        view.sent[cls] = sent = _Sent(cls)
        _in_force[cls] = ref(sent)
