"""The owner's side of runtime environments: announcing them early, and failing tasks when setup fails.

Role: shell, under the core's lock unless noted.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from ftray.exceptions import RuntimeEnvSetupError
from ftray.wire.messages import LeaseEnvironmentFailed

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")


def environment_failed(core: Core, message: LeaseEnvironmentFailed) -> None:
    """The node cannot set up a class's environment: waiting tasks fail, and later ones try again."""
    submitter = core.submitter
    cls = submitter.dispatcher.by_id.get(message.class_id)
    if cls is None:
        return
    tasks = submitter.dispatcher.withdraw(message.class_id)
    if not tasks:
        log.warning("the runtime environment of %s could not be set up: %s", cls.name, message.error)
    for task in tasks:
        text = f"the runtime environment of {task.function.name} could not be set up: {message.error}"
        core.outcomes.fail(task, RuntimeEnvSetupError(text))
    submitter.after()


def prepare(core: Core, environment: str) -> None:
    """Asks the node to prefetch an environment before a task needs it. Not under the lock."""
    with core.runtime.lock:
        submitter = core.submitter
        cls = submitter.dispatcher.class_for(("prepare", environment), {"CPU": 1.0}, "the job")
        cls.environment = environment
        submitter.dispatcher.demands[cls.class_id] = cls
        submitter.say_demands()
        core.runtime.flush()
