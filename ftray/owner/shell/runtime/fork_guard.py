"""Disables the runtime in a child that user code creates with `os.fork`.

Role: shell. The child closes its copies of our sockets, so the parent's links still close when the parent exits. The
runtime in the child reports "not initialised" instead of acting as the parent.
"""

from __future__ import annotations

import os
import sys
from typing import NoReturn

from ftray.base import system
from ftray.base.serialization.errors import remote_traceback
from ftray.owner.shell.runtime.state import current

_registered = False
forked = False
"""This process was forked from one with a session, and has not started its own."""


def _in_child() -> None:
    global forked
    runtime = current.runtime
    if runtime is not None:
        forked = runtime.closed = True
        runtime.reactor.abandon()
        runtime.shell.on_fork()


def end_child(error: BaseException | None = None) -> NoReturn:
    """Exits a forked child that returns from user code, as the interpreter would. It must not reply."""
    code = 0
    if isinstance(error, SystemExit) and (error.code is None or isinstance(error.code, int)):
        code = error.code or 0
    elif isinstance(error, SystemExit):
        print(error.code, file=sys.stderr)
        code = 1
    elif error is not None:
        print(remote_traceback(error), end="", file=sys.stderr)
        code = 1
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except AttributeError, OSError, ValueError:
            pass
    os._exit(code)


def install() -> None:
    """Registers the fork handler, once per process."""
    global _registered, forked
    forked = False
    if not _registered:
        _registered = True
        system.register_at_fork(after_in_child=_in_child)
