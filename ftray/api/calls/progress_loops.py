"""Chooses the key for a load or a save of progress that has none, so that no loop reads another loop's value.

Role: shell, in the task's worker; it reads the caller's frames, and keeps none. The rules are in
docs/reference/spot.md ("Several loops").

A function that loads, and then saves in a loop, gets an *automatic key* for each such run of the loop. The key is the
same in each attempt. Whatever makes it differ only makes the loop start again. All other calls share `NO_KEY`, and a
load raises if that value may be another loop's.

Rejected: numbering the loads (a retry that skips a round, or whose threads start in another order, would shift them);
a new value for every load (a loop that reloads its own value in each round would never end).
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from types import CodeType, FrameType
from typing import NamedTuple

from msgspec import Struct, msgpack
from xxhash import xxh3_128, xxh3_128_hexdigest

from ftray.base import system
from ftray.base.serialization.codec import serialize
from ftray.exceptions import ProgressError, SerializationError
from ftray.features.durable.caller.block_threads import current_block
from ftray.features.progress.code_loops import CodeLoop, outline_of
from ftray.features.progress.values import NO_KEY, Values

_AUTOMATIC = b"\xff"
"""Begins an automatic key. A user's key is UTF-8, which never has this byte."""
_RUNNERS = frozenset(("asyncio", "concurrent", "dask", "ftray", "joblib", "threading", "toolz", "trio"))
"""The packages whose code calls a user's function."""
_CONCURRENT = re.compile("asyncio|thread|trio")
"""Matches the modules that start calls in no fixed order."""

Stack = Sequence[FrameType]
"""The user's frames, from the one that calls ftray."""


class Origin(Struct, frozen=True, omit_defaults=True):
    """Where a value of `NO_KEY` comes from. It is stored with the value."""

    reader: str = ""
    """Release 0.3.0 has stored the place of the load here."""
    first_load: str = ""
    """Identifies the first load of the attempt that has saved the value."""
    loop: tuple[str, int, int] | None = None
    """The innermost loop around the save: its function, and its first and last instruction."""


class _Run(NamedTuple):
    """One run of a loop with an automatic key."""

    code: CodeType
    loop: CodeLoop
    load: int
    """The line of the load."""
    key: bytes


