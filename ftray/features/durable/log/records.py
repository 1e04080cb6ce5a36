"""The content that a durable actor commits, and the records that carry it.

Role: pure. The content is the last pickled state, the calls that have run since (`checkpoint_every`), the replies that
their callers may not have received, how often single calls were running in a crash, the actor's own calls
(`outgoing_calls.py`), a detached actor's saved values, the replies under idempotency keys (`keyed_replies.py`), the
journal (`journal.py`), and the entries of the state's `DurableDict`s. A record is a *snapshot* of all that, or the
*change* since the previous record. Any prefix of the records restores a content in which a call has had its effect if
and only if it has a stored reply, or its caller will never send it again. Records only grow by trailing fields with
defaults.

A reply is stored under its call's key until the caller acknowledges it, reconnects without asking for it, or dies. So
the size depends on the calls in flight, not on the calls made.

Rejected: a sequence number for each caller (calls that block, as a queue's do, end out of order, and one of them would
keep all later replies; and every push of every actor would need the field).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, cast

import msgspec

from ftray.base.ids import CallerId, CallKey
from ftray.base.wire.messages import Ref

VERSION = 3
"""Format 2 lacks the trailing fields for the journal, and format 1 also those for idempotency keys and entries."""
LOG_BYTES_MIN = 256 << 10
"""Changes are appended until they exceed the content's own size by this much."""
OVERHEAD_BYTES = 64
"""An upper bound on the encoding of one reply, value or call, beside its data."""
SUSPECTS_MAX = 256
ANY_RESULT = b"result"


class Reply(msgspec.Struct, array_like=True, gc=False):
    """Any reply but a single value without references, which is stored as its bytes."""

    values: list[bytes] = []
    refs: dict[int, tuple[Ref, ...]] = {}
    """The references inside the values, by index."""
    yielded: bool = False
    """The values are a generator's."""
    error: bytes | None = None
    mro: tuple[str, ...] = ()
    """The names of the error's classes, as in `TaskFailed`. Empty for an error that `retry_exceptions` does not apply
    to."""
    exits: bool = False
    stored: dict[int, tuple[bytes, int]] = {}
    """By index: the node and size of the values that are in the caller's store. They are empty in `values`."""


class KeyedReply(msgspec.Struct, array_like=True, gc=False):
    """The reply to the last call that has run with an idempotency key."""

    serial: int
    """The key's position in the order of first use."""
    method: str
    num_returns: int
    reply: bytes | Reply | None
    """None if the reply was dropped to make room."""
    mro: tuple[str, ...] = ()
    """The names of the error's classes, if the reply is an error that may be retried. They outlast a dropped reply."""


class JournalEntry(msgspec.Struct, array_like=True, gc=False):
    """A call whose caller may run again."""

    holder: bytes
    """The key of its `JournalCaller`."""
    digest: bytes
    """The caller's digest of the call, and then that of the values of its top-level references."""
    method: str
    reply: bytes | Reply | None
    """None if the reply was dropped to make room."""
    is_required: bool = True
    """Whether a later attempt must repeat it. Otherwise it may have changed nothing."""
    pinned_bytes: int = 0
    """The size of the stored objects that the reply refers to."""
    repetitions: tuple[tuple[bytes, bytes], ...] = ()
    """The caller's key and the id of each call that has repeated it."""
    is_read: bool = False
    """The call is known to have changed nothing."""
    number: int = 0
    """The order in which the calls have run."""
    is_cleanup: bool = False
    """Each call that holds it was made while an exception was handled."""
    has_submitted: bool = False
    """For a cleanup: whether its method has made calls or tasks."""
    outcome: bytes = b""
    """For a read without its reply: the digest of that."""


class JournalCaller(msgspec.Struct, array_like=True, gc=False):
    caller: bytes
    """An encoded `Caller`."""
    lost: dict[str, tuple[int, int]]


class LoggedCall(msgspec.Struct, array_like=True, gc=False):
    """A call that is replayed on the last pickled state."""

    task_id: bytes
    method: str
    num_returns: int
    args: bytes
    digest: bytes
    """The digest of the call's outcome."""
    reads: bool = False
    """Whether the call has only read the attributes named in `args`. `digest` is then that of their values."""


