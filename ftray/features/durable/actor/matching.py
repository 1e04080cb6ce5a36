"""Decides whether a call that a repeated method makes is the one that its earlier run has sent.

Role: shell, under the runtime's lock unless noted. The rule is that of the journal (`durable/log/journal.py`), but the
caller's own log has the calls: the method and the values of the arguments must be equal, or the idempotency keys.

Rules
- A reference counts by its value. If the earlier run has not known that, it counts by its origin (`origins.py`).
- A call whose values are not ready stays *open* until it has to leave, because `remote` never waits for a result.
- A call that leaves early is recorded with the values of its results. If some are stored, or are top-level arguments
  that are not ready, it is *examined*: it leaves after a second commit, which has these values and its final key.
- A result inside an argument may depend on the call itself. It is awaited only if the earlier run knew its counterpart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from ftray.base.ids import task_id_of
from ftray.base.serialization.codec import deserialize_args
from ftray.base.wire.durable_calls import with_key
from ftray.exceptions import FtrayError
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.actor.origins import Origins
from ftray.features.durable.actor.result_values import ResultValues
from ftray.features.durable.actor.used_results import UsedResults
from ftray.features.durable.caller.call_digests import digest_of_call
from ftray.features.durable.log.outgoing_calls import OutgoingCalls
from ftray.features.durable.log.records import EarlyCall, Source, SourceKind, as_input
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.records import TaskRecord


class _Call(Struct, eq=False):
    """A call to a durable actor, until its method is staged."""

    task: TaskRecord
    payload: bytes
    input_count: int
    sources: list[Source]
    candidates: list[bytes] = []
    """The keys of the earlier calls that this call may repeat. Empty unless the call is open."""
    send: Callable[[], None] | None = None
    """The function that sends the call. It is set while the call is being examined."""

    @property
    def callee(self) -> tuple[bytes, str]:
        return self.task.actor.actor_id, self.task.method

    @property
    def unread(self) -> list[bytes]:
        return [x.object_id for x in self.sources if x.kind is SourceKind.RESULT and not x.value]

    def add_values(self, values: Mapping[bytes, bytes]) -> None:
        self.sources = [replace(x, value=values.get(x.object_id) or x.value) for x in self.sources]


class CallMatcher:
    """Gives the calls of a repeated method the keys of its earlier run. `renamed` maps the ids of objects in earlier
    incarnations to those in this one."""

    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        logic: OutgoingCalls[Any],
        commits: Committer,
        origins: Origins,
        used: UsedResults,
        renamed: Mapping[bytes, bytes],
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._logic = logic
        self._commits = commits
        self._origins = origins
        self._used = used
        self._renamed = renamed
        self._values = ResultValues(runtime, objects)
        self.calls: dict[bytes, _Call] = {}
        """The uncommitted calls that have references in their arguments, by task id."""
        self.to_examine: set[bytes] = set()
        """The early calls that need `examine` once their first commit has finished."""
        self.reproduced: set[bytes] = set()
        """The tasks of earlier runs whose values this run has passed on again."""
        self._open: Counter[tuple[bytes, str]] = Counter()

    # --- in the calling thread, and not under the lock, because it unpickles arguments -------------------------------

    def match(self, task: TaskRecord, payload: bytes) -> None:
        """Gives a new call the key of the same earlier one, or notes those that it may turn out to repeat."""
        if task.idempotency_key:
            self._match_by_idempotency_key(task)
            return
        input_ids = task.pinned_ids[:-1]  # not the handle
        call = _Call(task, payload, len(input_ids), self._origins.sources_of(input_ids))
        candidates = self._claim_or_list(call) if self._logic.earlier else []
        if input_ids:
            with self._runtime.lock:
                call.candidates = candidates
                self.calls[task.task_id] = call
                self._open[call.callee] += bool(candidates)

    def _match_by_idempotency_key(self, task: TaskRecord) -> None:
        method = with_key(task.method, task.idempotency_key)
        with self._runtime.lock:
            for key, early in self._logic.candidates(task.actor.actor_id, method, b""):
                if early.num_returns == task.num_returns and self._logic.claim(key):
                    task.key = key
                    return

    def _claim_or_list(self, call: _Call) -> list[bytes]:
        with self._runtime.lock:
            self._runtime.process_releases()
            call.add_values(self._values.inline(call.unread))
            found = self._candidates(call)
        keys = []
        for key, early in found:
            is_same = self._compare(call, early, is_final=False)
            if is_same is False or not self._has_equal_arguments(call, early):
                continue
            if is_same is None:
                keys.append(key)
                continue
            with self._runtime.lock:
                if self._claim(call, key, early):
                    return []
        return keys

    def _has_equal_arguments(self, call: _Call, early: EarlyCall) -> bool:
        if early.args == call.payload:
            return True
        present = {earlier: source.object_id for (earlier, _), source in zip(early.inputs, call.sources)}
        load = self._objects.ref_loader(None)

        def load_present(object_id: bytes, owner: bytes, endpoint: str) -> Any:
            return load(present.get(object_id, object_id), owner, endpoint)

        try:
            earlier = digest_of_call("", *deserialize_args(early.args, load_present))
            return earlier == digest_of_call("", *deserialize_args(call.payload, load))
        except FtrayError:
            return False

    # --- deciding ----------------------------------------------------------------------------------------------------

    def _candidates(self, call: _Call) -> list[tuple[bytes, EarlyCall]]:
        form = call.task.num_returns, _positions(call.task), call.input_count
        found = self._logic.candidates(*call.callee, call.payload, call.sources, self._open[call.callee])
        return [(key, early) for key, early in found if (early.num_returns, early.positions, len(early.inputs)) == form]

    def _compare(self, call: _Call, early: EarlyCall, is_final: bool) -> bool | None:
        """Whether the references in two calls are equal. None if that depends on values which may yet arrive."""
        pairs = list(zip(early.all_sources, call.sources))
        has_same_id = [new.object_id == self._renamed.get(old.object_id, old.object_id) for old, new in pairs]
        if all(has_same_id[: len(early.inputs)]):
            return True
        if early.sources and len(early.sources) != len(call.sources):
            return False
        found = {_is_equal(old, new, is_final) for (old, new), is_same in zip(pairs, has_same_id) if not is_same}
        return False if False in found else None if None in found else True

    def _claim(self, call: _Call, key: bytes, early: EarlyCall) -> bool:
        if not self._logic.claim(key):
            return False
        call.task.key = key
        pairs = list(zip(early.sources, call.sources))
        self.reproduced.update(task_id_of(old.object_id) for old, new in pairs if old.value and old.value == new.value)
        call.add_values({new.object_id: old.value for old, new in pairs})  # The callee has the earlier ones.
        return True

    def _decide(self, call: _Call) -> None:
        """Gives an open call the key of its first candidate that is equal."""
        if not call.candidates:
            return
        keys = call.candidates
        call.candidates = []
        self._open[call.callee] -= 1
        task = call.task
        outgoing = self._logic.calls.get(task.task_id)
        if outgoing is None or outgoing.ended:
            return
        call.add_values(self._values.inline(call.unread))
        keys += [key for key, early in self._candidates(call) if early.args == call.payload]
        earlier = self._logic.earlier
        equal = next((x for x in keys if x in earlier and self._compare(call, earlier[x], is_final=True)), None)
        if equal is not None and self._claim(call, equal, earlier[equal]):
            self._logic.change_key(outgoing, equal)
            task.frame = b""  # It has the former key.
            task.args = call.payload
            self._runtime.features.on_task_changed(task.task_id)

    def close(self) -> None:
        """Decides all open calls, because their methods have ended."""
        for call in self.calls.values():
            was_open = bool(call.candidates)
            self._decide(call)
            if was_open or call.send is not None or call.task.task_id in self.to_examine:
                self._record_again(call)
        self.calls = {}
        self._open.clear()

    # --- leaving early -----------------------------------------------------------------------------------------------

    def before_leaving(self, task_id: bytes) -> None:
        """Completes the evidence of a call that is about to be recorded as early, or adds it to `to_examine`."""
        if (call := self.calls.get(task_id)) is None:
            return
        call.add_values(self._values.inline(call.unread))
        if self._awaited(call) or self._values.stored(call.unread):
            self.to_examine.add(task_id)
        else:
            self._decide(call)
            self._read_later(call)

    def is_unsent(self, task: TaskRecord) -> bool:
        """Whether no call with this key can have left while the log has only the first record of it."""
        return task.task_id in self.to_examine and task.key == task.task_id

    def describe(self, task: TaskRecord, payload: bytes) -> EarlyCall:
        name = task.function.own_name
        if task.idempotency_key:
            method = with_key(task.method, task.idempotency_key)
            return EarlyCall(task.actor.actor_id, method, name, task.num_returns, b"", (), ())
        early = EarlyCall(task.actor.actor_id, task.method, name, task.num_returns, payload, _positions(task), ())
        early.required_of = task.parent_id if task.is_journaled else b""
        if (call := self.calls.get(task.task_id)) is not None:
            # The key of an open call has not been used, so the next run must not prefer it to those of its candidates.
            sources = [Source(x.object_id) for x in call.sources] if call.candidates else call.sources
            early.inputs = tuple(map(as_input, sources[: call.input_count]))
            if any(x.kind not in (SourceKind.FIXED, SourceKind.PUT) for x in sources):
                early.sources = tuple(sources)
        return early

    def examine(self, task_id: bytes, send: Callable[[], None]) -> None:
        """Calls `send` when a finished commit has the call's values and its final key."""
        self.to_examine.remove(task_id)
        if (call := self.calls.get(task_id)) is None:
            self._commits.commit_then(send)
        else:
            call.send = send
            self._values.when_ready(self._awaited(call), partial(self._read, call, True))

    def _awaited(self, call: _Call) -> list[bytes]:
        """The pending results that the call waits for before it leaves."""
        needed = {object_id for _, object_id in call.task.deps}
        for early in filter(None, map(self._logic.earlier.get, call.candidates)):
            pairs = zip(early.sources, call.sources)
            needed.update(new.object_id for old, new in pairs if old.value)
        return [x for x in call.unread if x in needed and self._runtime.states.is_pending(x)]

    def _read_later(self, call: _Call) -> None:
        """Records the values of the results inside the arguments, if they are ready before the call has ended."""
        if pending := list(filter(self._runtime.states.is_pending, call.unread)):
            self._values.when_ready(pending, partial(self._read, call, False))

    def _read(self, call: _Call, is_first: bool) -> None:
        """The log gets the values before their hashes, or else the next run would differ from this one."""
        self._used.when_recorded(call.unread, partial(self._hash, call, is_first))

    def _hash(self, call: _Call, is_first: bool) -> None:
        outgoing = self._logic.uncommitted.get(call.task.task_id)
        if outgoing is not None and not outgoing.ended:
            self._values.read(call.unread, partial(self._on_read, call, is_first))

    def _on_read(self, call: _Call, is_first: bool, values: dict[bytes, bytes]) -> None:
        if call.task.task_id in self.calls:
            call.add_values(values)
            self._decide(call)
            self._record_again(call)
            if is_first:
                self._read_later(call)

    def _record_again(self, call: _Call) -> None:
        changed = self._logic.update_early(call.task.task_id, self.describe(call.task, call.payload))
        if call.send is not None:
            self._commits.on_committed(call.send)
        elif not changed:
            return
        call.send = None
        self._commits.commit()


def _is_equal(old: Source, new: Source, is_final: bool) -> bool | None:
    if old.value and new.value:
        return old.value == new.value
    if old.value and new.kind is SourceKind.RESULT and not is_final:
        return None
    if old.kind is SourceKind.UNKNOWN:  # Such as any result in a log of 0.2.0.
        return new.kind is not SourceKind.PUT
    return bool(old.origin) and old.origin == new.origin


def _positions(task: TaskRecord) -> tuple[int | str, ...]:
    return tuple(position for position, _ in task.deps if not isinstance(position, tuple))
