"""The adapter for pysyncobj, and the only module that uses its private names.

Role: shell around one `SyncObj`. `Engine` is one replica's Raft: it takes messages and ticks, and passes only messages
and applied entries to its owner. It has no thread, socket, file or clock of its own.

Changes to the library
- A private copy of its module is loaded, with our clock, journal factory, poller and pickle. Other users of pysyncobj
  in the process are unaffected. The clock is that of the running engine, so one simulator can hold many replicas with
  different clocks.
- A subclass of `SyncObj` overrides a few private methods: applying (raw bytes, nothing is unpickled), reading entries
  (bounded batches, no copies of the whole log), random timeouts (our generator), and compaction (ours is in `log.py`).
- The fields in `FIELDS` are read or set. `check_names` verifies them for each new engine and in the tests, so a version
  that renamed them is rejected instead of misbehaving.

docs/internals/raft.md lists what the library leaves to its caller, where ftray does it, and the test for each.

Rejected: patching the library in place (all its users in the process would get our clock); its own command queue (it
forwards commands to the leader, with unknown outcomes).
"""

from __future__ import annotations

import importlib.util
import random
import socket
from collections.abc import Callable, Iterable
from importlib.metadata import version
from types import ModuleType
from typing import Any, Protocol

from ftray.gcs.raft import messages as m
from ftray.gcs.raft.errors import UnsupportedLibraryError
from ftray.gcs.raft.flow_control import Window
from ftray.gcs.raft.log import RaftLog
from ftray.gcs.raft.timeouts import Timeouts

VERSION_MIN = (0, 3, 16)
"""Earlier versions lose term and vote on restart."""
VERSION_TESTED = (0, 3, 17)

BATCH_BYTES = 256 << 10
"""Maximum bytes of entries per message, unless it has only one."""

_P = "_SyncObj__"
METHODS = (
    "doApplyCommand", "getEntries", "deleteEntriesFrom", "tryLogCompaction", "generateRaftTimeout", "onMessageReceived",
    "onNodeConnected", "onNodeDisconnected", "setState", "setCurrentTerm", "getCurrentLogIndex", "getCurrentLogTerm",
    "applyLogEntries",
)  # fmt: skip
FIELDS = (
    "conf", "raftState", "raftCurrentTerm", "raftLeader", "raftElectionDeadline", "raftLog", "raftCommitIndex",
    "raftLastApplied", "raftNextIndex", "raftMatchIndex", "lastResponseTime", "newAppendEntriesTime", "noopIDx",
    "otherNodes", "readonlyNodes", "connectedNodes", "serializer", "transferInProgress", "onTickCallbacks",
)  # fmt: skip
MODULE_NAMES = (
    "monotonicTime", "createJournal", "createPoller", "PIPE_NOTIFIER_ENABLED", "pickle", "SyncObj", "SyncObjConf",
    "Node", "Transport", "_RAFT_STATE", "_COMMAND_TYPE",
)  # fmt: skip


class _NoPoller:
    """The library polls its sockets at the end of a tick; it has none."""

    def poll(self, timeout: float) -> None: ...


class _NoPickle:
    """Bytes from peers are never unpickled."""

    def __getattr__(self, name: str) -> Any:
        raise UnsupportedLibraryError(f"pysyncobj tried to use pickle.{name}, which is disabled here: please report it")


_clock: Callable[[], float] = lambda: 0.0  # noqa: E731


def _load() -> ModuleType:
    inet_ntop = socket.inet_ntop
    try:
        spec = importlib.util.find_spec("pysyncobj.syncobj")
        if spec is None or spec.loader is None:
            raise UnsupportedLibraryError("pysyncobj has no module syncobj: install the version that ftray requires")
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    finally:
        socket.inet_ntop = inet_ntop  # the import installs a Windows-only replacement
    check_module(module, version("pysyncobj"))
    replaced: dict[str, Any] = {
        "monotonicTime": lambda: _clock(),
        "createJournal": lambda journal: journal,
        "createPoller": lambda kind: _NoPoller(),
        "PIPE_NOTIFIER_ENABLED": False,
        "pickle": _NoPickle(),
    }
    for name, value in replaced.items():
        setattr(module, name, value)
    return module


def check_module(module: ModuleType, installed: str) -> None:
    """Raises UnsupportedLibraryError unless this is a version of the library that this code can drive."""
    numbers = tuple(int(part) for part in installed.split(".")[:3] if part.isdigit())
    missing = [name for name in MODULE_NAMES if not hasattr(module, name)]
    if not missing:
        missing = [f"SyncObj.__{name}" for name in METHODS if not hasattr(module.SyncObj, _P + name)]
    if missing or not VERSION_MIN <= numbers <= VERSION_TESTED:
        what = f"lacks {', '.join(missing)}" if missing else "is outside the supported range"
        tested = ".".join(map(str, VERSION_TESTED))
        raise UnsupportedLibraryError(
            f"pysyncobj {installed} {what}: install version {tested}, which this ftray was tested with"
        )


