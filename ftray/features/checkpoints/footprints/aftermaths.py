"""Follows the files of the calls that a job uses, and reads and writes the aftermaths of their functions.

Role: shell, in the driver. The `on_` methods run under the runtime's lock. The other methods read files, and do not.
The driver may not see the files of other nodes. Such an input counts as cleaned up, and such an updated file only has
to exist.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator

import msgspec
from xxhash import xxh3_64_intdigest

from ftray.features.checkpoints.footprints import contents
from ftray.features.checkpoints.footprints.aftermath import Aftermath, Held, Shared, aftermath_key, mark_of
from ftray.features.checkpoints.footprints.contents import SOME_FILE, state_of
from ftray.features.checkpoints.footprints.paths import Roots
from ftray.features.checkpoints.footprints.records import INPUTS, OUTPUTS, File, Footprint, Kind, Status
from ftray.features.checkpoints.formats import Record
from ftray.features.checkpoints.store import CheckpointStore

FOLLOWED_MAX = 1_000_000
"""The most inputs, and the most outputs, that are followed for one function."""
REWRITES_MAX = 64
"""Beyond this many updated files and listed calls, a running job rewrites an aftermath only when that has doubled."""
_CREATED = Kind.CREATED
_CLEANABLE = frozenset((*INPUTS, Kind.LISTING, Kind.CREATED))


class _Account:
    def __init__(self, earlier: Aftermath) -> None:
        self.earlier = earlier
        self.is_compared = False
        self.stored = earlier
        self.marked_count = -1
        """The `count` when the running job has last stored an aftermath, or -1 before its first result."""
        self.listed_count = 0
        """The reused calls and the readers, which an interrupted job's aftermath must name."""
        self.inputs: dict[bytes, File] = {}
        self.writers: dict[bytes, list[bytes]] = {}
        """The keys of the calls that have written each name, or have read it after an update."""
        self.updated: set[bytes] = set()
        """The names among them that some call has updated in place."""

    @property
    def count(self) -> int:
        return len(self.updated) + self.listed_count if self.updated else 0


