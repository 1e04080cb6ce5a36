"""Where the public interface gets the runtime of this process from.

Role: the one door. The first call of a program that has not called `init` begins a session here, as `init()` does; so
does the first one after `shutdown`.

Rules: a call begins no session that can be of no use to it. Such are calls about references of a session that is over;
calls in a child of a program with a session, which has no part in it and would offer the machine's resources twice; and
calls that come while the interpreter shuts down, which would leave a node behind. Questions about a session, such as
`nodes`, begin none: they use `running_core`.
"""

from __future__ import annotations

import sys
from typing import Any

from ftray import system
from ftray.exceptions import NotInitializedError
from ftray.worker import core as core_module
from ftray.worker import inheritance
from ftray.worker.core import Core, core_or_none

OWN_THREADS = "ftray-"
"""The names of the runtime's own threads begin so."""


def get_core(given: Any = None) -> Core:
    """This process's core, of a new session if it has none.

    `given` is what the call is about, if that may be a reference or a list of them. Raises NotInitializedError where no
    session begins by itself, and what `init` raises.
    """
    core = core_or_none()
    return core if core is not None else _begin(given)


def running_core() -> Core:
    """This process's core. Raises NotInitializedError when no session runs."""
    return core_module.get_core()


def _begin(given: Any) -> Core:
    for each in given if isinstance(given, list | tuple) else (given,):
        if isinstance(getattr(each, "_core", None), Core):
            return running_core()  # which says that there is none
    if inheritance.forked:
        raise NotInitializedError(
            "a child made by os.fork has no part in its parent's session: call ftray.init() first to have its own"
        )
    if system.current_thread().name.startswith(OWN_THREADS):
        return running_core()  # its session has just ended under it
    if _is_ending():
        raise NotInitializedError("this program is ending, and a call begins no session then: call ftray.init() first")
    from ftray.api.lifecycle import begin_unasked

    return begin_unasked()


def _is_ending() -> bool:
    """Whether the interpreter shuts down. Threads that it waits for may go on, after the main thread too."""
    if sys.is_finalizing():
        return True
    main, thread = system.main_thread(), system.current_thread()
    return not main.is_alive() and (thread is main or thread.daemon)
