"""Describes the runs of the programs that use a checkpoint directory, and decides which code is obsolete.

Role: pure. A *code tag* names a checkpointed function's part in the keys of its calls. A run lists the tags that it has
called. A result has its own tag and those of the results among its arguments, and no call can find it without them all.

A *program* is a command line, and an *edition* is the runs of a program with equal source files. The current editions
are that of the last finished run, and those that have run since.

Rule: a tag is obsolete only if every program that has called it has replaced or removed the function. That a run has
not made a call proves nothing: it may have ended early, had other inputs, or reused the call's parent. Nor does
a new tag prove an edit, since it also covers the values of globals: one of the function's definitions must differ.

Rejected: keeping only the results that the last run has used, for those reasons.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec
from xxhash import xxh3_128_digest

from ftray.features.checkpoints import formats
from ftray.features.checkpoints.formats import HEADER_BYTES, RUN_MAGIC, TITLE_KEY, FormatError

TAG_BYTES = 8
TAGS_MAX = 8
"""The most tags of one result. Leaving one out can only keep the result longer."""


class Driver(msgspec.Struct, frozen=True):
    host: str
    pid_namespace: str
    pid: int
    start_ticks: int
    heartbeat_s: float


class Variant(msgspec.Struct):
    """The tags of a function that differ only in data, such as the values in its closure."""

    definitions: dict[str, bytes]
    """By name: the hashes of the user's functions that it reaches, and of the script's constants that those read."""
    tags: list[bytes]


class Run(msgspec.Struct):
    program: bytes
    """A hash of the command line, which may contain secrets."""
    script: str
    sources: bytes
    """A hash of the script and of the modules that it has imported from its folder."""
    definitions: list[str]
    """The names of the functions that the script defines."""
    started_s: float
    variants: dict[str, list[Variant]] = {}
    """By function."""
    is_finished: bool = False
    """The session has ended without an exception."""
    driver: Driver | None = None
    """None once the session has ended."""


def encode_run(run: Run) -> bytes:
    return formats.header(RUN_MAGIC) + formats.frame(TITLE_KEY, msgspec.msgpack.encode(run))


def decode_run(data: bytes) -> Run:
    """Raises FormatError."""
    formats.check_header(data, RUN_MAGIC)
    try:
        return msgspec.msgpack.decode(formats.content_of(data[HEADER_BYTES:], TITLE_KEY), type=Run)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise FormatError("cannot be decoded") from None


def ended_name(run: Run) -> str:
    """The file of a run that has ended. Runs that differ only in their time share it, so files do not pile up."""
    return formats.run_name(xxh3_128_digest(encode_run(msgspec.structs.replace(run, started_s=0.0))))


def split_tags(tags: bytes) -> list[bytes]:
    return [tags[start : start + TAG_BYTES] for start in range(0, len(tags), TAG_BYTES)]


def result_tags(own: bytes, of_inputs: Iterable[bytes]) -> bytes:
    """The tags of a result, joined, given its function's tag and the tags of its inputs."""
    tags = dict.fromkeys(split_tags(own + b"".join(dict.fromkeys(of_inputs))))
    return b"".join(list(tags)[:TAGS_MAX])


class Obsolete(NamedTuple):
    tags: set[bytes]
    runs: list[str]
    """The files of the runs that matter no more once the results with those tags are gone."""


class _Edition:
    def __init__(self) -> None:
        self.names: list[str] = []
        self.tags: dict[str, set[bytes]] = defaultdict(set)
        self.variants: dict[str, list[Variant]] = defaultdict(list)
        self.definitions: set[str] = set()
        self.started_s = self.finished_run_s = float("-inf")
        """When the last run started, and the last that has finished."""

    def add(self, name: str, run: Run) -> None:
        self.names.append(name)
        self.definitions.update(run.definitions)
        for function, variants in run.variants.items():
            self.variants[function] += variants
            self.tags[function].update(tag for variant in variants for tag in variant.tags)
        self.started_s = max(self.started_s, run.started_s)
        if run.is_finished:
            self.finished_run_s = max(self.finished_run_s, run.started_s)

    def all_tags(self) -> set[bytes]:
        return {tag for tags in self.tags.values() for tag in tags}

    def tags_kept_by(self, current: _Edition) -> set[bytes]:
        """The tags of this edition that the current one may still call."""
        kept: set[bytes] = set()
        for function, tags in self.tags.items():
            if new_tags := current.tags.get(function):
                # A function has several tags if it is a closure, for example. The run may not have reached them all.
                is_gone = new_tags.isdisjoint(tags) and len(new_tags) >= len(tags)
                kept |= _unedited_tags(self.variants[function], current.variants[function])
            else:
                is_gone = function.rpartition(".")[2] in self.definitions - current.definitions
            if not is_gone:
                kept |= tags
        return kept


def _unedited_tags(earlier: list[Variant], current: list[Variant]) -> set[bytes]:
    """The earlier tags that have no definition which is known to have changed."""
    hashes: dict[str, set[bytes]] = defaultdict(set)
    for variant in current:
        for name, digest in variant.definitions.items():
            hashes[name].add(digest)
    tags: set[bytes] = set()
    for variant in earlier:
        if all(digest in hashes[name] for name, digest in variant.definitions.items() if name in hashes):
            tags.update(variant.tags)
    return tags


def find_obsolete(runs: Mapping[str, Run]) -> Obsolete:
    """`runs` are all runs of a directory, by the names of their files."""
    programs: dict[bytes, dict[bytes, _Edition]] = defaultdict(lambda: defaultdict(_Edition))
    for name, run in runs.items():
        programs[run.program][run.sources].add(name, run)
    called: set[bytes] = set()
    needed: set[bytes] = set()
    spent: list[str] = []
    for editions in programs.values():
        current = max(editions.values(), key=lambda edition: edition.finished_run_s)
        for edition in editions.values():
            called |= edition.all_tags()
            if edition.started_s >= current.finished_run_s:
                needed |= edition.all_tags()
                continue
            kept = edition.tags_kept_by(current)
            needed |= kept
            if kept <= current.all_tags():
                spent += edition.names
    return Obsolete(called - needed, spent)
