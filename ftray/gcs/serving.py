"""Serves watches and reads from a head's local state, on the leader and on followers.

Role: shell, a part of `GcsServer`. It holds requests that are ahead of the state, answers the others, and tracks reads
that wait for a key.

Rules
- Reads are monotonic. A request is held (`deferred_requests.py`) until the state, and the changes published to
  watchers, reach the revision that the client has seen.
- Only a confirmed leader (`when_confirmed`) reports a key as absent, since a follower may lack an old write. On a
  follower such a read waits until the key appears; so does the first notification for a watched key.
- A client that is ahead of a confirmed leader has seen writes that are lost: an operator has put back old copies of the
  heads' directories. It is served the present state, since waiting would not help.
- A read with `seen` -1 is for an immutable record: any head that has it may reply.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from msgspec import msgpack

from ftray.base.masking import Mask
from ftray.base.wire.messages import GcsRead, GcsResult, GcsUnwatch, GcsWatch
from ftray.base.wire.reactor import Link, Reactor
from ftray.exceptions import ProtocolError
from ftray.gcs import snapshot_reads, viewer_reads
from ftray.gcs.codec import encode_changes
from ftray.gcs.deferred_requests import DEFERRED_MAX, DeferredRequests
from ftray.gcs.replica import Replica
from ftray.gcs.state.namespaces import CREATIONS, HIDDEN_VALUES
from ftray.gcs.state.tables import Change, Code, KvRecord, Table, kv_key
from ftray.gcs.watchers import Item, Watcher, WatchHub

WhenConfirmed = Callable[[Link, "GcsRead | None"], None]
_CREATIONS = kv_key(CREATIONS, b"")


class Client:
    """The state of one link, kept in `link.peer`."""

    __slots__ = (
        "client_id",
        "is_unknown_node",
        "leaves",
        "node_id",
        "rolled_back",
        "seen",
        "snapshot",
        "waits",
        "watcher",
    )

    def __init__(self, link: Link, client_id: bytes, node_id: bytes) -> None:
        self.client_id = client_id
        self.node_id = node_id
        self.leaves = False
        """The node has declared itself dead. It is stopping and needs no fencing."""
        self.seen = -1
        """The newest revision that a held request has waited for."""
        self.is_unknown_node = False
        """The state had no record of this node when it connected, so its revisions may be those of a former cluster."""
        self.rolled_back = False
        """The client has seen revisions that the heads have lost."""
        self.snapshot = snapshot_reads.SnapshotReader()
        self.watcher = Watcher(link)
        self.waits: dict[Item, None] = {}
        """Keys that reads of this link wait for."""


class ReadService:
    """Answers reads and watches. `bytes_max` limits a reply's size.

    `when_confirmed(link, read)` answers the read once leadership is confirmed; with None, it calls `on_confirmed`.
    """

    def __init__(
        self,
        reactor: Reactor,
        replica: Replica,
        bytes_max: Callable[[], int],
        replicated: bool,
        when_confirmed: WhenConfirmed,
    ) -> None:
        self.watchers = WatchHub(reactor, bytes_max() // 4, replicated)
        self.reads_following = 0
        """Reads that were answered while this head did not lead."""
        self._replica = replica
        self._bytes_max = bytes_max
        self._replicated = replicated
        self._when_confirmed = when_confirmed
        self._deferred: DeferredRequests[Link, GcsRead | GcsWatch | GcsUnwatch] = DeferredRequests()
        self._published = replica.state.revision
        """The last revision published to watchers. The state may be ahead while the disk is full."""
        self._waits: dict[Item, list[tuple[Link, int]]] = {}

    def status(self) -> dict[str, Any]:
        """For the CLI: the number of held requests, and of notifications and reads served as a follower."""
        return {
            "held": len(self._deferred),
            "tellings_following": self.watchers.tellings_following,
            "reads_following": self.reads_following,
        }

    # --- catching up --------------------------------------------------------------------------------------------------

    def has_caught_up(self, seen: int) -> bool:
        """Whether this head is recent enough for a client that has seen that revision."""
        if not self._replicated:
            return True  # even if a single head's disk lost writes, there is no newer state
        revision = self._replica.state.revision
        if not revision and not self._replica.is_leader:
            return False  # it has received no state yet
        return seen <= revision == self._published

    def _defer(self, link: Link, seen: int, message: GcsRead | GcsWatch | GcsUnwatch) -> None:
        if not self._deferred.add(seen, link, message):
            raise ProtocolError(f"more than {DEFERRED_MAX} requests wait for this head to catch up with their client")
        if self._replica.is_leader and seen > max(link.peer.seen, self._replica.state.revision):
            link.peer.seen = seen
            self._when_confirmed(link, None)

    def on_confirmed(self, link: Link) -> None:
        """This head has confirmed that it leads, after the link's requests arrived."""
        client = link.peer
        state = self._replica.state
        if client.seen > state.revision:
            client.rolled_back = True
            self._answer_held([(link, message) for message in self._deferred.forget(link)])
        self.watchers.notify_absent(state, client.watcher)

    def _can_serve(self, client: Client, seen: int) -> bool:
        return client.rolled_back or self.has_caught_up(seen)

    def answer_deferred(self) -> None:
        """Answers the held requests that the state has caught up with."""
        if self._deferred and self.has_caught_up(0):
            self._answer_held(self._deferred.take(self._replica.state.revision))

    def _answer_held(self, requests: Sequence[tuple[Link, GcsRead | GcsWatch | GcsUnwatch]]) -> None:
        for link, message in requests:
            if isinstance(message, GcsWatch):
                self.watch(link, link.peer, message)
            elif isinstance(message, GcsUnwatch):
                self.unwatch(link, link.peer, message)
            else:
                self.read_cached(link, link.peer, message)

    # --- requests -----------------------------------------------------------------------------------------------------

    def watch(self, link: Link, client: Client, message: GcsWatch) -> None:
        """Starts a watch. Raises ProtocolError."""
        tables = [table_of(name) for name in message.tables]
        keys = [(table_of(name), key) for name, key in message.keys]
        seen = max(message.seen, message.since_revision)
        if not self._can_serve(client, seen):
            self._defer(link, seen, message)
            return
        since = -1 if client.is_unknown_node else message.since_revision
        self.watchers.add(self._replica.state, client.watcher, tables, keys, since)
        if client.watcher.unconfirmed_keys and self._replica.is_leader:
            self._when_confirmed(link, None)

    def unwatch(self, link: Link, client: Client, message: GcsUnwatch) -> None:
        """Ends watches of keys; the watch may still be held. Raises ProtocolError."""
        keys = [(table_of(name), key) for name, key in message.keys]
        if self._can_serve(client, message.seen):
            self.watchers.drop(client.watcher, keys)
        else:
            self._defer(link, message.seen, message)

    def read_cached(self, link: Link, client: Client, read: GcsRead) -> None:
        """Answers a read by key, or of a whole table, without asking the other heads. Raises ProtocolError."""
        leads = self._replica.is_leader
        table = table_of(read.table)
        if read.seen >= 0 and not self._can_serve(client, read.seen):
            self._defer(link, read.seen, read)
        elif read.all or read.key in self._replica.state.store.rows(table):
            self.reads_following += not leads
            self.answer(link, read)
        elif leads:
            self._when_confirmed(link, read)
        else:
            self._wait_for(link, client, (table, read.key), read.request)

    def answer(self, link: Link, read: GcsRead) -> None:
        """Answers from the current state. A waiting read is answered when its key exists."""
        state = self._replica.state
        try:
            table = table_of(read.table)
        except ProtocolError as error:
            link.send(GcsResult(read.request, state.revision, Code.INVALID.value, str(error)))
            return
        if read.all:
            self._send_rows(link, read.request, state.rows_as_changes([table], read.key), (table,))
            return
        if read.named is not None:
            found: list[Change] = []
            if table is Table.PLACEMENT_GROUPS:
                if (group := state.named_group(*read.named)) is not None:
                    found.append(Change(state.revision, table, group.group_id, group))
            elif (actor := state.named_actor(*read.named)) is not None:
                found.append(Change(state.revision, Table.ACTORS, actor.actor_id, actor))
            self._send_rows(link, read.request, found)
            return
        record = state.store.rows(table).get(read.key)
        if table is Table.KV and read.key.startswith(snapshot_reads.PREFIX):
            record = link.peer.snapshot.read(state, read.key.removeprefix(snapshot_reads.PREFIX))
        elif table is Table.KV and read.key.startswith(_CREATIONS):
            actor = state.actor(read.key.removeprefix(_CREATIONS))
            record = KvRecord(CREATIONS, actor.actor_id, actor.creation) if actor and actor.creation else None
        elif table is Table.KV and read.key == kv_key(HIDDEN_VALUES, b"all"):
            record = KvRecord(HIDDEN_VALUES, b"all", msgpack.encode(sorted(self._hidden_values())))
        if record is None and read.wait:
            self._wait_for(link, link.peer, (table, read.key), read.request)
            return
        self._send_rows(link, read.request, [Change(state.revision, table, read.key, record)])

    def _hidden_values(self) -> set[bytes]:
        return viewer_reads.hidden_values(self._replica.state.store.kv.values())

    def _wait_for(self, link: Link, client: Client, item: Item, request: int) -> None:
        if not link.closed:
            self._waits.setdefault(item, []).append((link, request))
            client.waits[item] = None

    def _answer_waits(self, item: Item) -> None:
        """Answers the reads that wait for this key, if it exists now."""
        table, key = item
        state = self._replica.state
        record = state.store.rows(table).get(key)
        if record is None:
            return
        for link, request in self._waits.pop(item, ()):
            link.peer.waits.pop(item, None)
            self.reads_following += self.watchers.follows
            self._send_rows(link, request, [Change(state.revision, table, key, record)])

    def _send_rows(self, link: Link, request: int, rows: Sequence[Change], whole: Sequence[Table] = ()) -> None:
        if link.is_viewer:
            tokens = (each.hex().encode() for each in link.reactor.keyring.read().accepted)
            rows = viewer_reads.shown(rows, Mask((*self._hidden_values(), *tokens)))
        payload = encode_changes(rows, whole)
        revision = self._replica.state.revision
        limit = self._bytes_max()
        if len(payload) > limit + 65536:  # room for a maximum-size value and its framing
            text = f"the reply takes {len(payload)} bytes, more than the limit of {limit}: read single keys"
            link.send(GcsResult(request, revision, Code.TOO_LARGE.value, text))
            return
        link.send(GcsResult(request, revision), payload)

    # --- the state ----------------------------------------------------------------------------------------------------

    def publish(self, changes: Sequence[Change]) -> None:
        """The state has changed."""
        state = self._replica.state
        published = self._published
        if changes[0].revision <= published:  # an installed snapshot included some of them
            changes = [change for change in changes if change.revision > published]
        self._published = state.revision
        self.watchers.publish(changes, state.revision)
        if self._waits:
            for change in changes:
                if change.record is not None:
                    self._answer_waits((change.table, change.key))

    def reset(self) -> None:
        """The state was replaced by a later one, without changes."""
        state = self._replica.state
        self._published = state.revision
        self.watchers.reset(state)
        for item in list(self._waits):
            self._answer_waits(item)

    # --- links --------------------------------------------------------------------------------------------------------

    def forget_waits(self) -> None:
        """Drops all waiting reads; clients resend them."""
        for waiting in self._waits.values():
            for link, _ in waiting:
                link.peer.waits.clear()
        self._waits.clear()

    def forget(self, link: Link, client: Client | None) -> None:
        """The link has closed."""
        self._deferred.forget(link)
        if client is None:
            return
        self.watchers.remove(client.watcher)
        for item in client.waits:
            waiting = [each for each in self._waits.get(item, ()) if each[0] is not link]
            if waiting:
                self._waits[item] = waiting
            else:
                self._waits.pop(item, None)
        client.waits.clear()


def table_of(name: str) -> Table:
    """The table of that name. Raises ProtocolError."""
    try:
        return Table(name)
    except ValueError:
        raise ProtocolError(f"there is no table {name!r}: there are {', '.join(Table)}") from None
