"""Answers the repetitions of calls from the journal, and decides which calls the journal gets.

Role: shell around `durable/log/journal.py`, in the actor's main thread. Queries read the journal, so it changes only
under the runtime's lock.

A call that has changed nothing gets no entry. Only the pickled state can tell, and one pickle may cover several calls.
So the first call of each method is staged alone, and its later calls count like it where their own effect is unknown.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from ftray.base.serialization.errors import error_payload
from ftray.base.wire.ancestry import MARK_BYTES
from ftray.base.wire.messages import PeerHello
from ftray.exceptions import RepeatedCallError
from ftray.features.durable.actor.kept_replies import KeptReplies, RefLoader
from ftray.features.durable.actor.outcomes import Call
from ftray.features.durable.actor.references import LogReferences, Refs
from ftray.features.durable.caller.attempt_ends import UNDOING_REMEDY
from ftray.features.durable.caller.call_digests import digest_of_call
from ftray.features.durable.caller.journal_queries import HasChanged, Raised, Unmatched
from ftray.features.durable.log.journal import READ_SHARE, Journal
from ftray.features.durable.log.journal_holders import Holder
from ftray.features.durable.log.large_reads import LARGE_BYTES, LargeReads, Read, outcome_of
from ftray.features.durable.log.records import DurableLog, JournalEntry, Reply, size_of
from ftray.owner.references.objects import location_of
from ftray.owner.shell.runtime.state import Runtime

SHARE_OF_STATE_BUDGET = 32
"""The outcomes in the journal may take this fraction of `held_state_bytes_max`."""
REMEDIES = (
    "Save progress, or split the work into checkpointed tasks, so that a repetition skips its earlier calls. Or give "
    "the calls an idempotency_key, declare the method with @ftray.method(idempotent=True) if a repetition is harmless"
)


class Journaling:
    def __init__(self, runtime: Runtime, log: DurableLog, references: LogReferences, class_name: str) -> None:
        self._runtime = runtime
        self._class_name = class_name
        config = runtime.config
        bytes_max = config.held_state_bytes_max // SHARE_OF_STATE_BUDGET
        self.journal = Journal(log, config.journal_calls_max, bytes_max, runtime.detached)
        self._large_reads = LargeReads(bytes_max // READ_SHARE)
        self._kept = KeptReplies(runtime, references, class_name)
        self.invoked: set[str] = set()
        """The methods that a call for the journal has run in this incarnation."""
        self._readers: set[str] = set()
        """The methods of which some call has changed nothing."""
        self._replies = log.replies
        self._unchanged: set[bytes] = set()
        """The keys of durable callers' calls that have changed nothing. Their own logs have these calls."""
        self.has_calls = False
        """Whether the batch has a call that `entries_for` must see."""
        self._latest: tuple[bytes, Any, bool] = b"", None, False
        """The latest caller, its holder, and whether it has rivals."""
        self._unstaged: set[Holder] = set()
        self.on_added: Callable[[], None] = lambda: None
        self.finished: set[bytes] | None = None
        """The levels that a review has found to have ended, until the next staging."""

    def adopt(self, load: RefLoader) -> None:
        replies = {key: entry.reply for key, entry in self.journal.entries.items()}
        self._kept.adopt(replies, load, self.journal.replace_reply)

    # --- a call arrives ----------------------------------------------------------------------------------------------

    def must_stage_first(self, call: Call) -> bool:
        """Whether the batch may have the call that this one repeats. It also sets `call.holder`."""
        if not (caller := call.message.caller[:-MARK_BYTES]):
            return False
        if caller != self._latest[0]:  # Only another caller's call can give this one a rival.
            with self._runtime.lock:
                holder = self.journal.holder(caller)
                self._latest = caller, holder, self.journal.has_rivals(holder)
        _, holder, call.has_rivals = self._latest
        call.holder = holder
        return call.has_rivals and holder not in self._unstaged and any(map(holder.is_rival, self._unstaged))

    def has_answered(self, call: Call, args: list[Any], kwargs: dict[str, Any]) -> bool:
        """Gives a call the outcome of the one that it repeats, or an error if that may be lost. Otherwise it must
        run."""
        if not call.holder.matched:
            return False
        message = call.message
        call.digest = message.caller[-MARK_BYTES:-1]
        if message.deps:
            positions = [dependency.position for dependency in message.deps]
            values = tuple(kwargs[x] if isinstance(x, str) else args[x] for x in positions)
            call.digest += digest_of_call("", values, {})
        self._unstaged.add(call.holder)
        if not call.has_rivals:
            return False
        journal = self.journal
        with self._runtime.lock:
            holder = journal.holder(call.holder.caller)
            has_arguments = bool(message.args_bytes or message.deps)
            call.repeats = call.repeats or journal.find(holder, message.method, call.digest, has_arguments) or b""
            is_lost = not call.repeats and journal.may_be_lost(holder, message.method)
            cleanup = call.repeats in journal.entries and journal.undone_by(holder, call.repeats)
        if is_lost:
            call.digest = b""
            call.reply = self._refusal(
                message.method,
                "was refused, because it may repeat one of an earlier attempt that has had its effect. The actor no "
                f"longer knows: it remembers {journal.calls_max:,} calls of work that may run again. {REMEDIES}, or "
                "raise the setting journal_calls_max",
            )
        elif cleanup:
            call.reply = self._refusal(
                message.method,
                f"has had its effect in an earlier attempt, which then called {self._class_name}.{cleanup} from an "
                f"`except` or `finally`. That may have undone it. {UNDOING_REMEDY}. If {cleanup} undoes nothing, "
                "declare only that method so",
            )
        elif call.repeats:
            if (entry := journal.entries.get(call.repeats)) is not None and entry.outcome:
                call.expected = entry.outcome
                return False
            call.refs = self._kept.refs.get(call.repeats)
            call.reply = (entry and entry.reply) or self._refusal(
                message.method,
                "has had its effect in an earlier attempt, and was not repeated. The actor no longer has its result: "
                f"it keeps {journal.bytes_max >> 20} MiB of them. Return smaller values, declare the method with "
                "@ftray.method(idempotent=True) if a repetition is harmless, or raise the setting held_state_bytes_max",
            )
        return is_lost or bool(call.repeats)

    def check_outcome(self, call: Call) -> None:
        """Fails a read that has run again, unless its outcome is the `expected` one."""
        if call.refs or _outcome_of(call) != call.expected:
            call.large = call.refs = None
            call.reply = self._refusal(
                call.message.method,
                "may give another result than it did in an earlier attempt, which has changed the actor since. The "
                f"actor no longer has the first result: it keeps {self.journal.calls_max // READ_SHARE:,} reads and "
                f"{self._large_reads.bytes_max >> 20} MiB of them. Save progress, or raise the settings "
                "journal_calls_max and held_state_bytes_max. If the present result will do, declare the method with "
                "@ftray.method(read_only=True)",
            )

    def _refusal(self, method: str, why: str) -> Reply:
        return Reply(error=error_payload(RepeatedCallError(f"this call of {self._class_name}.{method} {why}")))

    # --- staging -----------------------------------------------------------------------------------------------------

    @property
    def is_due(self) -> bool:
        return self.has_calls or self.finished is not None

    def entries_for(self, batch: list[Call], has_changed: bool | None) -> dict[Holder, dict[bytes, JournalEntry]]:
        """Returns the entries of a batch, and counts their references. `has_changed` says whether the state differs,
        and is None if it was not pickled."""
        entries: dict[Holder, dict[bytes, JournalEntry]] = {}
        is_known = has_changed is not None and sum(call.was_invoked for call in batch) == 1
        for call in batch:
            message = call.message
            if not (call.was_invoked and (call.digest or message.key)):
                continue
            method = message.method
            is_unchanged = not call.has_submitted and (has_changed is False or call.has_only_read)
            if is_unchanged:
                self._readers.add(method)
            is_required = not is_unchanged and (is_known or call.has_submitted or method not in self._readers)
            if message.key and not is_required:
                self._unchanged.add(call.key)
            if not call.digest or call.repeats or (is_unchanged and call.refs):
                continue
            bytes_max = self._large_reads.bytes_max if is_unchanged else self.journal.bytes_max
            reply = _whole_reply(call, bytes_max) if call.large else call.reply
            key = call.key + b"%d" % message.attempt if message.attempt else call.key
            pinned_bytes = 0
            if call.refs and reply is not None:
                self._kept.add(key, call.refs)
                locations = (location_of(self._runtime.entries.get(ref.binary())) for ref in call.refs)
                pinned_bytes = sum(location.size for location in locations if location is not None)
            holder = call.holder
            entry = JournalEntry(holder.key, call.digest, method, reply, is_required, pinned_bytes, (), is_unchanged)
            if message.caller[-1]:
                entry.is_cleanup, entry.has_submitted = True, call.has_submitted
            if is_unchanged and reply is None:
                entry.outcome = _outcome_of(call)
            elif is_unchanged and size_of(reply or b"") > LARGE_BYTES:
                _add_reads(entries, self._large_reads.add(holder, key, entry))
                continue
            if self._large_reads.waiting:
                _add_reads(entries, self._large_reads.take_before(holder))
            if holder not in entries:
                entries[holder] = {}
            entries[holder][key] = entry
        return entries

    def stage(self, batch: list[Call], entries: dict[Holder, dict[bytes, JournalEntry]]) -> Refs:
        """Takes the result of `entries_for`. Returns what to release after the next commit. Under the lock."""
        journal = self.journal
        self.has_calls = False
        if len(self._unchanged) > 2 * (len(self._replies) + len(batch)):
            self._unchanged = self._unchanged.intersection([*self._replies, *(call.key for call in batch)])
        for call in batch:
            if call.repeats:
                is_cleanup = bool(call.message.caller[-1])
                journal.repeat(journal.holder(call.holder.caller), call.repeats, call.key, is_cleanup)
        for holder, added in entries.items():
            journal.add(journal.holder(holder.caller), added)
        if self.finished is not None:
            journal.on_finished(self.finished)
            self.finished = None
        if self._unstaged:
            self._unstaged.clear()
            self.on_added()
        released, journal.released = journal.released, []
        return self._kept.release(released) if released else []

    # --- queries, under the lock -------------------------------------------------------------------------------------

    def on_has_changed(self, peer: PeerHello, query: HasChanged, reply: Callable[[bytes], None]) -> None:
        reply(b"" if query.key in self._unchanged else b"yes")

    def on_raised(self, peer: PeerHello, query: Raised, reply: Callable[[bytes], None]) -> None:
        self.journal.on_raised(self.journal.holder(query.caller), query.errors, query.has_cleaned_up)
        self.on_added()
        reply(b"")

    def on_unmatched(self, peer: PeerHello, query: Unmatched, reply: Callable[[bytes], None]) -> None:
        journal = self.journal
        holder = journal.holder(query.caller)
        left = journal.unmatched(holder, query.with_subtasks, query.unanswered)
        self.on_added()
        more = f" and {len(left) - 1:,} more" if len(left) > 1 else ""
        where = " from an `except` or `finally`" if left and left[0].is_cleanup else ""
        found = [f"a call of {self._class_name}.{left[0].method}{where}{more}"] if left else []
        if not left and (methods := journal.overtaken(holder)):
            found.append(f"after its new call of {methods[1]} the call of {self._class_name}.{methods[2]}")
        if query.reused is not None and query.with_subtasks:
            for function, count in journal.replaced_checkpoints(holder).items():
                if count > query.reused.get(function, 0):
                    found.append(f"the calls of {self._class_name} from {function} with its earlier arguments")
        reply(found[0].encode(errors="replace") if found else b"")


def _add_reads(entries: dict[Holder, dict[bytes, JournalEntry]], reads: list[Read]) -> None:
    for reader, key, entry in reads:
        entries.setdefault(reader, {})[key] = entry


def _outcome_of(call: Call) -> bytes:
    large = call.large or {}
    return outcome_of(call.reply, lambda at: large[at].chunks() if at in large else ())


def _whole_reply(call: Call, bytes_max: int) -> Reply | None:
    """A call's large values go to the caller's store, which does not outlast the caller."""
    large = call.large or {}
    assert isinstance(call.reply, Reply)
    if sum(value.size for value in large.values()) > bytes_max:
        return None
    values = [large[at].to_bytes() if at in large else value for at, value in enumerate(call.reply.values)]
    return replace(call.reply, values=values, stored={})
