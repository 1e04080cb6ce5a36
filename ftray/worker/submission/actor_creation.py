"""Actors created by this process: registration, constructor arguments, and going out of scope.

Role: shell, part of `ActorClient` (`actors.py`). An actor is registered with the GCS once the references among its
constructor's arguments are ready. They are held while the constructor may still run: until the actor is dead, or alive
with no restarts left.

Rules: a non-detached actor ends when its owner frees its handle object. A detached actor has no owner: its creator
holds the arguments and watches its record, even without a handle. The handle object becomes ready when the GCS knows
the actor, and fails if it never will. That is how other handle holders learn of a failed creation (`actors.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.exceptions import ActorDiedError, ActorExistsError, GcsUnavailableError
from ftray.gcs.state.commands import ActorOutOfScope, KvDelete, RegisterActor
from ftray.gcs.state.tables import Code
from ftray.ids import RETURN_INDEX
from ftray.ownership.calls import DEAD, ActorCalls
from ftray.ownership.objects import FAILED, PENDING
from ftray.ownership.references import Entry
from ftray.serialization.errors import load_task_error
from ftray.wire.messages import ActorCreation, Dependency
from ftray.worker.objects.borrowing import value_of
from ftray.worker.rpc.gcs_access import HANDLES
from ftray.worker.runtime.waiting import Answer

if TYPE_CHECKING:
    from ftray.worker.submission.actor_submitter import ActorClient

INDEX0 = RETURN_INDEX[0]
NONE_PICKLED = b"\x80\x05N."

Deps = tuple[tuple[int | str, bytes], ...]


class CreationWaiter:
    """Counts down a constructor's reference arguments. A failed one ends the wait."""

    __slots__ = ("fn", "left")

    def __init__(self, left: int, fn: Callable[[], None]) -> None:
        self.left = left
        self.fn = fn

    def ready(self, object_id: bytes, entry: Entry) -> None:
        if entry.state is FAILED:
            self.left = min(self.left, 1)
        self.left -= 1
        if self.left == 0:
            self.fn()


