"""Ray's outcome of a cancellation, where ftray documents another."""

from __future__ import annotations

from typing import Any

from ftray.exceptions import TaskError


def raise_interruptions_as_task_errors(task_manager: Any) -> None:
    """The error of a task that was cancelled while it ran is a `TaskError` too."""
    own = task_manager.TaskManager.cancellation_error

    def cancellation_error(self: Any, task: Any, has_run: bool) -> Any:
        error = own(self, task, has_run)
        if not has_run:
            return error
        return TaskError(task.function.name, f"{type(error).__name__}: {error}\n", error).as_instance_of_cause()

    task_manager.TaskManager.cancellation_error = cancellation_error
