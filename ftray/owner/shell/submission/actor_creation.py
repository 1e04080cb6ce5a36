"""Actors created by this process: registration, constructor arguments, and going out of scope.

Role: shell, part of `actor_submitter.py`. An actor is registered with the GCS once the references among its
constructor's arguments are ready. They are held while the constructor may still run: until the actor is dead, or alive
with no restarts left.

Rules: a non-detached actor ends when its owner frees its handle object. A detached actor has no owner: its creator
holds the arguments and watches its record, even without a handle. The handle object becomes ready when the GCS knows
the actor, and fails if it never will. That is how others with its handle learn of a failed creation.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, Protocol

import msgspec

from ftray.base.ids import INDEX0, TASK_ID_BYTES
from ftray.base.serialization.codec import NONE_PICKLED
from ftray.base.serialization.errors import load_task_error
from ftray.base.wire.messages import ActorCreation, Dependency
from ftray.exceptions import ActorDiedError, ActorExistsError, GcsUnavailableError
from ftray.gcs.state.commands import OUT_OF_SCOPE, ActorOutOfScope, KillActor, KvDelete, RegisterActor
from ftray.gcs.state.namespaces import HANDLES, SOLE_PARENTS
from ftray.gcs.state.tables import Code
from ftray.owner.references.objects import FAILED, INLINE, PENDING
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.borrowing import value_of
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer
from ftray.owner.shell.submission.actor_errors import death_error
from ftray.owner.tasks.actor_calls import DEAD, ActorCalls
from ftray.owner.tasks.unread_errors import Failure

ADOPTED = (NONE_PICKLED + b"fostered", NONE_PICKLED + b"fostered, detached")
"""The values of adopted actors' handle objects, by which a successor recognises them. Both load as None."""

Deps = tuple[tuple[int | str, bytes], ...]


class ActorRegistry(Protocol):
    """The call queues of the actors that this process watches."""

    calls: dict[bytes, ActorCalls]

    def watch(self, actor_id: bytes, class_name: str) -> ActorCalls: ...
    def mark_dead(self, actor_id: bytes, error: object) -> None: ...
    def forget(self, actor_id: bytes) -> None: ...


class Recipe(NamedTuple):
    """The data that is needed to create an actor again (`retirement.py`)."""

    creation: ActorCreation
    register: RegisterActor
    deps: Deps
    holds: tuple[bytes, ...]
    export: object


class CreationWaiter(msgspec.Struct, eq=False):
    """Counts down a constructor's reference arguments. A failed one ends the wait."""

    left: int
    on_ready: Callable[[], None]

    def ready(self, object_id: bytes, entry: Entry) -> None:
        if entry.state is FAILED:
            self.left = min(self.left, 1)
        self.left -= 1
        if self.left == 0:
            self.on_ready()


