"""The deterministic simulator: a cluster of production code in virtual time, with faults drawn from a seed.

`run` simulates a user's own function or script, as docs/reference/simulation.md describes. `kernel/` is the simulated
operating system, `cluster/` starts nodes on it and injects faults, and `user/` runs and judges a user's program.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ftray.sim.user.api import SimulationFailure, run
    from ftray.sim.user.records import SimulationError
    from ftray.sim.user.verdict import Result

__all__ = ["Result", "SimulationError", "SimulationFailure", "run"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module 'ftray.sim' has no attribute {name!r}")
    return getattr(import_module("ftray.sim.user.api"), name)
