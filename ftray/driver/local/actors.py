"""Local-mode actors: each is an object constructed at `.remote()`, whose methods run when called.

Role: shell around `owner/shell/submission/actor_submitter.py`. An actor's record passes through the same states as on a
cluster, because the same state machine holds it (`control.py`). This module does the node's part: it starts the actor
and reports its death.

Rules: an actor's methods run one at a time, from any thread; an actor may call itself. A `core.callbacks` thread
releases the instance, because its `__del__` may call anything.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from types import AsyncGeneratorType
from typing import Any

from ftray.base.ids import WORKER_ID_BYTES
from ftray.base.serialization.errors import remote_traceback
from ftray.base.wire.messages import ActorCreation
from ftray.driver.local.backlog import Backlog, Work
from ftray.driver.local.calls import Call
from ftray.driver.local.core import LocalCore, LocalPart, Place
from ftray.driver.local.items import LoopProducer, Producer
from ftray.driver.local.keyed_calls import LocalKeys
from ftray.driver.local.loops import AsyncioLoop, Loop, TrioLoop, run_to_completion
from ftray.driver.local.variables import Variables
from ftray.exceptions import ActorExit, SerializationError
from ftray.features.durable.actor.replicated_state import STATE_BYTES_MAX
from ftray.features.durable.pickling.actor_state import StateCodec
from ftray.gcs.state.commands import ActorAlive, ActorDied, ActorPlacing, DeathCauseRecord, RegisterActor
from ftray.gcs.state.lifecycle import WAITING
from ftray.gcs.state.tables import ActorRecord
from ftray.owner.shell.runtime.coroutines import construct, must_await
from ftray.owner.shell.submission.actor_creation import ActorCreator
from ftray.owner.shell.submission.actor_errors import death_error
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.cancellation import TaskCanceller
from ftray.owner.tasks.actor_calls import DEAD, ActorCalls
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.retries import next_delay_s
from ftray.worker.actor_host.modes import ActorMethods
from ftray.worker.execution.generators import iterate, only_async_value

Deps = tuple[tuple[int | str, bytes], ...]


class LocalActor:
    """The state of a live actor."""

    def __init__(self, core: LocalCore, creation: ActorCreation, deps: Deps, needs: dict[str, float]) -> None:
        self.creation = creation
        self.deps = deps
        self.needs = needs
        self.incarnation = 0
        self.killed = False
        self.mode: ActorMethods | None = None
        """The instance and its method lookup."""
        self.loop: Loop | None = None
        self.lock = threading.RLock()
        self.backlog = Backlog(core)
        self.codec: StateCodec | None = None
        self.saved: tuple[bytes, list[Any]] | None = None
        """A durable actor's pickled state, and the references in it."""
        self.keys = LocalKeys(creation)

    def method(self, task: TaskRecord) -> Callable[..., Any]:
        """The function that runs a call."""
        if self.mode is None:
            return _raise_exit
        message: Any = task
        method = self.mode.method(message)
        if not task.idempotency_key:
            return method
        return partial(self.keys.call if self.loop is None else self.keys.call_in_loop, task, method)

    def save(self) -> None:
        """Saves a durable actor's state. Raises SerializationError, after returning to the state saved before."""
        if not self.creation.durable or self.mode is None:
            return
        self.codec = self.codec or StateCodec(type(self.mode.instance), STATE_BYTES_MAX, warns=False)
        try:
            self.saved = self.codec.dump(self.mode.instance)
        except SerializationError:
            self.restore()
            raise
        self.keys.on_saved()

    def restore(self) -> bool:
        """Replaces the instance with the saved one, if there is one."""
        if self.codec is None or self.saved is None:
            return False
        self.mode = ActorMethods(self.creation, self.codec.load(self.saved[0]))
        self.keys.on_restored()
        return True


