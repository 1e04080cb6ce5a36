"""Tells the node which libraries this worker imports, and gives up work that its preloaded ones do not suit.

Role: shell, in workers. `check` reads the pickles of a task or actor before they are loaded, and may have the raylet
move the work (`raylet/leasing/worker_supervisor.py`).

Rule: only `check` moves work, so user code that has begun is never started again. A mismatch that is found at an import
is put right in this process, or else printed.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from ftray.base import system
from ftray.base.preload.imports import STALE, LibraryFinder, is_installed_module
from ftray.base.preload.libraries import PRELOADED, large_packages, package_of
from ftray.base.wire.lease_messages import LibrariesImported, PreloadMismatch
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.runtime_env import PRELOAD_MAX, is_module_name
from ftray.worker.execution.state import WorkerState

REPORT_MS = 20
SPARE_AFTER_MS = 20


class LibraryWatch:
    """`return_task(reason)` gives the running task back to its owner, and exits."""

    def __init__(
        self, runtime: Runtime, state: WorkerState, raylet: RayletClient, return_task: Callable[[str], NoReturn]
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._raylet = raylet
        self._return_task = return_task
        self._finder = LibraryFinder(self._on_import, self._on_mismatch)
        self._is_on = system.owns_interpreter and bool(runtime.config.preload_libraries)
        self.is_preloaded = bool(self._finder.hidden)
        self._noted: deque[str] = deque(maxlen=PRELOAD_MAX)
        self._has_library = self._is_reporting = False
        self._may_wait = False
        self._runs_methods = False
        if self._is_on:
            self._finder.install()
        if self._finder.hidden:
            with runtime.lock:
                runtime.reactor.call_later(SPARE_AFTER_MS, self._prepare_if_spare)

    def _prepare_if_spare(self) -> None:
        if not self._runtime.job_id:
            self._finder.touch_pages()

    def on_variables_set(self) -> None:
        if self._is_on:
            self._finder.on_variables_set()

    def on_actor_starting(self, may_wait: bool) -> None:
        self._may_wait = may_wait

    def on_actor_started(self) -> None:
        """Reports the constructor's imports. Call it under the runtime's lock."""
        self.report()
        self._runs_methods = True

    # --- before user code --------------------------------------------------------------------------------------------

    def check(self, *pickles: bytes) -> None:
        """Does not return if the task or actor with this code and these arguments needs another worker."""
        if self._may_wait:
            from ftray.base.preload.scanning import Scan  # Most workers never need it.

            scan = Scan(*pickles)
            imported = scan.loading.packages | scan.starting.packages
            if missing := large_packages(imported & PRELOADED.keys()) & imported:
                self._move("", tuple(sorted(missing)))
        elif (self._finder.hidden_libraries() or self._finder.late_reads) and (problem := self._find_problem(pickles)):
            self._move(problem)

    def _find_problem(self, pickles: tuple[bytes, ...]) -> str:
        from ftray.base.preload.scanning import ANY, Scan  # The library server has imported it.

        finder = self._finder
        scan = Scan(*map(bytes, pickles))
        hidden = finder.hidden_libraries()
        # A function imports a package again if its module does so only under a condition.
        remaining = finder.hidden_libraries(scan.loading.packages - scan.starting.packages - scan.later.packages)
        for step, packages in ((scan.loading, hidden), (scan.starting, remaining), (scan.later, remaining)):
            for name in sorted(step.variables):
                is_read = name in finder.late_reads or finder.is_read_by(packages, name)
                if is_read or (name == ANY and (packages or finder.late_reads)):
                    return f"its code sets {name or 'a variable'}"
        if remaining and scan.loads_by_name:
            if scan.mentioned().isdisjoint((*hidden, *finder.revealed, *PRELOADED)) or scan.mentions_users_module():
                return "its code loads other code by name, which may set a variable"
        if scan.changes_directory() and finder.depends_on_directory(hidden):
            return "its code changes the working directory"
        # An actor's worker may have compared the files long ago, for a task.
        return finder.changed_variable(hidden) or (STALE if finder.is_stale(bool(self._state.actor_id)) else "")

    def _move(self, problem: str, missing: tuple[str, ...] = ()) -> None:
        """Returns only if the work must go on here. The raylet kills an actor's worker instead of replying."""
        if self._runtime.closed or self._state.exit_reason:
            return
        verdict = self._raylet.ask(lambda request: PreloadMismatch(request, problem, problem == STALE, missing))
        if verdict.returns_task and self._state.running is not None:
            self._return_task(f"its preloaded libraries do not suit its task: {problem}")

    # --- at imports --------------------------------------------------------------------------------------------------

    def _on_mismatch(self, problem: str) -> None:
        self._runtime.run_in_loop(partial(self._on_begun, "", problem, self._runs_methods))
        # This is no log record, since the program's logging configuration could drop that.
        print(
            f"ftray: {problem}, but this worker had loaded that library in advance, so the change may have no effect "
            "here. Later workers for this code will see it. Set variables in runtime_env's env_vars, or set "
            "FTRAY_PRELOAD_LIBRARIES=0 there.",
            file=sys.stderr,
        )

    def _on_import(self, module: str, problem: str) -> None:
        """Queues the work for an import. It runs under the import lock, which the service loop may need."""
        if is_module_name(module):
            self._noted.append(module)
            self._has_library = self._has_library or not PRELOADED[package_of(module)].is_companion
            if self._has_library and (problem or not self._is_reporting):
                self._is_reporting = True
                self._runtime.run_in_loop(partial(self._on_begun, module, problem, self._runs_methods))

    def _on_begun(self, module: str, problem: str, in_method: bool) -> None:
        with self._runtime.lock:
            if self._is_reporting or problem:  # Otherwise it has reported.
                is_done = not self._is_reporting
                self._raylet.send(LibrariesImported((module,), is_done, problem, problem == STALE, in_method))
            self._runtime.reactor.call_later(REPORT_MS, self._report_when_done)
            self._runtime.flush()

    def _report_when_done(self) -> None:
        if self._finder.is_importing():
            self._runtime.reactor.call_later(REPORT_MS, self._report_when_done)
        else:
            self.report()

    def report(self) -> None:
        """Tells the node which libraries were imported since the last report. Call it under the runtime's lock."""
        if self._is_reporting:
            self._is_reporting = False  # first, so that a later import is reported too
            noted = [self._noted.popleft() for _ in range(len(self._noted))]
            modules = tuple(filter(is_installed_module, noted))
            self._raylet.send(LibrariesImported(modules, True, in_method=self._runs_methods))
