"""Turns a worker into an actor: runs the constructor and reports to the raylet.

Role: shell, in the worker's main thread. A trio actor's constructor runs inside the trio run that later serves its
calls (`TrioMode`). Other constructors run before serving starts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from ftray.base import caller_settings, system
from ftray.base.serialization.errors import remote_traceback
from ftray.base.wire.messages import ActorCreation, ActorReady, CreateActor, PushActorTask
from ftray.exceptions import ActorDiedError, ObjectFreedError
from ftray.gcs.state.commands import OUT_OF_SCOPE
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.store_client import ArgumentsPendingError
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.context import current_task, task_context
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.constructor_errors import ConstructorFailed
from ftray.store.scoreboard import Scoreboard
from ftray.store.start_marks import begin_marks
from ftray.worker.actor_host.host import ActorHost
from ftray.worker.actor_host.marking import needs_marks, with_marks
from ftray.worker.actor_host.modes import SerialMode, ThreadMode
from ftray.worker.execution.arguments import ArgumentLoader
from ftray.worker.execution.directory import WorkerDirectory
from ftray.worker.execution.functions import FunctionCache
from ftray.worker.execution.libraries import LibraryWatch
from ftray.worker.execution.printing import OutputCapture, actor_display_name
from ftray.worker.execution.replies import ReplySender
from ftray.worker.execution.state import ActorMode, WorkerState

CREATOR_WAIT_S = 1.0
"""How long a worker whose constructor has raised delays its exit for a creator that does not answer."""
LoadArguments = Callable[[], tuple[list[Any], dict[str, Any]]]
_decode_creation = msgspec.msgpack.Decoder(ActorCreation).decode


class ActorStartup:
    def __init__(
        self,
        runtime: Runtime,
        host: ActorHost,
        functions: FunctionCache,
        arguments: ArgumentLoader,
        replies: ReplySender,
        output: OutputCapture,
        objects: ObjectAccess,
        raylet: RayletClient,
        libraries: LibraryWatch,
        directory: WorkerDirectory,
        start_durable: Callable[[ActorCreation, LoadArguments], ActorMode],
        peers: Peers,
        scoreboard: Scoreboard | None,
    ) -> None:
        self._peers = peers
        self._scoreboard = scoreboard
        self._start_durable = start_durable
        self._runtime = runtime
        self._host = host
        self._functions = functions
        self._arguments = arguments
        self._replies = replies
        self._output = output
        self._objects = objects
        self._raylet = raylet
        self._libraries = libraries
        self._directory = directory

    def create_actor(self, message: CreateActor, payload: bytes) -> None:
        """Runs the constructor and reports. The worker exits if it raises."""
        state = self._host.state
        try:
            spec = _decode_creation(payload)
        except ValueError as error:  # The GCS stores it unread.
            state.exit_reason = f"the actor's creation spec is malformed: {error}"
            with self._runtime.lock:
                self._raylet.send(ActorReady(message.actor_id, message.incarnation, False), state.exit_reason.encode())
                self._runtime.flush()
            return
        state.actor_id = message.actor_id
        state.incarnation = message.incarnation
        state.is_restart = message.is_restart
        state.creation = spec
        if not message.has_scoreboard:
            self._scoreboard = None
        self._directory.enter(spec.directory)
        self._output.set_actor(spec.class_name)
        self._libraries.on_actor_starting(message.may_wait)
        self._host.detached = self._runtime.detached = not message.owner
        self._runtime.actor_place = spec.place
        self._runtime.features.on_actor_starting(spec)
        if spec.asynchronous == "trio" and not spec.durable:
            from ftray.worker.actor_host.trio_mode import TrioMode  # few workers need it

            state.actor = TrioMode(self._host, spec, partial(self._construct, spec))
        else:
            with suppress(StopIteration):  # It needs no event loop: only trio's `make` suspends.
                self._construct(spec, partial(self._make_mode, spec)).send(None)

    async def _make_mode(self, spec: ActorCreation, cls: type, args: list[Any], kwargs: dict[str, Any]) -> ActorMode:
        """Constructs the instance and its execution mode. Propagates constructor errors."""
        if spec.asynchronous == "asyncio":
            from ftray.worker.actor_host.asyncio_mode import AsyncioMode  # asyncio is slow to import

            return AsyncioMode(self._host, spec, cls, args, kwargs)
        if spec.max_concurrency > 1 or spec.concurrency_groups:
            return ThreadMode(self._host, spec, cls(*args, **kwargs))
        return SerialMode(self._host, spec, cls(*args, **kwargs))

    async def _construct(self, spec: ActorCreation, make: Callable[..., Awaitable[ActorMode]]) -> None:
        """Loads the arguments, constructs with `make`, and reports."""
        runtime = self._runtime
        state = self._host.state
        token = actor_id, incarnation = state.actor_id, state.incarnation
        variable = current_task.set(task_context(*token, f"{spec.class_name}.__init__", actor_id))
        text = b""
        is_own_error = True
        mode: ActorMode | None = None
        try:
            check = partial(self._libraries.check, spec.args, *spec.inline)
            state.actor_class = self._functions.load(spec.class_id, inspect=check)
            if spec.settings:
                caller_settings.enter_for_actor(spec.settings)
            if self._scoreboard is not None and needs_marks(spec, state.actor_class):
                marks = begin_marks(self._scoreboard.replies, runtime.worker_id)
                self._host.load_arguments = with_marks(self._host.load_arguments, marks, spec)
            push = PushActorTask(actor_id, actor_id, "__init__", 0, incarnation, len(spec.args), spec.deps)
            load = partial(self._arguments.load_with_refs, push, spec.args + b"".join(spec.inline), wait=False)
            if spec.durable:
                mode = self._start_durable(spec, load)
            else:
                mode = await make(state.actor_class, *load())
            if hasattr(state.actor_class, "__ray_shutdown__"):
                system.at_exit(_shut_down, state)
            self._output.set_actor(actor_display_name(mode.instance, spec.class_name))
        except ArgumentsPendingError as pending:
            # Reconstructing the arguments may need the actor's own GPU. The raylet starts over when this worker ends.
            with runtime.lock:
                state.actor = None
                self._raylet.send(ActorReady(actor_id, incarnation, False, waits=True))
            self._objects.wait_while_pending(pending.object_ids)
            state.exit_reason = "the actor's arguments have been recovered, and it starts in another worker"
            return
        except BaseException as error:
            text = remote_traceback(error).encode("utf-8", "replace")
            is_own_error = not _follows_a_release(error)
            BaseException.with_traceback(error, None)
        finally:
            current_task.reset(variable)
        with runtime.lock:
            runtime.process_releases()
            state.actor = mode
            self._libraries.on_actor_started()
            ready = ActorReady(actor_id, incarnation, mode is not None, stateless=state.stateless)
            link = self._raylet.link
            # Register kept references first: the creator may release the arguments once the actor is alive.
            if runtime.table.end_task(token) or mode is None:
                if link is not None:
                    link.send(ready, text)
            elif link is not None:
                self._replies.awaited[token] = partial(link.send, ready, text)
            runtime.flush()
        if mode is None:
            state.exit_reason = "the actor could not start" if spec.durable else "the actor's constructor raised"
            if is_own_error and not runtime.detached and runtime.config.report_unread_errors:
                failure = ConstructorFailed(spec.task_id, spec.class_name, text.decode())
                self._peers.ask_and_wait(spec.owner, spec.owner_endpoint, failure, CREATOR_WAIT_S)
        else:
            runtime.features.on_actor_started(spec, lambda: state.actor and state.actor.instance)


def _follows_a_release(error: BaseException) -> bool:
    """A creator that drops the handle releases the arguments too, and the constructor may then miss them."""
    return isinstance(error, ObjectFreedError) or (isinstance(error, ActorDiedError) and OUT_OF_SCOPE in error.reason)


def _shut_down(state: WorkerState) -> None:
    """Ray's hook for an actor that ends gracefully. A durable actor's instance may have been replaced."""
    if state.actor is not None:
        state.actor.instance.__ray_shutdown__()
