"""Retired actors: they give up their resources, but their lost results can still be reconstructed.

Role: shell, part of `actor_submitter.py`, under the runtime's lock. Lineage holds an actor's handle, so an actor
normally lives as long as the results that it may have to make again. An owner that is done with a stateless actor can
*retire* it instead. Ray Data does that with its pools, whose resources the next stage needs.

Rules
- A retired actor ends once it has no call to run. Reruns then go to a *replacement*: a new actor from the same class,
  arguments and options, which ends in the same way.
- No actor exists for reruns that only wait for their arguments, whose reconstruction may need its resources.
- The constructor's arguments are held until the retired actor's handle is freed, that is, until its lineage is gone.

Rejected: restarting the actor itself (the GCS restarts at once, and holding that back would need a new command);
running the calls as tasks (a worker would keep the state of the instance).
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from msgspec import Struct

from ftray.base.ids import content_hash
from ftray.exceptions import ActorDiedError
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_creation import ActorCreator, ActorRegistry, Recipe
from ftray.owner.tasks.actor_calls import DEAD, ActorCalls

CHECK_MS = 50.0
LINGER_MS = 1_000.0
"""How long an idle replacement waits for further reruns."""


class _Retired(Struct, eq=False):
    original: ActorCalls
    recipe: Recipe
    current: ActorCalls | None
    """The call queue that takes the reruns."""
    started: bool = True
    """Whether `current` was registered with the GCS."""
    busy_ms: float = 0.0
    replacements: int = 0


class Retirement:
    def __init__(
        self, runtime: Runtime, actors: ActorRegistry, creator: ActorCreator, unanswered: Collection[bytes]
    ) -> None:
        self._runtime = runtime
        self._actors = actors
        self._creator = creator
        self._unanswered = unanswered
        self._retired: dict[bytes, _Retired] = {}

    def retire(self, calls: ActorCalls) -> None:
        """The caller promises to make no further calls. Does nothing unless the actor was created here, has no name,
        is not detached, and may restart."""
        recipe = self._creator.recipes.get(calls.actor_id)
        if recipe is None or calls.stand_in is not None:
            return
        retired = self._retired[calls.actor_id] = _Retired(calls, recipe, current=calls)
        self._runtime.table.add_submitted(recipe.holds)
        calls.stand_in = partial(self._stand_in, retired)
        self._check(retired, calls)

    def has(self, actor_id: bytes) -> bool:
        return actor_id in self._retired

    def on_handle_freed(self, actor_id: bytes) -> None:
        retired = self._retired.pop(actor_id, None)
        if retired is not None:
            self._runtime.table.remove_submitted(retired.recipe.holds)

    def _stand_in(self, retired: _Retired) -> ActorCalls:
        """The queue for a rerun."""
        if retired.current is None or retired.current.state == DEAD:
            original = retired.original
            retired.replacements += 1
            actor_id = content_hash(original.actor_id + retired.replacements.to_bytes(8, "little"))
            calls = retired.current = self._creator.reserve(actor_id, original.name)
            calls.stand_in = original.stand_in
            calls.out_of_order = True
            retired.started = False
            self._runtime.reactor.call_later(0, partial(self._check, retired, calls))
        return retired.current

    def _check(self, retired: _Retired, calls: ActorCalls) -> None:
        """Starts or ends an actor as needed. Repeats until it has ended."""
        now_ms = self._runtime.reactor.now_ms()
        if calls.state == DEAD:
            stays = False
        elif calls.unfinished > len(calls.waiting) or calls.actor_id in self._unanswered:
            stays = True
            retired.busy_ms = now_ms
            if not retired.started:
                retired.started = True
                self._creator.create_again(calls.actor_id, retired.recipe)
        elif retired.started:
            stays = calls is not retired.original and now_ms < retired.busy_ms + LINGER_MS
        else:
            stays = bool(calls.waiting)
        if stays:
            self._runtime.reactor.call_later(CHECK_MS, partial(self._check, retired, calls))
        else:
            self._end(retired, calls)
        self._runtime.flush()

    def _end(self, retired: _Retired, calls: ActorCalls) -> None:
        if self._actors.calls.get(calls.actor_id) is calls:
            self._creator.on_handle_freed(calls)
            self._actors.forget(calls.actor_id)
        if calls.state != DEAD:
            calls.state, calls.cause = DEAD, ActorDiedError("it was retired", class_name=calls.name)
        if calls is not retired.original:
            self._runtime.table.remove_local(calls.handle_id)
        if retired.current is calls:
            retired.current = None
        waiting, calls.waiting = calls.waiting, {}
        for task in waiting.values():
            task.actor = self._stand_in(retired)
            task.actor.waiting[task.task_id] = task
