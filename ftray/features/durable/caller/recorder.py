"""What the API and other features need of the record of the calls that a durable actor makes.

Role: leaf. `durable/actor/outbox.py` implements it. Methods run under the runtime's lock unless noted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from ftray.base.wire.placement import Where

if TYPE_CHECKING:
    from ftray.base.wire.messages import PeerHello
    from ftray.owner.tasks.records import TaskRecord


class ActorOptions(NamedTuple):
    """The options that a new actor can observe, besides its name."""

    resources: dict[str, float]
    where: Where | None
    environment: str


class CallRecorder(Protocol):
    actor_id: bytes
    epoch: int
    confirmed: bool
    """A commit of this incarnation is held. Until then it may have a state that the next one would not find."""

    def results_of_earlier_run(self, task: TaskRecord, payload: bytes) -> Any:
        """Returns the reference or references that a repeated method gets without submitting this task, or None. Not
        under the lock."""

    def on_shared(self, task_id: bytes) -> None:
        """A pending result of this task has been recorded for a successor, which would finish the task."""

    def before_creating(self, actor_id: bytes, name: str) -> None:
        """A method is about to create a named actor, which must not outlast the method's loss. Not under the lock."""

    def before_showing_id(self, task_id: bytes) -> None:
        """A method asks for its call's id, which a caller that runs again would not know. Not under the lock."""

    def on_exported(self, function_id: bytes, code: object, has_ticket: bool) -> None:
        """A remote function is about to be called. `has_ticket`: its last positional argument is not the user's, but
        names the call in a job with checkpoints. Not under the lock."""

    def on_created(self, constructor: TaskRecord, payload: bytes, options: ActorOptions, is_private: bool) -> None:
        """A method has created an actor, whose constructor is described like a call. `is_private`: a repeated method
        would create another, and this one would end. Not under the lock."""

    def on_review(self, owner: PeerHello, object_ids: list[bytes]) -> None:
        """An owner has listed the objects that the actor keeps there."""

    def keys_for(self, actor_id: bytes) -> Iterable[bytes]:
        """The keys whose replies this callee must keep."""
