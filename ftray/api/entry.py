"""Gives the public API access to this process's runtime.

Role: the single entry point. If `init` has not been called, the first API call starts a session as `init()` does. So
does the first call after `shutdown`.

Rules: a call never starts a session that it cannot use. This covers calls on references from an ended session; calls in
a forked child of a driver, which is not part of the session and would offer the machine's resources twice; and calls
during interpreter shutdown, which would leak a node. Queries such as `nodes` use `running_core` and start no session.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.exceptions import NotInitializedError
from ftray.features.current_core import get_core as existing_core
from ftray.features.current_core import process
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime import fork_guard
from ftray.owner.shell.runtime.context import pool_worker

if TYPE_CHECKING:
    from ftray.features.core import Core

OWN_THREADS = "ftray-"
"""Name prefix of the runtime's own threads."""


def get_core(given: Any = None) -> Core:
    """Returns this process's core, starting a session if there is none.

    `given` is the call's argument, if it may be a reference or a list of them. Raises NotInitializedError if no session
    may start automatically, and the errors of `init`.
    """
    core = process.core
    if core is None:
        return _begin(given)
    core.runtime.cluster_used = True
    return core


def running_core() -> Core:
    """Returns this process's core. Raises NotInitializedError if no session is running."""
    core: Core = existing_core() if pool_worker.join is None else pool_worker.join()
    core.runtime.cluster_used = True
    return core


def _begin(given: Any) -> Core:
    if pool_worker.join is not None:
        return running_core()
    for each in given if isinstance(given, list | tuple) else (given,):
        if isinstance(getattr(each, "_ftray_completion_ref", each), ObjectRef):  # A generator has that attribute.
            return running_core()  # raises NotInitializedError
    if fork_guard.forked:
        raise NotInitializedError(
            "a forked child cannot use its parent's session: call ftray.init() in it to start its own"
        )
    if system.current_thread().name.startswith(OWN_THREADS):
        return running_core()  # this thread's session has just ended
    if _is_ending():
        raise NotInitializedError(
            "ftray does not start automatically while the interpreter exits: call ftray.init() first"
        )
    from ftray.api.lifecycle import auto_init

    return auto_init()


def _is_ending() -> bool:
    """Whether the interpreter is shutting down. Non-daemon threads may continue after the main thread ends."""
    if sys.is_finalizing():
        return True
    main = system.main_thread()
    thread = system.current_thread()
    return not main.is_alive() and (thread is main or thread.daemon)
