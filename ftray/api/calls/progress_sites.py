"""Describes the code that loads progress without a key, to tell whether a saved value may be another loop's.

Role: reads the calling thread's frames. The answers decide only whether a warning is logged.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterator
from types import FrameType

_RUNNERS = frozenset(("asyncio", "concurrent", "dask", "ftray", "joblib", "threading", "toolz", "trio"))
"""The packages whose code calls a user's function."""


def place_of(caller: FrameType) -> str:
    """Names the lines that lead to a call, in a way that edits of other functions do not change."""
    return " ".join(f"{x.f_code.co_qualname}+{x.f_lineno - x.f_code.co_firstlineno}" for x in _user_frames(caller))


def is_in_loop(caller: FrameType) -> bool:
    """Whether a loop leads to the call, so that an earlier attempt may have made it for another round."""
    return any(map(_is_in_loop, _user_frames(caller)))


def _user_frames(caller: FrameType) -> Iterator[FrameType]:
    yield caller
    frame = caller.f_back
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] not in _RUNNERS:
        yield frame
        frame = frame.f_back


def _is_in_loop(frame: FrameType) -> bool:
    for step in dis.get_instructions(frame.f_code):
        if step.opname == "PUSH_EXC_INFO" and sys.version_info >= (3, 12):
            break  # The exception handlers follow, which jump back without being loops.
        if "JUMP_BACKWARD" in step.opname and "NO_INTERRUPT" not in step.opname:
            if step.argval <= frame.f_lasti <= step.offset:
                return True
    return False
