"""Turns a worker into an actor: runs the constructor and reports to the raylet.

Role: shell, in the worker's main thread. A trio actor's constructor runs inside the trio run that later serves its
calls (`TrioMode`). Other constructors run before serving starts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.serialization.errors import remote_traceback
from ftray.wire.messages import ActorCreation, ActorReady, CreateActor, PushActorTask
from ftray.worker.actor_host.modes import ActorMode, SerialMode, ThreadMode
from ftray.worker.execution.printing import name_of_actor
from ftray.worker.objects.store_client import ArgumentsPendingError
from ftray.worker.runtime.context import current_task, task_context
from ftray.worker.runtime.waiting import block

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor


def become_actor(executor: Executor, message: CreateActor, payload: bytes) -> None:
    """Runs the constructor and reports. The worker exits if it raises."""
    core = executor.core
    if executor.assigned.message is None:
        block(core.runtime.reactor, executor.assigned.waiter, None)
    spec = msgspec.msgpack.decode(payload, type=ActorCreation)
    executor.actor_id = message.actor_id
    executor.incarnation = message.incarnation
    executor.creation = spec
    executor.prints.become(spec.class_name)
    core.runtime.actor_place = spec.place
    birth = Birth(executor, message, spec)
    if spec.asynchronous == "trio":
        from ftray.worker.actor_host.trio_mode import TrioMode  # trio and asyncio would dominate worker import time

        executor.actor = TrioMode(executor, spec, birth)
    else:
        birth.run(lambda cls, args, kwargs: make_mode(executor, spec, cls, args, kwargs))


def make_mode(executor: Executor, spec: ActorCreation, cls: type, args: list[Any], kwargs: dict[str, Any]) -> ActorMode:
    """Constructs the instance and its execution mode. Propagates constructor errors."""
    if spec.asynchronous == "asyncio":
        from ftray.worker.actor_host.asyncio_mode import AsyncioMode

        return AsyncioMode(executor, spec, cls, args, kwargs)
    if spec.max_concurrency > 1 or spec.concurrency_groups:
        return ThreadMode(spec, cls(*args, **kwargs))
    return SerialMode(spec, cls(*args, **kwargs))


class Birth:
    """One run of a constructor."""

    def __init__(self, executor: Executor, message: CreateActor, spec: ActorCreation) -> None:
        self.executor = executor
        self.message = message
        self.spec = spec

    def run(self, make: Callable[[type, list[Any], dict[str, Any]], ActorMode]) -> None:
        """Loads the arguments, constructs with `make`, and reports."""
        executor, message, spec = self.executor, self.message, self.spec
        core = executor.core
        token = (message.actor_id, message.incarnation)
        context = task_context(*token, f"{spec.class_name}.__init__", message.actor_id)
        variable = current_task.set(context)
        text = b""
        mode: ActorMode | None = None
        try:
            cls = executor.function(spec.class_id)
            push = PushActorTask(
                message.actor_id, message.actor_id, "__init__", 0, message.incarnation, len(spec.args), spec.deps
            )
            with core.runtime.lock:
                core.runtime.table.begin_task(token)
            args, kwargs = executor.arguments(push, spec.args + b"".join(spec.inline), patient=False)
            mode = make(cls, args, kwargs)
            del args, kwargs
            executor.prints.become(name_of_actor(mode.instance, spec.class_name))
        except ArgumentsPendingError as pending:
            self._wait_without_resources(pending.object_ids)
            return
        except BaseException as error:
            text = remote_traceback(error).encode("utf-8", "replace")
            BaseException.with_traceback(error, None)
        finally:
            current_task.reset(variable)
        with core.runtime.lock:
            core.runtime.process_releases()
            executor.actor = mode
            ready = ActorReady(message.actor_id, message.incarnation, mode is not None)
            link = core.raylet.link
            # Register kept references first: the creator may release the arguments once the actor is alive.
            if core.runtime.table.end_task(token) or mode is None:
                if link is not None:
                    link.send(ready, text)
            elif link is not None:
                executor.replies.deferred[token] = (link, ready, text)
            core.runtime.flush()
        if mode is None:
            executor.exiting = "the actor's constructor raised"

    def _wait_without_resources(self, object_ids: tuple[bytes, ...]) -> None:
        """Reconstructing the arguments may need the actor's own GPU. The raylet starts over when this worker ends."""
        executor, core = self.executor, self.executor.core
        with core.runtime.lock:
            executor.actor = None
            core.raylet.send(ActorReady(self.message.actor_id, self.message.incarnation, False, waits=True))
        core.objects.wait_while_pending(object_ids)
        executor.exiting = "the actor's arguments have been recovered, and it starts in another worker"