class Aftermaths:
    """`roots` gives the driver's own folders, and says whether its tasks have copies of them instead."""

    def __init__(self, store: CheckpointStore, roots: Callable[[], tuple[Roots, bool]]) -> None:
        self._store = store
        self._roots = roots
        self._accounts: dict[str, _Account] = {}
        self._updated: dict[bytes, File] = {}
        self._positions: dict[bytes, int] = {}
        """By name: a hash of the set of calls that have updated it so far, whether they have run or not."""
        self._rewritten: dict[bytes, str] = {}
        """The names that calls of this job have written, each with the function that may still reuse its updates."""
        self._appended: dict[tuple[str, bytes], list[File]] = {}
        """By function and name, those of reused calls."""
        self._held: set[File] = set()
        """The shared files that were as recorded, before this job began to update them."""

    def _account(self, function: str) -> _Account:
        return self._accounts.get(function) or self._accounts.setdefault(function, _Account(Aftermath()))

    def read(self, function: str) -> Aftermath:
        if function not in self._accounts:
            record = self._store.lookup(function, aftermath_key(function))
            try:
                content = record.values[0] if record is not None and record.values else b""
                earlier = msgspec.msgpack.decode(content if isinstance(content, bytes) else b"", type=Aftermath)
            except msgspec.DecodeError, UnicodeError:
                earlier = Aftermath()
            self._accounts.setdefault(function, _Account(earlier))
        return self._accounts[function].earlier

    def compare(self, function: str, names: list[bytes]) -> Held:
        """Tells which of these shared files hold. Call it before any call of the function runs or is reused."""
        account = self._account(function)
        if not account.is_compared:
            shared = {name: each for name, each in account.earlier.shared.items() if self._holds(each.file)}
            account.earlier = msgspec.structs.replace(account.earlier, shared=shared)
            account.is_compared = True
        shared = account.earlier.shared
        own = [name for name in names if name in shared and self._rewritten.get(name, function) == function]
        untouched = {name for name in own if name not in self._rewritten and self._is_untouched(shared[name].file)}
        return {name: self._position_of(name) if name in untouched else b"" for name in own}

    def _position_of(self, name: bytes) -> bytes:
        return self._positions.get(name, 0).to_bytes(8)

    def _holds(self, file: File) -> bool:
        if file.name not in self._rewritten and file not in self._held and self._is_untouched(file):
            self._held.add(file)
        return file.name not in self._rewritten and file in self._held

    def _is_untouched(self, file: File) -> bool:
        roots, _ = self._roots()
        if file.kind is not Kind.TESTED:
            return contents.status_of(file, roots) is Status.SAME
        state = state_of(roots.path_of(file.name, file.root))
        return state is not None and state.changed_ns / 1e9 < _program_start_s()

    def on_used(self, function: str, key: bytes, footprint: Footprint, has_run: bool = False) -> None:
        """Takes note of a call that is reused, or has run."""
        account = self._accounts.get(function) or self._account(function)
        account.listed_count += not has_run
        for file in footprint.files:
            if file.kind in _CLEANABLE:
                if len(account.inputs) < FOLLOWED_MAX:
                    account.inputs[file.name + b"/" if file.kind is _CREATED else file.name] = file
                if file.kind is Kind.INPUT and file.name in self._updated:
                    account.writers.setdefault(file.name, []).append(key + self._position_of(file.name))
                    account.updated.add(file.name)
                    account.listed_count += has_run
            elif file.kind is Kind.APPENDED and not has_run:
                self._appended.setdefault((function, file.name), []).append(file)
            elif file.kind in OUTPUTS and len(account.writers) < FOLLOWED_MAX:
                account.writers.setdefault(file.name, []).append(key)
                if file.kind is Kind.UPDATED:
                    self._updated.setdefault(file.name, file)
                    self._positions[file.name] = self._positions.get(file.name, 0) ^ xxh3_64_intdigest(key)
                for each in list(self._accounts.values()) if file.name in self._updated else ():
                    if file.name in each.writers:
                        each.updated.add(file.name)

    def on_run(self, function: str, key: bytes, footprint: Footprint) -> list[tuple[str, Record]]:
        """Takes note of a call that has run. Returns the aftermaths to store before its result."""
        self.on_used(function, key, footprint, has_run=True)
        earlier = self._account(function).earlier.shared
        for name in (file.name for file in footprint.files if file.kind in OUTPUTS):
            is_correction = name in earlier and key in earlier[name].keys
            is_alone = not is_correction and self._rewritten.get(name, function) == function
            self._rewritten[name] = function if is_alone else ""
        concerned = [(name, each) for name, each in list(self._accounts.items()) if name == function or each.updated]
        return [(name, self._marked(each, footprint.job)) for name, each in concerned if _is_outdated(each)]

    def why_rewritten(self, footprint: Footprint) -> str:
        """If another call has written a file to which this one appends, that call will find it changed and write it
        again. So this one must run again too."""
        for file in footprint.files:
            if file.kind is Kind.APPENDED and file.name not in self._updated and self._is_written(file.name):
                return f"it appends to {file.shown()}, which another checkpointed call writes"
        return ""

    def lost_lines(self) -> Iterator[tuple[str, str, int]]:
        """For the summary: the function, caveat and count of reused calls whose appended lines are gone."""
        for (function, name), files in list(self._appended.items()):
            state = state_of(self._roots()[0].path_of(name, files[0].root))
            if count := sum(state is None or state.size < file.stamp for file in files):
                yield function, f"appended to {files[0].shown()}, and those lines were not written again", count

    def _is_written(self, name: bytes) -> bool:
        return any(name in account.writers for account in list(self._accounts.values()))

    def _marked(self, account: _Account, job: bytes) -> Record:
        """What holds if this job is interrupted. It may have overwritten the data of the calls that it has not used."""
        account.marked_count = account.count
        shared = dict(account.earlier.shared)
        for name in account.updated | shared.keys():
            earlier = shared.get(name) or Shared(self._updated[name])
            file = File(Kind.TESTED, name, earlier.file.root, 0, SOME_FILE)
            if name in account.updated:
                shared[name] = Shared(file, set(account.writers[name]), {job})
            else:
                shared[name] = Shared(file, earlier.keys, earlier.jobs | {job})
        return _record_of(account, Aftermath(True, account.earlier.cleaned, shared))

    def close(self, is_finished: bool) -> Iterator[tuple[str, Record]]:
        """The aftermaths to store when the job ends."""
        roots, is_uploaded = self._roots()
        budget = contents.Budget()
        left = {name: _as_left(file, roots, budget) for name, file in list(self._updated.items())}
        for function, account in list(self._accounts.items()):
            if not account.inputs and not account.writers and account.marked_count < 0:
                continue
            earlier = account.earlier
            inputs = list(account.inputs.values())
            cleaned = earlier.cleaned and earlier.cleaned.difference(map(mark_of, inputs))
            gone = [file for file in inputs if _is_excused(file, roots, is_finished)]
            has_run = account.marked_count >= 0
            shared = dict(earlier.shared)
            for name in account.updated:
                kept = shared[name] if name in shared and not has_run else Shared(left[name])
                shared[name] = Shared(left[name], kept.keys.union(account.writers[name]), kept.jobs)
                if is_uploaded and not name.startswith(b"/"):
                    del shared[name]
            cleaned = cleaned.union(map(mark_of, gone)) if len(cleaned) < FOLLOWED_MAX else set(map(mark_of, gone))
            aftermath = Aftermath(earlier.is_interrupted and not is_finished, cleaned, shared)
            if aftermath != account.stored:
                yield function, _record_of(account, aftermath)


def _program_start_s() -> float:
    """The Unix time of this process's start. That of psutil can be a second early."""
    with open("/proc/self/stat", "rb") as file:
        ticks = int(file.read().rpartition(b")")[2].split()[19]) + 1
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


def _is_outdated(account: _Account) -> bool:
    count = account.count
    return count > account.marked_count and (count <= REWRITES_MAX or count >= 2 * account.marked_count)


def _record_of(account: _Account, aftermath: Aftermath) -> Record:
    account.stored = aftermath
    return Record([msgspec.msgpack.encode(aftermath)])


def _is_excused(file: File, roots: Roots, is_finished: bool) -> bool:
    """A finished job has consumed what it has removed from a listed folder, so the next job must list it again."""
    if file.kind is Kind.CREATED:
        return contents.status_of(file, roots) is not Status.SAME
    if file.kind is not Kind.LISTING:
        return not os.access(roots.path_of(file.name, file.root), os.F_OK)
    return not is_finished and contents.status_of(file, roots) is Status.MISSING


def _as_left(file: File, roots: Roots, budget: contents.Budget) -> File:
    path = roots.path_of(file.name, file.root)
    if (state := state_of(path)) is None or not state.is_file:
        return File(Kind.ABSENT, file.name, file.root, 0, b"")
    return File(Kind.UPDATED, file.name, file.root, state.proof, budget.digest(path, state))
