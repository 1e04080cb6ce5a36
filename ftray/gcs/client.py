"""The GCS client: exactly-once commands, reads, and watches that survive the loss of a server.

Role: shell, callback style, used by raylets, workers and drivers. `links.py` chooses the head to talk to.

Rules
- All methods and callbacks run under `reactor.lock`. A caller outside a reactor batch must flush.
- One command is in flight; the others queue in order. A command is retried with the same sequence number until it has a
  result, so it takes effect once (`gcs/state/sessions.py`). Reads overtake queued commands. A client whose session
  expired takes a new id.
- While the leader's disk is full, a command fails after `RETRIES_MAX` retries. One that is `NEVER_GIVEN_UP` waits for
  the disk, and the other kinds behind it fail meanwhile.
- With several heads, the leader serves everything. Without a leader, any reachable head serves watches and cached
  reads; commands and fresh reads wait. Pending requests are resent to the next head.
- Reads are monotonic: a request to a head that may lag carries the newest revision *seen* in any result, read or watch.
  The client therefore also reads its own writes.
- A watcher receives the current state, then each change. After a reconnection it may receive duplicates. A change
  always carries the newest record, never a delta.
- All watches resume in one message with one reply. Otherwise a link lost between two replies would leave one watch
  behind the others.
- An exception in a callback is an internal error of the reactor. If the process goes on, no other callback is affected.

Rejected: futures (each caller waits in its own way); several commands in flight (the state keeps one result per client,
so a lost connection would leave some without a result).
"""

from __future__ import annotations

import hashlib
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import msgspec

from ftray.base.wire.messages import GcsChanges, GcsCommand, GcsRead, GcsResult, GcsUnwatch, GcsWatch, Message
from ftray.base.wire.reactor import Link, Reactor
from ftray.exceptions import GcsUnavailableError
from ftray.gcs.codec import code_of, decode_changes, decode_result
from ftray.gcs.links import HeadLinks
from ftray.gcs.state import commands as c
from ftray.gcs.state.commands import AnyCommand, encode_command
from ftray.gcs.state.tables import Change, Code, Record, Result, Table

log = logging.getLogger("ftray.gcs")

RETRY_MS = 200.0
"""Delay before retrying a command that could not be made durable (a full disk, say)."""
RETRIES_MAX = 25
"""Such retries before the caller gets the error."""
NEVER_GIVEN_UP = (
    c.ActorAlive, c.ActorDied, c.ActorLoadFailed, c.ActorMoved, c.ActorOutOfScope, c.ActorUnplaced, c.FinishJob,
    c.JobKvPut, c.RemoveGroup, c.WorkerDied,
)  # fmt: skip
"""Others wait for their effect, and nobody would send them again. They are idempotent, and every head knows them."""

OnOther = Callable[[Message, "bytes | bytearray"], None]
OnError = Callable[[Code, str], None]


class Watch(msgspec.Struct, eq=False):
    """One subscription made by `watch`. `keys` is None for whole tables."""

    tables: tuple[Table, ...]
    keys: set[bytes] | None
    on_change: Callable[[Change], None]


class _Command(NamedTuple):
    data: bytes
    callback: Callable[[Result], None]
    kind: type[AnyCommand]


class _Read(msgspec.Struct, eq=False):
    message: GcsRead
    done: Callable[[dict[bytes, Record]], None]
    on_error: OnError | None
    immutable: bool = False


def _ignore(*arguments: object) -> None:
    """Stands for a callback that was not given."""


