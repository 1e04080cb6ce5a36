"""The end of an attempt: asks the callees whether it has left out a call, or tells them of its error.

Role: shell, not under the lock unless noted.

Rule: an attempt's end never waits for a callee's main thread, which may be waiting for that attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray.base.wire.ancestry import MARK_BYTES, Caller, encode, last_level
from ftray.exceptions import RepeatedCallError, TaskError
from ftray.features.durable.caller.attempts import Attempt
from ftray.features.durable.caller.journal_queries import Raised, Unmatched, ask_actor
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.runtime.waiting import Answer
from ftray.owner.tasks.retries import class_names

if TYPE_CHECKING:
    from ftray.owner.shell.owner import Owner

REMEDIES = (
    "Make the same calls in each attempt: take times and random numbers as arguments, and base no call on a read that "
    "runs again, such as that of a read_only method. Or give the call an idempotency_key, or declare the method with "
    "@ftray.method(idempotent=True) if a repetition is harmless. For a task or a call, accept_differences=True allows "
    "the difference"
)
UNDOING_REMEDY = (
    "If one call undoes another, as a refund or the release of a lock does, both must run in each attempt. Make their "
    "repetition harmless, for example by storing a charge under its order's id. Then declare both methods with "
    "@ftray.method(idempotent=True), and give them no key"
)


def strayed(name: str, calls: str) -> RepeatedCallError:
    return RepeatedCallError(
        f"{name} has run again, and has not repeated {calls}, which an earlier attempt has made. That has had its "
        f"effect, beside any different call of this attempt. {REMEDIES}. {UNDOING_REMEDY}"
    )


def check_end(owner: Owner, attempt: Attempt, name: str, reused: dict[str, int] | None = None) -> None:
    """Raises RepeatedCallError if the attempt has left out a call of an earlier one."""
    if not (attempt.ancestry and attempt.is_own):
        return
    level = last_level(attempt.ancestry)
    if level.accepts_differences or not (level.is_repeated or attempt.is_below_repeated):
        return
    answers = []
    with owner.runtime.lock:
        callees = dict(attempt.callees)
        if level.is_repeated:
            callees.update((x.actor_id, None) for x in owner.actors.calls.values() if x.durable is not None)
        is_quiet = bool(callees) and level.is_repeated and _is_quiet(owner, attempt)
        for actor_id in callees:
            calls = [x for x in attempt.unfinished() if x.actor is not None and x.actor.actor_id == actor_id]
            unanswered = [call.ancestry[-MARK_BYTES:] for call in calls]
            query = Unmatched(attempt.caller or encode(Caller(attempt.ancestry)), is_quiet, unanswered, reused)
            answers.append(Answer())
            ask_actor(owner, actor_id, query, answers[-1].give)
        owner.runtime.flush()
    for answer in answers:
        owner.objects.block(answer.waiter, None)
        if answer.message:
            raise strayed(name, bytes(answer.message).decode())


def describe_error(attempt: Attempt, error: BaseException) -> Raised | None:
    """What the callees must learn of the error that ends an attempt, if anything."""
    if not (attempt.callees and attempt.ancestry and attempt.is_own and isinstance(error, Exception)):
        return None
    chain: dict[int, BaseException] = {}
    links: list[BaseException | None] = [error]
    for link in links:
        if link is not None and id(link) not in chain:
            chain[id(link)] = link
            links += link.__cause__, link.__context__, *(link.exceptions if isinstance(link, ExceptionGroup) else ())
    errors = [class_names(x.cause)[0] for x in chain.values() if isinstance(x, TaskError) and x.cause is not None]
    if errors or attempt.caller:
        return Raised(attempt.caller or encode(Caller(attempt.ancestry)), errors, attempt.handled in chain)
    return None


def report_error(owner: Owner, attempt: Attempt, error: BaseException) -> None:
    """Returns when the callees know, so that the next attempt cannot overtake the report."""
    if (raised := describe_error(attempt, error)) is None:
        return
    answers = {actor_id: Answer() for actor_id in dict(attempt.callees)}
    with owner.runtime.lock:
        for actor_id, answer in answers.items():
            ask_actor(owner, actor_id, raised, answer.give)
        owner.runtime.flush()
    for answer in answers.values():
        owner.objects.block(answer.waiter, None)


def _is_quiet(owner: Owner, attempt: Attempt) -> bool:
    """Whether all that the attempt has started has ended, as far as this process can tell. Under the lock."""
    owner.runtime.process_releases()
    own = {call.task_id for call in attempt.calls}
    prefixes = attempt.context.prefix, owner.runtime.root_context.prefix
    if any(x.startswith(prefixes) and x not in own for x in owner.runtime.state.tasks.by_id):
        return False
    handles = owner.actors.handles
    entries = owner.runtime.entries
    return not any(entry.owner and entry.state is PENDING and x not in handles for x, entry in entries.items())