class Address(msgspec.Struct, array_like=True, gc=False, frozen=True):
    endpoint: str
    node_id: bytes
    channel: int = 0
    """For a caller that is a durable actor: the number of its newest channel. It must outlast a restart of the callee,
    because a replaced incarnation of the caller may still send calls whose replies its successor has acknowledged."""


class OutgoingCall(msgspec.Struct, array_like=True, gc=False):
    """A call or task that the actor has made, and that had not ended."""

    task: bytes
    """The encoded `PackedTasks` with this task."""
    refs: tuple[Ref, ...]
    """The objects that the call pins."""
    key: bytes
    """The key of the call, which is empty unless the callee is durable."""
    actor_id: bytes
    owner: bytes
    endpoint: str
    """The endpoint of the process that submitted the call."""
    former: tuple[Ref, ...] = ()
    """The task id and the owner of each earlier submission."""
    cancelled: bool = False


class SourceKind(enum.IntEnum):
    """The kind of object that a reference in an early call refers to. The numbers are stored."""

    FIXED = 0
    """An object that has the same id in each run of the method."""
    PUT = 1
    """A put of the actor. Its origin is the digest of its value."""
    BOX = 2
    """A put of the method that contains references. Its origin leaves them out: they have their own sources."""
    RESULT = 3
    HANDLE = 4
    """The handle of an actor that the method has created."""
    UNKNOWN = 5
    """An object of the actor whose origin is not known."""


class Source(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """The evidence by which a reference is recognised in another run. An unknown digest is empty."""

    object_id: bytes
    kind: SourceKind = SourceKind.FIXED
    origin: bytes = b""
    unused: bytes = b""
    """Keeps the position of the next field in stored calls."""
    value: bytes = b""


class EarlyCall(msgspec.Struct, array_like=True, gc=False):
    """A call to a durable actor that has left before its method was committed: enough to recognise it again."""

    actor_id: bytes
    method: str
    name: str
    num_returns: int
    args: bytes
    positions: tuple[int | str, ...]
    """The positions of the references among the top-level arguments."""
    inputs: tuple[tuple[bytes, bytes], ...]
    """The id of each reference in the arguments, with the digest of a put, `ANY_RESULT`, or nothing if it is fixed."""
    sources: tuple[Source, ...] = ()
    """The sources of the references in `inputs`, and then of those inside the call's boxes. Empty if `inputs` says all,
    or version 0.2.0 wrote it."""
    ends_with_attempt: bool = False
    """Whether the effect is undone if the method runs again: the callee is its new child, and was given no handles."""
    required_of: bytes = b""
    """The task id of the incoming call that fails if it does not make this call again."""

    @property
    def all_sources(self) -> Sequence[Source]:
        """Also for a call that has only `inputs`."""
        kinds = {b"": SourceKind.FIXED, ANY_RESULT: SourceKind.UNKNOWN}
        return self.sources or [Source(x, kinds.get(digest, SourceKind.PUT), digest) for x, digest in self.inputs]


def as_input(source: Source) -> tuple[bytes, bytes]:
    """A source as an item of `EarlyCall.inputs`."""
    return source.object_id, source.origin if source.kind in (SourceKind.FIXED, SourceKind.PUT) else ANY_RESULT


class BegunCall(msgspec.Struct, array_like=True, gc=False):
    """An incoming call that was running or unsaved when a call left early."""

    caller: CallerId
    push: bytes
    payload: bytes


class SavedValue(msgspec.Struct, array_like=True, gc=False):
    """The value of an object that a detached actor refers to."""

    owner: bytes
    endpoint: str
    data: bytes
    failed: bool = False
    refs: tuple[Ref, ...] = ()
    """The references inside the value."""
    former: tuple[bytes, ...] = ()
    """The object's ids in earlier incarnations."""


class UsedResult(msgspec.Struct, array_like=True, gc=False):
    """The returns of a task, on which another process may depend. It has their values or their references, or neither
    if they could not be kept."""

    name: bytes
    """The name by which a repeated method's task is recognised."""
    function: str
    is_passed: bool
    values: tuple[bytes, ...]
    refs: tuple[Ref, ...]


class TableChanges(msgspec.Struct, array_like=True):
    """By table and key: the new item, or None if it is removed."""

    outgoing: dict[bytes, OutgoingCall | None]
    functions: dict[bytes, bytes | None]
    early: dict[bytes, EarlyCall | None]
    begun: dict[bytes, BegunCall | None]
    values: dict[bytes, SavedValue | None]
    children: dict[bytes, bytes | None] = {}
    results: dict[bytes, UsedResult | None] = {}


Stored = tuple[CallerId, bytes | Reply]
"""A caller and its reply."""


class Record(msgspec.Struct, array_like=True):
    """The stored format. A snapshot is the change from nothing. `forgotten` applies before `replies`."""

    version: int = VERSION
    state: bytes | None = None
    """A pickled state, which replaces the state and the calls of earlier records."""
    calls: list[LoggedCall] = []
    forgotten: list[CallKey] = []
    replies: dict[CallKey, Stored] = {}
    callers: dict[CallerId, Address | None] = {}
    suspects: dict[bytes, int] = {}
    tables: TableChanges | None = None
    epoch: int = 0
    """The log's new epoch. 0 leaves the epoch unchanged."""
    keyed: dict[bytes, KeyedReply | None] | None = None
    entries: dict[bytes, bytes | None] | None = None
    journal: dict[bytes, JournalEntry | None] | None = None
    journal_callers: dict[bytes, JournalCaller | None] | None = None


_changes_of = attrgetter("changes")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Record).decode