class GcsClient:
    """One process's GCS client. `client_id` is unique per process (the worker id); only a raylet passes `node_id`.

    `on_other(message, payload)` receives messages other than replies and changes: `StartActor`, `StopActor`,
    `JobEnded`, `NodeFenced`. `on_connected(connected)` is called when the client finds or loses the leader.
    `on_heads(endpoints)` gets the endpoints of all heads, if there are several, leader first.
    """

    __slots__ = (
        "_closed", "_commands", "_keyed", "_known", "_links", "_reads", "_retries", "_request", "_sent_request",
        "_sends", "_sequence", "_whole", "client_id", "closed_endpoints", "errors", "failures", "node_id",
        "on_connected", "on_heads", "on_other", "reactor", "revision", "seen",
    )  # fmt: skip

    def __init__(
        self,
        reactor: Reactor,
        endpoints: Sequence[str],
        client_id: bytes,
        node_id: bytes = b"",
        on_other: OnOther | None = None,
        on_connected: Callable[[bool], None] | None = None,
        on_heads: Callable[[Sequence[str]], None] | None = None,
    ) -> None:
        if not endpoints:
            raise ValueError("a GCS client needs at least one endpoint")
        self.reactor = reactor
        self.client_id = client_id
        self.node_id = node_id
        self.on_other = on_other or _ignore
        self.on_connected = on_connected or _ignore
        self.on_heads = on_heads or _ignore
        self.revision = -1
        """The watches are up to date as of this revision."""
        self.seen = -1
        """The newest revision received in a result, a read or a change."""
        self._links = HeadLinks(reactor, endpoints, client_id, node_id, self)
        self.failures = self._links.failures
        """Why each endpoint tried since a leader last replied was unreachable or not the leader."""
        self.errors = self._links.errors
        """The exceptions behind `failures`, for the endpoints that have one (a refused token, for example)."""
        self.closed_endpoints = self._links.closed_endpoints
        """The endpoints among `failures` at which nothing listens."""
        self._closed = False
        self._request = 0
        self._sequence = 1
        """Sequence number of the first queued command."""
        self._retries = 0
        self._sends = 0
        """How often that command was sent."""
        self._sent_request = 0
        """The request id of that command on the current link; 0 if not sent."""
        self._commands: deque[_Command] = deque()
        self._reads: dict[int, _Read] = {}
        self._whole: dict[Table, tuple[list[Watch], bool]] = {}
        """Watches of whole tables, and whether their first reply has arrived."""
        self._keyed: dict[tuple[Table, bytes], tuple[list[Watch], bool]] = {}
        self._known: dict[Table, set[bytes]] = {}
        """Known keys of tables watched whole. A key that is missing from a snapshot has been deleted."""

    # --- requests ----------------------------------------------------------------------------------------------------

    def command(self, command: AnyCommand, callback: Callable[[Result], None]) -> None:
        """Executes the command exactly once. `callback` gets the result; there is no timeout."""
        if self._refuse_closed(lambda code, text: callback(Result(code, text, self.revision))):
            return
        self._commands.append(_Command(encode_command(command), callback, type(command)))
        if len(self._commands) == 1:
            self._send_command()

    def read(
        self,
        table: Table,
        key: bytes,
        callback: Callable[[Record | None], None],
        wait: bool = False,
        on_error: OnError | None = None,
        cached: bool = False,
        immutable: bool = False,
    ) -> int:
        """Reads one record; with `wait`, waits until it exists. Returns a handle for `cancel_read`.

        With `cached`, any head may reply, with a record no older than the revision this client has seen. With
        `immutable` (the record never changes once written), any head that has it may reply. Only the leader reports a
        record as absent, so that reply is never stale.

        Errors go to `on_error(code, text)`. Without it, they are logged and the callback gets None.
        """
        message = GcsRead(0, table.value, key, wait=wait, cached=cached or immutable)
        read = _Read(message, lambda rows: callback(rows.get(key)), on_error, immutable)
        return self._request_read(read)

    def read_named(
        self, namespace: str, name: str, callback: Callable[[Record | None], None], table: Table = Table.ACTORS
    ) -> int:
        """Reads the live actor (or placement group, by `table`) with that name, or None. Errors as for `read`."""
        message = GcsRead(0, table.value, named=(namespace, name))
        return self._request_read(_Read(message, lambda rows: callback(next(iter(rows.values()), None)), None))

    def read_all(
        self,
        table: Table,
        callback: Callable[[dict[bytes, Record]], None],
        on_error: OnError | None = None,
        cached: bool = False,
        prefix: bytes = b"",
    ) -> int:
        """Reads the records whose keys start with `prefix`. `cached` and errors as for `read`, with an empty table."""
        return self._request_read(_Read(GcsRead(0, table.value, prefix, all=True, cached=cached), callback, on_error))

    def cancel_read(self, handle: int) -> None:
        """Cancels a read; its callback will not be called."""
        self._reads.pop(handle, None)

    def watch(
        self, tables: Iterable[Table], keys: Iterable[bytes] | None, on_change: Callable[[Change], None]
    ) -> Watch:
        """Calls `on_change` with the current records of these tables, or of these keys in them, then with each change.

        A missing key is reported as a change without a record. Use `keys=()` and `add_watch_key` to add keys later.
        """
        watch = Watch(tuple(tables), None if keys is None else set(), on_change)
        if keys is not None:
            for key in keys:
                self.add_watch_key(watch, key)
            return watch
        for table in watch.tables:
            watches, _ = self._whole.get(table, ([], False))
            self._whole[table] = ([*watches, watch], False)
            self._known.setdefault(table, set())
        if not self._closed and self._links.ready():
            self._link_send(GcsWatch(tuple(table.value for table in watch.tables), seen=self.seen))
        return watch

    def add_watch_key(self, watch: Watch, key: bytes) -> None:
        """Adds a key to a watch that was made with keys."""
        if watch.keys is None:
            raise ValueError("this watch covers whole tables, so keys can't be added or removed")
        if key in watch.keys:
            return
        watch.keys.add(key)
        for table in watch.tables:
            watches, _ = self._keyed.get((table, key), ([], False))
            self._keyed[table, key] = ([*watches, watch], False)
        if not self._closed and self._links.ready():
            keys = tuple((table.value, key) for table in watch.tables)
            self._link_send(GcsWatch((), keys=keys, seen=self.seen))

    def remove_watch_key(self, watch: Watch, key: bytes) -> None:
        """Removes a key from a watch; `on_change` gets no more changes of it."""
        if watch.keys is None or key not in watch.keys:
            return
        watch.keys.discard(key)
        for table in watch.tables:
            watches, synced = self._keyed.get((table, key), ([], False))
            watches = [each for each in watches if each is not watch]
            if watches:
                self._keyed[table, key] = (watches, synced)
            elif self._keyed.pop((table, key), None) is not None and self._links.open:
                self._link_send(GcsUnwatch(((table.value, key),), self.seen))

    def send(self, message: Message, payload: bytes = b"") -> bool:
        """Sends a best-effort message (a heartbeat) if connected. Returns whether it was sent."""
        link = self._links.link
        if link is None or not self.connected:
            return False
        link.send(message, payload)
        return True

    @property
    def connected(self) -> bool:
        """Whether there is a link to the leader."""
        return self._links.open and self._links.leads

    @property
    def responsive(self) -> bool:
        """Whether the client is `connected` and no ping is overdue."""
        return self.connected and not self._links.silent

    @property
    def own_endpoint(self) -> str:
        """The endpoint of the head in this process, or empty."""
        return self._links.own_endpoint

    @own_endpoint.setter
    def own_endpoint(self, endpoint: str) -> None:
        self._links.own_endpoint = endpoint

    @property
    def is_local(self) -> bool:
        """Whether the leader runs in this process."""
        return self.connected and self._links.is_local

    @property
    def served_by(self) -> str:
        """The linked head, leader or not; empty if there is none."""
        link = self._links.link
        return str(link.peer) if link is not None else ""

    @property
    def knows_of_leader(self) -> bool:
        """Whether the linked head leads, or has named one that does."""
        return bool(self._links.named_leader)

    @property
    def endpoints(self) -> list[str]:
        """The heads' endpoints, including aliases; the leader first if known."""
        return self._links.search.endpoints

    @endpoints.setter
    def endpoints(self, endpoints: Sequence[str]) -> None:
        self._links.search.endpoints = list(endpoints)

    @property
    def heads(self) -> tuple[str, ...]:
        """The heads under the names they were started with. Empty for a head started without `--heads`."""
        return self._links.search.heads

    def set_relayed_heads(self, endpoints: Sequence[str]) -> None:
        """Takes the heads' endpoints as relayed from a leader. Ignored while this client is connected to one."""
        if endpoints and not self.connected:
            self.endpoints[:] = endpoints

    def unavailable(self) -> GcsUnavailableError:
        """The error for a GCS timeout. It names each endpoint and its failure, unless a head's answer does."""
        failures = {each: self.failures.get(each, "") for each in self.endpoints}
        said = " ".join(failures.values())
        tried = "; ".join(
            f"{each}: {why or 'no answer yet'}"
            for each, why in failures.items()
            if (f"{each} ({why})" if why else f"{each} (") not in said
        )
        return GcsUnavailableError(f"the GCS does not answer ({tried}): running tasks continue")

    def rename(self, client_id: bytes) -> None:
        """Continues under another id. An open link is replaced."""
        self.client_id = client_id
        self._links.rename(client_id)

    def close(self) -> None:
        """Closes the client. Pending requests fail with `session_expired`: their outcome is unknown."""
        if self._closed:
            return
        self._closed = True
        self._links.close()
        commands, self._commands = self._commands, deque()
        reads, self._reads = self._reads, {}
        text = "the client was closed before the reply arrived"
        for _, callback, _ in commands:
            self._call(callback, Result(Code.SESSION_EXPIRED, text, self.revision))
        for read in reads.values():
            self._fail_read(read, Code.SESSION_EXPIRED, text)

    # --- sending -----------------------------------------------------------------------------------------------------

    def _request_read(self, read: _Read) -> int:
        self._request += 1
        read.message.request = self._request
        if not self._refuse_closed(lambda code, text: self._fail_read(read, code, text)):
            self._reads[self._request] = read
            if self._links.ready() and (read.message.cached or self._links.leads):
                self._send_read(read)
                self._links.wait_for_answer()
        return read.message.request

    def _refuse_closed(self, answer: OnError) -> bool:
        if self._closed:
            answer(Code.SESSION_EXPIRED, "the client is closed")
        return self._closed

    def _link_send(self, message: Message, payload: bytes = b"") -> None:
        if self._links.link is not None:
            self._links.link.send(message, payload)

    def _send_read(self, read: _Read) -> None:
        message = read.message
        if message.cached and not read.immutable:
            message.seen = self.seen
        self._link_send(message)

    def _retry(self) -> None:
        if not self._sent_request:  # unless a reconnection has resent it
            self._send_command()

    def _send_command(self) -> None:
        if self._commands and self._links.ready() and self._links.leads:
            self._request += 1
            self._sent_request = self._request
            self._sends += 1
            self._link_send(GcsCommand(self._request, self._sequence), self._commands[0].data)
            self._links.wait_for_answer()

    # --- `LinkCallbacks` ----------------------------------------------------------------------------------------------

    def on_opened(self, link: Link) -> None:
        """Sends the requests that any head can serve."""
        self._sent_request = 0
        self._resubscribe(link)
        for read in self._reads.values():
            if read.message.cached:
                self._send_read(read)

    def on_leader_found(self, link: Link, was_follower: bool) -> None:
        for read in list(self._reads.values()):
            if was_follower or not read.message.cached:  # as leader it can also report absent keys
                self._send_read(read)
        self._sent_request = 0
        self._send_command()
        self._call(self.on_connected, True)

    def on_leader_lost(self) -> None:
        self._sent_request = 0
        self._call(self.on_connected, False)

    def on_all_heads(self, endpoints: Sequence[str]) -> None:
        self._call(self.on_heads, endpoints)

    def has_commands(self) -> bool:
        """Whether a command is still unanswered."""
        return bool(self._commands)

    def needs_link(self) -> bool:
        return bool(self._commands or self._reads or self._whole or self._keyed)

    def waits(self) -> bool:
        return bool(self._commands or self._reads)

    def _resubscribe(self, link: Link) -> None:
        for synced in (True, False):
            tables = tuple(table.value for table, (_, each) in self._whole.items() if each is synced)
            keys = tuple((table.value, key) for (table, key), (_, each) in self._keyed.items() if each is synced)
            if tables or keys:
                link.send(GcsWatch(tables, self.revision if synced else -1, keys, self.seen))

    # --- replies -----------------------------------------------------------------------------------------------------

    def on_answer(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if type(message) is GcsResult:
            self._on_result(link, message, payload)
        elif type(message) is GcsChanges:
            self._links.answered(message.revision)
            self._on_changes(message, payload)
        else:
            self._call(self.on_other, message, payload)

    def _on_result(self, link: Link, message: GcsResult, payload: bytes | bytearray) -> None:
        if message.code == Code.NOT_LEADER:
            self._links.redirect(link, message.leader_hint)
            return
        self.seen = max(self.seen, message.revision)
        if message.request == self._sent_request and self._commands:
            self._links.answered(message.revision)
            self._on_command_result(decode_result(message, payload))
            return
        read = self._reads.get(message.request)
        if read is None:
            return  # cancelled
        changes = [] if message.code else decode_changes(payload)[1]
        self._links.answered(message.revision)
        del self._reads[message.request]
        if message.code:
            self._fail_read(read, code_of(message.code), message.message)
        else:
            self._call(read.done, {change.key: change.record for change in changes if change.record is not None})

    def _on_command_result(self, result: Result) -> None:
        kind = self._commands[0].kind
        self._sent_request = 0
        sends, self._sends = self._sends, 0
        if result.code is Code.SESSION_EXPIRED:
            # This process was reported dead, or its session was evicted, so its id is now rejected.
            self.rename(hashlib.blake2b(self.client_id, digest_size=16).digest())
            if sends == 1 or kind in NEVER_GIVEN_UP:
                return  # It is resent under the new id: no copy has taken effect, or a second one does no harm.
        if result.code is Code.UNAVAILABLE:
            self._retries += 1
            if self._retries <= RETRIES_MAX or kind in NEVER_GIVEN_UP:
                self.reactor.call_later(RETRY_MS, self._retry)
                if self._retries == RETRIES_MAX + 1:
                    log.warning("%s waits until the GCS can record it: %s", kind.__name__, result.message)
                if self._retries > RETRIES_MAX:
                    self._fail_queued(result)
                return
        self._retries = 0
        self._sequence += 1
        sent = self._commands.popleft()
        self._send_command()
        self._call(sent.callback, result)

    def _fail_queued(self, result: Result) -> None:
        """Gives the first command's error to those behind it that may be given up. They have not been sent."""
        failed = [each for each in self._commands if each.kind not in NEVER_GIVEN_UP]
        if failed:
            self._commands = deque(each for each in self._commands if each.kind in NEVER_GIVEN_UP)
        for each in failed:
            self._call(each.callback, result)

    def _on_changes(self, message: GcsChanges, payload: bytes | bytearray) -> None:
        whole, changes = decode_changes(payload)
        for table in whole:
            if table in self._known:
                shown = {change.key for change in changes if change.table is table}
                gone = sorted(self._known[table] - shown)
                changes += [Change(message.revision, table, key, None) for key in gone]
                self._whole[table] = (self._whole[table][0], True)
        if message.revision > self.revision:
            self.revision = message.revision
            self.seen = max(self.seen, message.revision)
        for change in changes:
            table = change.table
            key = change.key
            entry = self._keyed.get((table, key))
            if entry is not None:
                watches, synced = entry
                if not synced and message.snapshot:
                    self._keyed[table, key] = (watches, True)
                for watch in watches:
                    self._call(watch.on_change, change)
            of_table = self._whole.get(table)
            if of_table is not None:
                known = self._known[table]
                if change.record is not None:
                    known.add(key)
                elif key in known:
                    known.discard(key)
                else:
                    continue  # sent for a watch of this key, which never existed
                for watch in of_table[0]:
                    self._call(watch.on_change, change)

    def _fail_read(self, read: _Read, code: Code, text: str) -> None:
        if read.on_error is not None:
            self._call(read.on_error, code, text)
            return
        level = logging.INFO if self._closed else logging.ERROR  # exiting with a read pending is not an error
        log.log(level, "a read of the GCS table %s failed (%s): %s", read.message.table, code.value, text)
        self._call(read.done, {})

    def _call(self, callback: Callable[..., None], *arguments: Any) -> None:
        try:
            callback(*arguments)
        except Exception as error:
            self.reactor.internal_error("a callback of the GCS client", error, callback)


def leaderless_note(gcs: GcsClient) -> str:
    """The caveat for a reply that did not come from a leader."""
    head = gcs.served_by
    why = gcs.failures.get(head, "it does not lead")
    return (
        f"as the head {head.removeprefix('tcp:')} knows it: no leader has answered, so this may be some seconds old, "
        f"or older if that head is cut off ({why})"
    )
