"""Finds the threads and asyncio tasks that an actor's code has started, which a restart does not start again.

Role: shell. A thread does not record who started it. It counts if it runs the user's code, or a public function under
a default name; libraries give their own threads a name or a private target.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable, Iterator
from typing import Any

from ftray.base.origins import is_users_file
from ftray.base.serialization.reached_code import UserCode, functions_in


def threads(user: UserCode) -> Iterator[tuple[threading.Thread, str]]:
    """Yields each thread that the user's code has started, and the name of what it runs."""
    for thread in threading.enumerate():
        state = vars(thread)
        target: Any = state.get("function") if isinstance(thread, threading.Timer) else state.get("_target")
        plain = type(thread) in (threading.Thread, threading.Timer)
        functions = functions_in(target or type(thread).run)
        name = functions[0].__qualname__ if functions else getattr(target, "__qualname__", "")
        ours = bool(functions) and str(functions[0].__module__).startswith("ftray.")
        public = bool(name) and not any(part.startswith(("_", "<")) for part in name.split("."))
        unnamed = plain and target is not None and thread.name.startswith("Thread-")
        if any(map(user.has_function, functions)) or (unnamed and public and not ours):
            yield thread, name


def is_asyncio_primitive(kind: type) -> bool:
    """Whether the class is one of asyncio's locks, queues or the like, or a subclass. It does not import asyncio."""
    mixins = sys.modules.get("asyncio.mixins")
    return mixins is not None and issubclass(kind, getattr(mixins, "_LoopBoundMixin", ()))


def _all_tasks() -> Iterable[Any]:
    """Returns the unfinished tasks on this thread's asyncio loop."""
    asyncio = sys.modules.get("asyncio")
    try:
        return () if asyncio is None else asyncio.all_tasks(asyncio.get_event_loop())
    except RuntimeError:
        return ()


def tasks() -> Iterator[tuple[Any, str]]:
    """Yields each of the user's unfinished tasks on this thread's asyncio loop, and the name of what it runs."""
    for task in _all_tasks():
        code = getattr(task.get_coro(), "cr_code", None)
        if code is not None and is_users_file(code.co_filename):
            yield task, code.co_qualname
