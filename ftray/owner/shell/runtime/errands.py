"""Has one of the program's own threads run a function that may call user code, such as a garbage collection.

Role: shell. An *errand* is offered to more and more threads until one takes it:

1. the main thread, if it waits in ftray (`waiting.block`) or awaits a reference;
2. after `STEP_MS`, any other thread of the program that does so;
3. after three such steps, the main thread wherever it runs Python code outside of the runtime, or is idle.

Rule: no thread that ftray has started for itself takes an errand, and none takes it while it holds a lock of the
runtime or reads for other threads. So the function may call ftray, and may block.
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.base import system
from ftray.base.wire.reactor import wake
from ftray.owner.shell.runtime import interrupts
from ftray.owner.shell.runtime.state import Runtime

STEP_MS = 100.0
INTERRUPT_STEP = 3
LAST_STEP = 30
"""An errand that no thread has taken by then is withdrawn, since its reason may have passed."""
SERVICE_PREFIX = "ftray-"
"""The names of ftray's own threads begin with this."""


class Errand:
    """One offer of `work`. Create it under the runtime's lock, while `reactor.errand` is None."""

    def __init__(self, runtime: Runtime, work: Callable[[], None]) -> None:
        self._runtime = runtime
        self._work = work
        self._step = -1
        runtime.reactor.errand = self
        self._widen()

    def _widen(self) -> None:
        reactor = self._runtime.reactor
        if reactor.errand is not self:
            return
        self._step += 1
        if self._step == LAST_STEP:
            reactor.errand = None
            return
        if self._step < INTERRUPT_STEP:
            for lock in list(reactor.followers.values()):
                wake(lock)
            for wake_coroutine in list(self._runtime.awaiting):
                wake_coroutine()
        else:
            interrupts.run_in_main(self.run)
        reactor.call_later(STEP_MS, self._widen)

    def suits_thread(self) -> bool:
        thread = system.current_thread()
        return thread is system.main_thread() or (self._step > 0 and not thread.name.startswith(SERVICE_PREFIX))

    def run(self) -> None:
        """Runs the work, unless another thread has taken it. Call it without the lock."""
        runtime = self._runtime
        with runtime.lock:
            if runtime.reactor.errand is not self:
                return
            runtime.reactor.errand = None
        if not runtime.closed:
            self._work()
