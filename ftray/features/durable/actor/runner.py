"""Runs methods on the instance of a durable actor, and rebuilds the instance from the log.

Role: shell, in the actor's main thread. A coroutine method runs to its end before the next call begins. A call during
which background tasks exist may have changed the state in any way, like `run_in_background`.

With `checkpoint_every`, a call is logged only if its arguments alone repeat it. One that takes or returns references,
uses the cluster in any way or is cancelled is followed by a snapshot instead. So a replay repeats no effect on the
cluster, and does not depend on what the cluster would answer then.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import AsyncGeneratorType
from typing import Any

from ftray.base import system
from ftray.base.ids import NO_CALLER, children_prefix
from ftray.base.serialization.codec import deserialize_args, serialize
from ftray.base.wire.messages import ActorCreation, PushActorTask
from ftray.exceptions import FtrayError, SerializationError
from ftray.features.durable.actor.journaling import Journaling
from ftray.features.durable.actor.loops import blocking_iterator, paused_loop
from ftray.features.durable.actor.outcomes import Call, OutcomePacker
from ftray.features.durable.actor.reads import WriteCheck, digests_of_state
from ftray.features.durable.actor.replay import Readers, digest_of_attributes
from ftray.features.durable.log.blocked import Block, Expire
from ftray.features.durable.log.records import DurableLog, LoggedCall, Reply
from ftray.features.durable.pickling.actor_state import StateCodec
from ftray.features.durable.value_digests import digest_of
from ftray.owner.shell.objects.store_client import ArgumentsPendingError
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.coroutines import construct, must_await
from ftray.owner.shell.runtime.fork_guard import end_child
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.actor_host.host import ActorHost, exit_uncleanly
from ftray.worker.actor_host.modes import ActorMethods
from ftray.worker.execution.generators import only_async_value


class CallRunner:
    """Owns the actor's instance, and runs calls on it. `end_task` ends a call whose arguments had references, under the
    runtime's lock. `on_ref` loads the references in the log's state."""

    def __init__(
        self,
        runtime: Runtime,
        host: ActorHost,
        spec: ActorCreation,
        codec: StateCodec,
        packer: OutcomePacker,
        end_task: Callable[[Call], None],
        on_ref: Callable[[bytes, bytes, str], Any],
        journaling: Journaling,
    ) -> None:
        self._journaling = journaling
        self._runtime = runtime
        self._host = host
        self._spec = spec
        self._codec = codec
        self._packer = packer
        self._end_task = end_task
        self._on_ref = on_ref
        self.methods = ActorMethods(spec, None)
        self.context: TaskContext | None = None
        """The context of the running call."""
        self.logged: list[LoggedCall] | None = None
        """The log entries that repeat the calls since `begin_batch`. None if the state has to be pickled."""
        self._readers = Readers()
        self._checks_replay = not getattr(host.state.actor_class, "__ftray_deterministic__", False)
        self._checks_reads = self._checks_replay and not hasattr(host.state.actor_class, "__setstate__")
        """Whether a replay checks the attributes that calls have read. `__setstate__` may change them on purpose."""
        self._write_check = WriteCheck(runtime) if runtime.config.verify_read_only else None
        self._reruns = 0
        self.loop = paused_loop(spec.asynchronous, host.fileno()) if spec.asynchronous else None
        self.changed = False
        """Whether background tasks may have changed the instance since `begin_batch`."""
        self.begin_batch()

    def begin_batch(self) -> None:
        self.logged = [] if self._spec.checkpoint_every > 1 else None
        self.changed = False

    def construct(self, cls: type, args: list[Any], kwargs: dict[str, Any]) -> None:
        instance = self.loop.run(construct(cls, args, kwargs)) if self.loop else cls(*args, **kwargs)
        self.methods = ActorMethods(self._spec, instance)

    # --- calls -------------------------------------------------------------------------------------------------------

    def run(self, call: Call, again: bool, reads: bool) -> Block | Expire | None:
        """Runs a call and sets its reply, unless it blocks or crashes the actor. `again`: it has run here before.

        `reads`: its method is read-only, so it is not logged. Raises ArgumentsPendingError."""
        host = self._host
        message = call.message
        context = self._context_of(message, again)
        started = host.state.started[message.task_id] = system.perf_counter()
        if host.detached and not call.from_log:
            host.on_detached_call(call.link, context, started)
        context.link = call.link
        context.call = message, call.payload
        variable = current_task.set(context)
        if again:
            _clear_outcome(call)
        has_refs = is_logged = failed = False
        data: bytes | None = None
        request = None
        if self.loop is not None:
            self._note_background_tasks()
        before = self._digests_before_read() if self._write_check is not None and reads else None
        try:
            args, kwargs, has_refs = host.load_arguments(message, call.payload, again or host.deferred.closed)
            if not (message.caller and self._journaling.has_answered(call, args, kwargs)):
                method = self.methods.method(message)
                if self.logged is not None and not reads:
                    call.has_only_read = self._log_read(message, method)
                    is_logged = not call.has_only_read
                if is_logged:
                    data = self._begin_logged_call(call, args, kwargs, has_refs)
                self._runtime.cluster_used = False
                call.was_invoked = True
                request = self._invoke(call, method, args, kwargs)
        except ArgumentsPendingError:
            raise
        except BaseException as error:
            failed = True
            self._on_raised(call, error, context)
        finally:
            args = kwargs = None  # type: ignore[assignment]
            current_task.reset(variable)
            self.context = None
            del host.state.started[message.task_id]
        if before is not None:
            self._check_read(message, before)
        if has_refs:
            with self._runtime.lock:
                self._end_task(call)
        if self._runtime.features.watches_all and request is None:
            self._runtime.features.on_task_ran(message, started, failed)
        call.work_us = int((system.perf_counter() - started) * 1e6)
        call.has_submitted |= context.counter() > 0
        if is_logged and request is None:
            self._log(call, data, context)
        if self.loop is not None:
            self._note_background_tasks()
        return request

    def _on_raised(self, call: Call, error: BaseException, context: TaskContext) -> None:
        if self._host.state.forked:
            end_child(error)
        if not exit_uncleanly(self._host.state, error):
            self._packer.fail(call, error, context.function_name)

    def _digests_before_read(self) -> dict[str, bytes] | None:
        """Returns None while background tasks change the state too, because a change then proves nothing."""
        return None if self.changed else digests_of_state(self.methods.instance)

    def _check_read(self, message: PushActorTask, before: dict[str, bytes]) -> None:
        assert self._write_check is not None
        self._write_check.compare(self.methods.name(message.method), before, self.methods.instance)

    def _begin_logged_call(self, call: Call, args: list[Any], kwargs: dict[str, Any], has_refs: bool) -> bytes | None:
        """Returns the arguments with values in place of top-level references, or None if a replay cannot use them."""
        if self._checks_replay:
            call.digests = []
        if call.message.method == "__ftray_call__":  # nothing is known about the function
            return None
        if not has_refs:
            return bytes(call.payload)
        try:
            serialized = serialize([args, kwargs])
        except SerializationError:
            return None
        return None if serialized.refs else serialized.to_bytes()

    def _note_background_tasks(self) -> None:
        if self.loop is not None and self.loop.has_tasks:
            self.changed = True
            self.logged = None

    def run_in_background(self, timeout_s: float | None) -> None:
        """Waits for a call while the background tasks run, at most for one of their steps."""
        assert self.loop is not None
        try:
            if not self.loop.idle(timeout_s):
                return
        except SystemExit as error:
            if not exit_uncleanly(self._host.state, error):
                self._host.state.retire("a background task called sys.exit")
        self.changed = True
        self.logged = None

    def _context_of(self, message: PushActorTask, again: bool) -> TaskContext:
        prefix = b""
        if again:  # its children must not get the ids of those of its earlier run
            self._reruns += 1
            prefix = children_prefix(self._runtime.worker_id + message.task_id, self._reruns)
        name = self.methods.name(message.method)
        context = self.context = TaskContext(prefix, message.task_id, message.attempt, name, message.actor_id)
        if message.name:
            context.rename(message.name)
        return context

    def _invoke(self, call: Call, method: Any, args: list[Any], kwargs: dict[str, Any]) -> Block | Expire | None:
        result = method(*args, **kwargs)
        if (loop := self.loop) is not None:
            if must_await(result):
                result = loop.run(result)
            elif type(result) is AsyncGeneratorType and call.message.num_returns == 1:
                result = loop.run(only_async_value(result))
            if hasattr(result, "__aiter__") and call.message.num_returns not in (0, 1):
                result = blocking_iterator(aiter(result), loop)
        if self._host.state.forked:
            end_child()
        if type(result) is Block or type(result) is Expire:
            return result
        self._packer.succeed(call, result, self._is_cancelled)
        return None

    def _is_cancelled(self) -> bool:
        return self.context is not None and self.context.cancelled

    def _log_read(self, message: PushActorTask, method: Any) -> bool:
        """Whether the call only reads scalars. It is then not replayed, but a replay must reach the values it saw."""
        instance = self.methods.instance
        names = self._readers.only_reads(method, instance)
        if names and self._checks_reads and self.logged is not None:
            digest = digest_of_attributes(instance, names)
            self.logged.append(LoggedCall(message.task_id, message.method, 1, " ".join(names).encode(), digest, True))
        return names is not None

    def _log(self, call: Call, data: bytes | None, context: TaskContext) -> None:
        message = call.message
        reply = call.reply
        used_cluster = self._runtime.cluster_used or call.has_submitted
        exits = isinstance(reply, Reply) and reply.exits
        if self.logged is None or data is None or call.refs or used_cluster or context.cancelled or exits:
            self.logged = None
        else:
            self.logged.append(LoggedCall(message.task_id, message.method, message.num_returns, data, _digest(call)))

    # --- restoring ---------------------------------------------------------------------------------------------------

    def restore(self, log: DurableLog) -> list[Any]:
        """Replaces the instance with the log's, and returns the references in its pickle. Raises FtrayError."""
        name = self._spec.class_name
        refs: dict[Any, None] = {}

        def on_ref(object_id: bytes, owner: bytes, endpoint: str) -> Any:
            refs[ref := self._on_ref(object_id, owner, endpoint)] = None
            return ref

        if self.loop is not None:
            self.loop.cancel_tasks()  # they belong to the old instance
        self.methods = ActorMethods(self._spec, None)  # first: both instances may not fit in memory
        try:
            load = partial(self._codec.load, log.state, on_ref, rows=log.entries.items)
            self.methods = ActorMethods(self._spec, self._load(load))
        except Exception as error:
            raise SerializationError(
                f"the saved state of the durable actor {name} cannot be loaded: {type(error).__name__}: {error}. "
                "Its `__setstate__` must accept what its `__getstate__` returns, in a new process."
            ) from error
        for index, logged in enumerate(log.calls):
            if self._replay(logged) != logged.digest:
                raise FtrayError(
                    f"the state of the durable actor {name} cannot be restored: the replay of {name}.{logged.method}, "
                    f"call {index + 1} after the last checkpoint, had another result than the call itself. With "
                    "checkpoint_every, methods must be deterministic: remove that option, or pass times and random "
                    "numbers as arguments."
                )
        self.begin_batch()
        return list(refs)

    def _load(self, load: Callable[[], Any]) -> Any:
        """Loads the instance. Like the constructor, `__setstate__` runs in the event loop, unless it has to run a loop
        itself."""

        async def load_in_loop() -> Any:
            return load()

        if self.loop is not None:
            try:
                return self.loop.run(load_in_loop())
            except RuntimeError:
                self.loop.cancel_tasks()
        return load()

    def _replay(self, logged: LoggedCall) -> bytes:
        if logged.reads:
            return digest_of_attributes(self.methods.instance, logged.args.decode().split())
        message = PushActorTask(logged.task_id, self._spec.task_id, logged.method, logged.num_returns)
        call = Call(message, b"", NO_CALLER)
        call.digests = [] if self._checks_replay else None
        if self._checks_replay:
            self._runtime.features.on_replay_started(self.methods.instance)
        variable = current_task.set(self._context_of(message, True))
        try:
            self._invoke(call, self.methods.method(message), *deserialize_args(logged.args))
        except BaseException as error:
            self._packer.fail(call, error, logged.method)
        finally:
            current_task.reset(variable)
            self.context = None
        if self._checks_replay:
            self._runtime.features.on_replay_ended(logged.task_id, logged.method, self.methods.instance)
        return _digest(call)


def _digest(call: Call) -> bytes:
    digests = call.digests
    if digests is None:
        return b""
    return digests[0] if len(digests) == 1 else digest_of(digests)


def _clear_outcome(call: Call) -> None:
    call.reply = b""
    call.refs = None
    call.digests = None
    call.large = None
    call.was_invoked = False