class MethodCall(Call):
    def __init__(self, core: LocalCore, local_actor: LocalActor, task: TaskRecord, payload: bytes) -> None:
        super().__init__(
            core,
            task,
            payload,
            Place(core, local_actor.needs, local_actor),
            local_actor.creation.environment,
            partial(local_actor.method, task),
        )
        self.local_actor = local_actor
        self.own_name = f"{local_actor.creation.class_name}.{task.method}"

    def start(self) -> None:
        loop = self.local_actor.loop
        running = self.core.actors.running
        task = self.task
        if self.core.actors.find_or_fail(task) is None:
            return
        if loop is None:
            with self.local_actor.lock:
                self.run()
        elif self.is_ready():
            running[task.task_id] = task, None
            cancel = loop.begin(self.coroutine)
            if task.task_id in running:
                running[task.task_id] = task, cancel

    def failed(self, error: BaseException) -> bool:
        if isinstance(error, ActorExit | SystemExit):
            self.core.actors.exits(self.local_actor, self.task, error)
            return False
        try:
            self.local_actor.save()
        except SerializationError as unsaved:
            error = unsaved
        try:
            return super().failed(error)
        except BaseException:
            if self.local_actor.loop is None:
                raise
            return False  # the loop's thread is not the driver's: leave the error for `get`

    def deliver(self, result: Any) -> bool:
        self.local_actor.save()
        return super().deliver(result)

    def done(self) -> None:
        if self.task.num_returns != 1:  # a generator has run since `deliver`
            self.local_actor.save()
        super().done()

    def producer(self, result: Any) -> Producer:
        if self.local_actor.loop is None:
            return super().producer(result)
        message: Any = self.task
        iterator = aiter(result) if hasattr(result, "__aiter__") else iterate(result, message)
        return LoopProducer(self, iterator, self.local_actor.loop, self.coroutine)

    async def coroutine(self) -> None:
        """Runs the call in an async actor's loop. Raises only on cancellation."""
        try:
            if self.task.attempt and self.task.options.retry_delay_s:
                assert self.local_actor.loop is not None
                await self.local_actor.loop.sleep(next_delay_s(self.task))
            result = self.call()
            if must_await(result):
                result = await result
            elif type(result) is AsyncGeneratorType and self.task.num_returns == 1:
                result = await only_async_value(result)
            elif hasattr(result, "__aiter__") and self.task.num_returns > 1:
                result = [item async for item in result]
            if self.deliver(result):
                self.done()
            else:
                self.core.streams.begin(self.task)
        except BaseException as error:
            if self.task.cancelled:
                raise
            if self.failed(error):
                await self.coroutine()
        finally:
            self.core.actors.running.pop(self.task.task_id, None)


def _raise_exit(*args: Any, **kwargs: Any) -> None:
    raise ActorExit