def check_names(instance: object) -> None:
    """Raises UnsupportedLibraryError unless the fields that are used are there."""
    missing = [f"__{name}" for name in FIELDS if not hasattr(instance, _P + name)]
    if missing:
        raise UnsupportedLibraryError(
            f"SyncObj of the installed pysyncobj has no {', '.join(missing)}: install version "
            f"{'.'.join(map(str, VERSION_TESTED))}, which this ftray was tested with"
        )


_lib: Any = _load()
_FOLLOWER = _lib._RAFT_STATE.FOLLOWER
_LEADER = _lib._RAFT_STATE.LEADER


class PeerNode(_lib.Node):  # type: ignore[misc]
    """A peer as the library knows it. Its hash does not depend on the process, so sets have the same order in each."""

    def __init__(self, replica_id: bytes) -> None:
        super().__init__(replica_id.hex())
        self.replica_id = replica_id
        self._hash = int.from_bytes(replica_id[:7], "big")

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PeerNode) and self.replica_id == other.replica_id


class EngineCallbacks(Protocol):
    """The callbacks that an engine needs from its replica."""

    @property
    def round(self) -> int:
        """The round to put on the leader's messages."""

    @property
    def round_seen(self) -> int:
        """The round to put on replies to the leader."""

    def on_send(self, peer: bytes, message: m.PeerMessage) -> None:
        """A message for a peer."""

    def on_snapshot_needed(self, peer: bytes) -> None:
        """The peer needs entries that are not in the log any more."""

    def on_apply(self, index: int, term: int, command: bytes) -> None:
        """An entry is committed. An exception ends the tick, and must end the replica."""


class _Transport(_lib.Transport):  # type: ignore[misc]
    """Converts the library's messages to ours, adding the term to each."""

    def __init__(self, engine: Engine, owner: EngineCallbacks, log: RaftLog) -> None:
        super().__init__(None, None, [])
        self._engine = engine
        self._owner = owner
        self._log = log

    def send(self, node: PeerNode, message: dict[str, Any]) -> bool:
        peer = node.replica_id
        owner = self._owner
        term = self._engine.term
        out: m.PeerMessage
        match message["type"]:
            case "append_entries" if "prevLogIdx" in message:
                entries = message["entries"]
                if entries and not self._engine.window.take(
                    peer, term, entries[-1][1], sum(len(entry[0]) for entry in entries)
                ):
                    self._engine.skip(peer, entries[0][1])
                    entries = ()  # the peer still needs a heartbeat
                out = m.Append(
                    term,
                    owner.round,
                    message["commit_index"],
                    message["prevLogIdx"],
                    message["prevLogTerm"],
                    tuple(entries),
                )
            case "append_entries":
                self._engine.skip(peer)
                owner.on_snapshot_needed(peer)
                out = m.Ping(term, owner.round)
            case "next_node_idx":
                next_index = message["next_node_idx"]
                reset = message["reset"]
                if reset and self._log[0][1] <= next_index <= self._engine.last_index:
                    next_index = self._log.first_of_term(next_index)  # back up by a term, not by one entry
                out = m.Ack(term, owner.round_seen, next_index, reset, message["success"])
            case "request_vote":
                out = m.VoteRequest(term, message["last_log_index"], message["last_log_term"])
            case "response_vote":
                out = m.Vote(message["term"])
            case "timeout_now":
                out = m.TimeoutNow(term)
            case _:
                return False  # forwarding commands to a leader is not used
        owner.on_send(peer, out)
        return True


class _NoSerializer:
    """Snapshots use our own messages; `_Transport.send` detects that one is needed."""

    def getTransmissionData(self, node: object) -> None: ...
    def cancelTransmisstion(self, node: object) -> None: ...


