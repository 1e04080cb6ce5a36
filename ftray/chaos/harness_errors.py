"""Collects the exceptions of the harness's own code, in whichever thread or process they happen.

Role: shell. They go to a file that an environment variable names, and the engine ends the run when it finds one. A
thread that died unseen would leave checks that hold for no reason, and an exception in a hook would look like the
program's.
"""

from __future__ import annotations

import functools
import os
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from ftray.base.environ import variables_set

VARIABLE = "FTRAY_CHAOS_ERRORS"
SHOWN_CHARS = 8_000


class HarnessError(Exception):
    """The harness has failed in another thread or process. The message has the traceback."""


def report(where: str, error: BaseException) -> bool:
    """Returns False if no engine is listening."""
    text = f"in {where}, process {os.getpid()}:\n{''.join(traceback.format_exception(error))}"
    with suppress(KeyError, OSError), open(os.environ[VARIABLE], "a", encoding="utf-8", errors="replace") as file:
        file.write(text)
        return True
    return False


def guarded(function: Callable[..., object]) -> Callable[..., None]:
    """Makes a function report its exceptions instead of raising them."""

    @functools.wraps(function)
    def wrapped(*args: Any, **kwargs: Any) -> None:
        try:
            function(*args, **kwargs)
        except Exception as error:
            if not report(getattr(function, "__qualname__", "a hook"), error):
                traceback.print_exc()

    return wrapped


@contextmanager
def collecting(folder: str) -> Iterator[Callable[[], None]]:
    """Listens to this process's threads, and to the processes that it starts. Yields a function that raises
    HarnessError if there was an exception. The end of the block does so too, in place of any consequence."""
    path = Path(folder, "harness-errors")
    path.touch()

    def check() -> None:
        if path.stat().st_size:
            raise HarnessError(path.read_text("utf-8", "replace")[:SHOWN_CHARS])

    def on_thread_error(details: threading.ExceptHookArgs) -> None:
        if details.exc_value is not None and not isinstance(details.exc_value, SystemExit):
            report(f"the thread {getattr(details.thread, 'name', '')}", details.exc_value)

    former_hook = threading.excepthook
    threading.excepthook = on_thread_error
    try:
        with variables_set({VARIABLE: str(path)}):
            yield check
    except Exception:
        check()
        raise
    else:
        check()
    finally:
        threading.excepthook = former_hook
