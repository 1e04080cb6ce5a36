"""Says whether an actor is idle, and whether it would lose anything by a restart.

Role: shell. The autoscaler moves actors to free their node. Nothing here is on the path of a call.

Rule: in doubt, an actor counts as working, and as having state.

Rejected: comparing the pickled instance with that after the constructor (it runs user code, and misses globals).
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Sized

from ftray import system
from ftray.worker.actor_host.modes import SerialMode
from ftray.worker.execution.state import WorkerState
from ftray.worker.execution.task_events import TaskEvents


class Idleness:
    """`unfinished` has the tasks and calls that this process has submitted."""

    def __init__(self, state: WorkerState, events: TaskEvents, unfinished: Sized) -> None:
        self._state, self._events, self._unfinished = state, events, unfinished

    def since_s(self) -> float | None:
        """A time that changes with each call; None while the actor works, or if that is unknown. From any thread."""
        if self._state.started or self._unfinished or system.has_children() or _has_user_threads():
            return None
        return self._events.last_ended_s()

    def is_lossless(self) -> bool:
        """Whether its state is saved, or is still that which its constructor makes. The constructor of an async actor
        may have left coroutines, so only serial ones count as unused."""
        actor, creation = self._state.actor, self._state.creation
        return (creation is not None and creation.durable) or (isinstance(actor, SerialMode) and not actor.was_called)


def _has_user_threads() -> bool:
    if not system.owns_interpreter:
        return False
    main = system.main_thread().ident
    for ident, innermost in sys._current_frames().items():
        modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(innermost)]
        outermost = next((each for each in reversed(modules) if each != "threading"), "")
        if ident != main and not outermost.startswith("ftray."):
            return True
    return False
