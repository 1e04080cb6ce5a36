"""Distributed reference counting: the reference counts and the borrowing protocol of one process.

Every process has one `ReferenceTable`. An object's *owner* (the process that submitted its task, or put it) frees it
once nothing holds it: no local reference, unfinished task, live outer object, reply in flight or *borrower*. A borrower
is another process that holds a reference and has registered with the owner.

The rule is **transfer before release**. A process that holds a reference is always the owner, is registered with the
owner, or is *covered* by such a process, which keeps its reference until it is acknowledged. The covers are:

- *a task*: its submitter holds the arguments until the reply. References still held when the task ends are registered
  before the reply is sent; those dropped by then cost no message (`begin_task`, `note_task_ref`, `end_task`). A
  reference that several running tasks cover is registered when the first of them ends: the other covers may be
  circular, since their submitters may have the reference from this process.
- *a reply*: its sender keeps the references in it until the receiver has registered them (`hand_off` and `handed_off`
  at the sender, `receive_contained` and `AckReturns` at the receiver).
- *an outer object*: its owner holds its contents, so holding the outer covers the inner (`note_from_outer`). If a
  running task covers the outer, it covers the inner too, and registering can wait for the task's end.

A covered entry registers with `AddBorrower`, keeps its covers until the acknowledgement (`registered`), and leaves with
`RemoveBorrower`. Only a registered entry sends the latter, and one that loses its last hold while registering stays
until the acknowledgement. So at most one registration per object is in flight, acknowledgements are unambiguous, and on
a FIFO link a removal arrives before the next registration.

If a cover dies before the covered process has registered, the object may be gone. The owner answers "missing", and the
entry is `LOST` until its last hold is released. `LOST` entries send nothing.

Counting cannot free a cycle. Values are immutable, so the only cycle is a task that returns a reference to its own
result (obtained through an actor, say). Such an object stays until its owner exits.

Effects are queued on `effects`, in order. Successive messages to one owner are merged until `on_message_taken`.
Messages to one owner must be sent in order.

Rejected: registering each reference on arrival (two messages per argument of every task); forwarding chains, where a
borrower reports its own borrowers to its lender (a death in the middle loses the whole branch, and a release must
travel back along it); weighted counts (a dead borrower's weight is lost, and the owner cannot tell).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence

from ftray.base.dicts import put_bounded
from ftray.owner.effects import Effect, Effects
from ftray.owner.references.objects import INLINE
from ftray.owner.references.types import (
    COVERED,
    LOST,
    REGISTERED,
    REGISTERING,
    AckReturns,
    AddBorrower,
    AllRegistered,
    BorrowLost,
    Entry,
    Forgot,
    Freed,
    FreedValues,
    PinAtOwner,
    RemoveBorrower,
    ReviewLineage,
    TaskMayReply,
    Token,
    ToOwner,
    Wait,
    is_held,
)

__all__ = [
    "AckReturns", "AddBorrower", "BorrowLost", "COVERED", "Effect", "Entry", "Forgot", "Freed", "LOST", "PinAtOwner",
    "REGISTERED", "REGISTERING", "RemoveBorrower", "TaskMayReply", "Token", "is_held",
]  # fmt: skip
"""Re-exported names."""

DECLINED_MAX = 10_000


class ReferenceTable:
    """The references of one process; all methods run under one lock and cost O(1) per reference.

    The submit path may inline `add_owned` for a new id: `entries[object_id] = entry = Entry(None, "", 1)`; and
    `add_local` for a known entry: `entry.local += 1`. A release must always use the method.
    """

    __slots__ = (
        "_borrowed_from", "_declined", "_handoffs_to", "_open_message", "_tasks", "borrowed_by", "effects", "entries",
        "handoffs", "has_unknown_holders", "watched", "worker_id",
    )  # fmt: skip

    def __init__(self, worker_id: bytes) -> None:
        self.worker_id = worker_id
        self.entries: dict[bytes, Entry] = {}
        self.effects: Effects = deque()
        self.has_unknown_holders = False
        """An owned object is pinned, and not only for the code of this process's own tasks and actors."""
        self._open_message: ToOwner | None = None  # the newest message to an owner, while it is in `effects`
        self._tasks: dict[Token, dict[bytes, Entry] | None] = {}  # running tasks, and the borrowed entries they cover
        self.handoffs: dict[Token, tuple[bytes, tuple[bytes, ...]]] = {}  # replies not acknowledged: receiver, objects
        self._handoffs_to: dict[bytes, set[Token]] = {}
        self._declined: OrderedDict[Token, None] = OrderedDict()  # the latest replies that nobody will read
        self.borrowed_by: dict[bytes, set[bytes]] = {}  # borrower -> objects owned here
        self._borrowed_from: dict[bytes, set[bytes]] = {}  # owner -> objects borrowed here
        self.watched: set[bytes] = set()  # objects that the lineage shares with others; see `ReviewLineage`

    def on_message_taken(self) -> None:
        """The shell has taken a message to an owner from `effects`."""
        self._open_message = None

    def take_effects(self) -> list[Effect]:
        """Empties the queue at once. The caller must act on all its effects, in order."""
        effects = list(self.effects)
        self.effects.clear()
        self.on_message_taken()
        return effects

    # Counts of this process

    def add_returns(self, object_ids: Iterable[bytes]) -> None:
        """The same as `add_owned` for all returns of a task."""
        entries = self.entries
        for object_id in object_ids:
            entry = entries.get(object_id)
            if entry is None:
                entries[object_id] = Entry(None, "", 1)
            else:
                entry.local += 1

    def add_owned(self, object_id: bytes) -> Entry:
        """Adds a new object with one local reference. A known id (from a re-execution) gets one more."""
        entry = self.entries.get(object_id)
        if entry is None:
            self.entries[object_id] = entry = Entry(None, "", 1)
        else:
            entry.local += 1
        return entry

    def add_borrowed(self, object_id: bytes, owner: bytes, owner_endpoint: str) -> Entry:
        """Gets or creates the entry of another owner's object, without a hold: the caller must add one at once.

        A new entry is assumed to be covered. If no cover is known, call `register` as well.
        """
        entry = self.entries.get(object_id)
        if entry is None:
            self.entries[object_id] = entry = Entry(owner, owner_endpoint)
            ids = self._borrowed_from.get(owner)
            if ids is None:
                self._borrowed_from[owner] = {object_id}
            else:
                ids.add(object_id)
            if owner == self.worker_id:
                # Our own object came back after we freed it (a cover died), so there is no other owner to ask.
                entry.registration = LOST
                self.effects.append(BorrowLost(object_id, entry))
        return entry

    def add_local(self, object_id: bytes) -> None:
        """Count one more ObjectRef. Raises KeyError for an unknown object."""
        self.entries[object_id].local += 1

    def remove_local(self, object_id: bytes) -> None:
        """Count one ObjectRef less; nothing happens for an unknown object."""
        entry = self.entries.get(object_id)
        if entry is not None:
            entry.local -= 1
            if not entry.local:
                self.release(object_id, entry)

    def remove_locals(self, object_ids: deque[bytes]) -> None:
        """`remove_local` for each, until the queue is empty. Other threads may append to it meanwhile."""
        entries = self.entries
        values = {}
        while object_ids:
            object_id = object_ids.popleft()
            entry = entries.get(object_id)
            if entry is None:
                continue
            entry.local = left = entry.local - 1
            if left or entry.contained or entry.submitted:
                if not left and object_id in self.watched:
                    self.effects.append(ReviewLineage(object_id))
                continue
            if entry.state is not INLINE or entry.owner or entry.contains or entry.task or entry.borrowers:
                self.release(object_id, entry)
            elif not (entry.handoffs or entry.covering or entry.pinned):
                values[object_id] = entries.pop(object_id)
        if values:
            self.effects.append(FreedValues(values))

    def add_submitted(self, object_ids: Iterable[bytes]) -> None:
        """A task with these arguments (top-level or nested) was submitted. Raises KeyError for an unknown object."""
        entries = self.entries
        for object_id in object_ids:
            entries[object_id].submitted += 1

    def remove_submitted(self, object_ids: Iterable[bytes]) -> None:
        """Releases the arguments of a finished task. Call `receive_contained` for the references in its reply first."""
        entries = self.entries
        for object_id in object_ids:
            entry = entries.get(object_id)
            if entry is not None:
                entry.submitted -= 1
                if not entry.submitted:
                    self.release(object_id, entry)
                elif not entry.local and object_id in self.watched:
                    self.effects.append(ReviewLineage(object_id))

    def set_contains(self, outer_id: bytes, inner_ids: Sequence[bytes]) -> None:
        """Holds the inner objects for as long as the outer entry lives, replacing its previous contents.

        Ignores an outer that is gone. Raises KeyError, and changes nothing, for an unknown inner object.
        """
        outer = self.entries.get(outer_id)
        if outer is not None:
            for entry in [self.entries[object_id] for object_id in inner_ids]:
                entry.contained += 1
            self._replace_contains(outer, inner_ids)

    def pin_forever(self, object_id: bytes, for_code: bool = False) -> bool:
        """Pins an object permanently; a borrower asks its owner to do the same. False for an unknown object."""
        entry = self.entries.get(object_id)
        if entry is None:
            return False
        if entry.owner is None and not for_code:
            self.has_unknown_holders = True
        if not entry.pinned:
            entry.pinned = True
            if entry.owner is not None and entry.registration != LOST:
                self._queue_to_owner(PinAtOwner, entry, object_id)
        return True

    # Borrowing: running tasks

    def begin_task(self, token: Token) -> None:
        """Records the start of a task. Raises ValueError if its token is in use."""
        if token in self._tasks:
            raise ValueError(f"task {token!r} is already running; end it before it restarts")
        self._tasks[token] = None

    def note_task_ref(self, token: Token, object_id: bytes, owner: bytes, owner_endpoint: str) -> Entry:
        """A reference came with the arguments of the task: its submitter covers it until the reply.

        For a task that is not running (its submitter died, and `end_task` was called early) it is registered at once.
        """
        entry = self.add_borrowed(object_id, owner, owner_endpoint)
        if entry.owner is not None:
            if token in self._tasks:
                self._guard(token, object_id, entry)
            elif entry.registration == COVERED:
                self._register(object_id, entry)
        return entry

    def end_task(self, token: Token) -> bool:
        """Ends a task whose return values have been handed off. Returns whether the reply may be sent.

        If False, `TaskMayReply` follows when all references still held are registered. If the submitter dies, call this
        at once, even while the task runs, because its arguments are no longer covered.
        """
        notes = self._tasks.pop(token, None)
        if not notes:
            return True
        wait: Wait | None = None
        for object_id, entry in notes.items():
            guards = entry.guards
            if guards is not None:
                guards.discard(token)
                if not guards:
                    entry.guards = None
            if not is_held(entry):
                self.release(object_id, entry)
            elif entry.registration < REGISTERED:
                # Even if another running task covers it: that task's submitter may have the reference from us.
                if wait is None:
                    wait = Wait(TaskMayReply(token))
                self._register(object_id, entry, wait)
        return wait is None

    # Borrowing: replies and values that contain references

    def hand_off(self, token: Token, object_ids: Sequence[bytes], receiver: bytes) -> None:
        """Holds the references in a reply until the worker `receiver` has taken them over. Call it before `end_task`.

        Do not call it after `process_died` for the receiver: the references would leak. Raises ValueError if the token
        is in use, KeyError for an unknown object.
        """
        if token in self.handoffs:
            raise ValueError(f"reply {token!r} is handed off already; each attempt needs a token of its own")
        if not object_ids or token in self._declined:
            return
        for entry in [self.entries[object_id] for object_id in object_ids]:
            entry.handoffs += 1
        self.handoffs[token] = (receiver, tuple(object_ids))
        self._handoffs_to.setdefault(receiver, set()).add(token)

    def decline(self, token: Token) -> None:
        """The receiver will never read this reply, which may not have been made yet."""
        self.handed_off(token)
        put_bounded(self._declined, token, None, DECLINED_MAX)

    def handed_off(self, token: Token) -> None:
        """The receiver has taken over the references of the reply (or will never get it)."""
        handoff = self.handoffs.pop(token, None)
        if handoff is None:
            return
        receiver, object_ids = handoff
        tokens = self._handoffs_to[receiver]
        tokens.discard(token)
        if not tokens:
            del self._handoffs_to[receiver]
        for object_id in object_ids:
            entry = self.entries[object_id]
            entry.handoffs -= 1
            if not entry.handoffs:
                self.release(object_id, entry)

    def receive_contained(
        self, outer_id: bytes, inner: Sequence[tuple[bytes, bytes, str]], token: Token | None, extend: bool = False
    ) -> None:
        """Records that the value of `outer_id` contains the references `inner` (object id, owner, owner's endpoint).

        They are held while the outer entry lives. They replace its previous contents, or `extend` them if a copy of an
        earlier value may still be read. With a token, the reply's sender keeps them until `AckReturns`; without one the
        outer covers them, as in `note_from_outer`.
        """
        outer = self.entries.get(outer_id)
        wait = None if token is None else Wait(AckReturns(token))
        if outer is not None:
            for object_id, owner, owner_endpoint in inner:
                if wait is None:
                    entry = self.note_from_outer(outer_id, object_id, owner, owner_endpoint)
                else:
                    entry = self.add_borrowed(object_id, owner, owner_endpoint)
                    if entry.owner is not None and entry.registration < REGISTERED:
                        self._register(object_id, entry, wait)
                entry.contained += 1
            inner_ids = [item[0] for item in inner]
            if extend and outer.contains is not None:
                outer.contains += tuple(inner_ids)
            else:
                self._replace_contains(outer, inner_ids)
        if wait is not None and not wait.remaining:
            self.effects.append(wait.effect)

    def note_from_outer(self, outer_id: bytes, inner_id: bytes, owner: bytes, owner_endpoint: str) -> Entry:
        """A reference came out of the value of `outer_id`, which is held here and covers it. The caller adds a hold."""
        entry = self.add_borrowed(inner_id, owner, owner_endpoint)
        if entry.owner is None or entry.registration >= REGISTERED or (entry.registration == COVERED and entry.guards):
            return entry
        outer = self.entries.get(outer_id)
        if outer is None or outer is entry:
            self._register(inner_id, entry)
        elif outer.guards:
            self._guard(min(outer.guards, key=repr), inner_id, entry)
        else:
            outer.covering += 1
            self._register(inner_id, entry, outer_id)
        return entry

    def register(self, object_id: bytes) -> None:
        """Registers a borrowed reference without a known cover, such as one received out of band."""
        entry = self.entries.get(object_id)
        if entry is not None and entry.owner is not None and entry.registration == COVERED:
            self._register(object_id, entry)

    def registered(self, owner: bytes, object_ids: Iterable[bytes], missing_ids: Iterable[bytes] = ()) -> None:
        """Handles the owner's answer to `AddBorrower`; the owner does not have `missing_ids`."""
        missing = set(missing_ids)
        settled: list[tuple[bytes, Entry]] = []
        for object_id in (*object_ids, *sorted(missing)):
            entry = self.entries.get(object_id)
            if entry is None or entry.owner != owner or entry.registration != REGISTERING:
                continue
            if object_id not in missing:
                entry.registration = REGISTERED
            else:
                entry.registration = LOST
                if is_held(entry):
                    self.effects.append(BorrowLost(object_id, entry))
            settled.append((object_id, entry))
        for object_id, entry in settled:
            self._uncover(entry)
            self.release(object_id, entry)

    def await_registration(self, object_ids: Iterable[bytes], then: Callable[[], None]) -> bool:
        """Returns True if none of these objects is registering. Otherwise `AllRegistered` follows."""
        wait = Wait(AllRegistered(then))
        for object_id in object_ids:
            if (entry := self.entries.get(object_id)) is not None and entry.registration == REGISTERING:
                self._register(object_id, entry, wait)
        return not wait.remaining

    def await_all_registrations(self, then: Callable[[], None]) -> bool:
        """Like `await_registration`, for all borrowed objects."""
        return self.await_registration([x for owner in self._borrowed_from for x in self.registering(owner)], then)

    def register_again(self, owner: bytes) -> list[bytes]:
        """An owner's successor knows no borrowers. Returns `registering`, which the caller must send to it."""
        for object_id in self._borrowed_from.get(owner, ()):
            entry = self.entries[object_id]
            if entry.registration == REGISTERED:
                entry.registration = REGISTERING
        return self.registering(owner)

    def registering(self, owner: bytes) -> list[bytes]:
        """The objects of an owner whose `AddBorrower` is unanswered."""
        entries = self.entries
        return sorted(each for each in self._borrowed_from.get(owner, ()) if entries[each].registration == REGISTERING)

    # The owner's side, and deaths

    def borrower_added(self, object_id: bytes, borrower: bytes) -> bool:
        """Registers a borrower. False if the object is missing, which the answer must report."""
        entry = self.entries.get(object_id)
        if entry is None or entry.owner is not None:
            return False
        if entry.borrowers is None:
            entry.borrowers = {borrower}
        else:
            entry.borrowers.add(borrower)
        self.borrowed_by.setdefault(borrower, set()).add(object_id)
        return True

    def borrower_removed(self, object_id: bytes, borrower: bytes) -> None:
        """Removes a borrower; ignored if it never registered."""
        ids = self.borrowed_by.get(borrower)
        if ids is not None and object_id in ids:
            ids.discard(object_id)
            if not ids:
                del self.borrowed_by[borrower]
            self._drop_borrower(object_id, borrower)

    def process_died(self, worker_id: bytes) -> None:
        """Removes a dead worker as a borrower and as a receiver.

        Close its links first: any entry added for it afterwards would leak.
        """
        for object_id in sorted(self.borrowed_by.pop(worker_id, ())):
            self._drop_borrower(object_id, worker_id)
        for token in tuple(self._handoffs_to.get(worker_id, ())):
            self.handed_off(token)

    def owner_died(self, owner: bytes) -> list[bytes]:
        """Marks a dead owner's objects `LOST`. Returns those that are held here or that running tasks may wait for.

        Pending registrations count as answered, which releases their covers.
        """
        lost: list[tuple[bytes, Entry]] = []
        for object_id in sorted(self._borrowed_from.get(owner, ())):
            entry = self.entries[object_id]
            if entry.registration != LOST:
                entry.registration = LOST
                lost.append((object_id, entry))
        for object_id, entry in lost:
            self._uncover(entry)
            self.release(object_id, entry)
        return [
            object_id
            for object_id, entry in lost
            if (is_held(entry) or entry.guards) and self.entries.get(object_id) is entry
        ]

    def take_over(self, object_id: bytes) -> None:
        """Makes this process the owner of a `LOST` object."""
        entry = self.entries[object_id]
        assert entry.owner is not None and entry.registration == LOST
        ids = self._borrowed_from[entry.owner]
        ids.discard(object_id)
        if not ids:
            del self._borrowed_from[entry.owner]
        for token in entry.guards or ():
            (self._tasks[token] or {}).pop(object_id)
        entry.guards = None
        entry.owner = None
        entry.owner_endpoint = ""
        entry.registration = COVERED

    # Queries

    def borrowers(self) -> set[bytes]:
        """Processes that borrow this one's objects or have not acknowledged its replies."""
        return {*self.borrowed_by, *self._handoffs_to}

    def covered_by(self, token: Token) -> dict[bytes, Entry]:
        """The borrowed objects that came with the arguments of a running task."""
        return self._tasks.get(token) or {}

    def running_tasks(self) -> list[Token]:
        return list(self._tasks)

    def adopt(self, object_id: bytes, entry: Entry) -> None:
        """Inserts and indexes an entry of the process that this one succeeds."""
        self.entries[object_id] = entry
        if entry.owner is not None:
            self._borrowed_from.setdefault(entry.owner, set()).add(object_id)
        for borrower in sorted(entry.borrowers or ()):
            self.borrowed_by.setdefault(borrower, set()).add(object_id)

    # Internals

    def _guard(self, token: Token, object_id: bytes, entry: Entry) -> None:
        notes = self._tasks[token]
        if notes is None:
            self._tasks[token] = notes = {}
        if object_id not in notes:
            notes[object_id] = entry
            if entry.guards is None:
                entry.guards = {token}
            else:
                entry.guards.add(token)

    def _register(self, object_id: bytes, entry: Entry, cover: Wait | bytes | None = None) -> None:
        """Starts a registration, or joins the pending one; `cover` is released when it is answered."""
        if entry.registration == COVERED:
            entry.registration = REGISTERING
            self._queue_to_owner(AddBorrower, entry, object_id)
        if cover is not None:
            if isinstance(cover, Wait):
                cover.remaining += 1
            if entry.covers is None:
                entry.covers = [cover]
            else:
                entry.covers.append(cover)

    def _uncover(self, entry: Entry) -> None:
        covers = entry.covers
        if covers is None:
            return
        entry.covers = None
        for cover in covers:
            if isinstance(cover, Wait):
                cover.remaining -= 1
                if not cover.remaining:
                    self.effects.append(cover.effect)
            else:
                outer = self.entries[cover]
                outer.covering -= 1
                self.release(cover, outer)

    def _queue_to_owner(
        self, kind: type[AddBorrower | RemoveBorrower | PinAtOwner], entry: Entry, object_id: bytes
    ) -> None:
        """Queues a message to the owner, merged into the newest one if that has the same kind and owner."""
        owner = entry.owner
        assert owner is not None
        newest = self._open_message
        if newest is not None and type(newest) is kind and newest.owner == owner:
            newest.object_ids.append(object_id)
        else:
            self._open_message = kind(owner, entry.owner_endpoint, [object_id])
            self.effects.append(self._open_message)

    def _drop_borrower(self, object_id: bytes, borrower: bytes) -> None:
        entry = self.entries[object_id]
        borrowers = entry.borrowers
        assert borrowers is not None
        borrowers.discard(borrower)
        if not borrowers:
            entry.borrowers = None
            self.release(object_id, entry)

    def _replace_contains(self, outer: Entry, inner_ids: Sequence[bytes]) -> None:
        before = outer.contains
        outer.contains = tuple(inner_ids) or None  # a copy: the caller may change its list
        if before is not None:
            self._release_contained(before)

    def release(self, object_id: bytes, entry: Entry) -> None:
        """Releases an object and its contents if nothing holds it any more. Call it after dropping a hold."""
        if self._remove_if_unheld(object_id, entry) and entry.contains is not None:
            self._release_contained(entry.contains)

    def _release_contained(self, object_ids: tuple[bytes, ...]) -> None:
        # A loop, since objects may contain each other in chains longer than the interpreter's stack.
        batches = [object_ids]
        while batches:
            for object_id in batches.pop():
                entry = self.entries[object_id]
                entry.contained -= 1
                if self._remove_if_unheld(object_id, entry) and entry.contains is not None:
                    batches.append(entry.contains)

    def _remove_if_unheld(self, object_id: bytes, entry: Entry) -> bool:
        if (
            entry.local
            or entry.submitted
            or entry.contained
            or entry.handoffs
            or entry.covering
            or entry.borrowers
            or entry.pinned
        ):
            if not entry.local and object_id in self.watched:
                self.effects.append(ReviewLineage(object_id))
            return False
        owner = entry.owner
        if owner is None:
            del self.entries[object_id]
            self.effects.append(Freed(object_id, entry))
            return True
        if entry.guards or entry.registration == REGISTERING or self.entries.get(object_id) is not entry:
            return False
        del self.entries[object_id]
        ids = self._borrowed_from[owner]
        ids.discard(object_id)
        if not ids:
            del self._borrowed_from[owner]
        if entry.registration == REGISTERED:
            self._queue_to_owner(RemoveBorrower, entry, object_id)
        self.effects.append(Forgot(object_id, entry))
        return True
