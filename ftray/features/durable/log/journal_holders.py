"""The callers in the journal (`journal.py`), and the index in which they search the entries of their rivals.

Role: pure.
"""

from __future__ import annotations

import pickle
from collections.abc import Container, Iterator

from ftray.base.wire.ancestry import Kind, Level, decode_caller, levels_of, position_of
from ftray.features.durable.log.records import JournalEntry

OPENING_CALLS = 16
"""A caller with many entries keeps its first ones, which a retry may repeat before it loads its progress."""
NONE = pickle.dumps(None, 5)
UNOBSERVABLE = ("",)
"""The trait of an entry whose outcome says nothing."""

Trait = tuple[bytes | str | int, ...]


class Holder:
    """A caller, as the journal knows it."""

    __slots__ = (
        "caller", "cleanup", "escaped", "finished", "has_raised", "held", "key", "latest", "levels", "lost", "matched",
        "polls", "runs", "skips", "traits", "was_rerun",
    )  # fmt: skip

    def __init__(self, key: bytes, caller: bytes, ignored: Container[Kind]) -> None:
        self.key = key
        self.caller = caller
        decoded = decode_caller(caller)
        self.levels = levels = levels_of(decoded.ancestry)
        start = max((at for at, level in enumerate(levels) if level.kind is Kind.CHECKPOINT), default=0)
        self.matched = [level for level in levels[start:] if level.kind not in ignored]
        """The levels whose attempts repeat this caller."""
        self.runs = {level.id: level.run for level in self.matched}
        self.skips = [skip for level in self.matched for skip in level.skips]
        number = position_of(self.matched[-1].id)[1] if self.matched else 0
        name = decoded.function, decoded.arguments
        self.traits: list[Trait] = [(*name, number), name, (decoded.function, number)]
        """What tells it from its siblings, from the best evidence to the worst."""
        self.held: dict[bytes, bytes] = {}
        """By the key of each entry: the id of this caller's call."""
        self.lost: dict[str, tuple[int, int]] = {}
        """By method: the first and the last number of its calls whose entries are lost."""
        self.finished: set[bytes] = {level.id for level in levels if level.kind in ignored}
        """The ids of the levels that cannot run again."""
        self.was_rerun = False
        self.escaped: dict[bytes, bytes] = {}
        """By the key of each entry whose error has ended an attempt: the id of that attempt's level."""
        self.has_raised = False
        self.cleanup = ""
        """The method of the last change that it has made while handling the exception that has ended it."""
        self.latest = 0
        """The number of the latest change that it has repeated."""
        self.polls: dict[bytes, bytes] = {}
        """By digest, for the reads since its attempt's last change: the key of the latest, unless that is the first."""

    def is_rival(self, other: Holder) -> bool:
        return any(other.runs.get(level_id, run) != run for level_id, run in self.runs.items())

    def skips_calls(self, other: Holder, run: bytes, first: int, last: int) -> bool:
        """Whether this caller's progress covers another caller, or its calls with these numbers."""
        ranges = [(run, first, last), *((x, n, n) for x, n in (position_of(level.id) for level in other.levels))]
        return any(x == y and start <= low and high < end for x, start, end in self.skips for y, low, high in ranges)

    def below(self, level_id: bytes) -> list[Level]:
        """The level with this id, and those below it."""
        return self.levels[[level.id for level in self.levels].index(level_id) :]

    @property
    def unfinished(self) -> list[Level]:
        return [level for level in self.levels if level.id not in self.finished]


class Pool:
    """The entries that the other attempts of one level hold. An entry leaves when a search has passed it."""

    def __init__(self, level_id: bytes) -> None:
        self._level_id = level_id
        self._latest: dict[bytes, int] = {}
        """By run: the number of its latest change."""
        self._first: dict[bytes, int] = {}
        """By run: the number of its first change that is no cleanup."""
        self._by_digest: dict[bytes, list[tuple[bytes, Holder]]] = {}
        self._by_trait: dict[bytes, dict[Trait, list[bytes]]] = {}
        """The same for the digests that were searched for, with the oldest entry last."""
        self.twins: dict[Trait, list[Holder]] = {}
        self.with_losses: list[Holder] = []
        self._names: set[Trait] = set()
        self._named: set[object] = set()
        """The functions whose arguments have been the same in two attempts."""

    def add_holder(self, holder: Holder) -> None:
        self.twins.setdefault(holder.traits[0], []).append(holder)
        self._names.add(holder.traits[1])
        if holder.lost:
            self.with_losses.append(holder)

    def has_lasting_arguments(self, holder: Holder) -> bool:
        """Whether this caller, or an earlier one with its function, has had the arguments of a rival."""
        name = holder.traits[1]
        if name in self._names:
            self._named.add(name[0])
        return name[0] in self._named

    def add(self, key: bytes, entry: JournalEntry, holder: Holder) -> None:
        self._by_digest.setdefault(entry.digest, []).append((key, holder))
        run = holder.runs[self._level_id]
        if not entry.is_read:
            self._latest[run] = max(entry.number, self._latest.get(run, 0))
            if not entry.is_cleanup:
                self._first[run] = min(entry.number, self._first.get(run, entry.number))
        for trait in _traits(entry, holder) if entry.digest in self._by_trait else ():
            self._by_trait[entry.digest].setdefault(trait, []).insert(0, key)

    def take(self, digest: bytes, traits: list[Trait], entries: dict[bytes, JournalEntry]) -> Iterator[bytes]:
        if digest not in self._by_digest:
            return
        if (by_trait := self._by_trait.get(digest)) is None:
            by_trait = self._by_trait[digest] = {}
            for key, holder in reversed(self._by_digest[digest]):
                for trait in _traits(entries[key], holder) if key in entries else ():
                    by_trait.setdefault(trait, []).append(key)
        for trait in traits:
            while keys := by_trait.get(trait):
                yield keys.pop()

    def has_change_after(self, entry: JournalEntry, holder: Holder) -> bool:
        return self._latest.get(holder.runs.get(self._level_id, b""), 0) > entry.number

    def has_change_before(self, entry: JournalEntry, holder: Holder) -> bool:
        return self._first.get(holder.runs.get(self._level_id, b""), entry.number) < entry.number

    def may_have_lost(self, holder: Holder, level: Level, method: str) -> bool:
        for other in self.with_losses:
            if method in other.lost and not holder.skips_calls(other, other.levels[-1].run, *other.lost[method]):
                return not any(each.accepts_differences for each in holder.below(level.id))
        return False

    def sole_entry(self, digest: bytes) -> list[bytes]:
        keys = [key for key, _ in self._by_digest.get(digest, ())[:OPENING_CALLS]]
        return keys[:1] if len(set(keys)) == 1 else []


def _traits(entry: JournalEntry, holder: Holder) -> list[Trait]:
    return [*holder.traits, UNOBSERVABLE] if entry.reply == NONE and not entry.is_read else holder.traits