class ActorCreator:
    """Registers actors and holds their arguments. Methods run under the runtime's lock unless noted."""

    def __init__(self, runtime: Runtime, gcs: GcsAccess, objects: ObjectAccess, actors: ActorRegistry) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._objects = objects
        self._actors = actors
        self.owned: set[bytes] = set()
        """Non-detached actors created here."""
        self.adopted: dict[bytes, bool] = {}
        """The actors in `owned` that have another owner in the GCS (`api/calls/adoption.py`) -> whether they are
        detached there."""
        self.last_child_ended: Answer | None = None
        """The GCS's reply to the latest command that ends an adopted actor."""
        self.holds: dict[bytes, tuple[bytes, ...]] = {}
        """Actors created here -> the object ids in their constructor arguments."""
        self.recipes: dict[bytes, Recipe] = {}
        """The recipes of the owned actors that have no name, while those may restart."""
        self.waiting: dict[bytes, list[bytes]] = {}
        """Actors waiting for arguments, not yet known to the GCS -> the ids of their reference arguments."""
        self.starting: set[bytes] = set()
        """Detached actors created here whose constructors have not ended."""
        self._exports: dict[bytes, object] = {}
        """What keeps the class of each owned actor in the GCS."""
        self._captured: dict[bytes, tuple[bytes, ...]] = {}
        """Durable actors -> the objects in their `holds` that their classes have captured."""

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
        """Registers an actor and returns its id (an existing one with `get_if_exists`). Not under the lock.

        With `wait` (named actors), waits for the arguments and the GCS's reply. Raises ValueError if the name is taken.
        """
        actor_id = creation.task_id
        holds = holds + captured
        self._runtime.check_entry()
        if wait:  # Unlike the wait for the GCS, this one lends a task's CPU, which the arguments may need.
            self._objects.wait_for_arguments(deps)
        if holds and (register.detached or creation.adopted):
            self._runtime.features.before_detached_actor(actor_id, creation.class_name, holds)
        answer = Answer()
        with self._runtime.lock:
            self._runtime.process_releases()
            self._runtime.table.add_owned(actor_id + INDEX0)
            if holds:
                self._runtime.table.add_submitted(holds)
                self.holds[actor_id] = holds
            if captured and creation.durable:
                self._captured[actor_id] = captured
            calls = self._actors.watch(actor_id, creation.class_name)
            calls.name_kept = bool(register.name)
            if creation.adopted:
                self._note_adopted(actor_id, register.detached)
            elif not register.detached:
                self.owned.add(actor_id)
                self._exports[actor_id] = export
                if register.max_restarts and not register.name:
                    self.recipes[actor_id] = Recipe(creation, register, deps, holds, export)
            else:
                self.starting.add(actor_id)
            self._register(creation, register, deps, wait, answer)
            self._runtime.tick_soon()
            self._runtime.flush()
        if wait:
            return self._wait_for_registration(creation, register, answer)
        return actor_id

    def reserve(self, actor_id: bytes, class_name: str) -> ActorCalls:
        """The call queue of an actor that `create_again` may create later. The caller holds its handle object."""
        self._runtime.table.add_owned(actor_id + INDEX0)
        self.owned.add(actor_id)
        return self._actors.watch(actor_id, class_name)

    def create_again(self, actor_id: bytes, recipe: Recipe) -> None:
        """Registers a reserved actor. The caller holds the recipe's arguments."""
        creation = msgspec.structs.replace(recipe.creation, task_id=actor_id)
        register = msgspec.structs.replace(recipe.register, actor_id=actor_id)
        self._exports[actor_id] = recipe.export
        self._register(creation, register, recipe.deps, False, Answer())

    def _register(
        self, creation: ActorCreation, register: RegisterActor, deps: Deps, wait: bool, answer: Answer
    ) -> None:
        """Registers the actor when all its arguments are ready at once: one may be lost while others are awaited."""
        actor_id = creation.task_id
        name = creation.class_name
        self.waiting.pop(actor_id, None)
        calls = self._actors.calls.get(actor_id)
        if calls is None or calls.state == DEAD:
            return  # killed, or its last handle was released, while waiting for arguments: nothing would end it
        object_ids = [object_id for _, object_id in deps]
        register_again = partial(self._register, creation, register, deps, wait, answer)
        waiter = CreationWaiter(0, register_again)
        waiter.left, failed = self._objects.add_waiter_to_all(object_ids, waiter)
        if waiter.left:
            self.waiting[actor_id] = object_ids
            return
        if failed is not None:
            if wait:  # The caller raises it.
                self._objects.unread.on_read(failed)
            elif (failure := self._objects.unread.held.get(failed)) is not None:
                self.on_failed(calls, failure)
            self._actors.mark_dead(actor_id, failed.value)
            answer.give(None)
            return
        self._objects.uses.on_seen(object_ids)
        if self._runtime.features.holds_back_use(object_ids, register_again):
            self.waiting[actor_id] = object_ids
            return
        inline: list[bytes] = []
        packed: list[Dependency] = []
        for position, object_id in deps:
            entry = self._runtime.entries[object_id]
            value, data = value_of(entry)
            owner = entry.owner or self._runtime.worker_id
            endpoint = entry.owner_endpoint or self._runtime.endpoint
            packed.append(Dependency(position, object_id, owner, endpoint, value))
            inline.append(data)
        creation.deps = tuple(packed)
        creation.inline = tuple(inline)

        def on_registered(result: Any) -> None:
            if result is None:
                why = f"actor {name} was not created: the GCS is unreachable"
                self._actors.mark_dead(actor_id, GcsUnavailableError(why))
            elif result.code and not wait:
                why = f"it was not created: {result.message}"
                self._actors.mark_dead(actor_id, ActorDiedError(why, class_name=name))
            else:
                self.settle_handle(actor_id)
            answer.give(result)

        self._gcs.command(msgspec.structs.replace(register, creation=msgspec.msgpack.encode(creation)), on_registered)

    def _wait_for_registration(self, creation: ActorCreation, register: RegisterActor, answer: Answer) -> bytes:
        """Waits for the GCS's reply about a named actor. Not under the lock."""
        actor_id = creation.task_id
        try:
            self._gcs.wait(answer, f"the creation of actor {register.name!r}")
        except BaseException:  # An interrupted caller gets no handle, so its count is released here.
            with self._runtime.lock:
                self._runtime.table.remove_local(actor_id + INDEX0)
                self._runtime.flush()
            raise
        result = answer.message
        if result is not None and not result.code:
            return actor_id if not result.value else bytes(result.value)
        with self._runtime.lock:
            calls = self._actors.calls.get(actor_id)
            cause = calls.cause if calls is not None else None
            self.abort_creation(actor_id)
            self._runtime.table.remove_local(actor_id + INDEX0)
            self._runtime.flush()
        if result is not None:
            self._runtime.check_open()
            kind = ActorExistsError if result.code == Code.EXISTS else ValueError
            raise kind(f"actor {register.name!r} cannot be created: {result.message}")
        if isinstance(cause, bytes):
            raise load_task_error(cause)
        if isinstance(cause, Exception):
            raise cause
        raise GcsUnavailableError(f"actor {creation.class_name} could not be registered")

    def on_failed(self, calls: ActorCalls, of_argument: Failure | None = None) -> None:
        """The actor could not be constructed. Its creator reports that, unless a call of its own gets the error."""
        handle = self._runtime.entries.get(calls.handle_id)
        if handle is None:
            is_unreported = calls.actor_id in self.starting
        else:
            is_unreported = handle.owner is None and handle not in self._objects.unread.held
        if is_unreported:
            failure = of_argument or Failure(f"{calls.name}.__init__", death_error(calls))
            self._objects.error_reports.add(failure, [] if handle is None else [handle])

    def abort_creation(self, actor_id: bytes) -> None:
        """Forgets an actor that was not created because another has its name. There is nothing to kill."""
        self.release_arguments(actor_id)
        self.owned.discard(actor_id)
        self._exports.pop(actor_id, None)
        self.adopted.pop(actor_id, None)
        self._delete_handle_metadata(actor_id)
        self._actors.forget(actor_id)

    def settle_handle(self, actor_id: bytes, error: Exception | None = None) -> None:
        """Resolves the handle object, or fails it: the GCS cannot report the death of an actor it does not know."""
        object_id = actor_id + INDEX0
        entry = self._runtime.entries.get(object_id)
        if entry is None or entry.owner is not None or entry.state is not PENDING:
            return
        if error is None:
            detached = self.adopted.get(actor_id)
            self._runtime.states.resolve(object_id, entry, NONE_PICKLED if detached is None else ADOPTED[detached])
        else:
            self._runtime.states.fail(object_id, entry, error)

    def may_restart_detached(self) -> bool:
        """Whether detached actors may restart from arguments held here."""
        return not self.holds.keys() <= self.owned

    def on_durable(self, actor_id: bytes) -> None:
        """A durable actor is alive. Its constructor will not run again, but its class may be loaded again."""
        if (captured := self._captured.get(actor_id)) is None:
            self.release_arguments(actor_id)
            return
        self.recipes.pop(actor_id, None)
        holds = self.holds[actor_id]
        self.holds[actor_id] = captured
        self._runtime.table.remove_submitted([x for x in holds if x not in captured])
        self._runtime.run_effects()

    def release_arguments(self, actor_id: bytes) -> None:
        """Releases the arguments: the constructor will not run again."""
        self._captured.pop(actor_id, None)
        self.waiting.pop(actor_id, None)
        self.starting.discard(actor_id)
        self.recipes.pop(actor_id, None)
        holds = self.holds.pop(actor_id, None)
        if holds is not None:
            self._runtime.features.on_arguments_released(actor_id)
        if holds:
            self._runtime.table.remove_submitted(holds)
            self._runtime.run_effects()

    def follows(self, actor_id: bytes) -> bool:
        """Whether a detached actor matters here without a handle: it may restart, or its constructor may fail."""
        return actor_id in self.holds or actor_id in self.starting

    def on_handle_freed(self, calls: ActorCalls) -> bool:
        """Handles the release of an actor's last handle in this process, or for an owned actor anywhere. Returns False
        if the actor's record must still be watched."""
        actor_id = calls.actor_id
        if actor_id in self.owned:
            self.owned.discard(actor_id)
            self.release_arguments(actor_id)
            self._delete_handle_metadata(actor_id)
            detached = self.adopted.pop(actor_id, None)
            end: ActorOutOfScope | KillActor = ActorOutOfScope(actor_id, self._runtime.worker_id)
            if detached is not None:
                end = KillActor(actor_id, True, OUT_OF_SCOPE) if detached else ActorOutOfScope(actor_id)
            if detached:
                self._gcs.command(KvDelete(SOLE_PARENTS, actor_id), lambda result: None)
            if calls.state != DEAD:
                answer = Answer()
                self._gcs.command(end, answer.give)
                if detached is not None:
                    self.last_child_ended = answer
            self._exports.pop(actor_id, None)  # The GCS ends the actor before it deletes the class.
            return True
        if self.follows(actor_id) and calls.state != DEAD:
            return False
        self.release_arguments(actor_id)
        return True

    def restore_adopted(self) -> None:
        """Makes a successor responsible for ending the adopted actors whose handle objects it has inherited."""
        for object_id, entry in list(self._runtime.entries.items()):
            if entry.owner is None and entry.state is INLINE and entry.value in ADOPTED:
                self._actors.watch(object_id[:TASK_ID_BYTES], "")
                self._note_adopted(object_id[:TASK_ID_BYTES], bool(ADOPTED.index(entry.value)))

    def take_over(self, actor_id: bytes) -> None:
        """Makes this process responsible for ending the child of a detached actor, whose handle has lost its owner."""
        handle_id = actor_id + INDEX0
        self._runtime.table.take_over(handle_id)
        if (entry := self._runtime.entries[handle_id]).state is FAILED:
            self._runtime.states.revive(handle_id, entry, ADOPTED[True])
        self._note_adopted(actor_id, True)

    def _note_adopted(self, actor_id: bytes, detached: bool) -> None:
        self.owned.add(actor_id)
        self.adopted[actor_id] = detached

    def _delete_handle_metadata(self, actor_id: bytes) -> None:
        calls = self._actors.calls.get(actor_id)
        if calls is not None and calls.name_kept:
            calls.name_kept = False
            self._gcs.command(KvDelete(HANDLES, actor_id), lambda result: None)