class LocalActors(LocalPart, ActorSubmitter):
    """Runs, restarts and kills actors in this process."""

    def __init__(self, *collaborators: Any) -> None:
        super().__init__(*collaborators)
        self.creation = LocalCreator(self._runtime, self._gcs, self._objects, self)
        self.alive: dict[bytes, LocalActor] = {}
        self.running: dict[bytes, tuple[TaskRecord, Any]] = {}
        """Suspended async calls, each with its cancel function, and the calls that wait in a backlog."""

    def _connect(self, calls: ActorCalls, again: bool = False) -> None:
        """Does nothing: a local actor has no process to connect to."""

    def submit(self, calls: ActorCalls, task: TaskRecord, payload: bytes) -> None:
        core = self.core
        task.actor = calls
        with core.submitter.entered(task):
            if (local_actor := self.find_or_fail(task)) is None:
                return
            call = MethodCall(core, local_actor, task, payload)
            creation = local_actor.creation
            if not creation.asynchronous and creation.max_concurrency == 1 and not creation.concurrency_groups:
                local_actor.backlog.run(call)
            elif local_actor.backlog.is_in_other_thread:  # The actor has yet to be constructed.
                local_actor.backlog.postpone(Work(partial(Backlog(core).run, call), (), task))
            else:
                Backlog(core).run(call)

    def find_or_fail(self, task: TaskRecord) -> LocalActor | None:
        """Returns a call's actor. If that is dead, fails the call instead. Call without the lock."""
        core = self.core
        calls = task.actor
        local_actor = self.alive.get(calls.actor_id)
        if calls.state != DEAD and local_actor is not None:
            return local_actor
        with core.runtime.lock:
            core.task_manager.fail(task, death_error(calls, task))
            core.runtime.flush()
        return None

    def mark_dead(self, actor_id: bytes, error: object) -> None:
        super().mark_dead(actor_id, error)
        self.ended(actor_id)

    def kill(self, actor_id: bytes, no_restart: bool) -> None:
        if no_restart and (local_actor := self.alive.get(actor_id)) is not None:
            local_actor.killed = True
        super().kill(actor_id, no_restart)
        self.restart(actor_id)

    def exits(self, local_actor: LocalActor, task: TaskRecord, error: BaseException) -> None:
        """Handles a method that exited its actor. Call without the lock."""
        core = self.core
        actor_id = local_actor.creation.task_id
        code = error.code if isinstance(error, SystemExit) else None
        how = f"a method called sys.exit({code!r})" if code else "exit_actor was called"
        cause = self._cause(local_actor, how)
        with core.runtime.lock:
            self.unanswered.setdefault(actor_id, []).append(task)  # it fails with the actor's death
            core.gcs.command(ActorDied(actor_id, local_actor.incarnation, cause, may_restart=bool(code)), _ignored)
            core.runtime.flush()
        self.restart(actor_id)

    def restart(self, actor_id: bytes) -> None:
        """Starts or restarts the actor as a node would, until it is alive or dead. Call without the lock."""
        core = self.core
        while (local_actor := self.alive.get(actor_id)) is not None:
            record = core.gcs.state.actor(actor_id)
            if record is None or record.state not in WAITING:  # It has no record until its arguments are ready.
                return
            with core.runtime.lock:
                if record.leftover is not None:
                    cause = self._cause(local_actor, "it was stopped")
                    core.gcs.command(ActorDied(actor_id, record.leftover.incarnation, cause), _ignored)
                core.gcs.command(ActorPlacing(actor_id, record.incarnation, core.runtime.node_id), _ignored)
            self._construct(local_actor, record)

    def _construct(self, local_actor: LocalActor, record: ActorRecord) -> None:
        core = self.core
        creation = local_actor.creation
        actor_id = creation.task_id
        local_actor.incarnation = record.incarnation
        self._release(local_actor)
        if creation.asynchronous:
            kind = TrioLoop if creation.asynchronous == "trio" else AsyncioLoop
            local_actor.loop = kind(f"actor {creation.class_name}")
        birth = ConstructorCall(core, local_actor)
        command: Any
        try:
            if local_actor.restore():
                pass
            elif local_actor.loop is None:
                birth.run()
            else:
                run_to_completion(local_actor.loop, birth.coroutine)
        except Exception as error:
            cause = self._cause(local_actor, remote_traceback(error))
            command = ActorDied(actor_id, record.incarnation, cause, may_restart=False)
        else:
            worker_id = os.urandom(WORKER_ID_BYTES)
            command = ActorAlive(actor_id, record.incarnation, worker_id, "", core.runtime.node_id, os.getpid())
        with core.runtime.lock:
            core.gcs.command(command, _ignored)
            core.runtime.flush()

    def _cause(self, local_actor: LocalActor, reason: str) -> DeathCauseRecord:
        return DeathCauseRecord(
            self.core.runtime.node_id.hex(), os.getpid(), what=local_actor.creation.class_name, reason=reason
        )

    def ended(self, actor_id: bytes) -> None:
        """Cleans up a permanently dead actor. Call with the lock held."""
        local_actor = self.alive.pop(actor_id, None)
        if local_actor is None:
            return
        core = self.core
        calls = self.calls.get(actor_id)
        for task in self.unfinished():
            if calls is not None and task.actor is calls:
                core.task_manager.fail(task, death_error(calls, task))
                task.cancelled = True  # its further results are ignored
                core.streams.producers.pop(task.task_id, None)
        if local_actor.mode is not None and not local_actor.killed:
            if (shut_down := getattr(type(local_actor.mode.instance), "__ray_shutdown__", None)) is not None:
                core.callbacks.submit(partial(shut_down, local_actor.mode.instance))
        self._release(local_actor)

    def _release(self, local_actor: LocalActor) -> None:
        loop, local_actor.loop = local_actor.loop, None
        mode, local_actor.mode = local_actor.mode, None
        if loop is not None:
            loop.stop()
        if mode is not None:
            self.core.callbacks.submit([mode].clear)

    def unfinished(self) -> list[TaskRecord]:
        """The suspended calls and generators."""
        producers = self.core.streams.producers.values()
        return [task for task, _ in self.running.values()] + [producer.call.task for producer in producers]

    def end_all(self) -> None:
        """Ends all actors at shutdown. Call with the lock held."""
        for actor_id in list(self.alive):
            self.ended(actor_id)


