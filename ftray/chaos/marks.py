"""Which task each worker is in, for programs that write no trace: so their recoveries are timed, too.

Role: shell. `install` is called in nodes (`NodeSpec.hooks`), and workers inherit it. Each has a place in a sparse file
beside the trace, by its process id, where the id of its task stays when it is killed. Only a task that is repeated gets
a line in the trace.

Rejected: lines for all tasks (programs have millions, which the harness would have to read).
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

from ftray.chaos.trace import goes_on
from ftray.ids import TASK_ID_BYTES

HOOK = "ftray.chaos.marks:install"
_IDLE = bytes(TASK_ID_BYTES)


def _open(trace: str) -> int:
    return os.open(f"{trace}.marks", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _name(task_id: bytes) -> str:
    return f"task/{task_id.hex()}"


def install(trace: str) -> None:
    """See the module."""
    from ftray.worker.execution import Executor

    run = Executor.run

    def run_marked(executor: Any) -> None:
        execute, fd, place = executor.execute, _open(trace), os.getpid() * TASK_ID_BYTES

        def marked(link: Any, message: Any, payload: Any) -> None:
            os.pwrite(fd, message.task_id, place)
            if message.attempt:
                goes_on(trace, _name(message.task_id))
            execute(link, message, payload)
            os.pwrite(fd, _IDLE, place)

        executor.execute = marked  # not in the class: by the code of that one a cancellation finds its task
        run(executor)

    Executor.run = run_marked  # type: ignore[method-assign, assignment]


def tasks_of(trace: str, pids: Iterable[int]) -> dict[int, str]:
    """Those of these processes that are in a task, or died in one, with its name in the trace."""
    fd = _open(trace)
    try:
        found = {pid: os.pread(fd, TASK_ID_BYTES, pid * TASK_ID_BYTES) for pid in pids}
    finally:
        os.close(fd)
    return {pid: _name(task_id) for pid, task_id in found.items() if any(task_id)}
