"""Attaches a harness's observers to the runtime.

Role: shell. An exception of an observer is the harness's, and never reaches the program.
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.features.current_core import core_or_none
from ftray.owner.features import HOOKS, TaskObserver, process_features

Guard = Callable[[Callable[..., object]], Callable[..., None]]
"""Makes a function report its exceptions as the harness's."""


def observe(observer: TaskObserver, guard: Guard) -> None:
    """Observes all later runtimes of this process and its forks, and the one that exists when a setup hook runs."""
    vars(observer).update({name: guard(getattr(observer, name)) for name in HOOKS if name in vars(type(observer))})
    process_features.append(observer)
    if (core := core_or_none()) is not None:
        core.runtime.features.attach(observer)
