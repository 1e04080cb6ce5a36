"""The owner's one queue of effects: what its state has decided, and its shell has yet to do.

Role: pure data. The parts of `OwnerState` append to the queue, and `Owner.run_effects` empties it. The effects are in
`references/types.py`, `tasks/effects.py` and `lineage/effects.py`.

Rules:
- The shell carries out effects in order, one at a time.
- Effects never nest. An event that an effect causes only queues its own effects. So no waiter interrupts the logic, and
  a long chain of tasks needs no deep recursion. The exception is `Abandon`, which causes no event and cannot wait.
- A message that still waits in the queue may grow: further objects for the same owner, and further changes of leases.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct


class Effect(Struct, frozen=True):
    """Something that the shell must do. `Owner` has one handler for each subclass."""


type Effects = deque[Effect]
