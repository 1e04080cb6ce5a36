"""Who is dead: the one judge in each driver and worker of the lives of all others.

Role: pure. Whoever loses a connection to another process, or gets none, says so here (`lost`), and goes on as if that
process lived. A lost connection proves nothing: the other one may be stopped, or busy in one long call that holds the
interpreter's lock; this process may be short of descriptors or memory; the network may have been cut.

| who speaks | what is said | then |
| --- | --- | --- |
| the node of the other process | it is gone: its process has ended, or its own connection to the node | dead |
| the control service | it has died, or its node has | dead |
| the kernel at its endpoint, and this node | nobody listens there; no such process is known here | dead |
| its node | it is there | it lives; its node says so if that changes |
| anybody | anything else | it lives, as far as can be told: connect again, with growing pauses |

Rules: death is for ever, since each process draws an id of its own. Effects are queued on `effects`, in order, and may
be repeated by the shell without harm. Nothing here depends on the kind of connection, or on which machine the other
process is: its node is asked first, and who is not known there is the control service's to judge.

Rejected: a closed connection as proof (right for a unix socket between two healthy processes, and only there); a limit
of time after which a silent process counts as dead (its node sees it end, however silent it was).
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

DEAD_MAX = 100_000
"""So many deaths are remembered. Who asks for one that is forgotten is told anew."""
REFUSALS_MAX = 60
"""A process that is there, but refuses so many connections in a row, has closed its door for good."""
PAUSE_MS, PAUSE_MAX_MS = 5.0, 200.0


class Word(enum.IntEnum):
    """What a node says of a process."""

    UNKNOWN = 0
    """It is none of this node's."""
    HERE = 1
    GONE = 2


class AskNode(NamedTuple):
    """Ask this node whether the process is dead; the answer goes to `node_says`."""

    worker_id: bytes
    endpoint: str


class AskService(NamedTuple):
    """Watch what the control service says of the process, and of its node if that is known; see `service_says`."""

    worker_id: bytes
    node_id: bytes


class TryAgain(NamedTuple):
    """The process is there, or at least nobody knows that it is dead: who has lost a connection may make a new one."""

    worker_id: bytes


class Died(NamedTuple):
    """The process is dead. Said once."""

    worker_id: bytes
    endpoint: str
    why: str


Effect: TypeAlias = AskNode | AskService | TryAgain | Died


class _Doubt:
    __slots__ = ("endpoint", "node_id", "refusals", "why", "word")

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.node_id = b""
        self.why = ""
        self.refusals = 0
        self.word: Word | None = None


class Lives:
    """See the module."""

    __slots__ = ("_doubts", "dead", "effects")

    def __init__(self) -> None:
        self.dead: dict[bytes, str] = {}
        """Who is dead, and why."""
        self._doubts: dict[bytes, _Doubt] = {}
        self.effects: list[Effect] = []

    def take_effects(self) -> list[Effect]:
        """The effects queued since the last call."""
        effects, self.effects = self.effects, []
        return effects

    def lost(self, worker_id: bytes, endpoint: str, why: str, refused: bool = False, node_id: bytes = b"") -> None:
        """A connection to the process broke, or none could be made; `refused`: nobody listens there."""
        if worker_id in self.dead:
            return
        doubt = self._doubts.get(worker_id)
        if doubt is None:
            doubt = self._doubts[worker_id] = _Doubt(endpoint)
            self.effects.append(AskNode(worker_id, endpoint))
        doubt.why = why
        doubt.node_id = node_id or doubt.node_id
        doubt.refusals = doubt.refusals + 1 if refused else 0
        self._judge(worker_id, doubt)

    def found(self, worker_id: bytes) -> None:
        """There is a connection to the process: it lives. Who has lost another one need not wait for its node's word,
        which would find no doubt any more."""
        doubt = self._doubts.pop(worker_id, None)
        if doubt is not None and doubt.word is None:
            self.effects.append(TryAgain(worker_id))

    def moved(self, worker_id: bytes, endpoint: str) -> None:
        """Its heir is there. The node that was asked about it may have ended without an answer."""
        doubt = self._doubts.get(worker_id)
        if doubt is not None and doubt.endpoint != endpoint:
            doubt.endpoint, doubt.refusals = endpoint, 0
            self.effects.append(AskNode(worker_id, endpoint))

    def doubted(self, there: Callable[[str], bool]) -> set[bytes]:
        """Of those whose lives are in doubt, the ones that listened at such an endpoint."""
        return {worker_id for worker_id, doubt in self._doubts.items() if there(doubt.endpoint)}

    def node_says(self, worker_id: bytes, word: Word, why: str = "") -> None:
        """This node's answer, or its news."""
        if word is Word.GONE:
            self._bury(worker_id, why)
            return
        doubt = self._doubts.get(worker_id)
        if doubt is not None:
            doubt.word = word
            self._judge(worker_id, doubt)
            if word is Word.UNKNOWN and worker_id not in self.dead:
                self.effects.append(AskService(worker_id, doubt.node_id))

    def service_says(self, worker_id: bytes, why: str) -> None:
        """The control service knows that the process is dead, or its node."""
        self._bury(worker_id, why)

    def _judge(self, worker_id: bytes, doubt: _Doubt) -> None:
        if doubt.refusals and doubt.word is Word.UNKNOWN:
            self._bury(worker_id, f"its process is gone ({doubt.why})")
        elif doubt.refusals > REFUSALS_MAX and doubt.word is Word.HERE:
            self._bury(worker_id, "its process is there, but takes no connections any more")
        elif doubt.word is not None:
            self.effects.append(TryAgain(worker_id))

    def _bury(self, worker_id: bytes, why: str) -> None:
        if worker_id in self.dead:
            return
        doubt = self._doubts.pop(worker_id, None)
        self.dead[worker_id] = why
        if len(self.dead) > DEAD_MAX:
            del self.dead[next(iter(self.dead))]
        self.effects.append(Died(worker_id, doubt.endpoint if doubt is not None else "", why))


def pause_ms(tries: int) -> float:
    """How long to wait after so many connections in a row that came to nothing."""
    return min(PAUSE_MS * 2.0 ** min(tries - 1, 20), PAUSE_MAX_MS)