class Loops:
    """The loops of one attempt of a call. The caller holds a lock."""

    def __init__(self, values: Values) -> None:
        self._values = values
        self._runs: dict[int, list[_Run]] = {}
        """The latest run of each loop, by the id of its frame. A later frame with that id replaces it by loading."""
        self._counts: Counter[bytes] = Counter()
        self._latest = NO_KEY
        self._users: set[CodeType] = set()
        """The functions on the stack of the latest save, or of the load that has begun a loop."""
        self._readers: set[CodeType] = set()
        """The functions that have loaded outside a loop with an automatic key."""
        self._calls: dict[CodeType, int] = {}
        """How each of those functions, and each of their callers, was called."""
        self._first_load = ""
        self._read_back = ""
        """The place of a load that has got the value of a loop from outside that loop."""

    def key_to_load(self, caller: FrameType, has_default: bool, shared: Origin | None) -> bytes | None:
        """The key to read, or None for the default. `shared` describes the value of `NO_KEY`, if there is one.

        Raises ProgressError if the value may be another loop's.
        """
        stack = list(_user_frames(caller))
        if (loop := outline_of(caller.f_code).begun_by(caller.f_lasti)) is not None:
            is_first = not self._counts
            self._users = {frame.f_code for frame in stack}
            key = self._latest = self._begin(stack, loop)
            # A value that no load has claimed is of an earlier release, or is the start value of the only loop.
            if is_first and key not in self._values.by_key and shared in (Origin(), Origin(place_of(caller))):
                return None if any(_rounds(stack)) else NO_KEY
            return key
        if (run := self._run_in(caller)) is not None:
            return run.key
        return self._load_shared(stack, has_default, shared)

    def key_to_save(self, caller: FrameType) -> tuple[bytes, Origin | None]:
        """Raises ProgressError if the save shows that a load has got another loop's value."""
        stack = list(_user_frames(caller))
        self._users = {frame.f_code for frame in stack}
        for frame in stack[:1] if self._readers else stack:
            if (run := self._run_in(frame)) is not None:
                self._latest = run.key
                return run.key, None
        loops = ((x.f_code.co_qualname, *loop[:2]) for x in stack for loop in _loops_around(x))
        origin = Origin(first_load=self._first_load, loop=next(loops, None))
        if self._read_back and origin.loop is not None:
            raise _ambiguous(self._read_back)
        self._latest = NO_KEY
        return NO_KEY, origin

    def _begin(self, stack: Stack, loop: CodeLoop) -> bytes:
        frame = stack[0]
        runs = [run for run in self._runs.get(id(frame), ()) if run.code is frame.f_code]
        earlier = [run for run in runs if run.load < frame.f_lineno]
        if earlier and earlier[-1].loop == loop:
            return earlier[-1].key  # The function loads twice before its loop.
        name = xxh3_128(repr((frame.f_code.co_qualname, _calls(stack[1:]), loop.start)).encode())
        for value in _rounds(stack):
            name.update(value)
        for outer in filter(None, map(self._run_in, stack[1:])):  # A retry resumes that loop in a later round.
            name.update(self._values.by_key.get(outer.key, b""))
        self._counts[name.digest()] += 1
        key = _AUTOMATIC + name.digest() + b"%d" % self._counts[name.digest()]
        self._runs[id(frame)] = [*earlier, _Run(frame.f_code, loop, frame.f_lineno, key)]
        return key

    def _run_in(self, frame: FrameType) -> _Run | None:
        """The run of the innermost loop around the frame's instruction, or else of the loop that it has begun last."""
        runs = [run for run in self._runs.get(id(frame), ()) if run.code is frame.f_code][::-1]
        return next((run for run in runs if run.loop.has(frame.f_lasti)), runs[0] if runs else None)

    def _load_shared(self, stack: Stack, has_default: bool, shared: Origin | None) -> bytes:
        code = stack[0].f_code
        where = f"{code.co_filename}, line {stack[0].f_lineno}"
        saves = outline_of(code).saves
        calls = {frame.f_code: _digest_of_call(stack[depth:]) for depth, frame in enumerate(stack[:2])}
        is_first = not self._readers
        is_repeated = code in self._readers
        is_for_other_work = any(self._calls.get(each, call) != call for each, call in calls.items())
        if is_for_other_work or (saves and not is_first and not is_repeated):
            raise _ambiguous(where)
        key = NO_KEY if saves or is_repeated else self._latest
        is_outside = key != NO_KEY or (not is_first and shared is not None and _is_outside(stack, shared))
        if is_outside and (has_default or is_repeated or code not in self._users):
            raise _ambiguous(where)
        self._readers.add(code)
        self._calls.update(calls)
        if is_outside:
            self._read_back = where
        elif is_first:
            self._first_load = xxh3_128_hexdigest(b"".join((code.co_qualname.encode(), *_rounds(stack))))
            if shared is not None and not _is_for(shared, stack, self._first_load):
                self._values.discard(NO_KEY)
        return key


def _is_for(shared: Origin, stack: Stack, first_load: str) -> bool:
    """Whether the value of an earlier attempt belongs to this attempt's first load."""
    return shared.first_load in ("", first_load) and shared.reader in ("", place_of(stack[0]), "several loads")


def _is_outside(stack: Stack, shared: Origin) -> bool:
    """Whether a loop that does not contain the running load has saved the value."""
    if shared.loop is None:
        return False
    function, start, end = shared.loop
    return not any(frame.f_code.co_qualname == function and start <= frame.f_lasti <= end for frame in stack)


