"""The Raft log in the form that the library expects, stored in ftray's journal.

Role: shell around a journal. Entries are a list in memory; `sync` writes the pending changes as one frame.

Journal records
- `ENTRY`: an entry. If its index is not past the last one, it replaces that entry and all later ones.
- `META`: term, vote, commit index, and the first membership table. Written with each batch; the last one wins.
- `SNAPSHOT`: state and membership after an entry; first in its file.

Rules
- An entry that is already present (same index and term) is left alone. Only a conflict truncates the log. The library
  would truncate after the entry that a message refers to, so a late or duplicate message would remove acknowledged
  entries.
- Committed entries are never truncated: `DivergedError` is raised instead.
- A batch that could not be written is kept for the next `sync`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Protocol, overload

import msgspec

from ftray.gcs.compaction import Compacting, Source
from ftray.gcs.journal_format import ENTRY, META, SNAPSHOT, Record
from ftray.gcs.raft.errors import DivergedError, NewerCommandError
from ftray.gcs.raft.membership import Table, decode_table
from ftray.gcs.raft.messages import MEMBERSHIP, NO_OP
from ftray.gcs.raft.snapshots import ReadableSnapshot
from ftray.gcs.state.errors import JournalCorruptError, JournalVersionError
from ftray.gcs.sync_policy import SyncPolicy

KEEP_ENTRIES = 4096
"""Entries before a snapshot that stay in memory, so that a slightly lagging follower needs no snapshot."""
KEEP_BYTES = 8 << 20
"""The size limit for those entries."""

_NO_OP_COMMAND = bytes([NO_OP])

Entry = tuple[bytes, int, int]
"""Command, index, term: the library's order."""


class JournalLike(Protocol):
    """The used subset of `ftray.gcs.journal.Journal`; a simulated disk implements it too."""

    replica_id: bytes
    cluster_id: bytes
    sync_policy: SyncPolicy

    @property
    def busy(self) -> bool: ...
    @property
    def size_bytes(self) -> int: ...
    def replay(self) -> Iterator[Record]: ...
    def append(self, records: Iterable[Record]) -> None: ...
    def sync(self) -> None: ...
    def begin_sync(self) -> bool: ...
    def poll(self) -> bool: ...
    def seal(self) -> None: ...
    def compact(self, snapshot: bytes, term: int, index: int, keep: Iterable[Record] = ()) -> None: ...
    def begin_compaction(
        self, source: Source, term: int, index: int, keep: Iterable[Record] = (), *, wait: bool = False
    ) -> Compacting: ...
    def open_snapshot(self) -> ReadableSnapshot | None: ...
    def forget_snapshot(self) -> None: ...
    def close(self) -> None: ...


class _Meta(msgspec.Struct, array_like=True, frozen=True):
    vote: str
    members: Table
    members_index: int
    active: bool


class Snapshot(msgspec.Struct, array_like=True, frozen=True):
    """A snapshot's state and membership."""

    members: Table
    members_index: int
    state: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode_meta = msgspec.msgpack.Decoder(_Meta).decode
decode_snapshot_body = msgspec.msgpack.Decoder(Snapshot).decode
"""Raises msgspec.DecodeError."""


_BIN32 = b"\xc6"


class _SnapshotSource:
    """A `Snapshot` as bytes, whose state is read from a source. The state's length always has four bytes."""

    def __init__(self, members: Table, members_index: int, state: Source) -> None:
        self._begin = b"\x93" + _encode(members) + _encode(members_index) + _BIN32
        self._state = state
        self.head_bytes = len(self._begin) + 4 + state.head_bytes
        self.read = state.read

    def head(self, body_bytes: int, body_crc: int) -> bytes:
        length = self._state.head_bytes + body_bytes
        return self._begin + length.to_bytes(4, "big") + self._state.head(body_bytes, body_crc)


