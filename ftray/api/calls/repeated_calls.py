"""Warns when work that runs again calls a writing method of a durable actor without an idempotency key.

Role: shell, in the calling thread and not under the lock. Its callbacks run under the lock.

Rules
- A job gets one warning for each method, from the process that first records the method in the GCS.
- An actor that the repeated work has created itself has seen no earlier call.
- A durable caller needs no key: its own log makes its calls take effect once.
- Only a call that is known to be repeated waits for the GCS, briefly, so that the warning precedes the end of its job.
"""

from __future__ import annotations

import logging
from typing import Any

from ftray.base import system
from ftray.base.ids import PREFIX_BYTES
from ftray.driver.restarts import Restart, read_restart
from ftray.features.core import Core
from ftray.gcs.state.commands import JobKvPut
from ftray.gcs.state.namespaces import REPEATED_CALLS
from ftray.gcs.state.tables import ActorRecord, Code
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.waiting import Answer, block

log = logging.getLogger("ftray.durable")

WAIT_S = 0.2


class _Process:
    def __init__(self) -> None:
        self.warned: set[bytes] = set()
        """The keys in `REPEATED_CALLS` that this process has written."""
        self.checked: set[tuple[bytes, bytes]] = set()
        """In a restarted job: such keys, each with the id of an actor whose job was looked up."""


_process = system.process_local(_Process)


def warn_if_repeated(core: Core, context: TaskContext, actor_id: bytes, name: str) -> None:
    """Takes a call without a key. `name` is that of its class and method."""
    runtime = core.runtime
    key = runtime.job_id + name.encode(errors="replace")
    if core.outbox is not None or key in _process.warned or actor_id.startswith(context.prefix):
        return
    runtime.check_entry()
    warning = _Warning(core, key, actor_id, name)
    with runtime.lock:
        if context.attempt:
            warning.give(f"{context.function_name} is running again, and")
        elif context.is_repeated and not actor_id.startswith(context.task_id[:PREFIX_BYTES]):
            warning.give(f"{context.function_name} was submitted by a task that is running again, and")
        else:
            read_restart(core, warning.on_restart)
        runtime.flush()
    if warning.is_pending:
        block(runtime.reactor, warning.answer.waiter, WAIT_S)


class _Warning:
    """The requests to the GCS that decide whether this process warns of one method."""

    def __init__(self, core: Core, key: bytes, actor_id: bytes, name: str) -> None:
        self._core = core
        self._key = key
        self._actor_id = actor_id
        self._name = name
        self.is_pending = False
        self.answer = Answer()

    def on_restart(self, restart: Restart | None) -> None:
        if restart is not None and (self._key, self._actor_id) not in _process.checked:
            _process.checked.add((self._key, self._actor_id))
            self.is_pending = True
            self._core.gcs.actor(self._actor_id, self._on_actor)

    def _on_actor(self, actor: ActorRecord | None) -> None:
        if actor is None or actor.job_id == self._core.runtime.job_id:
            self.answer.give(None)
        else:
            self.give("the job was restarted, and")

    def give(self, cause: str) -> None:
        def on_recorded(result: Any) -> None:
            if result is None or result.code is not Code.EXISTS:
                log.warning(
                    "%s calls %s of a durable actor without an idempotency key. If an earlier run has made that call, "
                    "it takes effect twice. Call it with .options(idempotency_key=...), or declare the method with "
                    "@ftray.method(read_only=True) if it only reads. The setting warn_of_repeated_calls=0 turns this "
                    "warning off",
                    cause,
                    self._name,
                )
            self.answer.give(None)

        _process.warned.add(self._key)
        self.is_pending = True
        job_id = self._core.runtime.job_id
        self._core.gcs.command(JobKvPut(job_id, REPEATED_CALLS, self._key, b"", overwrite=False), on_recorded)
