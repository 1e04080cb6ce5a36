"""Records the line that created each object, if `record_call_sites` is set.

Role: shell around the interpreter's frames. Off by default: it costs a microsecond per call and a string per object.
"""

from __future__ import annotations

import sys
from types import FrameType

from ftray.base.origins import FTRAY_FOLDER


def note_site(sites: dict[bytes, str], object_id: bytes) -> None:
    if site := call_site():
        sites[object_id] = site


def call_site() -> str:
    """The innermost frame outside this package, or ''."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_filename.startswith(FTRAY_FOLDER):
        frame = frame.f_back
    return "" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno} {frame.f_code.co_name}"
