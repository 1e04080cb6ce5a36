"""The harness's connections to the control service, and a background writer that monitors it during a run.

Role: shell.

`GcsProbe` writes an increasing number. The first write started after a head fault gives the recovery time, and the
final value shows whether an acknowledged write was lost. `GcsProbe` also records the deaths of nodes, workers and
actors as they happen, because a node that was only frozen may be alive again by the end.
"""

from __future__ import annotations

import signal
import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Mapping, Sequence

from ftray.chaos.record import Death
from ftray.chaos.trace import clock_ms
from ftray.exceptions import DeathCause, GcsUnavailableError
from ftray.gcs.state.commands import DeathCauseRecord, KvPut
from ftray.gcs.state.namespaces import CHAOS_PROBE
from ftray.gcs.state.tables import ActorRecord, Change, NodeRecord, NodeState, Table, WorkerFailureRecord
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.raylet.leasing.leases import OWNER_GONE

PERIOD_S = 0.02
WRITE_S = 1.0
KEY = b"beat"
REMEMBERED = 10_000
UNWANTED = (
    OWNER_GONE, "placement group", "out of scope", "ftray.kill", "is drained", "job is over", "a later life",
    "cancelled with force", "its job finished", "task ran for more than",
)  # fmt: skip
"""Substrings of the reasons for which the cluster itself stops healthy workers."""


def death_cause(cause: DeathCauseRecord) -> str:
    """One line: the signal or exit code, the cluster's reason, and the last line of stderr."""
    known = DeathCause(signal=cause.signal)
    status = f"killed by {known.signal_name()}" if cause.signal else f"exit code {cause.exit_code}"
    return ": ".join(filter(None, (status, cause.reason, *cause.stderr_tail[-1:])))


def exited_gracefully(cause: DeathCauseRecord) -> bool:
    """Whether a worker exited by itself, was stopped by its node with a reason, or was no longer needed."""
    asked = cause.signal == signal.SIGTERM and bool(cause.reason)
    return asked or any(each in cause.reason for each in UNWANTED) or not (cause.signal or cause.exit_code)


def connect(endpoints: Sequence[str], token: str, timeout_s: float, tls_dir: str | None = None) -> ClusterConnection:
    """Connects to a cluster's heads. `token` is in hex."""
    return ClusterConnection(ClusterAddress(tuple(endpoints), bytes.fromhex(token), tls_dir=tls_dir), timeout_s)


class GcsProbe:
    """Writes a counter continuously and records deaths. Call `start`, then `stop`, which never raises."""

    def __init__(self, endpoints: Sequence[str], token: str, tls_dir: str | None = None) -> None:
        self._connection = connect(endpoints, token, WRITE_S, tls_dir)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="chaos-beat", daemon=True)
        self._answered: deque[tuple[float, float]] = deque(maxlen=REMEMBERED)
        self.acknowledged = 0
        """The last acknowledged number, which is also the number of writes."""
        self.tried = 0
        self.dead_nodes: list[tuple[float, NodeRecord]] = []
        """Nodes that were declared dead, with the time of the notification."""
        self._died: deque[tuple[float, DeathCauseRecord]] = deque()
        self._dead: set[bytes] = set()
        self.actors: dict[str, tuple[float, ActorRecord]] = {}
        """The latest record of each recent actor and its arrival time, by hex id."""

    def _watch_deaths(self, after: int) -> None:
        """Changes arrive only while the connection waits."""

        def changed(change: Change) -> None:
            if change.revision > after:
                self._on_change(change.record)

        with self._connection.locked() as gcs:
            gcs.watch([Table.NODES, Table.WORKER_FAILURES, Table.ACTORS], None, changed)

    def _on_change(self, record: object) -> None:
        if isinstance(record, NodeRecord):
            if record.state is NodeState.DEAD and all(record != known for _, known in self.dead_nodes):
                self.dead_nodes.append((clock_ms(), record))
        elif isinstance(record, ActorRecord):
            self.actors[record.actor_id.hex()] = clock_ms(), record
            if len(self.actors) > REMEMBERED:
                del self.actors[next(iter(self.actors))]
        elif isinstance(record, WorkerFailureRecord):
            if record.worker_id not in self._dead and not exited_gracefully(record.cause):
                self._dead.add(record.worker_id)
                self._died.append((clock_ms(), record.cause))

    def start(self) -> None:
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            begun = clock_ms()
            self.tried += 1
            while not self._stop.is_set():
                try:
                    # A command that timed out is still in flight, and is answered before any later one.
                    result = self._connection.command(KvPut(CHAOS_PROBE, KEY, b"%d" % self.tried))
                except GcsUnavailableError:
                    continue
                if result.ok:
                    if not self.acknowledged:  # an existing cluster may have had earlier deaths
                        self._watch_deaths(result.revision)
                    self.acknowledged = self.tried
                    self._answered.append((begun, clock_ms()))
                    break
            self._connection.wait(bool, PERIOD_S - (clock_ms() - begun) / 1000)

    def answered_after(self, at_ms: float) -> float | None:
        """When the first write started after that time was acknowledged."""
        answered = list(self._answered)
        index = bisect_left(answered, (at_ms,))
        return answered[index][1] if index < len(answered) else None

    def lost_workers(self, zero_ms: float, nodes: Mapping[str, int]) -> Iterator[Death]:
        """Yields each worker that exited abnormally, once. Times are relative to `zero_ms`; `nodes` has node pids."""
        while self._died:
            at_ms, cause = self._died.popleft()
            what = f"worker in {cause.what}" if cause.what else "worker"
            yield Death(at_ms - zero_ms, what, cause.pid, death_cause(cause), nodes.get(cause.node_id, 0))

    def stop(self) -> None:
        """Stops writing. `lost` may be called afterwards."""
        self._stop.set()
        if self._thread.ident is not None:
            self._thread.join()

    def lost(self, timeout_s: float) -> str:
        """Describes the error in the stored number, or returns ''. Raises FtrayError."""
        self._connection.timeout_s = timeout_s
        value = self._connection.kv_get(CHAOS_PROBE, KEY)
        found = int(value) if value else 0
        if self.acknowledged <= found <= self.tried:
            return ""
        return f"write {self.acknowledged} was acknowledged and {self.tried} were sent, but the cluster has {found}"

    def close(self) -> None:
        self.stop()
        self._connection.close()
