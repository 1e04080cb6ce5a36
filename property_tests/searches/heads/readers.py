"""Simulated clients that check monotonic reads: no head may return a value older than one already seen.

Role: shell. They use the production `GcsClient`, also while there is no leader.

A client tracks the newest number seen for each key from any source: its own acknowledged write, a fresh read, a cached
read (of the key or the whole table), or a watch. Each key has one writer, which counts up, so a smaller number is
stale. Keys are never deleted, and are read only after their first write was acknowledged. So no head may report one as
absent, except in a whole-table read. Watches are added and removed constantly, so that many start at a follower.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ftray.gcs.client import Watch
from ftray.gcs.state import commands as c
from ftray.gcs.state.namespaces import Namespace
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import Change, KvRecord, Record, Result, Table, kv_key
from property_tests.searches.heads.clients import Client

SPACE = Namespace("seen")
WATCHED_MAX = 4


class ReaderClient(Client):
    """A client that writes its own counter, and reads and watches those of all readers."""

    def began(self) -> None:
        self.known: dict[bytes, int] = {}
        """The newest number that this client has seen, by table key."""
        self.watched: dict[bytes, int | None] = {}
        """The last number from its watch, for the keys watched now."""
        self._mine = f"{self.who}".encode()
        self._written = 0
        self._writing = self._reading = False
        self._watch: Watch = self.gcs.watch((Table.KV,), (), self._on_change)
        self._pause()

    def step(self) -> None:
        """Starts one random operation. Waits only for those that any head can serve."""
        what = self.rng.choice(("write", "cached", "cached", "cached", "all", "watch", "watch", "fresh"))
        keys = self.histories.read_keys
        if what == "write" or not keys:
            self._write()
        elif what == "watch":
            self._change_watch(self.rng.choice(keys))
        elif what == "fresh":
            self._read_fresh(self.rng.choice(keys))
        elif what == "all":
            self.gcs.read_all(Table.KV, self._on_table, on_error=self._refused, cached=True)
            return
        else:
            key = self.rng.choice(keys)
            wait = self.rng.random() < 0.3
            done = self._reader(key, "a cached read", self._pause)
            self.gcs.read(Table.KV, key, done, wait, self._refused, cached=True)
            return
        self._pause()

    # --- requests -----------------------------------------------------------------------------------------------------

    def _write(self) -> None:
        if self._writing:
            return
        self._writing = True
        self._written += 1
        number = self._written
        key = kv_key(SPACE, self._mine)

        def on_result(result: Result) -> None:
            self._writing = False
            if result.ok:
                if number == 1:
                    self.histories.read_keys.append(key)
                self._learn(key, number, "its own write")

        self.gcs.command(c.KvPut(SPACE, self._mine, b"%d" % number), on_result)

    def _read_fresh(self, key: bytes) -> None:
        if not self._reading:
            self._reading = True

            def done() -> None:
                self._reading = False

            self.gcs.read(Table.KV, key, self._reader(key, "a fresh read", done), on_error=self._refused)

    def _change_watch(self, key: bytes) -> None:
        if key in self.watched or len(self.watched) >= WATCHED_MAX:
            key = self.rng.choice(list(self.watched))
            self.gcs.remove_watch_key(self._watch, key)
            del self.watched[key]
        else:
            self.watched[key] = None
            self.gcs.add_watch_key(self._watch, key)

    # --- replies ------------------------------------------------------------------------------------------------------

    def _reader(self, key: bytes, how: str, then: Callable[[], None]) -> Callable[[Record | None], None]:
        def on_result(record: Record | None) -> None:
            if how != "a fresh read" and not self.gcs.connected:
                self.histories.reads_following += 1
            self._learn(key, _number(record), how)
            then()

        return on_result

    def _on_table(self, rows: dict[bytes, Record]) -> None:
        if not self.gcs.connected:
            self.histories.reads_following += 1
        for key in sorted(self.known.keys() | {key for key, row in rows.items() if _number(row) is not None}):
            self._learn(key, _number(rows.get(key)), "a cached read of the whole table")
        self._pause()

    def _on_change(self, change: Change) -> None:
        if not self.gcs.connected:
            self.histories.tellings_following += 1
        number = _number(change.record)
        if change.key in self.watched:
            self.watched[change.key] = number
        self._learn(change.key, number, "a watch")

    def _learn(self, key: bytes, number: int | None, how: str) -> None:
        before = self.known.get(key, 0)
        if number is None or number < before:
            self.histories.problems.append(
                f"{self.who}: {how} at {self.gcs.served_by or 'nobody'} returned {key!r} = "
                f"{'not there' if number is None else number}, after it had seen {before}"
            )
            return
        self.known[key] = number

    def missed(self, state: GcsState) -> Sequence[object]:
        rows = state.store.rows(Table.KV)
        return [key for key, number in self.watched.items() if number != _number(rows.get(key))]


def _number(record: Record | None) -> int | None:
    return int(record.value) if isinstance(record, KvRecord) and record.namespace == SPACE else None
