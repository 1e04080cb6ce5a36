"""Puts a worker into the directory in which its next task was submitted, or its actor created.

Role: shell, in the worker's main thread, while no user code runs. A call names its directory only if the submitter has
left its home (`runtime/current_directory.py`).

Rule: a worker whose home is not the driver's starts all calls in its home. It has a `working_dir` or a hook that has
chosen a directory, or its machine lacks the driver's files.
"""

from __future__ import annotations

import logging

from ftray.base import system
from ftray.base.wire.paths import received
from ftray.owner.shell.runtime.current_directory import current_directory
from ftray.owner.shell.runtime.state import Runtime

log = logging.getLogger("ftray.worker")


class WorkerDirectory:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._follows_calls = False
        self._missing = ""
        """The last directory that could not be entered."""

    def set_home(self, of_driver: str) -> None:
        """Makes the current directory the home, once the worker is set up."""
        home = self._runtime.directory.home = current_directory()
        self._follows_calls = bool(of_driver) and home == system.realpath(received(of_driver))

    def enter(self, of_call: str) -> None:
        """Also undoes an earlier task's change of directory."""
        home = self._runtime.directory.home
        wanted = received(of_call) if of_call and self._follows_calls else home
        try:
            system.chdir(wanted)
        except (OSError, ValueError) as error:
            if wanted != home:
                if wanted != self._missing:
                    self._missing = wanted
                    log.warning("a call starts in %s, because it cannot enter its caller's directory: %s", home, error)
                self.enter("")
