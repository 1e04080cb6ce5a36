"""Kills the leader among the demo's heads, or a whole node.

Role: shell around the injectors of `ftray/chaos`. A killed head is restarted in its directory, and a new node replaces
a killed one. The driver's own node is spared, because the driver would end with it.

Recovery time runs from just before the `kill` system call until the new leader acknowledges a write that this process
began after the kill, or until another node starts an interrupted task.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from ftray.chaos.demo.killer import LEADER, NODE, Kill
from ftray.chaos.injector import Injection, NoVictimError, busy_node, head_of
from ftray.chaos.nemeses import kill_node
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms
from ftray.features.current_core import get_core
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import DEMO_PROBE
from ftray.gcs.state.tables import Result

ANSWER_S = 30.0
"""How long to wait for a write's acknowledgement at the end of the job."""


class NodeKiller:
    """Calls `on_recovery` when a write succeeds after the leader's kill."""

    def __init__(self, context: FaultContext, on_recovery: Callable[[Kill], None]) -> None:
        self._context = context
        self._on_recovery = on_recovery
        self._last: dict[str, Injection] = {}
        self._answered = threading.Event()

    def __call__(self, victim: str) -> Kill | None:
        """Kills the LEADER or a busy NODE. Returns None if there is none, or the last one is not replaced yet."""
        context = self._context
        last = self._last.get(victim)
        if context.failed or (last and last.restored and last.restored.is_alive()):
            return None
        try:
            chosen = busy_node(context) if victim == NODE else head_of(context, leads=True)
            made = self._last[victim] = kill_node(context, chosen)
        except NoVictimError:
            return None
        if victim == NODE:
            return Kill(NODE, made.pids[0], made.at_ms, context.history.running()[made.workers[0]], made.workers[0])
        self._write(kill := Kill(LEADER, made.pids[0], made.at_ms, "the control service"))
        return kill

    def _write(self, kill: Kill) -> None:
        core = get_core()
        self._answered.clear()

        def answered(result: Result | None) -> None:
            if result is not None and result.ok:
                kill.recovery_ms = clock_ms() - kill.at_ms
                self._on_recovery(kill)
            self._answered.set()

        with core.runtime.lock:
            core.gcs.command(KvPut(DEMO_PROBE, b"beat", str(kill.pid).encode()), answered)
            core.runtime.flush()

    def wait(self) -> None:
        """Waits until the victims are replaced, and the write after the leader's last kill has been answered."""
        for made in self._last.values():
            if made.restored is not None:
                made.restored.join()
        if LEADER in self._last:
            self._answered.wait(ANSWER_S)