class ActorCreator:
    """Registers actors and holds their arguments. Methods run under the core's lock unless noted."""

    def __init__(self, actors: ActorClient) -> None:
        self.actors = actors
        self.core = actors.core
        self.owned: set[bytes] = set()
        """Non-detached actors created here."""
        self.holds: dict[bytes, tuple[bytes, ...]] = {}
        """Actors created here -> the object ids in their constructor arguments."""
        self.waiting: set[bytes] = set()
        """Actors waiting for arguments, not yet known to the GCS."""

    def create(
        self, creation: ActorCreation, register: RegisterActor, deps: Deps, holds: tuple[bytes, ...], wait: bool
    ) -> bytes:
        """Registers an actor and returns its id (an existing one with `get_if_exists`). Not under the lock.

        With `wait` (named actors), waits for the GCS's reply. Raises ValueError if the name is taken.
        """
        core = self.core
        actor_id = creation.task_id
        core.runtime.check_entry()
        answer = Answer()
        with core.runtime.lock:
            core.runtime.process_releases()
            core.runtime.table.add_owned(actor_id + INDEX0)
            if holds:
                core.runtime.table.add_submitted(holds)
                self.holds[actor_id] = holds
            calls = self.actors.watch(actor_id, creation.class_name)
            calls.name_kept = bool(register.name)
            if not register.detached:
                self.owned.add(actor_id)
            self._register(creation, register, deps, wait, answer)
            core.runtime.tick_soon()
            core.runtime.flush()
        if wait:
            return self._answered(creation, register, answer)
        return actor_id

    def _register(
        self, creation: ActorCreation, register: RegisterActor, deps: Deps, wait: bool, answer: Answer
    ) -> None:
        """Registers the actor when all its arguments are ready at once: one may be lost while others are awaited."""
        core = self.core
        actor_id, name = creation.task_id, creation.class_name
        self.waiting.discard(actor_id)
        calls = self.actors.calls.get(actor_id)
        if calls is None or calls.state == DEAD:
            return  # killed, or its last handle was released, while waiting for arguments: nothing would end it
        waiter = CreationWaiter(0, lambda: self._register(creation, register, deps, wait, answer))
        waiter.left, failed = core.objects.hang_all([object_id for _, object_id in deps], waiter)
        if waiter.left:
            self.waiting.add(actor_id)
            return
        if failed is not None:
            error: Any = failed.value
            self.actors.dead(actor_id, error)
            answer.give(None)
            return
        inline: list[bytes] = []
        packed: list[Dependency] = []
        for position, object_id in deps:
            entry = core.runtime.entries[object_id]
            value, data = value_of(entry)
            packed.append(
                Dependency(
                    position,
                    object_id,
                    entry.owner or core.runtime.worker_id,
                    entry.owner_endpoint or core.runtime.endpoint,
                    value,
                )
            )
            inline.append(data)
        creation.deps, creation.inline = tuple(packed), tuple(inline)

        def answered(result: Any) -> None:
            if result is None:
                self.actors.dead(actor_id, GcsUnavailableError(f"actor {name} was not created: no GCS answers"))
            elif result.code and not wait:
                self.actors.dead(actor_id, ActorDiedError(f"it was not created: {result.message}", class_name=name))
            else:
                self._settle_handle(actor_id)
            answer.give(result)

        core.gcs.command(msgspec.structs.replace(register, creation=msgspec.msgpack.encode(creation)), answered)

    def _answered(self, creation: ActorCreation, register: RegisterActor, answer: Answer) -> bytes:
        """Waits for the GCS's reply about a named actor. Not under the lock."""
        core = self.core
        actor_id = creation.task_id
        core.gcs.wait(answer, f"the creation of actor {register.name!r}")
        result = answer.message
        if result is not None and not result.code:
            return actor_id if not result.value else bytes(result.value)
        with core.runtime.lock:
            calls = self.actors.calls.get(actor_id)
            cause = calls.cause if calls is not None else None
            self.not_made(actor_id)
            core.runtime.table.remove_local(actor_id + INDEX0)
            core.runtime.flush()
        if result is not None:
            core.runtime.check_open()
            kind = ActorExistsError if result.code == Code.EXISTS else ValueError
            raise kind(f"actor {register.name!r} cannot be created: {result.message}")
        if isinstance(cause, bytes):
            raise load_task_error(cause)
        if isinstance(cause, Exception):
            raise cause
        raise GcsUnavailableError(f"actor {creation.class_name} could not be registered")

    def not_made(self, actor_id: bytes) -> None:
        """Another actor has the name, so there is nothing to kill."""
        self.let_go(actor_id)
        self.owned.discard(actor_id)
        self._forget_facts(actor_id)
        self.actors.forget(actor_id)

    def not_registered(self, actor_id: bytes, error: Exception) -> None:
        """Fails the handle object: the GCS cannot report the death of an actor it does not know."""
        self._settle_handle(actor_id, error)

    def _settle_handle(self, actor_id: bytes, error: Exception | None = None) -> None:
        object_id = actor_id + INDEX0
        entry = self.core.runtime.entries.get(object_id)
        if entry is None or entry.owner is not None or entry.state is not PENDING:
            return
        if error is None:
            self.core.runtime.states.resolve(object_id, entry, NONE_PICKLED)
        else:
            self.core.runtime.states.fail(object_id, entry, error)

    def may_repeat(self) -> bool:
        """Whether detached actors may restart from arguments held here."""
        return not self.holds.keys() <= self.owned

    def let_go(self, actor_id: bytes) -> None:
        """Releases the arguments: the constructor will not run again."""
        self.waiting.discard(actor_id)
        holds = self.holds.pop(actor_id, None)
        if holds:
            self.core.runtime.table.remove_submitted(holds)
            self.core.runtime.run_effects()

    def handle_freed(self, calls: ActorCalls) -> bool:
        """No handle is left here (for an owned actor, anywhere). False if its record must still be watched."""
        actor_id = calls.actor_id
        if actor_id in self.owned:
            self.owned.discard(actor_id)
            self.let_go(actor_id)
            self._forget_facts(actor_id)
            if calls.state != DEAD:
                self.core.gcs.command(ActorOutOfScope(actor_id, self.core.runtime.worker_id), _ignored)
            return True
        if actor_id in self.holds and calls.state != DEAD:
            return False  # detached, and it may restart
        self.let_go(actor_id)
        return True

    def _forget_facts(self, actor_id: bytes) -> None:
        calls = self.actors.calls.get(actor_id)
        if calls is not None and calls.name_kept:
            calls.name_kept = False
            self.core.gcs.command(KvDelete(HANDLES, actor_id), _ignored)


def _ignored(result: Any) -> None:
    """Discards a reply that needs no action."""