def _ambiguous(where: str) -> ProgressError:
    return ProgressError(
        f"ftray cannot tell whether load_progress ({where}) continues the value that the task has saved before, or "
        "begins another loop. Pass key= to load_progress and save_progress: the same key to continue a value, and "
        "another key for each other loop"
    )


# --- the calls that lead to a load ------------------------------------------------------------------------------------


def place_of(caller: FrameType) -> str:
    """Names the lines that lead to a call, in a way that edits of other functions do not change."""
    return " ".join(f"{x.f_code.co_qualname}+{x.f_lineno - x.f_code.co_firstlineno}" for x in _user_frames(caller))


def _calls(stack: Stack) -> list[tuple[str, int, int | None]]:
    """The function, line and column of each call. Offsets would not do: they move when a call is specialized."""
    return [
        (x.f_code.co_qualname, x.f_lineno - x.f_code.co_firstlineno, list(x.f_code.co_positions())[x.f_lasti // 2][2])
        for x in stack
    ]


def _user_frames(caller: FrameType) -> Iterator[FrameType]:
    yield caller
    frame = caller.f_back
    while frame is not None and _module_of(frame).partition(".")[0] not in _RUNNERS:
        yield frame
        frame = frame.f_back


def _module_of(frame: FrameType | None) -> str:
    return "" if frame is None else str(frame.f_globals.get("__name__"))


def _loops_around(frame: FrameType) -> list[CodeLoop]:
    return outline_of(frame.f_code).around(frame.f_lasti)


def _rounds(stack: Stack) -> Iterator[bytes]:
    """Digests of the values that tell this call from others at its place; none if nothing repeats it.

    These are the item of a queue's block, the variables of the `for` loops around it, the lengths of the containers
    that these loops read, and the plain data among the arguments below them. Below any other repetition, they are all
    arguments.
    """
    if (block := current_block.get()) is not None:
        yield block.item_id
    is_in_loop = False
    by_arguments = bool(_CONCURRENT.search(_module_of(stack[-1].f_back)))
    for frame in reversed(stack):
        loops = _loops_around(frame)
        names = [name for loop in loops for name in loop.targets]
        if by_arguments:
            names += outline_of(frame.f_code).arguments
        elif is_in_loop:
            for name in outline_of(frame.f_code).arguments:
                yield from _plain_parts(frame.f_locals.get(name))
        is_in_loop |= bool(loops)
        for name in names:
            yield _digest(frame.f_locals.get(name))
        sources = [frame.f_locals.get(name) for loop in loops for name in loop.sources if name not in names]
        yield from (b"%d" % len(each) for each in sources if isinstance(each, list | tuple | dict | set))
        by_arguments |= "map" in frame.f_code.co_names or any(not loop.targets for loop in loops)


def _plain_parts(value: object) -> Iterator[bytes]:
    """Encodes the value and its attributes, as far as they are plain data. A model's weights differ in each attempt."""
    for part in (value, *getattr(value, "__dict__", {}).values()):
        with suppress(TypeError, ValueError, OverflowError, RecursionError):
            yield msgpack.encode(part, enc_hook=os.fspath, order="deterministic")


def _digest(value: object) -> bytes:
    try:
        serialized = serialize(value, "progress")
    except SerializationError:
        return system.urandom(16)  # Nothing shows that a retry has the same value.
    digest = xxh3_128(serialized.inband)
    for buffer in serialized.buffers:
        digest.update(buffer)
    return digest.digest()


def _digest_of_call(stack: Stack) -> int:
    """Differs if the first frame is evidently called for other work. It never changes during one call."""
    frame = stack[0]
    outline = outline_of(frame.f_code)
    variables = frame.f_locals
    changing = outline.assigned.union(frame.f_code.co_freevars, frame.f_code.co_cellvars)
    constant = [variables.get(name) for name in outline.arguments if name not in changing]
    calls = _calls(stack[1:]) if any(loop.saves for loop in outline.loops) else []
    return hash(repr((calls, [value if isinstance(value, str | int | float) else id(value) for value in constant])))