class RaftLog:
    """The library's journal. Call `replay` first."""

    def __init__(self, journal: JournalLike) -> None:
        self.journal = journal
        self.term = 0
        self.vote: str | None = None
        self.commit = 1
        self.first_members: Table = ()
        """The table that the cluster was formed with, or that this head joined with; empty before."""
        self.first_index = 0
        """For a head that joined: the index of its first table in the peers' log."""
        self.active = False
        """The first table is agreed upon."""
        self.snapshot_index = 0
        """The last entry covered by the journal's snapshot; 0 without one."""
        self._entries: list[Entry] = []
        self._tables: list[tuple[int, Table]] = []
        """Tables in the log and the snapshot, with their entry indexes."""
        self._pending: list[Record] = []
        self._meta_due = False
        self._syncing = self._meta_syncing = False

    # --- reading back -------------------------------------------------------------------------------------------------

    def replay(self) -> bytes | None:
        """Reads the journal. Returns the state in its snapshot, if there is one.

        Raises JournalCorruptError (inconsistent records), JournalVersionError, and the errors of `Journal.replay`.
        """
        state: bytes | None = None
        for record in self.journal.replay():
            try:
                if record.kind == SNAPSHOT:
                    snapshot = decode_snapshot_body(record.payload)
                    state = snapshot.state
                    self._set_anchor(snapshot, record.index, record.term)
                elif record.kind == ENTRY:
                    self._replay_entry(record)
                elif record.kind == META:
                    meta = _decode_meta(record.payload)
                    self.term = record.term
                    self.commit = record.index
                    self.vote = meta.vote or None
                    self.first_members = meta.members
                    self.first_index = meta.members_index
                    self.active = meta.active
                else:
                    raise JournalVersionError(
                        f"the journal of this head holds records of kind {record.kind}, which this ftray does not "
                        "know: run the version that wrote it, or a later one"
                    )
            except (msgspec.DecodeError, ValueError) as error:
                path = str(getattr(self.journal, "path", ""))
                raise JournalCorruptError(path, 0, f"record {record.index}: {error}") from error
        if self._entries:
            self.commit = max(self.snapshot_index, min(self.commit, self._entries[-1][1]), 1)
        return state

    def _replay_entry(self, record: Record) -> None:
        if not record.payload:
            raise ValueError("an entry without a command")
        if not self._entries:
            if record.index != 1:
                raise ValueError("the log begins in the middle")
        else:
            first = self._entries[0][1]
            last = self._entries[-1][1]
            if not first < record.index <= last + 1:
                raise ValueError(f"it follows entry {last} of a log that begins with {first}")
            self._cut_after(record.index - 1)
        self._push((record.payload, record.index, record.term))

    # --- interface for the library ------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._entries)

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def add(self, command: bytes, index: int, term: int) -> None:
        """Appends an entry, unless it is already present."""
        entries = self._entries
        if entries:
            first = entries[0][1]
            last = entries[-1][1]
            if index <= last:
                if index < first or entries[index - first][2] == term:
                    return
                if index <= self.commit:
                    raise DivergedError(
                        f"entry {index} was committed here in term {entries[index - first][2]} and would be replaced "
                        f"by one of term {term}: the state of this head can't be trusted. Replace it (ftray heads "
                        "replace); it then copies the state from the others"
                    )
                self._cut_after(index - 1)
            elif index != last + 1:
                raise DivergedError(f"entry {index} was appended to a log that ends with {last}: please report it")
        try:
            self._push((command, index, term))
        except (msgspec.DecodeError, ValueError) as error:
            raise NewerCommandError(
                f"entry {index}, a membership table, can't be read ({error}): it was written by a head with a newer "
                "ftray. Start this head with the same version"
            ) from error
        self._pending.append(Record(ENTRY, term, index, command))

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        if term != self.term or voted_for != self.vote:
            self.term = term
            self.vote = voted_for
            self._meta_due = True

    def getCurrentTerm(self) -> int:
        return self.term

    def getVotedForNodeId(self) -> str | None:
        return self.vote

    def setRaftCommitIndex(self, index: int) -> None:
        self.commit = index  # written with the next batch: it can be relearned if lost

    def getRaftCommitIndex(self) -> int:
        return self.commit

    def onOneSecondTimer(self) -> None:
        """Nothing: what must be durable is synced with each batch."""

    def _destroy(self) -> None:
        """Nothing: the journal is the replica's."""

    # --- tables of members --------------------------------------------------------------------------------------------

    @property
    def members(self) -> Table:
        """The table in force."""
        return self._tables[-1][1] if self._has_newer_table else self.first_members

    @property
    def members_index(self) -> int:
        return self._tables[-1][0] if self._has_newer_table else self.first_index

    @property
    def _has_newer_table(self) -> bool:
        """Whether the log has a table that supersedes the first.

        An added head starts with the table that lists it, then receives the whole log. The earlier tables in that log
        are obsolete and do not list it.
        """
        return bool(self._tables) and self._tables[-1][0] >= self.first_index

    def members_at(self, index: int) -> tuple[Table, int]:
        """The table in force after entry `index`, and its own index."""
        for position, members in reversed(self._tables):
            if position <= index:
                return members, position
        return self.first_members, self.first_index

    def set_first_members(self, members: Table, index: int, active: bool) -> None:
        self.first_members = members
        self.first_index = index
        self.active = active
        self._meta_due = True

    # --- writing ------------------------------------------------------------------------------------------------------

    @property
    def dirty(self) -> bool:
        """Whether something is not durable yet."""
        return self._syncing or self.unwritten

    @property
    def unwritten(self) -> bool:
        """Whether something waits for the next `begin_sync`."""
        return self._meta_due or bool(self._pending)

    @property
    def term_durable(self) -> bool:
        """Whether term, vote and first table of members are durable."""
        return not (self._meta_due or self._meta_syncing)

    def sync(self) -> None:
        """Makes everything durable. Raises JournalWriteError (try again), JournalFailedError, JournalClosedError."""
        self.begin_sync()
        if self._syncing:
            self.journal.sync()
            self.poll()

    def begin_sync(self) -> None:
        """Works like `sync`, but on a slow disk the log stays `dirty` until `poll` finds the sync complete."""
        if self.unwritten:
            self.journal.append([*self._pending, self._meta()])
            self._syncing = not self.journal.begin_sync()
            self._meta_syncing = self._syncing and self._meta_due
            self._pending.clear()
            self._meta_due = False
        else:
            self.journal.seal()

    def poll(self) -> bool:
        """Whether the last `begin_sync` has completed. Raises JournalFailedError."""
        if self.journal.poll():
            self._syncing = self._meta_syncing = False
        return not self._syncing

    def begin_compaction(self, index: int, state: Source, wait: bool = False) -> Compacting:
        """Starts replacing the entries up to `index` with the state after it. Call `compacted` when it is done.

        Raises the errors of `Journal.begin_compaction` and `sync`.
        """
        if self.unwritten:
            self.sync()
        first = self._entries[0][1]
        term = self._entries[index - first][2]
        members, members_index = self.members_at(index)
        later = [Record(ENTRY, each[2], each[1], each[0]) for each in self._entries[index - first + 1 :]]
        source = _SnapshotSource(members, members_index, state)
        return self.journal.begin_compaction(source, term, index, [*later, self._meta()], wait=wait)

    def compacted(self, index: int) -> None:
        """The journal now starts with a snapshot at entry `index`, so earlier entries can leave memory."""
        self.snapshot_index = index
        self._forget_before(index)

    def install(self, body: Snapshot, data: bytes, index: int, term: int) -> None:
        """Replaces everything with a peer's snapshot. Raises DivergedError, and the errors of `compact`."""
        if index <= self.commit:  # a different entry is committed at that index
            raise DivergedError(
                f"a snapshot after entry {index} of term {term} contradicts what was committed here: the state of this "
                "head can't be trusted. Replace it (ftray heads replace); it then copies the state from the others"
            )
        self.sync()
        self.journal.compact(data, term, index, [self._meta(index)])
        self._set_anchor(body, index, term)  # last: if the write fails, the commit index must not move

    def has(self, index: int, term: int) -> bool:
        """Whether this entry is in the log, or was before its snapshot."""
        first = self._entries[0][1]
        if index < first:
            return True
        return index <= self._entries[-1][1] and self._entries[index - first][2] == term

    def first_of_term(self, index: int) -> int:
        """The first uncommitted entry with the term of entry `index`."""
        first = self._entries[0][1]
        term = self._entries[index - first][2]
        floor = max(first, self.commit) + 1
        while index > floor and self._entries[index - 1 - first][2] == term:
            index -= 1
        return index

    def _meta(self, commit: int = 0) -> Record:
        meta = _Meta(self.vote or "", self.first_members, self.first_index, self.active)
        return Record(META, self.term, commit or self.commit, _encode(meta))

    def _set_anchor(self, snapshot: Snapshot, index: int, term: int) -> None:
        self._entries = [(_NO_OP_COMMAND, index, term)]
        self._tables = [(snapshot.members_index, snapshot.members)]
        self.snapshot_index = index
        self.commit = max(self.commit, index)

    def _push(self, entry: Entry) -> None:
        self._entries.append(entry)
        if entry[0][0] == MEMBERSHIP:
            self._tables.append((entry[1], decode_table(memoryview(entry[0])[1:])))

    def _cut_after(self, index: int) -> None:
        del self._entries[index - self._entries[0][1] + 1 :]
        while self._tables and self._tables[-1][0] > index:
            self._tables.pop()

    def _forget_before(self, index: int) -> None:
        """Frees memory: of the entries before `index` only the latest stay."""
        first = self._entries[0][1]
        start = index - first
        size = 0
        while start > 0 and index - first - start < KEEP_ENTRIES:
            size += len(self._entries[start - 1][0])
            if size > KEEP_BYTES:
                break
            start -= 1
        del self._entries[:start]
        floor = self._entries[0][1]
        older = [each for each in self._tables if each[0] <= floor]
        self._tables = older[-1:] + [each for each in self._tables if each[0] > floor]
