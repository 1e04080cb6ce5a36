"""The calls that have changed a durable actor, for as long as their callers may run again.

Role: pure. It is the only code that changes the tables `journal` and `journal_callers` of the log.

Two callers are *rivals* if they run below different attempts of the same work (`wire/ancestry.py`). An entry is *held*
by the caller that has made its call, and by each that has repeated it.

Rules
- A call repeats an entry with its digest if its caller is a rival of all the holders, in whichever order they run. So
  an attempt that outlives its successor changes nothing twice either.
- The nearest repeated level is searched first. There a caller takes the entries of the caller that is most like it.
  It takes another's only if that cannot swap two outcomes, as it would for calls of `next_id()`.
- A call that has changed nothing is repeated only if its attempt has changed something afterwards. Running it again
  would let it see that change, or undo it as `reset()` does. A later read is fresh, so that a retry can succeed.
  Of a caller's equal reads between two changes by it or its subtasks, only the first and the last stay, so no polling
  is replayed.
- An attempt that raises may be retried for that error. Its later attempts do not repeat the call whose error it was.
  A restart of the actor forgets that, except that the failed call is no longer required.
- A *cleanup* is a call that is made while an exception is handled. If it may have undone an earlier change, only
  another cleanup counts as its repetition. So an attempt that ends without that exception has left it out, and fails.
- A caller neither repeats nor misses the calls that its saved progress skips.
- Beyond `calls_max`, the oldest entries are *lost*. Their last holder remembers that, and its rivals' calls of those
  methods are refused. Large outcomes have a budget of their own, and so have reads.
- Beyond their budget, reads keep only the digests of their outcomes. A repetition then runs, and must give the same.
  When these are dropped too, one entry stays for each *series*, which is a caller's reads with one digest.

Rejected: freeing entries when progress is saved (a reconstruction, or the retry of a parent, starts without that
progress); matching by position (threads and coroutines make their calls in another order each time); running all calls
again after an exception (a cleanup that undoes nothing would then let a payment be made twice).
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Container, Iterable, Iterator
from functools import partial
from itertools import filterfalse, islice, takewhile
from operator import attrgetter, itemgetter

from msgspec.structs import replace
from xxhash import xxh3_64_digest

from ftray.base.wire.ancestry import DIGEST_BYTES, Caller, Kind, Level, encode, position_of_call
from ftray.features.durable.log.journal_holders import OPENING_CALLS, UNOBSERVABLE, Holder, Pool
from ftray.features.durable.log.keyed_replies import SMALL_BYTES
from ftray.features.durable.log.large_reads import outcome_of, reduced
from ftray.features.durable.log.records import DurableLog, JournalCaller, JournalEntry, Reply, size_of

EVICTED_SHARE = 16
"""This fraction of a full journal is dropped at a time."""
READ_SHARE = 4
"""Reads may add this fraction to `calls_max` and `bytes_max`."""
_ANYWHERE = 0, 1 << 32
_VARIED = b"varied"
"""The outcome of a dropped series of reads that have differed. No repetition has it."""


class Journal:
    def __init__(self, log: DurableLog, calls_max: int, bytes_max: int, outlives_jobs: bool) -> None:
        self._ignored = (Kind.ONCE,) if outlives_jobs else (Kind.ONCE, Kind.JOB)
        self._table = log.journal
        self._stored = log.journal_callers
        self.entries = log.journal.items
        self.calls_max = calls_max
        self.bytes_max = bytes_max
        self.holders: dict[bytes, Holder] = {}
        self._by_caller: dict[bytes, Holder] = {}
        self._attempts: dict[bytes, dict[bytes, dict[Holder, None]]] = {}
        """The holders below each level, by its id and run."""
        self._pools: dict[tuple[bytes, bytes], Pool] = {}
        """By the id and the run of the level that searches them."""
        self._claimed: dict[bytes, list[Holder]] = {}
        """By entry: the callers that have found it, until their calls are staged."""
        self._counted: OrderedDict[bytes, int] = OrderedDict()
        """The sizes of the outcomes that count against the budget, oldest first."""
        self._counted_bytes = 0
        self._reads: dict[bytes, int] = {}
        """The same for reads, each with an equal share for its entry."""
        self._reads_bytes = 0
        self._pollers: dict[tuple[bytes, bytes], set[Holder]] = {}
        """The holders that have `polls`, by the id and the run of their level."""
        self._number = max((entry.number for entry in self.entries.values()), default=0)
        self.released: list[bytes] = []
        """The keys of the outcomes with references that were dropped. The shell empties the list."""
        for stored in self._stored.items.values():
            self.holder(stored.caller).lost = dict(stored.lost)
        for key, entry in self.entries.items():
            for holder, call_id in self._holders_of(key, entry):
                holder.held[key] = call_id
            self._count(key, entry)

    def holder(self, caller: bytes) -> Holder:
        """Takes an encoded `Caller`. Raises msgspec.DecodeError."""
        if (holder := self._by_caller.get(caller)) is None:
            holder = Holder(xxh3_64_digest(caller), caller, self._ignored)
            self._by_caller[caller] = self.holders[holder.key] = holder
            for level_id, run in holder.runs.items():
                self._attempts.setdefault(level_id, {}).setdefault(run, {})[holder] = None
            for pool in self._pools_with(holder):
                pool.add_holder(holder)
        return holder

    def has_rivals(self, holder: Holder) -> bool:
        for level_id in holder.runs:
            if len(self._attempts[level_id]) > 1:
                return True
        return False

    def _rivals(self, level: Level) -> list[Holder]:
        return [x for run, holders in self._attempts.get(level.id, {}).items() if run != level.run for x in holders]

    def _holders_of(self, key: bytes, entry: JournalEntry) -> list[tuple[Holder, bytes]]:
        """The holders that are still known, each with the id of its call."""
        pairs = ((entry.holder, key), *entry.repetitions)
        return [(self.holders[holder], call_id) for holder, call_id in pairs if holder in self.holders]

    # --- matching ----------------------------------------------------------------------------------------------------

    def find(self, holder: Holder, method: str, digest: bytes, has_arguments: bool) -> bytes | None:
        """Returns the key of the entry that a call repeats, if any. `repeat` must follow."""
        pools = list(self._pools_for(holder))
        # The order of submissions may vary too, so it counts only where the arguments do not.
        is_named = any(pool.has_lasting_arguments(holder) for _, pool in pools)
        usual_traits = [*holder.traits[: 2 if is_named else 3], UNOBSERVABLE]
        for level, pool in pools:
            traits = holder.traits[:1] if level.kind is Kind.METHOD else usual_traits
            others = pool.sole_entry(digest) if has_arguments and level.kind is not Kind.METHOD else []
            for keys in (pool.take(digest, traits, self.entries), [x for x in others if x not in self._reads]):
                for key in keys:
                    if self._may_repeat(holder, key) and self._is_past(holder, level, pool, key):
                        self._claimed.setdefault(key, []).append(holder)
                        if key not in self._reads:
                            holder.latest = max(holder.latest, self.entries[key].number)
                        return key
            if pool.with_losses and pool.may_have_lost(holder, level, method):
                break  # Farther up, the call would take the entry of a sibling, which does not know of this loss.
        return None

    def _is_past(self, holder: Holder, level: Level, pool: Pool, key: bytes) -> bool:
        """False for a read that must be fresh."""
        if not (entry := self.entries[key]).is_read:
            return True
        if entry.number < holder.latest or any(each.accepts_differences for each in holder.below(level.id)):
            return False
        return any(pool.has_change_after(entry, other) for other, _ in self._holders_of(key, entry))

    def overtaken(self, holder: Holder) -> list[str]:
        """For a caller that ends: three methods that it has called in this order, if the second has run last.

        The first call has got the result of an attempt that has raised, such as `hold`. The second is of a method that
        no such attempt has called, such as `sell`. The third, such as `release`, had run before it."""
        raised = [x for own in holder.matched[-1:] for x in self._rivals(own) if x.has_raised]
        earlier = {key for other in raised for key in other.held}
        methods = {self.entries[key].method for key in earlier}
        found: list[str] = []
        for key in sorted(holder.held if earlier else (), key=lambda key: position_of_call(holder.held[key])):
            entry = self.entries[key]
            is_new = entry.holder == holder.key and entry.method not in methods
            repeats = entry.is_required and key in earlier
            fits = repeats, is_new, repeats and entry.method not in found
            if fits[len(found)]:
                found.append(entry.method)
            if len(found) == len(fits):
                return found
        return []

    def may_be_lost(self, holder: Holder, method: str) -> bool:
        """Whether a call that has no entry may repeat one that is lost."""
        return any(pool.may_have_lost(holder, level, method) for level, pool in self._pools_for(holder))

    def _may_repeat(self, holder: Holder, key: bytes) -> bool:
        if (entry := self.entries.get(key)) is None or not all(map(holder.is_rival, self._claimed.get(key, ()))):
            return False
        for other, call_id in self._holders_of(key, entry):
            run, number = position_of_call(call_id)
            if not holder.is_rival(other) or (holder.skips and holder.skips_calls(other, run, number, number)):
                return False
            if other.escaped and other.escaped.get(key) in holder.runs:
                return False
        return True

    def on_raised(self, holder: Holder, errors: list[str], has_cleaned_up: bool) -> None:
        """A caller ends with an exception. `errors` has the class of each error of a call that has led to it, and
        `has_cleaned_up` says that it was handling it at its last call."""
        for own in holder.matched[-1:]:
            holder.has_raised = True
            last = takewhile(attrgetter("is_cleanup"), map(self.entries.__getitem__, reversed(holder.held)))
            holder.cleanup = next((entry.method for entry in last if has_cleaned_up and entry.is_required), "")
            failed = [
                (entry.number, key, caller, reply.mro[0])
                for caller in self._attempts[own.id][own.run]
                for key in caller.held
                if type(reply := (entry := self.entries[key]).reply) is Reply and reply.mro
            ]
            left = Counter(errors)
            for _, key, caller, error in sorted(failed, key=itemgetter(0), reverse=True):
                left[error] -= 1
                if left[error] >= 0:
                    caller.escaped[key] = own.id
                    self._table.set(key, replace(self.entries[key], is_required=False))

    def undone_by(self, holder: Holder, key: bytes) -> str:
        """For a change that a retry repeats: the cleanup with which the failed attempt has ended, if any. The retry
        could then only fail at its end, so it should not first act on that result."""
        entry = self.entries[key]
        for other, _ in self._holders_of(key, entry) if entry.is_required and not entry.is_cleanup else ():
            if other.cleanup and (own := other.matched[-1]).id in holder.runs and not own.accepts_differences:
                return other.cleanup
        return ""

    def _may_have_undone(self, holder: Holder, key: bytes) -> bool:
        """Whether an entry is a cleanup that has followed a change of its attempt, or has reached other actors."""
        if not (entry := self.entries[key]).is_cleanup or entry.is_read:
            return False
        others = [other for other, _ in self._holders_of(key, entry)]
        pools = (pool for _, pool in self._pools_for(holder))
        return entry.has_submitted or any(pool.has_change_before(entry, other) for pool in pools for other in others)

    def _pools_for(self, holder: Holder) -> Iterator[tuple[Level, Pool]]:
        for level in reversed(holder.matched):
            if len(self._attempts[level.id]) == 1:
                continue
            if (pool := self._pools.get((level.id, level.run))) is None:
                pool = self._pools[level.id, level.run] = Pool(level.id)
                for other in self._rivals(level):
                    pool.add_holder(other)
                    for key in other.held:
                        pool.add(key, self.entries[key], other)
            yield level, pool

    def _pools_with(self, holder: Holder) -> Iterator[Pool]:
        for level_id, own_run in holder.runs.items() if self._pools else ():
            for run in self._attempts[level_id]:
                if run != own_run and (pool := self._pools.get((level_id, run))) is not None:
                    yield pool

    def unmatched(self, holder: Holder, with_subtasks: bool, unanswered: list[bytes]) -> list[JournalEntry]:
        """The entries that a caller which ends should have repeated. `unanswered` has the marks of its calls that may
        yet do so.

        Below a repeated ancestor, a sibling may still come. So there only the entries of its own predecessor count, and
        only if the caller has called their method with other arguments, or if they may have undone a change."""
        if not holder.matched:
            return []
        own = holder.matched[-1]
        keys: dict[bytes, None] = {}
        for other in self._rivals(own):
            other.was_rerun = True
            below = other.below(own.id)
            if not any(x.accepts_differences for x in below):
                if with_subtasks or all(x.kind is Kind.ONCE for x in below[1:]):
                    keys.update(dict.fromkeys(other.held))
        changes = (self.entries[key] for key in holder.held if key not in self._reads)
        called = {entry.method for entry in changes if entry.holder == holder.key}
        for level, pool in self._pools_for(holder):
            for twin in pool.twins.get(holder.traits[0], ()):
                if not any(x.accepts_differences for x in twin.below(level.id)):
                    for key in twin.held:
                        if self.entries[key].method in called or self._may_have_undone(holder, key):
                            keys[key] = None
        coming = Counter(mark[:DIGEST_BYTES] for mark in unanswered)
        cleanups = {mark[:DIGEST_BYTES] for mark in unanswered if mark[-1]}
        left = []
        for key in keys:
            if (entry := self.entries[key]).is_required and self._may_repeat(holder, key):
                coming[digest := entry.digest[:DIGEST_BYTES]] -= 1
                if coming[digest] < 0 or (digest not in cleanups and self._may_have_undone(holder, key)):
                    left.append(entry)
        return left

    def replaced_checkpoints(self, holder: Holder) -> dict[str, int]:
        """For a job that ends: by function, the number of checkpointed calls of its earlier starts that have had an
        effect and have not run again, if others of that function have. The job must have reused as many, or else their
        arguments have changed."""
        job = holder.matched[-1] if holder.matched else None
        earlier: dict[bytes, str] = {}
        called = set()
        for other in self.holders.values() if job is not None and job.kind is Kind.JOB else ():
            calls = [level for level in other.levels if level.kind is Kind.CHECKPOINT]
            if len(calls) != 1 or other.levels[0].id != holder.levels[0].id or len(self._attempts[calls[0].id]) > 1:
                continue
            if other.levels[0].run == holder.levels[0].run:
                called.add(calls[0].endpoint)
            elif not other.was_rerun and not any(level.accepts_differences for level in other.levels):
                earlier.update((calls[0].id, calls[0].endpoint) for x in other.held if self.entries[x].is_required)
        return dict(Counter(function for function in earlier.values() if function in called))

    # --- staging -----------------------------------------------------------------------------------------------------

    def add(self, holder: Holder, entries: dict[bytes, JournalEntry]) -> None:
        """Stores the calls of one caller. Each key begins with the call's id."""
        self._store(holder)
        held = holder.held
        for number, (key, entry) in enumerate(entries.items(), self._number + 1):
            held[key] = key
            entry.number = number
            if entry.is_read or type(entry.reply) is not bytes or len(entry.reply) > SMALL_BYTES:
                self._count(key, entry)
        self._number += len(entries)
        self._table.rotate(entries, ())
        for pool in self._pools_with(holder):
            for key, entry in entries.items():
                pool.add(key, entry, holder)
        for key, entry in entries.items() if self._reads else ():
            if entry.is_read:
                self._replace_poll(holder, key, entry.digest)
            elif self._pollers:
                for attempt in holder.runs.items():
                    for poller in self._pollers.pop(attempt, ()):
                        poller.polls.clear()
        while self._counted_bytes > self.bytes_max:
            self.replace_reply(next(iter(self._counted)), None)
        if (excess := len(self.entries) - len(self._reads) - self.calls_max) > 0:
            changes = filterfalse(self._reads.__contains__, self.entries)
            self._evict(self._oldest(changes, excess + self.calls_max // EVICTED_SHARE))
        if self._reads_bytes * READ_SHARE > self.bytes_max:
            self._trim_reads(self.bytes_max // READ_SHARE * (EVICTED_SHARE - 1) // EVICTED_SHARE)

    def _replace_poll(self, holder: Holder, key: bytes, digest: bytes) -> None:
        level = holder.matched[-1]
        self._pollers.setdefault((level.id, level.run), set()).add(holder)
        earlier = holder.polls.get(digest)
        holder.polls[digest] = b"" if earlier is None else key
        if earlier and not self.entries[earlier].repetitions:
            del holder.held[earlier]
            self._remove([earlier])

    def repeat(self, holder: Holder, key: bytes, call_id: bytes, is_cleanup: bool = False) -> None:
        """Stores that a call has got the outcome that `find` has given it."""
        self._claimed.pop(key, None)
        if (entry := self.entries.get(key)) is None:
            return
        if not is_cleanup and self._may_have_undone(holder, key):
            self._table.set(key, replace(entry, is_required=True))
            return
        self._store(holder)
        holder.held[key] = call_id
        repetitions = *entry.repetitions, (holder.key, call_id)
        self._table.set(key, replace(entry, repetitions=repetitions, is_cleanup=entry.is_cleanup and is_cleanup))
        for pool in self._pools_with(holder):
            pool.add(key, entry, holder)

    def _store(self, holder: Holder) -> None:
        if holder.key not in self._stored.items:
            self._stored.set(holder.key, JournalCaller(holder.caller, {}))

    def _count(self, key: bytes, entry: JournalEntry) -> None:
        if entry.is_read:
            size = max(self.bytes_max // self.calls_max, size_of(entry.reply or b""))
            self._reads_bytes += size - self._reads.get(key, 0)
            self._reads[key] = size
        elif (reply := entry.reply) is not None and (type(reply) is not bytes or len(reply) > SMALL_BYTES):
            self._counted[key] = size = size_of(reply) + entry.pinned_bytes
            self._counted_bytes += size

    def replace_reply(self, key: bytes, reply: Reply | None) -> None:
        """Replaces an outcome with another form of itself, or drops it."""
        if reply is None:
            self._release(key)
        self._table.set(key, replace(self.entries[key], reply=reply))

    def _release(self, key: bytes) -> None:
        self._counted_bytes -= self._counted.pop(key, 0)
        reply = self.entries[key].reply
        if type(reply) is Reply and reply.refs:
            self.released.append(key)

    def _remove(self, keys: list[bytes]) -> None:
        for key in filter(self._counted.__contains__, keys) if self._counted else ():
            self._release(key)
        self._reads_bytes -= sum(self._reads.pop(key, 0) for key in keys) if self._reads else 0
        self._table.rotate({}, keys)

    # --- the bound ---------------------------------------------------------------------------------------------------

    def _trim_reads(self, size_bytes: int) -> None:
        for key in [key for key, size in self._reads.items() if size > self.bytes_max // self.calls_max]:
            if self._reads_bytes > size_bytes and (entry := self.entries[key]).reply is not None:
                self._replace_read(key, reduced(entry))
        while self._reads_bytes > size_bytes:
            keys = self._oldest(self._reads, len(self._reads) // EVICTED_SHARE + 1)
            stand_ins = self._stand_ins(keys)
            for key, outcome in stand_ins.items():
                self._replace_read(key, replace(self.entries[key], reply=None, outcome=outcome))
            self._evict([key for key in keys if key not in stand_ins])

    def _replace_read(self, key: bytes, entry: JournalEntry) -> None:
        self._table.set(key, entry)
        self._count(key, entry)

    def _stand_ins(self, keys: list[bytes]) -> dict[bytes, bytes]:
        """Chooses among some reads the last of each series, to stand for the others. Returns the outcomes that their
        repetitions must have. It chooses none if that would leave too few to drop."""
        last = {(self.entries[key].holder, self.entries[key].digest): key for key in keys}
        outcomes: dict[bytes, list[bytes]] = defaultdict(list)
        for entry in map(self.entries.__getitem__, self._reads):
            if (key := last.get((entry.holder, entry.digest))) is not None:
                outcomes[key].append(entry.outcome or outcome_of(entry.reply or b""))
        chosen = {key: each[0] if len(set(each)) == 1 else _VARIED for key, each in outcomes.items() if len(each) > 1}
        return chosen if 2 * len(chosen) <= len(keys) else {}

    def _oldest(self, oldest_first: Iterable[bytes], count: int) -> list[bytes]:
        evictable = (x for x in oldest_first if position_of_call(x)[1] >= OPENING_CALLS or self._has_few_siblings(x))
        return list(islice(evictable, count)) or list(islice(oldest_first, count))

    def _evict(self, keys: list[bytes]) -> None:
        losers: dict[Holder, dict[str, list[bytes]]] = defaultdict(partial(defaultdict, list))
        for key in keys:
            entry = self.entries[key]
            holders = self._holders_of(key, entry) if entry.repetitions else ((self.holders[entry.holder], key),)
            for holder, call_id in holders:  # noqa: B007  The last holder notes the loss.
                del holder.held[key]
                lost = losers[holder]
            if entry.is_required:
                lost[entry.method].append(call_id)
        self._remove(keys)
        for holder, lost in losers.items():
            for method, call_ids in lost.items():
                _note_loss(holder, method, call_ids)
            holder.polls.clear()
            self._stored.set(holder.key, JournalCaller(holder.caller, dict(holder.lost)))
        self._pools.clear()
        excess = len(self.holders) - 2 * self.calls_max
        for holder in list(islice(filter(_is_forgettable, self.holders.values()), max(0, excess))):
            self._forget(holder)

    def _has_few_siblings(self, key: bytes) -> bool:
        holder = self.holders.get(self.entries[key].holder)
        return holder is None or len(holder.held) <= 4 * OPENING_CALLS

    # --- freeing -----------------------------------------------------------------------------------------------------

    def questions(self) -> list[Level]:
        """The levels whose end would free something. A holder's entries last as long as its outermost level, but its
        losses can pass to a caller's parent once the innermost has ended."""
        levels = (holder.unfinished[0 if holder.held else -1 :][:1] for holder in self.holders.values())
        return list(dict.fromkeys(level for each in levels for level in each))

    def has_unused_holders(self) -> bool:
        return not all(holder.held or holder.lost for holder in self.holders.values())

    def on_finished(self, level_ids: Container[bytes]) -> None:
        """Frees what only these levels have needed."""
        for holder in list(self.holders.values()):
            holder.finished.update([level.id for level in holder.levels if level.id in level_ids])
            if not holder.unfinished or not (holder.held or holder.lost):
                self._forget(holder)
            elif not holder.held and holder.levels[-1].id in holder.finished:
                self._pass_losses_up(holder)

    def _pass_losses_up(self, holder: Holder) -> None:
        depth = holder.levels.index(holder.unfinished[-1]) + 1
        if not any(level.kind is Kind.CHECKPOINT for level in holder.levels[depth:]):
            parent = self.holder(_ancestor_of(holder, depth))
            for method in holder.lost:
                _note_loss(parent, method, [holder.levels[depth].id])
            self._stored.set(parent.key, JournalCaller(parent.caller, dict(parent.lost)))
            self._pools.clear()
        self._forget(holder)

    def _forget(self, holder: Holder) -> None:
        del self.holders[holder.key], self._by_caller[holder.caller]
        self._stored.remove(holder.key)
        entries = self.entries
        self._remove([x for x in holder.held if not (entries[x].repetitions and self._holders_of(x, entries[x]))])
        holder.held = {}
        holder.lost = {}
        for level_id, run in holder.runs.items():
            runs = self._attempts[level_id]
            del runs[run][holder]
            if not runs[run]:
                del runs[run]
                self._pools.pop((level_id, run), None)
                self._pollers.pop((level_id, run), None)
            if not runs:
                del self._attempts[level_id]


def _note_loss(holder: Holder, method: str, call_ids: list[bytes]) -> None:
    runs, numbers = zip(*map(position_of_call, call_ids))
    low, high = (min(numbers), max(numbers)) if set(runs) == {holder.levels[-1].run} else _ANYWHERE
    first, last = holder.lost.get(method, (low, high))
    holder.lost[method] = min(first, low), max(last, high)


def _is_forgettable(holder: Holder) -> bool:
    """Nobody tells when a checkpointed call or a failed block has ended. Behind so many others, it has."""
    return not holder.held and any(level.kind in (Kind.CHECKPOINT, Kind.ITEM) for level in holder.levels)


def _ancestor_of(holder: Holder, depth: int) -> bytes:
    ancestry = b""
    for level in holder.levels[:depth]:
        ancestry = encode(replace(level, parent=ancestry))
    return encode(Caller(ancestry))
