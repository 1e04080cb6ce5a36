"""The core of this process, if it has a session.

Role: leaf. It does not import `Core`, so `@ftray.remote` loads only a part of the runtime. `init` imports the rest
while its node starts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.pickled_names import stable_name
from ftray.owner.shell.runtime.state import current, not_initialized

if TYPE_CHECKING:
    from ftray.features.core import Core


class _Process:
    def __init__(self) -> None:
        self.core: Core | None = None


process = system.process_local(_Process)


def set_core(core: Core | None) -> None:
    process.core = core
    current.runtime = core.runtime if core is not None else None


@stable_name
def get_core() -> Core:
    """This process's core. Raises NotInitializedError."""
    core = process.core
    if core is None:
        raise not_initialized()
    return core


def core_or_none() -> Core | None:
    return process.core