def _ignored(result: Any) -> None:
    """Ignores the result of a command that cannot fail."""


class ConstructorCall(Call):
    def __init__(self, core: LocalCore, local_actor: LocalActor) -> None:
        creation = local_actor.creation
        task = TaskRecord(
            creation.task_id,
            FunctionInfo(b"", f"{creation.class_name}.__init__"),
            0,
            0,
            deps=local_actor.deps,
            attempt=local_actor.incarnation,
        )
        super().__init__(
            core,
            task,
            creation.args,
            Place(core, local_actor.needs, local_actor),
            creation.environment,
            lambda: core.function(creation.class_id),
        )
        self.local_actor = local_actor

    def run(self) -> None:
        """Creates the instance. Propagates the constructor's exception."""
        self._on_constructed(self.scope.run(self.call))

    async def coroutine(self) -> None:
        """Runs the call as `run` does, but in the actor's event loop."""
        cls = self.core.function(self.local_actor.creation.class_id)
        self.find = lambda: lambda *args, **kwargs: construct(cls, args, kwargs)
        with Variables(self.environment) if self.environment else nullcontext():
            self._on_constructed(await self.call())

    def _on_constructed(self, instance: Any) -> None:
        self.local_actor.mode = ActorMethods(self.local_actor.creation, instance)
        self.local_actor.save()


class LocalCreator(ActorCreator):
    """Constructs actors once they are registered."""

    _actors: LocalActors

    def create(
        self,
        creation: ActorCreation,
        register: RegisterActor,
        deps: Deps,
        holds: tuple[bytes, ...],
        wait: bool,
        export: object = None,
        captured: tuple[bytes, ...] = (),
    ) -> bytes:
        actors = self._actors
        actors.core.functions.keep(creation.class_id)
        local_actor = LocalActor(actors.core, creation, deps, register.resources)
        has_arguments = local_actor.backlog.wait_for_arguments(deps)
        actors.alive[creation.task_id] = local_actor
        made = super().create(creation, register, deps, holds, wait)
        if made != creation.task_id:
            actors.alive.pop(creation.task_id, None)
        elif has_arguments or wait:  # The creation of a named actor has waited for them.
            actors.restart(made)
        else:
            local_actor.backlog.postpone(Work(partial(actors.restart, made), deps))
        return made


class LocalCanceller(LocalPart, TaskCanceller):
    """Cancels suspended calls. All other calls finish before they can be cancelled."""

    def find(self, task_id: bytes) -> TaskRecord | None:
        found = self.core.actors.running.get(task_id)
        if found is not None:
            return found[0]
        producer = self.core.streams.producers.get(task_id)
        return producer.call.task if producer is not None else None

    def _find_under(self, prefixes: tuple[bytes, ...]) -> list[TaskRecord]:
        return [task for task in self.core.actors.unfinished() if task.task_id.startswith(prefixes)]

    def _cancel(self, task: TaskRecord, force: bool, recursive: bool) -> None:
        core = self.core
        task.cancelled = True
        producer = core.streams.producers.get(task.task_id)
        if producer is not None:
            core.callbacks.submit(producer.close)
        _, cancel = core.actors.running.pop(task.task_id, (task, None))
        if cancel is not None:
            cancel()
        core.task_manager.fail(task, None)
