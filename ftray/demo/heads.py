"""Kills the leader among the demo's three heads.

Role: shell around `cluster_utils.Cluster`. Recovery time runs from just before the `kill` system call until the new
leader acknowledges a write that this driver's own client began after the kill. The killed head is restarted in its
directory and catches up.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable

from ftray.chaos.trace import clock_ms
from ftray.cluster_utils import Cluster
from ftray.demo.killer import LEADER, Kill
from ftray.exceptions import FtrayError
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.tables import Result
from ftray.session import signals
from ftray.worker.core import get_core

NAMESPACE = "ftray.demo"
ASK_S = 0.3
ANSWER_S = 30.0
"""How long to wait for a write's acknowledgement at the end of the job."""


class LeaderKiller:
    """Kills the leader, one kill at a time. Calls `on_recovery` when a write succeeds again."""

    def __init__(self, cluster: Cluster, on_recovery: Callable[[Kill], None]) -> None:
        self._cluster = cluster
        self._on_recovery = on_recovery
        self._restart: threading.Thread | None = None
        self._answered = threading.Event()
        self.failed: list[str] = []
        """Errors from restarting heads."""

    def __call__(self) -> Kill | None:
        """Kills the leader. Returns None if a head is restarting or failed to restart, or if there is no leader."""
        if self.failed or (self._restart is not None and self._restart.is_alive()):
            return None
        try:
            index = self._cluster.leader(timeout_s=ASK_S)
        except FtrayError:
            return None
        head = self._cluster.heads[index]
        if head is None:
            return None
        kill = Kill(LEADER, head.pid, clock_ms(), "the control service")
        signals.kill(head.pid)
        self._write(kill)
        self._restart = threading.Thread(target=self._restart_head, args=(index,), name="demo-head", daemon=True)
        self._restart.start()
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
            core.gcs.command(KvPut(NAMESPACE, b"beat", str(kill.pid).encode()), answered)
            core.runtime.flush()

    def _restart_head(self, index: int) -> None:
        try:
            self._cluster.stop_head(index, signal.SIGKILL)
            self._cluster.restart_head(index)
        except (FtrayError, OSError, ValueError) as error:
            self.failed.append(str(error))

    def wait(self) -> None:
        """Waits until the last killed head has restarted and the write after that kill has been answered."""
        if self._restart is not None:
            self._restart.join()
            self._answered.wait(ANSWER_S)