class _Raft(_lib.SyncObj):  # type: ignore[misc]
    """`SyncObj` with our overrides."""

    def __init__(self, engine: Engine, owner: EngineCallbacks, rng: random.Random, log: RaftLog, conf: Any) -> None:
        self._ftray_owner = owner
        self._ftray_rng = rng
        self._ftray_engine = engine
        super().__init__(engine.me, [], conf, transport=_Transport(engine, owner, log))

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self._ftray_rng.uniform(*self._ftray_engine.election_ms()) / 1000.0

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        index = self._SyncObj__raftLastApplied + 1
        log = self._SyncObj__raftLog
        self._ftray_owner.on_apply(index, log[index - log[0][1]][2], command)

    def _SyncObj__getEntries(
        self, from_index: int | None, count: int | None = None, max_bytes: int | None = None
    ) -> list[tuple[bytes, int, int]]:
        log = self._SyncObj__raftLog
        first = log[0][1]
        if from_index is None or from_index < first:
            return []
        start = from_index - first
        if max_bytes is None:
            # No count: only the entry preceding a message's entries. `RaftLog.add` handles what follows it.
            return log[start : start + (1 if count is None else count)]  # type: ignore[no-any-return]
        end = start
        size = 0
        while end < len(log):
            size += len(log[end][0])
            if size > BATCH_BYTES and end > start:
                break
            end += 1
        return log[start:end]  # type: ignore[no-any-return]

    def _SyncObj__deleteEntriesFrom(self, index: int) -> None:
        raise UnsupportedLibraryError("pysyncobj tried to compact the log, which ftray does itself: please report it")

    def _SyncObj__tryLogCompaction(self) -> None:
        """Nothing: see `RaftLog.begin_compaction`."""


