"""A blocking client of the control service, and a background writer that monitors it during a run.

Role: shell. A `Client` runs one request at a time in the calling thread, on its own reactor.

`GcsProbe` writes an increasing number. The first write started after a head fault gives the recovery time, and the
final value shows whether an acknowledged write was lost. `GcsProbe` also records the deaths of nodes, workers and
actors as they happen, because a node that was only frozen may be alive again by the end.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from ftray.chaos.record import Death
from ftray.chaos.trace import clock_ms
from ftray.config import Config
from ftray.exceptions import DeathCause
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import AnyCommand, DeathCauseRecord, KillActor, KvPut, RemoveGroup
from ftray.gcs.state.tables import (
    ActorRecord,
    ActorState,
    Change,
    GroupRecord,
    GroupState,
    KvRecord,
    NodeRecord,
    NodeState,
    Record,
    Result,
    Table,
    WorkerFailureRecord,
    kv_key,
)  # fmt: skip
from ftray.raylet.leasing.leases import OWNER_GONE
from ftray.wire.handshake import ANY_CLUSTER
from ftray.wire.reactor import Reactor
from ftray.wire.tls_setting import tls_dir_of

PERIOD_S = 0.02
POLL_S = 0.1
NAMESPACE = "ftray.chaos"
KEY = b"beat"
REMEMBERED = 10_000
UNWANTED = (
    OWNER_GONE, "placement group", "out of scope", "ftray.kill", "is drained", "job is over", "a later life",
    "cancelled with force", "its job finished", "task ran for more than",
)  # fmt: skip
"""Substrings of the reasons for which the cluster itself stops healthy workers."""


class NoAnswerError(Exception):
    """The control service has not answered in time."""


def death_cause(cause: DeathCauseRecord) -> str:
    """One line: the signal or exit code, the cluster's reason, and the last line of stderr."""
    known = DeathCause(signal=cause.signal)
    status = f"killed by {known.signal_name()}" if cause.signal else f"exit code {cause.exit_code}"
    return ": ".join(filter(None, (status, cause.reason, *cause.stderr_tail[-1:])))


def exited_gracefully(cause: DeathCauseRecord) -> bool:
    """Whether a worker exited by itself, was stopped by its node with a reason, or was no longer needed."""
    asked = cause.signal == signal.SIGTERM and bool(cause.reason)
    return asked or any(each in cause.reason for each in UNWANTED) or not (cause.signal or cause.exit_code)


