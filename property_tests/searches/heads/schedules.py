"""Fault schedules as files: read by `python -m property_tests.searches heads --schedule`, and written for failing runs.

Role: shell (it reads and writes files). A file is JSON: `{"version": 1, "replay": ..., "faults": [{"number": 0,
"at_ms": 1200.0, "kind": "kill", ...}, ...]}`. Numbers round-trip exactly, so a replay has the same trace.

Rules: an error is reported with its key or line, and nothing of an invalid file is used. A file's name is derived
from its faults, so no file overwrites another.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from ftray.base.user_input.files import Document, UserFileError, error_at, suggest_names
from property_tests.searches.heads.faults import KINDS, LEADER, Fault
from property_tests.searches.input_files import read_json

VERSION = 1
FAULTS_MAX = 10_000
DURATION_MAX_MS = 600_000.0
NAMES = tuple(name for kind in KINDS.values() for name, _ in kind)


class ScheduleError(ValueError):
    """A file is not a valid schedule for this cluster. The message says what is wrong, and where."""


class _File(msgspec.Struct):
    version: int
    faults: list[Fault]
    replay: str = ""
    """The replay command, for human readers."""


class Cluster(NamedTuple):
    """The cluster that a schedule must fit."""

    heads: int
    clients: int
    length_ms: float
    """The length of the fault phase."""


class Problem(NamedTuple):
    """An error in a schedule."""

    place: int
    """The fault's position, from 0."""
    field: str
    reason: str


def problem(faults: Sequence[Fault], cluster: Cluster) -> Problem | None:
    """The first error in these faults for that cluster, or None."""
    seen: set[int] = set()
    for place, fault in enumerate(faults):
        found = _problem_of(fault, *cluster)
        if found is not None:
            return Problem(place, *found)
        if fault.number in seen:
            return Problem(place, "number", f"two faults have the number {fault.number}")
        seen.add(fault.number)
    return None


def _problem_of(fault: Fault, heads: int, clients: int, length_ms: float) -> tuple[str, str] | None:
    """The field, and what is wrong with it."""
    if fault.kind not in NAMES:
        return "kind", f"there is no fault {fault.kind!r}{suggest_names(fault.kind, NAMES)}"
    if not 0.0 <= fault.at_ms < length_ms:
        return "at_ms", f"at_ms is {fault.at_ms:g}: faults happen from 0 to {length_ms:g} ms (--seconds)"
    if not 0.0 < fault.duration_ms <= DURATION_MAX_MS:
        reason = f"duration_ms is {fault.duration_ms:g}: it must be above 0, and at most {DURATION_MAX_MS:g}"
        return "duration_ms", reason
    if not 0.0 <= fault.amount <= 1.0:
        return "amount", f"amount is {fault.amount:g}: it must be from 0 to 1"
    if fault.kind.endswith("_client"):
        if not 0 <= fault.target < max(1, clients):
            return "target", f"target is {fault.target}: there are {clients} clients, from 0 (--clients)"
    elif fault.target != LEADER and not 0 <= fault.target < heads:
        reason = f"target is {fault.target}: there are {heads} heads, from 0, and {LEADER} is the leader (--heads)"
        return "target", reason
    if not 0 <= fault.other < heads:
        return "other", f"other is {fault.other}: there are {heads} heads, from 0 (--heads)"
    return None


def read(path: Path, cluster: Cluster | None = None) -> tuple[Fault, ...]:
    """The faults in a file, in order.

    Raises ScheduleError if it is unreadable, invalid, or does not fit `cluster`.
    """
    return read_json(path, lambda document: faults_of(document, cluster), ScheduleError, "a schedule")


def faults_of(document: Document, cluster: Cluster | None) -> tuple[Fault, ...]:
    """The faults that a document has. Raises UserFileError, as `read` does for a file."""
    file = document.read_as(_File)
    if file.version != VERSION:
        reason = f"the schedule has version {file.version}; this ftray knows version {VERSION}"
        raise UserFileError(reason)
    if len(file.faults) > FAULTS_MAX:
        raise UserFileError(f"there are {len(file.faults)} faults; there may be {FAULTS_MAX}")
    faults = tuple([replace(fault, kind=fault.kind.lower()) for fault in file.faults])
    found = None if cluster is None else problem(faults, cluster)
    if found is not None:
        raise error_at(("faults", found.place, found.field), found.reason)
    return faults


def encode(faults: Sequence[Fault], replay: str = "") -> bytes:
    """The bytes of a file. Raises ValueError for numbers that are not finite."""
    if not all(math.isfinite(each) for fault in faults for each in (fault.at_ms, fault.duration_ms, fault.amount)):
        raise ValueError("a time, a duration or an amount is not finite")
    return msgspec.json.format(msgspec.json.encode(_File(VERSION, list(faults), replay)), indent=1) + b"\n"


def file_name(seed: int, faults: Sequence[Fault]) -> str:
    """A file name derived from the seed and the faults."""
    digest = hashlib.blake2b(encode(faults), digest_size=4).hexdigest()
    return f"ftray-sim-{seed}-{digest}.json"