class Engine:
    """One replica's Raft. Times are milliseconds of the clock that it is given."""

    def __init__(
        self,
        owner: EngineCallbacks,
        log: RaftLog,
        me: bytes,
        now_ms: Callable[[], float],
        rng: random.Random,
        timeouts: Timeouts,
    ) -> None:
        self._now_ms = now_ms
        self._timeouts = timeouts
        timing = timeouts.timing
        self._clock: Callable[[], float] = lambda: now_ms() / 1000.0
        self._log = log
        self._nodes: dict[bytes, PeerNode] = {}
        self.window = Window()
        self._skipped: dict[PeerNode, int] = {}
        """The real next index of peers skipped in this tick."""
        self.me = self.node(me)
        self._enter()
        conf = _lib.SyncObjConf(
            autoTick=False,
            raftMinTimeout=timing.election_min_ms / 1000.0,
            raftMaxTimeout=timing.election_max_ms / 1000.0,
            appendEntriesPeriod=timing.append_ms / 1000.0,
            leaderFallbackTimeout=timing.fallback_ms / 1000.0,
            connectionTimeout=1e9,  # only for its own sockets
            appendEntriesUseBatch=False,  # followers learn at once what is committed
            appendEntriesBatchSizeBytes=1 << 62,  # its splitting of large entries is faulty
            dynamicMembershipChange=False,
            useFork=False,
        )
        conf.journalFile = log
        self._raft: Any = _Raft(self, owner, rng, log, conf)
        check_names(self._raft)
        self._raft._SyncObj__serializer = _NoSerializer()
        if log.snapshot_index:
            self._raft._SyncObj__raftLastApplied = log.snapshot_index

    def _enter(self) -> None:
        """Points the library's clock at this engine's."""
        global _clock
        _clock = self._clock

    def node(self, peer: bytes) -> PeerNode:
        node = self._nodes.get(peer)
        if node is None:
            node = self._nodes[peer] = PeerNode(peer)
        return node

    # --- state --------------------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        return bool(self._raft._SyncObj__raftState == _LEADER)

    @property
    def term(self) -> int:
        return int(self._raft._SyncObj__raftCurrentTerm)

    @property
    def leader(self) -> bytes | None:
        """The leader of this term as far as is known."""
        leader = self._raft._SyncObj__raftLeader
        return None if leader is None else leader.replica_id

    @property
    def last_index(self) -> int:
        return self._log[-1][1]

    @property
    def last_term(self) -> int:
        return self._log[-1][2]

    @property
    def commit_index(self) -> int:
        return int(self._raft._SyncObj__raftCommitIndex)

    @property
    def last_applied(self) -> int:
        return int(self._raft._SyncObj__raftLastApplied)

    @property
    def own_term_applied(self) -> bool:
        """On the leader: whether its term's first entry, and so every earlier commit, is applied."""
        first = self._raft._SyncObj__noopIDx
        return first is not None and self.last_applied >= first

    @property
    def transferring(self) -> bool:
        """The leader has asked for an election here."""
        return bool(self._raft._SyncObj__transferInProgress)

    def match_index(self, peer: bytes) -> int:
        """At the leader: up to which entry the peer is known to have the log."""
        return int(self._raft._SyncObj__raftMatchIndex.get(self.node(peer), 0))

    def is_linked(self, peer: bytes) -> bool:
        return self.node(peer) in self._raft._SyncObj__connectedNodes

    def last_contact_ms(self, peer: bytes) -> float:
        """At the leader: when the peer has answered last."""
        return float(self._raft._SyncObj__lastResponseTime.get(self.node(peer), 0.0)) * 1000.0

    def is_idle_follower_of(self, leader: bytes) -> bool:
        """Whether this replica follows that leader, with nothing to apply and no election requested."""
        raft = self._raft
        return bool(
            raft._SyncObj__raftLeader == self.node(leader)
            and raft._SyncObj__raftState == _FOLLOWER
            and raft._SyncObj__raftLastApplied == raft._SyncObj__raftCommitIndex
            and not raft._SyncObj__transferInProgress
        )

    @property
    def term_durable(self) -> bool:
        return self._log.term_durable

    def election_ms(self) -> tuple[float, float]:
        """The range of the next election timeout."""
        return self._timeouts.election_ms(self._now_ms())

    def election_due(self) -> bool:
        return bool(self._raft._SyncObj__raftElectionDeadline < self._clock())

    def next_wake_ms(self) -> float:
        """When the next tick has something to do."""
        if self.leads:
            return float(self._raft._SyncObj__newAppendEntriesTime) * 1000.0 + 0.1
        return float(self._raft._SyncObj__raftElectionDeadline) * 1000.0 + 0.1

    # --- inputs -------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        self._enter()
        if self.leads:
            self._raft._SyncObj__conf.leaderFallbackTimeout = self._timeouts.step_down_ms(self._now_ms()) / 1000.0
        self._raft.doTick(0.0)
        self._restore_skipped()

    def _receive(self, peer: bytes, message: dict[str, Any]) -> None:
        self._enter()
        self._raft._SyncObj__onMessageReceived(self.node(peer), message)
        self._restore_skipped()

    def on_append(self, peer: bytes, event: m.Append) -> None:
        """A leader of this term or a later one sends entries."""
        # Commit only entries known to match the leader's log.
        verified = event.previous_index + len(event.entries)
        self._receive(
            peer,
            {
                "type": "append_entries",
                "term": event.term,
                "commit_index": min(event.commit, verified),
                "entries": event.entries,
                "prevLogIdx": event.previous_index,
                "prevLogTerm": event.previous_term,
            },
        )

    def on_leader(self, peer: bytes, term: int) -> None:
        """Records contact with a leader of this or a later term, without touching the log."""
        self._receive(peer, {"type": "append_entries", "term": term, "commit_index": 0, "serialized": None})

    def on_ack(self, peer: bytes, ack: m.Ack) -> None:
        """An acknowledgement of this term."""
        next_index = max(1, min(ack.next_index, self.last_index + 1))
        if ack.reset or not ack.success:
            self.window.forget(peer)
        elif self.window.acknowledged(peer, next_index - 1):
            self.replicate_soon()
        if not ack.success:
            # Of several rejections in flight, only the first says how far to back up. The later ones only report a gap:
            # moving forward to it would repeat the same messages forever.
            next_index = min(next_index, self._raft._SyncObj__raftNextIndex.get(self.node(peer), next_index))
        self._receive(
            peer,
            {
                "type": "next_node_idx",
                "reset": ack.reset,
                "success": ack.success,
                "next_node_idx": next_index,
            },
        )

    def on_vote_request(self, peer: bytes, event: m.VoteRequest) -> None:
        self._receive(
            peer,
            {
                "type": "request_vote",
                "term": event.term,
                "last_log_index": event.last_index,
                "last_log_term": event.last_term,
            },
        )

    def on_vote(self, peer: bytes, term: int) -> None:
        self._receive(peer, {"type": "response_vote", "term": term})

    def on_timeout_now(self, peer: bytes, term: int) -> None:
        self._receive(peer, {"type": "timeout_now", "term": term})

    def beat(self) -> list[bytes] | None:
        """On the leader: if a tick would only send heartbeats, records them as sent and returns their recipients.

        Returns None if there is more to do, or nothing.
        """
        raft = self._raft
        last_index = self.last_index
        now = self._clock()
        period = raft._SyncObj__conf.appendEntriesPeriod
        if (
            not self.leads
            or now <= raft._SyncObj__newAppendEntriesTime
            or raft._SyncObj__readonlyNodes
            or raft._SyncObj__raftLastApplied != last_index
            or raft._SyncObj__raftCommitIndex != last_index
        ):
            return None
        voters = raft._SyncObj__otherNodes
        times = raft._SyncObj__lastResponseTime
        silent_since = now - raft._SyncObj__conf.leaderFallbackTimeout
        if 1 + sum(times[node] > silent_since for node in voters) <= (len(voters) + 1) / 2:
            return None  # it steps down
        linked = [node for node in voters if node in raft._SyncObj__connectedNodes]
        next_index = raft._SyncObj__raftNextIndex
        match_index = raft._SyncObj__raftMatchIndex
        if any(next_index[node] != last_index + 1 or match_index[node] != last_index for node in linked):
            return None
        raft._SyncObj__newAppendEntriesTime = now + period
        return [node.replica_id for node in linked]

    def skip(self, peer: bytes, next_needed: int | None = None) -> None:
        """Stops the library's current send to a peer that needs a snapshot or whose window is full.

        `next_needed` is where to resume. Unless the peer appears to have all entries, the library keeps requesting
        snapshot data for 30 ms.
        """
        node = self.node(peer)
        next_index = self._raft._SyncObj__raftNextIndex
        self._skipped.setdefault(node, next_index[node] if next_needed is None else next_needed)
        next_index[node] = self.last_index + 1

    def _restore_skipped(self) -> None:
        if self._skipped:
            self._raft._SyncObj__raftNextIndex.update(self._skipped)
            self._skipped.clear()

    def connected(self, peer: bytes) -> None:
        self.window.forget(peer)
        self._raft._SyncObj__onNodeConnected(self.node(peer))

    def disconnected(self, peer: bytes) -> None:
        self._raft._SyncObj__onNodeDisconnected(self.node(peer))

    def append(self, command: bytes) -> tuple[int, int]:
        """At the leader: adds an entry to the log, to be sent with the next tick. Returns its index and term."""
        index = self.last_index + 1
        term = self.term
        self._log.add(command, index, term)
        self.replicate_soon()
        return index, term

    def replicate_soon(self) -> None:
        """At the leader: the next tick sends to all peers."""
        self._raft._SyncObj__newAppendEntriesTime = -1.0

    def record_contact(self, peer: bytes) -> None:
        """On the leader: records contact with the peer, even without an acknowledgement."""
        node = self.node(peer)
        times = self._raft._SyncObj__lastResponseTime
        if node in times:
            now_ms = self._now_ms()
            self._timeouts.ack_gaps.add(now_ms - times[node] * 1000.0, now_ms)
            times[node] = now_ms / 1000.0

    def postpone(self) -> None:
        """Restarts the election timeout."""
        raft = self._raft
        raft._SyncObj__raftElectionDeadline = self._clock() + raft._SyncObj__generateRaftTimeout()

    def campaign(self) -> None:
        """The next tick begins an election."""
        self._raft._SyncObj__raftElectionDeadline = -1.0

    def observe(self, term: int) -> None:
        """Adopts a later term, whose leader is unknown."""
        raft = self._raft
        if term > self.term:
            self._enter()
            raft._SyncObj__setCurrentTerm(term, None)
            raft._SyncObj__setState(_FOLLOWER)
            raft._SyncObj__raftLeader = None
            raft._SyncObj__transferInProgress = False
            self.postpone()

    def transfer_leadership(self, peer: bytes) -> None:
        """At the leader: asks that follower, if it has the whole log, to hold an election now."""
        self._enter()
        self._raft.transferLeadership(self.node(peer))

    def successors(self) -> list[bytes]:
        """At the leader: linked voters that have the whole log."""
        voters = self._raft._SyncObj__otherNodes
        return sorted(
            (
                node.replica_id
                for node in voters
                if self.is_linked(node.replica_id) and self.match_index(node.replica_id) == self.last_index
            ),
            reverse=True,
        )

    def set_peers(self, voters: Iterable[bytes], learners: Iterable[bytes]) -> None:
        """Updates the membership."""
        raft = self._raft
        now = self._clock()
        raft._SyncObj__otherNodes = {self.node(peer) for peer in voters}
        raft._SyncObj__readonlyNodes = {self.node(peer) for peer in learners}
        known = raft._SyncObj__otherNodes | raft._SyncObj__readonlyNodes
        next_index = raft._SyncObj__raftNextIndex
        match_index = raft._SyncObj__raftMatchIndex
        times = raft._SyncObj__lastResponseTime
        for node in known:
            next_index.setdefault(node, self.last_index + 1)
            match_index.setdefault(node, 0)
            times.setdefault(node, now)
        for each in (next_index, match_index, times):
            for node in [node for node in each if node not in known]:
                del each[node]

    def installed(self, index: int) -> None:
        """Records that a snapshot up to this entry was installed."""
        self._raft._SyncObj__raftLastApplied = index
        self._raft._SyncObj__raftCommitIndex = index
