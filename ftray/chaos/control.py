"""Clients of a cluster's control service, and the one that writes to it throughout a run.

Role: shell. A `Client` does one thing at a time in the thread that asks, over a reactor of its own.

`Beat` writes a number that only grows. So it is known how long a fault of a head was felt, by a write that was begun
after it; and at the end, that nothing acknowledged was lost. It also hears which nodes are declared dead: one that only
stood still is alive again later, and nothing would be left to see. The same goes for workers that die, and actors.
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
from ftray.gcs.state.commands import AnyCommand, DeathCauseRecord, KvPut
from ftray.gcs.state.tables import (
    ActorRecord,
    Change,
    KvRecord,
    NodeRecord,
    NodeState,
    Record,
    Result,
    Table,
    WorkerFailureRecord,
    kv_key,
)  # fmt: skip
from ftray.raylet.leases import OWNER_GONE
from ftray.wire.handshake import ANY_CLUSTER
from ftray.wire.reactor import Reactor

PERIOD_S = 0.02
POLL_S = 0.1
NAMESPACE = "ftray.chaos"
KEY = b"beat"
REMEMBERED = 10_000
UNWANTED = (
    OWNER_GONE, "placement group", "out of scope", "ftray.kill", "is drained", "job is over", "a later life",
    "cancelled with force", "its job finished",
)  # fmt: skip
"""Words in the reasons for which the cluster itself ends workers that are well."""


class NoAnswerError(Exception):
    """The control service has not answered in time."""


def how_it_died(cause: DeathCauseRecord) -> str:
    """On one line: the signal or exit code, what the cluster says of it, and the last thing that the process said."""
    known = DeathCause(signal=cause.signal)
    status = f"killed by {known.signal_name()}" if cause.signal else f"exit code {cause.exit_code}"
    return ": ".join(filter(None, (status, cause.reason, *cause.stderr_tail[-1:])))


def ended_in_order(cause: DeathCauseRecord) -> bool:
    """Whether a worker left by itself, or was asked to by its node, which says why; or had nobody to work for."""
    asked = cause.signal == signal.SIGTERM and bool(cause.reason)
    return asked or any(each in cause.reason for each in UNWANTED) or not (cause.signal or cause.exit_code)


class Client:
    """See the module. `token` is in hex."""

    def __init__(self, endpoints: Sequence[str], token: str) -> None:
        secret = bytes.fromhex(token)
        self._reactor = Reactor(Config(), secret, ANY_CLUSTER, name="chaos")
        self._gcs = GcsClient(self._reactor, list(endpoints), os.urandom(16))

    def command(self, command: AnyCommand, timeout_s: float) -> Result:
        """Raises NoAnswerError; then nobody knows whether it will have an effect."""
        answers: list[Result] = []
        self._gcs.command(command, answers.append)
        self._until(answers, timeout_s)
        return answers[0]

    def read(self, namespace: str, key: bytes, timeout_s: float) -> bytes | None:
        """The value that is there now. Raises NoAnswerError."""
        answers: list[Record | None] = []
        errors: list[str] = []
        self._gcs.read(Table.KV, kv_key(namespace, key), answers.append, on_error=lambda _, text: errors.append(text))
        self._until(answers, timeout_s, errors)
        record = answers[0]
        return record.value if isinstance(record, KvRecord) else None

    def watch_lives(self, after: int, told: Callable[[Record], None]) -> None:
        """`told` hears of each change of a node or actor, and of each worker that has ended, after that revision;
        while this client waits."""

        def changed(change: Change) -> None:
            if change.revision > after and change.record is not None:
                told(change.record)

        self._gcs.watch([Table.NODES, Table.WORKER_FAILURES, Table.ACTORS], None, changed)

    def pause(self, length_s: float) -> None:
        """Lets so much time pass, and hears what is watched."""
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


class Beat:
    """See the module. `start`, then `stop`, which raises nothing."""

    def __init__(self, endpoints: Sequence[str], token: str, clock: Callable[[], float] = clock_ms) -> None:
        self._client = Client(endpoints, token)
        self._clock = clock
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="chaos-beat", daemon=True)
        self._answered: deque[tuple[float, float]] = deque(maxlen=REMEMBERED)
        self.acknowledged = 0
        """The last number that was, and so how many writes."""
        self.tried = 0
        self.given_up: list[tuple[float, NodeRecord]] = []
        """Nodes that were declared dead, and when that was heard."""
        self._died: deque[tuple[float, DeathCauseRecord]] = deque()
        self._dead: set[bytes] = set()
        self.actors: dict[str, tuple[float, ActorRecord]] = {}
        """By their ids in hex, the newest ones: what was heard last of each, and when."""

    def _heard(self, record: Record) -> None:
        if isinstance(record, NodeRecord):
            self._heard_of_node(record)
        elif isinstance(record, ActorRecord):
            self.actors[record.actor_id.hex()] = self._clock(), record
            if len(self.actors) > REMEMBERED:
                del self.actors[next(iter(self.actors))]
        elif isinstance(record, WorkerFailureRecord):
            self._heard_of_worker(record)

    def _heard_of_worker(self, record: WorkerFailureRecord) -> None:
        if record.worker_id not in self._dead and not ended_in_order(record.cause):
            self._dead.add(record.worker_id)
            self._died.append((self._clock(), record.cause))

    def _heard_of_node(self, node: NodeRecord) -> None:
        known = any(node.node_id == other.node_id and node == other for _, other in self.given_up)
        if node.state is NodeState.DEAD and not known:
            self.given_up.append((self._clock(), node))

    def start(self) -> None:
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            begun = self._clock()
            self.tried += 1
            while not self._stop.is_set():
                try:
                    # A command that was not answered in time is still under way, and answered before any later one.
                    result = self._client.command(KvPut(NAMESPACE, KEY, b"%d" % self.tried), 1.0)
                except NoAnswerError:
                    continue
                if result.ok:
                    if not self.acknowledged:  # a cluster that others have started may have lost some before
                        self._client.watch_lives(result.revision, self._heard)
                    self.acknowledged = self.tried
                    self._answered.append((begun, self._clock()))
                    break
            self._client.pause(PERIOD_S - (self._clock() - begun) / 1000)

    def answered_after(self, at_ms: float) -> float | None:
        """When the first write was answered that was begun after that time."""
        answered = list(self._answered)
        index = bisect_left(answered, (at_ms,))
        return answered[index][1] if index < len(answered) else None

    def lost_workers(self, zero_ms: float, nodes: Mapping[str, int]) -> Iterator[Death]:
        """Those that have not ended in order, each once. Times are since `zero_ms`; `nodes` has their processes."""
        while self._died:
            at_ms, cause = self._died.popleft()
            what = f"worker in {cause.what}" if cause.what else "worker"
            yield Death(at_ms - zero_ms, what, cause.pid, how_it_died(cause), nodes.get(cause.node_id, 0))

    def stop(self) -> None:
        """Ends it; `lost` can be asked then."""
        self._stop.set()
        if self._thread.ident is not None:
            self._thread.join()

    def lost(self, timeout_s: float) -> str:
        """What is wrong with the number that the cluster has, or ''. Raises NoAnswerError."""
        value = self._client.read(NAMESPACE, KEY, timeout_s)
        found = int(value) if value else 0
        if self.acknowledged <= found <= self.tried:
            return ""
        return f"write {self.acknowledged} was acknowledged and {self.tried} were tried, and the cluster has {found}"

    def close(self) -> None:
        self.stop()
        self._client.close()
