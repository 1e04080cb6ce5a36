"""Tracks watches and delivers changes to watchers, including slow ones.

Role: shell, without sockets of its own. `WatchHub` takes the replica's change feed and sends each watcher its part.

Rules
- A new watch gets a snapshot (including keys that do not exist), then changes.
- A watch that resumes from a revision gets the changes since, or a snapshot if those were compacted.
- With several heads, a follower or deposed leader may lack an old write. A head therefore reports a key only when it
  has a record for it, or has confirmed that it leads.
- When the state is replaced by a later one, each watcher gets a snapshot.
- While more than `backlog_bytes_max` is queued for a watcher, it is sent nothing. Later it gets the missed changes in
  batches, or a snapshot. It may miss intermediate states, never the newest.
- A change is encoded once. Its cost depends on its own watchers, not on all of them.
- Every raylet watches the nodes, so N joins would cost N x N messages. In a large cluster the first change goes out at
  once, and those that follow within a pause are *held* and sent together. A watcher gets its held changes before any
  other message, so the order stays that of the revisions.

Rejected: a queue per watcher (unbounded, or with gaps); sending every revision to all watchers (most watch a few actors
out of thousands).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

import msgspec

from ftray.base.wire.messages import GcsChanges
from ftray.base.wire.reactor import Link, Reactor
from ftray.gcs.codec import encode_change, join_changes
from ftray.gcs.state.state import COMPACTED, GcsState
from ftray.gcs.state.tables import Change, Table

CATCH_UP_MS = 20
"""Poll interval for watchers that are behind."""
PAUSE_MS_PER_WATCHER = 0.1
"""The pause after node changes were sent to all: several times what the sending takes."""
PAUSE_MS_MIN = 2.0
"""No shorter pause is made, so a small cluster has none."""

Item = tuple[Table, bytes]


class Watcher(msgspec.Struct, eq=False):
    """One link's watches, and the revision sent to it."""

    link: Link
    tables: set[Table] = set()
    keys: set[Item] = set()
    new_tables: set[Table] = set()
    """Watched, but the initial snapshot is not sent yet; likewise `new_keys`."""
    new_keys: set[Item] = set()
    unconfirmed_keys: set[Item] = set()
    """Keys that are absent locally and not yet reported as absent."""
    sent_revision: int = 0
    behind: bool = False

    def wants(self, change: Change) -> bool:
        return change.table in self.tables or (change.table, change.key) in self.keys


