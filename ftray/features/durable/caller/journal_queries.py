"""The questions between the callers of a durable actor and its journal, and the way to an actor that may restart.

Role: shell.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from ftray.base.wire.peer_messages import PeerQuery
from ftray.gcs.state.tables import ActorRecord, ActorState
from ftray.owner.shell.rpc.peers import Reply
from ftray.owner.tasks.actor_calls import ALIVE

if TYPE_CHECKING:
    from ftray.owner.shell.owner import Owner

RETRY_MS = 200.0


class MayRunAgain(PeerQuery):
    """Asks the owner of some levels. The answer has one byte for each id, which is 0 if it has ended for good."""

    what = "may_run_again"
    level_ids: list[bytes]
    is_for_actor: bool = False
    """The owner is a durable actor, so the successor of one of its processes must not answer."""
    are_items: bool = False
    """The owner is a consumer, whose successor does not know which of its blocks were open."""


class Unmatched(PeerQuery):
    """Asks a durable actor for `Journal.unmatched`. The answer describes those calls, and is empty without any."""

    what = "unmatched"
    caller: bytes
    with_subtasks: bool
    unanswered: list[bytes]
    reused: dict[str, int] | None
    """From a job: how many checkpoints of each function it has reused."""


class Raised(PeerQuery):
    """Tells a durable actor that an attempt ends with an error: see `Journal.on_raised`. The answer is empty."""

    what = "raised"
    caller: bytes
    errors: list[str]
    has_cleaned_up: bool


class HasChanged(PeerQuery):
    """Asks a durable actor whether a durable caller's call may have had an effect. The answer is empty if not."""

    what = "has_changed"
    key: bytes


def ask_actor(owner: Owner, actor_id: bytes, query: PeerQuery, reply: Reply) -> None:
    """Asks whichever incarnation of an actor is alive next. The answer is None if it has ended, is parked, or has
    never run. Under the lock."""

    def ask(worker_id: bytes, endpoint: str) -> None:
        if worker_id == owner.runtime.worker_id:
            owner.peers.ask_self(query, reply)
        elif (channel := owner.peers.link_to(worker_id, endpoint)) is None:
            on_answer(None)
        else:
            owner.peers.ask(channel, query, on_answer)
        owner.runtime.flush()

    def on_answer(answer: bytes | None) -> None:
        if answer is not None or owner.runtime.closed:
            reply(answer)
        else:
            owner.runtime.reactor.call_later(RETRY_MS, partial(owner.gcs.actor, actor_id, on_record))

    def on_record(record: ActorRecord | None) -> None:
        if record is None or record.parked or record.state == ActorState.DEAD:
            reply(None)
        elif record.state == ActorState.ALIVE:
            ask(record.worker_id, record.endpoint)
        elif record.state == ActorState.RESTARTING or record.incarnation:
            on_answer(None)
        else:
            reply(None)

    if (calls := owner.actors.calls.get(actor_id)) is not None and calls.state == ALIVE:
        ask(calls.worker_id, calls.endpoint)
    else:
        owner.gcs.actor(actor_id, on_record)
