"""Ways for a search or a test to make a simulated thread wait."""

from __future__ import annotations

from ftray.sim.kernel.scheduler import WaitQueue, running, sleep, wait


class Flag:
    """An event that the simulator's own code may set. It has no lock, which a killed or preempted thread could hold."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: WaitQueue = {}

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters:
            waiter.wake()

    def wait(self) -> None:
        wait(self.is_set, (self._waiters,), None)


def hold_gil(seconds: float) -> None:
    """Takes time as native code that keeps the GIL does: no other thread of the process runs meanwhile."""
    process = running.thread.process
    process.freeze()
    process.scheduler.sim.later(seconds * 1000.0, process.thaw)
    sleep(seconds)