def size_of(reply: bytes | Reply) -> int:
    """An upper bound on a reply's bytes in a record."""
    if isinstance(reply, bytes):
        return OVERHEAD_BYTES + len(reply)
    size = OVERHEAD_BYTES * (1 + len(reply.values)) + sum(map(len, reply.values)) + len(reply.error or b"")
    return size + len(_encode((reply.refs, reply.mro, reply.stored)))


def size_of_call(call: LoggedCall) -> int:
    return OVERHEAD_BYTES + 4 * len(call.method) + len(call.args)


class Table[V]:
    """Items in the order of their insertion, and their change since the last record."""

    __slots__ = ("_log", "_size_of", "changes", "items", "size_bytes")

    def __init__(self, log: DurableLog, size_of_item: Callable[[V], int]) -> None:
        self._log = log
        self._size_of = size_of_item
        self.items: dict[bytes, V] = {}
        self.changes: dict[bytes, V | None] = {}
        self.size_bytes = 0

    def set(self, key: bytes, item: V) -> None:
        before = self.items.get(key)
        self.items[key] = self.changes[key] = item
        self._grow(self._size_of(item) + (OVERHEAD_BYTES if before is None else -self._size_of(before)))

    def remove(self, key: bytes) -> None:
        if (item := self.items.pop(key, None)) is not None:
            self.changes[key] = None
            self._grow(-self._size_of(item) - OVERHEAD_BYTES)

    def rotate(self, added: Mapping[bytes, V], removed: Iterable[bytes]) -> None:
        """Adds items under new keys, and then removes present ones. It is faster than `set` and `remove` for each."""
        items = self.items
        changes = self.changes
        size_of_item = self._size_of
        size_bytes = 0
        for key, item in added.items():
            items[key] = changes[key] = item
            size_bytes += size_of_item(item) + OVERHEAD_BYTES
        for key in removed:
            changes[key] = None
            size_bytes -= size_of_item(items.pop(key)) + OVERHEAD_BYTES
        self._grow(size_bytes)

    def apply(self, changes: Mapping[bytes, V | None]) -> None:
        for key, item in changes.items():
            if item is None:
                self.remove(key)
            else:
                self.set(key, item)

    def take(self, whole: bool) -> dict[bytes, V | None]:
        """Returns what the next record has. Encode it before the table changes again."""
        changes, self.changes = self.changes, {}
        return cast("dict[bytes, V | None]", self.items) if whole else changes

    def _grow(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self._log.tables_bytes += size_bytes
        self._log.tables_changed = True


def _encoded_size(item: OutgoingCall | EarlyCall | UsedResult | JournalCaller) -> int:
    return len(_encode(item))


def _size_of_keyed(keyed: KeyedReply) -> int:
    reply = keyed.reply or b""
    mro_bytes = len(_encode(keyed.mro)) if keyed.mro else 0
    return 4 * len(keyed.method) + mro_bytes + (len(reply) if type(reply) is bytes else size_of(reply))


def _size_of_entry(entry: JournalEntry) -> int:
    reply = entry.reply or b""
    fields_bytes = 4 * len(entry.method) + OVERHEAD_BYTES * len(entry.repetitions)
    return fields_bytes + (len(reply) if type(reply) is bytes else size_of(reply))


def _size_of_value(value: SavedValue) -> int:
    return len(value.data) + len(_encode((value.owner, value.endpoint, value.refs, value.former)))


class DurableLog:
    """The content, and its change since the last record."""

    def __init__(self) -> None:
        self.state = b""
        self.calls: list[LoggedCall] = []
        self.replies: dict[CallKey, Stored] = {}
        self.callers: dict[CallerId, Address] = {}
        """The address at which to ask whether each caller with replies is alive."""
        self.suspects: dict[bytes, int] = {}
        """For each call that was started alone and has not ended: how often it was started."""
        self.outgoing: Table[OutgoingCall] = Table(self, _encoded_size)
        """The actor's unfinished calls, by task id."""
        self.functions: Table[bytes] = Table(self, len)
        """The code of the tasks among them."""
        self.early: Table[EarlyCall] = Table(self, _encoded_size)
        self.begun: Table[BegunCall] = Table(self, lambda call: len(call.push) + len(call.payload))
        """The incoming calls that were running or unsaved when a call left early. This table and `early` are by key."""
        self.values: Table[SavedValue] = Table(self, _size_of_value)
        self.results: Table[UsedResult] = Table(self, _encoded_size)
        self.children: Table[bytes] = Table(self, len)
        """By id: the names of the actors that calls have created since the last staging."""
        self.keyed: Table[KeyedReply] = Table(self, _size_of_keyed)
        self.entries: Table[bytes] = Table(self, len)
        """The pickled entries of the `DurableDict`s in `state`. They change only together with it."""
        self.journal: Table[JournalEntry] = Table(self, _size_of_entry)
        self.journal_callers: Table[JournalCaller] = Table(self, _encoded_size)
        self._grouped: tuple[Table[Any], ...] = tuple(getattr(self, name) for name in TableChanges.__struct_fields__)
        """The tables whose changes a record has in `TableChanges`."""
        self.calls_bytes = self.replies_bytes = self.tables_bytes = 0
        self.tables_changed = False
        self.epoch = 0
        """A number that grows with each incarnation, also with one that is restored into a cluster that counts them
        anew."""
        self._change = Record()
        self._appended_bytes: int | None = None
        """The bytes appended since the last snapshot. None before the first snapshot."""

    @classmethod
    def restore(cls, records: Iterable[bytes]) -> DurableLog:
        """The content after a snapshot and its changes. Raises ValueError for records of another format."""
        log = cls()
        for data in records:
            try:
                record = _decode(data)
            except msgspec.MsgspecError as error:
                raise ValueError(f"it is damaged, or was written by a later release ({error})") from None
            if not 1 <= record.version <= VERSION:
                raise ValueError(f"it has format {record.version}, and this release reads up to {VERSION}")
            log._apply(record)
            log._appended_bytes = 0 if log._appended_bytes is None else log._appended_bytes + len(data)
        log._change = Record()
        log._take_tables(Record(), False)
        return log

    def _apply(self, record: Record) -> None:
        if record.state is not None:
            self.set_state(record.state)
        self.add_calls(record.calls)
        self.forget(record.forgotten)
        for key, (caller, reply) in record.replies.items():
            self.add_reply(caller, key, reply)
        for caller, address in record.callers.items():
            self.set_caller(caller, address)
        self.suspects = record.suspects
        self.epoch = record.epoch or self.epoch
        if record.tables is not None:
            for table, changes in zip(self._grouped, msgspec.structs.astuple(record.tables)):
                table.apply(changes)
        self.keyed.apply(record.keyed or {})
        self.entries.apply(record.entries or {})
        self.journal.apply(record.journal or {})
        self.journal_callers.apply(record.journal_callers or {})

    # --- changes -----------------------------------------------------------------------------------------------------

    def begin_epoch(self, now_s: int) -> None:
        """The time puts an incarnation that starts from a backup above those that ran after the backup."""
        self.epoch = self._change.epoch = max(self.epoch + 1, now_s)

    def set_state(self, state: bytes) -> None:
        if self.calls or state != self.state:
            self.state = self._change.state = state
            self.calls = []
            self._change.calls = []
            self.calls_bytes = 0

    def add_calls(self, calls: Sequence[LoggedCall]) -> None:
        self.calls += calls
        self._change.calls += calls
        self.calls_bytes += sum(map(size_of_call, calls))

    def add_reply(self, caller: CallerId, key: CallKey, reply: bytes | Reply) -> None:
        self.replies[key] = self._change.replies[key] = caller, reply
        self.replies_bytes += size_of(reply)

    def forget(self, keys: Iterable[CallKey]) -> None:
        """Drops the replies of calls that will not be repeated."""
        replies = self.replies
        change = self._change
        for key in keys:
            stored = replies.pop(key, None)
            if stored is not None:
                self.replies_bytes -= size_of(stored[1])
                if change.replies.pop(key, None) is None:
                    change.forgotten.append(key)

    def replace_reply(self, key: CallKey, reply: Reply) -> None:
        caller = self.replies[key][0]
        self.forget((key,))
        self.add_reply(caller, key, reply)

    def set_caller(self, caller: CallerId, address: Address | None) -> None:
        """Sets a caller's address. None removes the caller."""
        self._change.callers[caller] = address
        if address is None:
            self.callers.pop(caller, None)
        else:
            self.callers[caller] = address

    def suspect(self, task_id: bytes) -> None:
        """Counts a start of this call. `clear_blame` undoes all of them, so those that remain ended in a crash."""
        self.suspects[task_id] = self.suspects.pop(task_id, 0) + 1
        if len(self.suspects) > SUSPECTS_MAX:  # their callers have given up
            del self.suspects[next(iter(self.suspects))]

    def clear_blame(self, task_id: bytes) -> None:
        self.suspects.pop(task_id, None)

    # --- queries -----------------------------------------------------------------------------------------------------

    def reply(self, caller: CallerId | None, key: CallKey) -> bytes | Reply | None:
        """The stored reply of a call that has had its effect. None stands for any caller."""
        stored = self.replies.get(key)
        return stored[1] if stored is not None and (stored[0] == caller or caller is None) else None

    def replies_to(self, caller: CallerId, without: Container[CallKey] = ()) -> list[CallKey]:
        return [key for key, (to, _) in self.replies.items() if to == caller and key not in without]

    @property
    def size_bytes(self) -> int:
        return len(self.state) + self.calls_bytes + self.replies_bytes + self.tables_bytes

    # --- records -----------------------------------------------------------------------------------------------------

    def take_record(self, room_bytes: int) -> tuple[bytes, bool]:
        """The next record, and whether it is a snapshot. A change that exceeds `room_bytes` becomes a snapshot."""
        change, self._change = self._change, Record()
        size = self.size_bytes
        mostly_new = change.state is not None and len(change.state) > max(size // 2, LOG_BYTES_MIN // 16)
        if self._appended_bytes is not None and not mostly_new:
            change.suspects = self.suspects
            if self.tables_changed:
                self._take_tables(change, False)
            data = _encode(change)
            self._appended_bytes += len(data)
            if len(data) <= room_bytes and self._appended_bytes <= size + LOG_BYTES_MIN:
                return data, False
        self._appended_bytes = 0
        whole = Record(
            VERSION, self.state, self.calls, [], self.replies, {**self.callers}, self.suspects, epoch=self.epoch
        )
        if self.tables_changed or self.tables_bytes:
            self._take_tables(whole, True)
        return _encode(whole), True

    def _take_tables(self, record: Record, whole: bool) -> None:
        self.tables_changed = False
        record.keyed = self.keyed.take(whole)
        record.entries = self.entries.take(whole)
        record.journal = self.journal.take(whole)
        record.journal_callers = self.journal_callers.take(whole)
        if whole or any(map(_changes_of, self._grouped)):
            record.tables = TableChanges(*[table.take(whole) for table in self._grouped])
