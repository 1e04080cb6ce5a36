"""Adapts a session to IPython: short tracebacks, hints after an interrupt, redefinitions and edited modules.

Role: shell, on IPython's events. `init` imports it only in an IPython shell, to which it stays attached.

Rule: nothing is cancelled here. The user may have interrupted a cell only to look at something.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from ftray.api.calls.redefinitions import begin_cell
from ftray.api.display.tracebacks import format_uncaught, is_shortened
from ftray.api.reloading import EditedModules, use_edited_code
from ftray.base import system
from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire.threads import start_thread
from ftray.driver.project_sending import project_has_grown
from ftray.driver.unfinished_work import describe
from ftray.exceptions import FtrayError
from ftray.features.core import Core
from ftray.features.current_core import core_or_none
from ftray.owner.shell.submission.lost_work import name_of
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import QUEUED, SENT

CHECK_S = 1.0
"""How often a cell that follows an interrupt is checked for a wait behind the interrupted work."""
REMEDY = "ftray.cancel_all() cancels all unfinished work, and ftray.cancel(refs) a part of it."
_FRAME = re.compile(r'File "([^"]+)", line (\d+)')


def attach(shell: Any) -> None:
    """Idempotent."""
    callbacks = shell.events.callbacks["post_run_cell"]
    if not any(isinstance(getattr(each, "__self__", None), Notebook) for each in callbacks):
        Notebook(shell)
        FtrayError._render_traceback_ = property(partial(_renderer, shell))  # type: ignore[attr-defined]


def _renderer(shell: Any, error: FtrayError) -> Callable[[], list[str]]:
    """Returns the `_render_traceback_` hook for an error. IPython uses its own format for an error without this
    attribute."""
    if not is_shortened(error):
        raise AttributeError("_render_traceback_")

    def with_cell(frame: re.Match[str]) -> str:
        cell = shell.compile.format_code_name(frame[1])
        return frame[0] if cell is None else f"{' '.join(cell)}, line {frame[2]}"

    first = error.__traceback__
    in_shell = first is not None and first.tb_frame.f_globals.get("__name__", "").startswith("IPython.")
    return lambda: _FRAME.sub(with_cell, format_uncaught(error, int(in_shell))).splitlines()


class Notebook:
    """Lives as long as the shell, which holds its callbacks."""

    def __init__(self, shell: Any) -> None:
        self._events = shell.events
        self._modules = EditedModules()
        self._interrupted: set[bytes] = set()
        """The tasks and calls that were unfinished at the last interrupt, and may still be."""
        self._cell_ended = system.Event()
        begin_cell()
        shell.events.register("pre_run_cell", self._before_cell)
        shell.events.register("post_run_cell", self._after_cell)

    def _before_cell(self, info: Any) -> None:
        edited = self._modules.take_edited()
        core = core_or_none()
        if core is None:
            return
        if core.runtime.config.follow_edited_modules and (edited or project_has_grown(core)):
            _tell(use_edited_code(core, edited))
        with core.runtime.lock:
            self._interrupted.intersection_update(core.submitter.table.by_id)
        if self._interrupted:
            self._cell_ended = system.Event()
            start_thread("ftray-notebook", _watch, core, set(self._interrupted), self._cell_ended)

    def _after_cell(self, result: Any) -> None:
        self._cell_ended.set()
        begin_cell()
        self._modules.note_imports()
        # To come after autoreload, which may have been loaded later.
        self._events.unregister("pre_run_cell", self._before_cell)
        self._events.register("pre_run_cell", self._before_cell)
        core = core_or_none()
        if core is not None and isinstance(getattr(result, "error_in_exec", None), KeyboardInterrupt):
            with core.runtime.lock:
                tasks = list(core.submitter.table.by_id.values())
            self._interrupted = {task.task_id for task in tasks}
            if tasks:
                _tell(f"The interrupt has left {_describe(tasks)} running or queued. {REMEDY}")


def _watch(core: Core, interrupted: set[bytes], cell_ended: Any) -> None:
    """Explains, once in a cell, a wait for work that stays queued behind that of the interrupt."""
    before: set[bytes] = set()
    while not cell_ended.wait(CHECK_S) and not core.runtime.closed:
        with core.runtime.lock:
            table = core.submitter.table.by_id
            earlier = [table[each] for each in interrupted if each in table]
            awaited = {x[:TASK_ID_BYTES] for wait in list(core.objects.waits.values()) for x in wait.object_ids}
            actors = {task.actor.actor_id for task in earlier if task.actor is not None}
            has_tasks = any(task.actor is None for task in earlier)
            # What is awaited may be waiting for arguments, whose tasks are the queued ones.
            later = (task for task_id, task in table.items() if task_id not in interrupted)
            queued = {task.task_id for task in later if _is_behind(task, has_tasks, actors)}
        if not earlier:
            return
        queued = queued if awaited - interrupted else set()
        if queued and queued == before:
            _tell(
                f"This cell waits while earlier work is still running: {_describe(earlier)} from before the "
                f"interrupt. To run this cell first, interrupt it and cancel them: {REMEDY}"
            )
            return
        before = queued


def _is_behind(task: TaskRecord, has_tasks: bool, actors: Collection[bytes]) -> bool:
    if task.actor is None:
        return has_tasks and task.state is QUEUED
    return task.actor.actor_id in actors if task.state is SENT else task.state is QUEUED


def _describe(tasks: Collection[TaskRecord]) -> str:
    return describe(Counter(map(name_of, tasks)))


def _tell(text: str) -> None:
    print(f"ftray: {text}", file=sys.stderr, flush=True)
