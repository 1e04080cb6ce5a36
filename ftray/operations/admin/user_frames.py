"""Tells the user's frames in a stack from those of ftray and of the libraries that run them.

Role: pure.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache

from ftray.gcs.state.submissions import SUPERVISOR
from ftray.operations.admin.rows import Row

_FILE = re.compile(r'(?: *File ")?(.*?)[:"]')
"""Matches the file name of a frame, in a process's answer or a dump."""
_OURS = re.compile(r".*/ftray/(api|base|driver|features|operations|owner|raylet|util|worker)/[a-z_/]+\.py")
_CALLERS = re.compile(r".*/((asyncio|trio|concurrent/futures)/[a-z_/]+|threading|selectors|socket|cmd|bdb|pdb)\.py")
"""Library modules that call user code in threads and event loops, or in which it blocks."""
_START = "<string>"
"""The outermost frame of a worker."""


@lru_cache(maxsize=4096)
def _origin(file: str) -> str:
    return "ours" if _OURS.fullmatch(file) else "caller" if _CALLERS.fullmatch(file) else "user"


def user_part(files: Sequence[str], worker: bool) -> slice:
    """Which frames of a stack are the user's, given their files, innermost first.

    In a worker, drops the calling frames of the runtime, event loops and threads. Of the frames in which user code
    blocks, keeps only the call that it made.
    """
    origins = list(map(_origin, files))
    end = len(files)
    if "user" not in origins:
        return slice(0)
    if worker:
        for at in reversed(range(end - (end > 0 and files[-1] == _START))):
            if origins[at] == "ours":
                end = at
            elif origins[at] == "user":
                break
        else:
            return slice(0)
    inner = 0
    while inner < end and origins[inner] != "user":
        inner += 1
    return slice(max(0, inner - 1), end)


def of_user(frames: list[str], worker: bool) -> list[str]:
    """`user_part` of frames as text."""
    return frames[user_part([match[1] if (match := _FILE.match(frame)) else "" for frame in frames], worker)]


def is_job_guard(files: Sequence[str]) -> bool:
    """Whether this is the stack of the process between a job's supervisor and its entrypoint."""
    return bool(files) and files[-1].endswith("/ftray/operations/jobs/guard.py")


def is_supervisor(process: Row) -> bool:
    return bool(process["kind"] == "actor" and process["running"] == SUPERVISOR)


def _threads_of_dump(dump: str, worker: bool, everything: bool) -> list[Row]:
    """A dump's blocks each have a heading and frames. A block without frames explains a failure."""
    threads = []
    for block in filter(None, dump.strip().split("\n\n")):
        heading, *frames = block.splitlines()
        name = heading.removesuffix(":").removesuffix(" (most recent call first)")
        shown = frames if everything else of_user(frames, worker or name.startswith("Thread ftray-"))
        if shown or not frames:
            threads.append({"thread": name, "frames": [frame.strip() for frame in shown]})
    return threads


def shown_threads(process: Row, everything: bool) -> list[Row]:
    """The `thread` names and `frames` to show for a row of the query `stack`, and for its subprocesses."""
    worker = process["kind"] != "driver"
    threads = []
    if everything or not is_supervisor(process):
        threads = _threads_of_dump(process.get("dump", ""), worker, everything)
        for each in (process["answer"] or {}).get("threads", ()):
            name = each["thread"]
            frames = each["frames"]
            if frames := frames if everything else of_user(frames, worker or name.startswith("ftray-")):
                threads.append({"thread": name, "frames": frames})
    for child in process.get("subprocesses", ()):
        if everything or '/ftray/operations/jobs/guard.py", line' not in child["dump"]:
            found = _threads_of_dump(child["dump"], False, everything)
            threads += [each | {"thread": f"subprocess {child['pid']}: {each['thread']}"} for each in found]
    return threads