class WatchHub:
    """All watchers of one replica. Used under the reactor's lock."""

    __slots__ = (
        "_behind", "_by_key", "_by_table", "_replicated", "_reactor", "backlog_bytes_max", "follows", "snapshots",
        "tellings_following", "_held", "_held_revision", "_owed", "_pausing",
    )  # fmt: skip

    def __init__(self, reactor: Reactor, backlog_bytes_max: int, replicated: bool = False) -> None:
        self._reactor = reactor
        self._replicated = replicated
        self.backlog_bytes_max = backlog_bytes_max
        self.follows = False
        """This head does not lead."""
        self.snapshots = 0
        """Snapshots sent. For status and tests, like `tellings_following`."""
        self.tellings_following = 0
        """Messages to watchers while this head did not lead."""
        self._by_table: dict[Table, dict[Watcher, None]] = {table: {} for table in Table}
        self._by_key: dict[Item, dict[Watcher, None]] = {}
        self._behind: dict[Watcher, None] = {}
        self._pausing = False
        self._held: list[bytes] = []
        """The encoded node changes of this pause, up to `_held_revision`."""
        self._held_revision = 0
        self._owed: dict[Watcher, int] = {}
        """The position of the first held change that each watcher lacks."""

    # --- watching -----------------------------------------------------------------------------------------------------

    def add(self, state: GcsState, watcher: Watcher, tables: Sequence[Table], keys: Sequence[Item], since: int) -> None:
        """Watches whole tables, and keys in others. `since` is -1 or the revision to resume from."""
        self._release(watcher)
        concerned = {*tables, *(table for table, _ in keys)}
        missed = state.changes_since(since, concerned) if 0 <= since <= state.revision else COMPACTED
        self._index(watcher, tables, keys)
        if self._replicated and since < 0:
            watcher.unconfirmed_keys.update(keys)
        if missed is COMPACTED or watcher.behind:
            watcher.new_tables.update(tables)
            watcher.new_keys.update(keys)
            self._catch_up(state, watcher)
            return
        wanted = set(keys)
        whole = set(tables)
        outgoing = [change for change in missed if change.table in whole or (change.table, change.key) in wanted]
        self._send(watcher, [encode_change(change) for change in outgoing], state.revision)

    def notify_absent(self, state: GcsState, watcher: Watcher) -> None:
        """Reports absent keys. The state must be confirmed to include every acknowledged write."""
        watcher.new_keys |= watcher.unconfirmed_keys
        watcher.unconfirmed_keys.clear()
        if watcher.new_keys:
            self._catch_up(state, watcher)

    def reset(self, state: GcsState) -> None:
        """The state was replaced by a later one, without changes."""
        watchers: dict[Watcher, None] = {}
        for some in (*self._by_table.values(), *self._by_key.values()):
            watchers.update(some)
        for watcher in watchers:
            self._mark_lagging(watcher)
            self._catch_up(state, watcher)

    def _index(self, watcher: Watcher, tables: Iterable[Table], items: Iterable[Item]) -> None:
        for table in tables:
            watcher.tables.add(table)
            self._by_table[table][watcher] = None
        for item in items:
            watcher.keys.add(item)
            self._by_key.setdefault(item, {})[watcher] = None

    def drop(self, watcher: Watcher, items: Iterable[Item]) -> None:
        """Stops watching these keys."""
        for item in items:
            watcher.keys.discard(item)
            watcher.new_keys.discard(item)
            watcher.unconfirmed_keys.discard(item)
            self._unindex(watcher, item)

    def remove(self, watcher: Watcher) -> None:
        """The watcher's link is gone."""
        for table in watcher.tables:
            self._by_table[table].pop(watcher, None)
        for item in watcher.keys:
            self._unindex(watcher, item)
        watcher.tables = set()
        watcher.keys = set()
        watcher.unconfirmed_keys.clear()
        self._behind.pop(watcher, None)
        self._owed.pop(watcher, None)

    def _unindex(self, watcher: Watcher, item: Item) -> None:
        watchers = self._by_key.get(item)
        if watchers is not None:
            watchers.pop(watcher, None)
            if not watchers:
                del self._by_key[item]

    # --- sending ------------------------------------------------------------------------------------------------------

    def publish(self, changes: Sequence[Change], revision: int) -> None:
        """The state has changed up to `revision`."""
        if any(change.table is Table.NODES for change in changes):
            if self._pausing:
                self._publish_and_hold(changes, revision)
                return
            self._start_pause()
        self._send_parts(self._parts(changes), revision)

    def _parts(self, changes: Sequence[Change], among: Collection[Watcher] | None = None) -> dict[Watcher, list[bytes]]:
        """The encoded changes for each watcher. Watchers of the whole node table are left out unless `among` these."""
        parts: dict[Watcher, list[bytes]] = {}
        for change in changes:
            by_key = self._by_key.get((change.table, change.key))
            by_table = self._by_table[change.table]
            if not by_key and not by_table:
                continue
            encoded = encode_change(change)
            is_held = among is not None and change.table is Table.NODES
            for watcher in [each for each in among or () if each in by_table] if is_held else by_table:
                parts.setdefault(watcher, []).append(encoded)
            for watcher in by_key or ():
                if watcher.unconfirmed_keys:
                    watcher.unconfirmed_keys.discard((change.table, change.key))
                if watcher not in by_table:
                    parts.setdefault(watcher, []).append(encoded)
        return parts

    def _send_parts(self, parts: dict[Watcher, list[bytes]], revision: int) -> None:
        for watcher, encoded_changes in parts.items():
            self._release(watcher)
            if self._keeps_up(watcher):
                self._send(watcher, encoded_changes, revision)

    def _keeps_up(self, watcher: Watcher) -> bool:
        if not watcher.behind and len(watcher.link.out) > self.backlog_bytes_max:
            self._mark_lagging(watcher)
        return not watcher.behind

    def _publish_and_hold(self, changes: Sequence[Change], revision: int) -> None:
        """Holds the node changes for those who watch that whole table, unless other changes concern them too."""
        parts = self._parts(changes, among=())
        if not parts.keys().isdisjoint(self._by_table[Table.NODES]):
            parts = self._parts(changes, among=parts)
        self._send_parts(parts, revision)
        for watcher in self._by_table[Table.NODES]:
            if watcher not in parts and not watcher.behind:
                self._owed.setdefault(watcher, len(self._held))
        self._held += [encode_change(change) for change in changes if change.table is Table.NODES]
        self._held_revision = revision

    def _start_pause(self) -> None:
        pause_ms = len(self._by_table[Table.NODES]) * PAUSE_MS_PER_WATCHER
        self._pausing = pause_ms >= PAUSE_MS_MIN
        if self._pausing:
            self._reactor.call_later(pause_ms, self._end_pause)

    def _end_pause(self) -> None:
        for watcher in list(self._owed):
            self._release(watcher)
        self._pausing = False
        if self._held:
            self._held = []
            self._start_pause()

    def _release(self, watcher: Watcher) -> None:
        """Sends the watcher its held changes."""
        first = self._owed.pop(watcher, None)
        if first is not None and self._keeps_up(watcher):
            self._send(watcher, self._held[first:], self._held_revision)

    def _send(
        self, watcher: Watcher, encoded: list[bytes], revision: int, whole: Iterable[Table] = (), snapshot: bool = False
    ) -> None:
        watcher.sent_revision = revision
        self.tellings_following += self.follows
        watcher.link.send(GcsChanges(revision, snapshot), join_changes(encoded, whole))

    def _mark_lagging(self, watcher: Watcher) -> None:
        watcher.behind = True
        self._behind[watcher] = None
        self._owed.pop(watcher, None)

    def catch_up(self, state: GcsState) -> None:
        """Sends missed changes to lagging watchers whose backlog has drained."""
        for watcher in list(self._behind):
            self._catch_up(state, watcher)

    @property
    def has_lagging(self) -> bool:
        return bool(self._behind)

    def _catch_up(self, state: GcsState, watcher: Watcher) -> None:
        self._release(watcher)
        if len(watcher.link.out) > self.backlog_bytes_max:
            self._mark_lagging(watcher)
            return
        if watcher.behind:
            watcher.behind = False
            self._behind.pop(watcher, None)
            missed = state.changes_since(watcher.sent_revision)
            if missed is COMPACTED:
                watcher.new_tables |= watcher.tables
                watcher.new_keys |= watcher.keys
            elif not self._send_missed(watcher, missed, state.revision):
                self._mark_lagging(watcher)
                return
        if watcher.new_tables or watcher.new_keys:
            self._send_snapshot(state, watcher)

    def _send_missed(self, watcher: Watcher, missed: Sequence[Change], revision: int) -> bool:
        """Sends the newest change of each record, up to the backlog limit. False if more is left."""
        newest = {(change.table, change.key): change for change in missed if watcher.wants(change)}
        outgoing: list[bytes] = []
        size_bytes = 0
        reached = watcher.sent_revision
        for change in sorted(newest.values(), key=lambda change: change.revision):
            if size_bytes > self.backlog_bytes_max and change.revision > reached:
                self._send(watcher, outgoing, reached)
                return False
            outgoing.append(encode_change(change))
            size_bytes += len(outgoing[-1])
            reached = change.revision
        self._send(watcher, outgoing, revision)
        return True

    def _send_snapshot(self, state: GcsState, watcher: Watcher) -> None:
        self.snapshots += 1
        tables = sorted(watcher.new_tables)
        watcher.new_tables = set()
        keys = sorted(watcher.new_keys)
        watcher.new_keys = set()
        rows = state.rows_as_changes(tables)
        for table, key in keys:
            record = state.store.rows(table).get(key)
            if record is not None:
                watcher.unconfirmed_keys.discard((table, key))
            elif (table, key) in watcher.unconfirmed_keys:
                continue
            if table not in tables:
                rows.append(Change(state.revision, table, key, record))
        self._send(watcher, [encode_change(row) for row in rows], state.revision, tables, snapshot=True)
