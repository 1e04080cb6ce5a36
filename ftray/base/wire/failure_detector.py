"""The failure detector of a driver or worker: its only authority on whether other processes are dead.

Role: pure. A component that loses a connection, or cannot connect, reports it here (`lost`) and assumes that the
process is alive. A lost connection proves nothing: the peer may be stopped or in a long call that holds the GIL, this
process may lack descriptors or memory, or the network may be partitioned.

| source | report | verdict |
| --- | --- | --- |
| the peer's node | the process has exited, or its connection to the node has closed | dead |
| the GCS | the process or its node has died | dead |
| the kernel at its endpoint, and this node | nothing listens there, and this node does not know the process | dead |
| the peer's node | the process is there | alive; the node reports any change |
| any | anything else | presumed alive: reconnect with backoff |

Rules: death is permanent, since each process has its own random id. Effects are queued on `effects`, in order, and are
idempotent. Nothing depends on the kind of connection or the peer's machine: the node is asked first, and the GCS
decides on processes that the node does not know. The node is asked again before refusals count as a death, because its
last answer may be old: the process may have exited since, and have a successor.

Rejected: a closed connection as proof (true only for a unix socket between two healthy processes); a timeout for silent
processes (a node sees its processes exit, however silent they were).
"""

from __future__ import annotations

import enum
from collections.abc import Callable

from msgspec import Struct

from ftray.base.backoff import Backoff
from ftray.base.dicts import put_bounded

DEAD_MAX = 100_000
"""How many deaths are remembered. A forgotten one is discovered again on demand."""
REFUSALS_MAX = 60
"""A running process that refuses this many connections in a row counts as dead."""
PAUSE_MS = Backoff(5.0, 200.0)


class ProcessStatus(enum.IntEnum):
    """A node's report about a process."""

    UNKNOWN = 0
    """The node does not know the process."""
    HERE = 1
    GONE = 2


class QueryNode(Struct, frozen=True):
    """Ask this node whether the process is dead; the answer goes to `on_node_status`."""

    worker_id: bytes
    endpoint: str


class WatchGcs(Struct, frozen=True):
    """Watch the GCS for the death of the process, and of its node if that is known; see `on_gcs_death`."""

    worker_id: bytes
    node_id: bytes


class RetryConnection(Struct, frozen=True):
    """The process is alive, or not known to be dead: lost connections may be redialled."""

    worker_id: bytes


class Died(Struct, frozen=True):
    """The process is dead. Emitted once."""

    worker_id: bytes
    endpoint: str
    why: str


type Effect = QueryNode | WatchGcs | RetryConnection | Died


class _Suspect(Struct, eq=False):
    endpoint: str
    node_id: bytes = b""
    why: str = ""
    refusals: int = 0
    word: ProcessStatus | None = None
    """The node's answer to the latest query about the process; None until it has answered."""


class FailureDetector:
    __slots__ = ("_suspects", "dead", "effects")

    def __init__(self) -> None:
        self.dead: dict[bytes, str] = {}
        """The cause of death, by worker id."""
        self._suspects: dict[bytes, _Suspect] = {}
        self.effects: list[Effect] = []

    def take_effects(self) -> list[Effect]:
        effects, self.effects = self.effects, []
        return effects

    def lost(self, worker_id: bytes, endpoint: str, why: str, refused: bool = False, node_id: bytes = b"") -> None:
        """Reports a broken or failed connection to the process; `refused`: nothing listens there."""
        if worker_id in self.dead:
            return
        suspect = self._suspects.get(worker_id)
        if suspect is None:
            suspect = self._suspects[worker_id] = _Suspect(endpoint)
            self.effects.append(QueryNode(worker_id, endpoint))
        suspect.why = why
        suspect.node_id = node_id or suspect.node_id
        suspect.refusals = suspect.refusals + 1 if refused else 0
        if suspect.word is None:
            return
        if suspect.refusals > REFUSALS_MAX:
            self._declare_dead(worker_id, "its process is running, but no longer accepts connections")
        elif suspect.refusals == REFUSALS_MAX or (refused and suspect.word is ProcessStatus.UNKNOWN):
            suspect.word = None
            self.effects.append(QueryNode(worker_id, suspect.endpoint))
        else:
            self.effects.append(RetryConnection(worker_id))

    def found(self, worker_id: bytes) -> None:
        """Reports a connection, so the process is alive. Other lost connections are redialled now, since the node's
        answer would be ignored.
        """
        suspect = self._suspects.pop(worker_id, None)
        if suspect is not None and suspect.word is None:
            self.effects.append(RetryConnection(worker_id))

    def moved(self, worker_id: bytes, endpoint: str) -> None:
        """The process's successor is at this endpoint. The node that was asked may have exited without answering."""
        suspect = self._suspects.get(worker_id)
        if suspect is not None and suspect.endpoint != endpoint:
            suspect.endpoint = endpoint
            suspect.refusals = 0
            self.effects.append(QueryNode(worker_id, endpoint))

    def suspected(self, there: Callable[[str], bool]) -> set[bytes]:
        """The suspected processes whose endpoint matches `there`."""
        return {worker_id for worker_id, suspect in self._suspects.items() if there(suspect.endpoint)}

    def addresses(self) -> dict[bytes, tuple[str, bytes]]:
        """The endpoint and the node of each suspected process."""
        return {worker_id: (suspect.endpoint, suspect.node_id) for worker_id, suspect in self._suspects.items()}

    def on_node_status(self, worker_id: bytes, word: ProcessStatus, why: str = "", is_running: bool = True) -> None:
        """Handles this node's answer or update. A process that is HERE and not running awaits its successor."""
        suspect = self._suspects.get(worker_id)
        if word is ProcessStatus.GONE:
            self._declare_dead(worker_id, why)
        elif suspect is None:
            return
        elif word is ProcessStatus.UNKNOWN and suspect.refusals:
            self._declare_dead(worker_id, f"its process is gone ({suspect.why})")
        else:
            suspect.word = word
            suspect.refusals = min(suspect.refusals, REFUSALS_MAX) if is_running else 0
            self.effects.append(RetryConnection(worker_id))
            if word is ProcessStatus.UNKNOWN:
                self.effects.append(WatchGcs(worker_id, suspect.node_id))

    def on_gcs_death(self, worker_id: bytes, why: str) -> None:
        """Handles the GCS's report that the process or its node is dead."""
        self._declare_dead(worker_id, why)

    def _declare_dead(self, worker_id: bytes, why: str) -> None:
        if worker_id in self.dead:
            return
        suspect = self._suspects.pop(worker_id, None)
        put_bounded(self.dead, worker_id, why, DEAD_MAX)
        self.effects.append(Died(worker_id, suspect.endpoint if suspect is not None else "", why))


def pause_ms(tries: int) -> float:
    """The backoff after this many failed connections in a row."""
    return PAUSE_MS.pause(tries - 1)