class Client:
    """A blocking client of the control service. `token` is in hex."""

    def __init__(self, endpoints: Sequence[str], token: str, tls_dir: str | None = None) -> None:
        secret = bytes.fromhex(token)
        self._reactor = Reactor(
            Config(), secret, ANY_CLUSTER, name="chaos", tls_dir=tls_dir_of() if tls_dir is None else tls_dir
        )
        self._gcs = GcsClient(self._reactor, list(endpoints), os.urandom(16))

    def command(self, command: AnyCommand, timeout_s: float) -> Result:
        """Raises NoAnswerError; the command may then still take effect."""
        answers: list[Result] = []
        self._gcs.command(command, answers.append)
        self._until(answers, timeout_s)
        return answers[0]

    def read(self, namespace: str, key: bytes, timeout_s: float) -> bytes | None:
        """The current value. Raises NoAnswerError."""
        answers: list[Record | None] = []
        errors: list[str] = []
        self._gcs.read(Table.KV, kv_key(namespace, key), answers.append, on_error=lambda _, text: errors.append(text))
        self._until(answers, timeout_s, errors)
        record = answers[0]
        return record.value if isinstance(record, KvRecord) else None

    def remove_detached(self, timeout_s: float) -> None:
        """Kills all detached actors, and removes all detached placement groups. Raises NoAnswerError."""
        for table in (Table.ACTORS, Table.PLACEMENT_GROUPS):
            answers: list[dict[bytes, Record]] = []
            self._gcs.read_all(table, answers.append)
            self._until(answers, timeout_s)
            for record in answers[0].values():
                if isinstance(record, ActorRecord) and record.detached and record.state is not ActorState.DEAD:
                    self.command(KillActor(record.actor_id, True, "its job is over"), timeout_s)
                elif isinstance(record, GroupRecord) and record.detached and record.state is not GroupState.REMOVED:
                    self.command(RemoveGroup(record.group_id), timeout_s)

    def watch_deaths(self, after: int, on_change: Callable[[Record], None]) -> None:
        """Calls `on_change` for each node change, actor change and worker exit after that revision. Calls happen only
        while this client waits."""

        def changed(change: Change) -> None:
            if change.revision > after and change.record is not None:
                on_change(change.record)

        self._gcs.watch([Table.NODES, Table.WORKER_FAILURES, Table.ACTORS], None, changed)

    def pause(self, length_s: float) -> None:
        """Sleeps while processing watch events."""
        with suppress(NoAnswerError):
            self._until([], length_s)

    def _until(self, answers: list[Any], timeout_s: float, errors: Sequence[str] = ()) -> None:
        deadline = time.monotonic() + timeout_s
        with self._reactor.reader:
            with self._reactor.lock:
                self._reactor.flush_dirty()
            while not answers:
                if errors or time.monotonic() > deadline:
                    raise NoAnswerError(errors[0] if errors else f"no answer within {timeout_s:g} s")
                self._reactor.poll(min(POLL_S, max(0.0, deadline - time.monotonic()), self._reactor.next_timer_s()))

    def close(self) -> None:
        self._gcs.close()
        self._reactor.close()


class GcsProbe:
    """Writes a counter continuously and records deaths. Call `start`, then `stop`, which never raises."""

    def __init__(
        self, endpoints: Sequence[str], token: str, clock: Callable[[], float] = clock_ms, tls_dir: str | None = None
    ) -> None:
        self._client = Client(endpoints, token, tls_dir)
        self._clock = clock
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

    def _on_changes(self, record: Record) -> None:
        if isinstance(record, NodeRecord):
            self._on_node_change(record)
        elif isinstance(record, ActorRecord):
            self.actors[record.actor_id.hex()] = self._clock(), record
            if len(self.actors) > REMEMBERED:
                del self.actors[next(iter(self.actors))]
        elif isinstance(record, WorkerFailureRecord):
            self._on_worker_change(record)

    def _on_worker_change(self, record: WorkerFailureRecord) -> None:
        if record.worker_id not in self._dead and not exited_gracefully(record.cause):
            self._dead.add(record.worker_id)
            self._died.append((self._clock(), record.cause))

    def _on_node_change(self, node: NodeRecord) -> None:
        known = any(node.node_id == other.node_id and node == other for _, other in self.dead_nodes)
        if node.state is NodeState.DEAD and not known:
            self.dead_nodes.append((self._clock(), node))

    def start(self) -> None:
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            begun = self._clock()
            self.tried += 1
            while not self._stop.is_set():
                try:
                    # A command that timed out is still in flight, and is answered before any later one.
                    result = self._client.command(KvPut(NAMESPACE, KEY, b"%d" % self.tried), 1.0)
                except NoAnswerError:
                    continue
                if result.ok:
                    if not self.acknowledged:  # an existing cluster may have had earlier deaths
                        self._client.watch_deaths(result.revision, self._on_changes)
                    self.acknowledged = self.tried
                    self._answered.append((begun, self._clock()))
                    break
            self._client.pause(PERIOD_S - (self._clock() - begun) / 1000)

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
        """Describes the error in the stored number, or returns ''. Raises NoAnswerError."""
        value = self._client.read(NAMESPACE, KEY, timeout_s)
        found = int(value) if value else 0
        if self.acknowledged <= found <= self.tried:
            return ""
        return f"write {self.acknowledged} was acknowledged and {self.tried} were sent, but the cluster has {found}"

    def close(self) -> None:
        self.stop()
        self._client.close()
