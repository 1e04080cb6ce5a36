"""Puts a worker into the directory in which its next task was submitted, or its actor created.

Role: shell, in the worker's main thread, while no user code runs. A call names its directory only if the submitter has
left its *home* (`Runtime.directory`): where the driver was at `init`, or the worker after its setup.

Rule: a worker whose home is not the driver's starts all calls in its home. It has a `working_dir` or a hook that has
chosen a directory, or its machine lacks the driver's files.

Rejected: wrapping `os.chdir` (it misses `from os import chdir` and native code); an audit hook (it slows the whole
program, and misses native code too). So submitter and worker each ask the kernel once for each task.
"""

from __future__ import annotations

import logging

from ftray import system
from ftray.wire.paths import received
from ftray.worker.runtime.state import Runtime, current_directory

log = logging.getLogger("ftray.worker")


class WorkerDirectory:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._follows_calls = False
        self._missing = ""
        """The last directory that could not be entered."""

    def set_home(self, of_driver: str) -> None:
        """Makes the current directory the home, once the worker is set up."""
        home = self._runtime.directory = current_directory()
        self._follows_calls = bool(of_driver) and home == system.realpath(received(of_driver))

    def enter(self, of_call: str) -> None:
        """Also undoes an earlier task's change of directory. A hot path."""
        home = self._runtime.directory
        wanted = received(of_call) if of_call and self._follows_calls else home
        try:
            if system.getcwd() == wanted:
                return
        except OSError:  # It was deleted, and another may have its name by now.
            pass
        try:
            system.chdir(wanted)
        except (OSError, ValueError) as error:
            if wanted != home:
                if wanted != self._missing:
                    self._missing = wanted
                    log.warning("a call starts in %s, because it cannot enter its caller's directory: %s", home, error)
                self.enter("")
