"""Compares the references in a repeated method's call with those in a call of its earlier run.

Role: pure. An object that the method has made has another id in each run, so other evidence counts (`Source`):

- Its *origin* says how it was made: the function or actor method, the arguments, and the index of the result. Equal
  origins are enough, because a task may return the time.
- Equal *values* are enough too, because a task's arguments may vary without changing its result.
- Its *family* is its origin without the details that timing can change, such as the number of equal calls before it.
  It counts only if this run holds no object with the exact origin, for which the earlier call is *reserved*.

Rejected: values alone (a result with a timestamp would be posted twice); origins alone (so would the first answer of
several replicas); the position in the method (results complete in another order each time).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence

from ftray.features.durable.log.records import ANY_RESULT, EarlyCall, Source, SourceKind


class Similarity(enum.IntEnum):
    """How alike two references or calls are, from the best evidence to the worst."""

    SAME = enum.auto()
    EQUAL_VALUE = enum.auto()
    SAME_FAMILY = enum.auto()
    UNDECIDED = enum.auto()
    """The origins differ, and a value is not known."""
    DIFFERENT = enum.auto()


def sources_of(early: EarlyCall) -> Sequence[Source]:
    """The sources of a recorded call, also of one that has only `inputs`."""
    kinds = {b"": SourceKind.FIXED, ANY_RESULT: SourceKind.UNKNOWN}
    return early.sources or [Source(x, kinds.get(digest, SourceKind.PUT), digest) for x, digest in early.inputs]


def as_input(source: Source) -> tuple[bytes, bytes]:
    """A source as an item of `EarlyCall.inputs`."""
    return source.object_id, source.origin if source.kind in (SourceKind.FIXED, SourceKind.PUT) else ANY_RESULT


def compare(
    early: EarlyCall, present: Sequence[Source], renamed: Mapping[bytes, bytes], is_reserved: Callable[[Source], bool]
) -> Similarity:
    """The similarity of two calls that have equally many references in their arguments, and are otherwise equal."""
    earlier = sources_of(early)
    pairs = list(zip(earlier, present))
    has_same_id = [new.object_id == renamed.get(old.object_id, old.object_id) for old, new in pairs]
    if all(has_same_id[: len(early.inputs)]):
        return Similarity.SAME
    if early.sources and len(earlier) != len(present):
        return Similarity.DIFFERENT
    pairs = [(old, new) for (old, new), same in zip(pairs, has_same_id) if not (same or _has_same_origin(old, new))]
    worst = max((_compare(old, new, is_reserved) for old, new in pairs), default=Similarity.SAME)
    return min(worst, Similarity.SAME_FAMILY) if _are_reordered(pairs) else worst


def _has_same_origin(old: Source, new: Source) -> bool:
    return bool(old.origin) and old.origin == new.origin


def _are_reordered(pairs: list[tuple[Source, Source]]) -> bool:
    """Whether both calls pass the same results, as in a list that has them in the order of their completion."""
    are_results = all(old.family for old, _ in pairs)
    return are_results and sorted(old.origin for old, _ in pairs) == sorted(new.origin for _, new in pairs)


def _compare(old: Source, new: Source, is_reserved: Callable[[Source], bool]) -> Similarity:
    if old.kind is SourceKind.UNKNOWN:
        return Similarity.DIFFERENT if new.kind is SourceKind.PUT or is_reserved(old) else Similarity.SAME
    if not old.family:
        return Similarity.DIFFERENT
    if old.value and old.value == new.value:
        return Similarity.EQUAL_VALUE
    if (old.family == new.family or new.kind is SourceKind.UNKNOWN) and not is_reserved(old):
        return Similarity.SAME_FAMILY
    if not new.family or (old.value and new.value):
        return Similarity.DIFFERENT
    return Similarity.UNDECIDED
