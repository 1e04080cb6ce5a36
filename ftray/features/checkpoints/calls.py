"""The owner's side of checkpointed calls: names each, completes it from its record or runs it, and commits its results.

Role: shell, under the runtime's lock unless noted. A call passes these steps:

    identify its inputs -> look up its key -> check the record's evidence and footprint -> complete it from the record
                                           -> run it -> commit its results -> deliver them

It is DEFERRED before it runs, or holds its place in its actor's queue, and is RETURNED afterwards. It can be cancelled
and listed like any task. A step that finds it in another state does nothing. Whatever goes wrong with a checkpoint, the
call runs and delivers its results.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import msgspec

from ftray.base.ids import INDEX0, return_ids
from ftray.base.wire import values as kinds
from ftray.base.wire.messages import TaskReturns
from ftray.features.checkpoints import formats, results
from ftray.features.checkpoints.bookkeeper import Bookkeeper
from ftray.features.checkpoints.fingerprint import combine
from ftray.features.checkpoints.footprints import records as footprints
from ftray.features.checkpoints.footprints.aftermath import unchecked
from ftray.features.checkpoints.footprints.checks import FootprintChecks
from ftray.features.checkpoints.footprints.records import Footprint
from ftray.features.checkpoints.footprints.traces import Tracer
from ftray.features.checkpoints.formats import Large, Record
from ftray.features.checkpoints.handoff import Handoff
from ftray.features.checkpoints.identities import HashRemotely, Identities, Identity
from ftray.features.checkpoints.keys import Scope, ticket_of, ticket_offset, with_ticket
from ftray.features.checkpoints.requests import Address, Job, Requests
from ftray.features.checkpoints.runs import TAG_BYTES, result_tags
from ftray.features.checkpoints.store import CheckpointStore
from ftray.features.checkpoints.store_copies import StoreCopies
from ftray.features.checkpoints.stubs import LOADER_NAME
from ftray.features.checkpoints.tally import NO_KEY, NOT_STORED, REUSED, profile_key
from ftray.features.checkpoints.verdicts import Verdicts
from ftray.owner.features import Feature
from ftray.owner.references.objects import INLINE, PENDING
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.tasks.held_results import Holds
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import DEFERRED, ENDED

OF_EARLY_RELEASE = "its result is from a release before 0.3.0"


class Key(NamedTuple):
    """A function's part in the keys of its calls."""

    label: bytes
    """The function's part of a call's name."""
    code: bytes

    @property
    def tag(self) -> bytes:
        return self.code[:TAG_BYTES]


class Function(NamedTuple):
    """A checkpointed function with its options."""

    name: str
    classes: Sequence[type]
    source: bytes
    """Whose reports are the evidence for its results. Empty if it has a `checkpoint_version`."""
    hash_remotely: HashRemotely
    hash_first: HashRemotely
    key: Key
    first_key: Key | None
    """If it has records of the first release."""
    history: History
    verdicts: Verdicts
    checks: FootprintChecks


class History(NamedTuple):
    """What the directory knew of a function when the job began."""

    earlier: bool
    """The function had checkpoints."""
    why_missing: str
    profile: Record | None
    """To be stored with its first result, unless it is there already."""


@dataclass(slots=True, eq=False, repr=False)
class Call:
    function: Function
    scope: Scope
    arguments: bytes
    """The hash of the arguments, without the values of references."""
    inputs: Sequence[bytes]
    """The objects that they refer to."""
    classes: Sequence[type]
    ticket: int
    """The placeholder in `payload`."""
    identities: list[Identity] = field(default_factory=list)
    key: bytes = b""
    unwritten_name: bytes = b""
    """The name of the call, until it has replaced the placeholder."""
    footprint: Footprint = field(init=False)
    """The footprint in its record."""

    task: TaskRecord = field(init=False)
    payload: bytes = field(init=False)
    number: bytes = field(init=False)
    first_arguments: bytes | None = field(init=False)
    """The hash of the arguments as the first release computed it; set if the function has a `first_key`."""


class CheckpointedCalls(Feature):
    """`store` and `bookkeeper` are the driver's. `first_identities` hashes as the first release did.
    `on_large_result` receives a call before it releases its arguments, its large results, and whether it has run."""

    def __init__(
        self,
        runtime: Runtime,
        job: Job,
        store: CheckpointStore | None,
        requests: Requests,
        identities: Identities,
        tasks: TaskManager,
        submitter: TaskSubmitter,
        actors: ActorSubmitter,
        wake: Callable[[Address, bytes], None],
        handoff: Handoff,
        store_copies: StoreCopies,
        first_identities: Identities,
        bookkeeper: Bookkeeper | None,
        on_large_result: Callable[[Call, list[bytes], bool], None],
        tracer: Tracer,
    ) -> None:
        self._runtime = runtime
        self._job = job
        self._store = store
        self._requests = requests
        self._identities = identities
        self._tasks = tasks
        self._submitter = submitter
        self._actors = actors
        self._wake = wake
        self._handoff = handoff
        self._store_copies = store_copies
        self._first_identities = first_identities
        self._bookkeeper = bookkeeper
        self._on_large_result = on_large_result
        self._tracer = tracer
        self._footprints: dict[bytes, list[Footprint]] = {}
        """What the workers of each running call have sent."""
        self._profiled: set[str] = set()
        self._address = Address(runtime.worker_id, runtime.endpoint)
        self.code_tags: dict[bytes, bytes] = {}
        """The code tags of the checkpointed results that this process owns, by object."""
        self._running: dict[bytes, Call] = {}
        self._warned: set[tuple[str, str]] = set()

    def warn(self, function: str, topic: str, why: str) -> None:
        """The driver logs one warning for each function and topic."""
        if (function, topic) not in self._warned:
            text = f"{function} is not checkpointed, and will run again in a later run: {why}"
            self._warned.add((function, topic))
            if self._store is not None:
                self._store.warn(function, topic, text)
            else:
                self._requests.send(self._job.driver, "warn", (function, topic, text), lambda result: None)

    # --- before it runs -----------------------------------------------------------------------------------------------

    def submit(self, call: Call) -> None:
        """Adds the returns, as `TaskSubmitter.submit` does. Not under the lock. In the driver, a stored call whose
        inputs are identified is complete on return."""
        runtime = self._runtime
        task = call.task
        task.function.is_checkpointed = True
        if call.inputs:
            self._identities.hash_ready(call.inputs)
        if task.actor is not None:
            task.awaits_commit = True
            self._actors.submit(task.actor, task, call.payload)
            call.payload = task.frame or task.args
        with runtime.lock:
            if task.actor is None:
                self._submitter.defer(task, call.payload, "waits for its arguments, to look up its checkpoint")
            identities = self._identities.get_all(call.inputs) if self._store is not None else None
            if identities is None:
                self._identities.request_all(call.inputs, call.function.hash_remotely, partial(self._look_up, call))
                runtime.flush()
                return
            self._name(call, identities)
        assert self._store is not None
        record = None
        holds = False
        try:
            record = self._store.lookup(call.function.name, call.key) if call.key else None
            if record is not None and record.footprint:
                call.footprint = footprints.decode(record.footprint)
                holds = call.function.checks.obviously_holds(call.footprint)
        finally:
            with runtime.lock:
                self._on_record(call, record, holds)
                if runtime.effects:
                    runtime.run_effects()

    def _name(self, call: Call, identities: list[Identity], numbered: bytes | None = None) -> None:
        """Sets the key, if the call can have one. `numbered` is the driver's answer for an actor's call."""
        function = call.function
        hashes = [each for each in identities if isinstance(each, bytes)] if identities else ()
        if len(hashes) < len(identities):
            if why := next(each for each in identities if isinstance(each, str)):
                self.warn(function.name, "arguments", why)
            return
        try:
            if numbered is None:
                name, call.number = call.scope.number_call(function.key.label, call.arguments, *hashes)
            else:
                name, call.number = msgspec.msgpack.decode(numbered)
        except OSError as error:
            self.warn(function.name, "write", str(error))
            return
        call.identities, call.key, call.unwritten_name = identities, combine(name, function.key.code), name

    def _write_ticket(self, call: Call) -> None:
        """Puts the name into the arguments. Only a call that runs needs it there."""
        name, call.unwritten_name = call.unwritten_name, b""
        if not name:
            return
        if (offset := ticket_offset(call.payload, call.ticket)) is not None:
            call.payload = with_ticket(call.payload, offset, ticket_of(name, stores=True))
        else:
            call.key = b""
            why = "an argument contains the random number that ftray chose for the call"
            self.warn(call.function.name, "arguments", why)

    def _look_up(self, call: Call, identities: list[Identity]) -> None:
        if call.scope.actor and self._is_deferred(call) and all(isinstance(each, bytes) for each in identities):
            parts = call.scope.actor, call.function.key.label, call.arguments, *identities
            self._requests.send(self._job.driver, "number_call", parts, partial(self._on_numbered, call, identities))
        else:
            self._on_numbered(call, identities, None)

    def _on_numbered(self, call: Call, identities: list[Identity], numbered: bytes | None) -> None:
        if self._is_deferred(call):
            self._name(call, identities, numbered)
        if call.key:
            self._fetch(call, call.key, partial(self._on_record, call))
        else:  # not at once: a failure would recurse through a chain of calls
            self._handoff.post_locked(partial(self._on_record, call, None))

    def _fetch(self, call: Call, key: bytes, found: Callable[[Record | None], None]) -> None:
        def answered(content: bytes | None) -> None:
            found(None if content is None else formats.decode_record(content))

        self._requests.send(self._job.driver, "lookup", (call.function.name, key), answered)

    def _is_deferred(self, call: Call) -> bool:
        task = call.task
        is_waiting = task.state is DEFERRED if task.actor is None else task.awaits_commit and task.state is not ENDED
        return is_waiting and not self._runtime.closed

    def _on_record(self, call: Call, record: Record | None, footprint_holds: bool = False) -> None:
        function = call.function
        if not function.checks.is_ready:
            function.checks.request(b"", footprints.EMPTY, lambda why: self._on_record(call, record))
            return
        if record is None:
            if function.first_key is not None and call.key and self._is_deferred(call):
                self._look_up_first(call, function.first_key)
            else:
                self._decide(call, None, function.history.why_missing)
            return
        why = function.verdicts.known.get(record.evidence)
        if why is not None and (why or footprint_holds or not record.footprint):
            self._decide(call, record, why)
        elif self._is_deferred(call):
            if call.task.actor is None:
                self._tasks.table.park(call.task, DEFERRED, "waits until its stored result has been checked")
            if why is None:
                function.verdicts.request(record.evidence, partial(self._on_record, call, record, footprint_holds))
            else:
                call.footprint = footprints.decode(record.footprint)
                function.checks.request(call.key, call.footprint, partial(self._decide, call, record))

    def _look_up_first(self, call: Call, first: Key) -> None:
        """Looks a call up under the key of the first release. A result that is found there keeps that key as its
        identity, by which the calls after it are found."""
        hashed = [object_id for object_id in call.inputs if object_id in self._identities.by_content]

        def found(key: bytes, record: Record | None) -> None:
            if record is not None and len(record.values) == call.task.num_returns and not _why_untrusted(call, record):
                call.key = key
            self._decide(call, record, call.function.history.why_missing if record is None else REUSED)

        def identified(identities: list[Identity]) -> None:
            if key := _first_key(call, first, dict(zip(hashed, identities))):
                self._fetch(call, key, partial(found, key))
            else:
                found(b"", None)

        self._first_identities.request_all(hashed, call.function.hash_first, identified)

    def _decide(self, call: Call, record: Record | None, why: str) -> None:
        """Completes a call from its record, unless there is a reason why not."""
        if not self._is_deferred(call):
            return
        if record is not None and record.footprint is None:
            why = why or _why_untrusted(call, record)
        if record is None or why or len(record.values) != call.task.num_returns:
            self._count(call, why or NOT_STORED)
            self.run(call)
            return
        if record.footprint is None:
            self._on_reused(call, Footprint(unchecked=OF_EARLY_RELEASE))
        elif record.footprint:
            self._on_reused(call, call.footprint)
        if (queue := call.task.actor) is not None:
            queue.take_out(call.task)
            self._actors.pump(queue)
        self._tasks.table.move(call.task, ENDED)
        self._count(call, REUSED)
        self._resolve(call, record, ran=False)
        self._tasks.release(call.task)

    def _on_reused(self, call: Call, footprint: Footprint) -> None:
        function = call.function
        terms = function.checks.terms
        if footprint.actors or footprint.caveats or footprint.unchecked or terms.aftermath.shared:
            for caveat in footprints.caveats_of(footprint) + terms.caveats_of(footprint):
                self._requests.send(self._job.driver, "caveat", (function.name, caveat), lambda result: None)
        if footprint.files and self._bookkeeper is not None:
            self._bookkeeper.aftermaths.on_used(function.name, call.key, footprint)
        elif footprint.files:
            used = function.name, call.key, footprints.encode(footprint)
            self._requests.send(self._job.driver, "used", used, lambda result: None)
        if self._tracer.traces:
            self._tracer.on_subtask(call.task.task_id, function.checks.site, footprint)

    def _count(self, call: Call, outcome: str) -> None:
        name = call.function.name
        earlier = call.function.history.earlier
        if not call.key:
            outcome = NO_KEY
        if self._bookkeeper is not None:
            self._bookkeeper.count(name, outcome, earlier)
        elif earlier:
            self._requests.send(self._job.driver, "count", (name, outcome, earlier), lambda result: None)

    def run(self, call: Call) -> None:
        """Starts a call that has waited for its lookup."""
        task = call.task
        self._write_ticket(call)
        if call.key:
            self._running[task.task_id] = call
            self._footprints[task.task_id] = []
        if task.actor is None:
            self._submitter.start(task, call.payload)
            return
        task.frame, task.args = (call.payload, b"") if task.frame else (b"", call.payload)
        task.awaits_commit = False
        self._wake(self._job.driver, task.actor.actor_id)
        self._actors.pump(task.actor)

    def key_of(self, task: TaskRecord) -> tuple[str, bytes] | None:
        """The function and key of a running call, whose progress may be the function's first use of its logs."""
        if (call := self._running.get(task.task_id)) is None:
            return None
        self._send_profile(call.function)
        return call.function.name, call.key

    def saves_results(self, task: TaskRecord) -> bool:
        return self.key_of(task) is not None

    def _resolve(self, call: Call, record: Record, ran: bool) -> None:
        task_id = call.task.task_id
        count = call.task.num_returns
        object_ids = [task_id + INDEX0] if count == 1 else return_ids(task_id, count)
        classes = (*call.function.classes, *call.classes) if record.classes else ()
        payloads = results.payloads_of(record, classes, self._job, call.function.name, self._address, object_ids)
        entries = self._runtime.entries
        states = self._runtime.states
        wanted = []
        large = []
        if call.inputs:
            self._identities.used.update(call.inputs)
        for object_id, value, payload, identity in zip(
            object_ids, record.values, payloads, _identities_of(call, record)
        ):
            if (entry := entries.get(object_id)) is not None and entry.state is PENDING:
                self._identities.known[object_id] = identity
                self.code_tags[object_id] = record.code_tags
                if isinstance(value, Large):
                    payload = self._store_copies.named_in(object_id, payload)
                    large.append(object_id)
                states.resolve(object_id, entry, payload, wake=False)
                wanted.append((object_id, entry))
        if large and call.task.actor is None:  # A kept call would keep its actor alive.
            self._on_large_result(call, large, ran)
        for object_id, entry in wanted:
            states.wake(object_id, entry)

    # --- after it has run ---------------------------------------------------------------------------------------------

    def on_footprint(self, task_id: bytes, site: bytes, content: bytes) -> None:
        """A traced task, checkpointed or not, says what it has done. That of all its attempts counts."""
        footprint = footprints.decode(content)
        if task_id in self._footprints:
            self._footprints[task_id].append(footprint)
        self._tracer.on_subtask(task_id, site, footprint)

    def _record_of(self, call: Call, payloads: list[bytes], sent: list[Footprint]) -> Record:
        record = results.record_of(payloads, (*call.function.classes, *call.classes))
        record.footprint = b""
        if sent:
            call.footprint = footprint = footprints.for_record(sent, call.function.checks.terms.job)
            record.footprint = footprints.encode(footprint)
            if footprint.doubt:
                self.warn(call.function.name, "footprint", footprint.doubt)
        return record

    def on_task_failed(self, task: TaskRecord, error: object) -> None:
        self._footprints.pop(task.task_id, None)
        self._running.pop(task.task_id, None)

    def holds_back_results(self, task: TaskRecord, message: TaskReturns | None, payload: Any) -> bool:
        """A task has returned: one small value, or what `message` says. True if its results are delivered from here,
        once they are durable."""
        call = self._running.pop(task.task_id, None)
        if message is not None and message.footprint is not None:
            self.on_footprint(task.task_id, *message.footprint)
        sent = self._footprints.pop(task.task_id, [])
        if LOADER_NAME in (payload := bytes(payload)):
            self._store_copies.adopt(task, message, payload)
        if call is None or task.cancelled:
            return False
        payloads = [payload] if message is None else self._split(call, message, payload)
        if payloads is None or not self._are_storable(call, payloads):
            return False
        call.task = task
        record = self._record_of(call, payloads, sent)
        reason = "has returned, and waits until its checkpoint is written"
        holds = self._tasks.hold(task, reason, partial(self._resolve, call, record, True))
        if call.inputs:  # One that was reconstructed meanwhile may have another value than the key says.
            commit = partial(self._commit, call, record, holds)
            self._identities.request_all(call.inputs, call.function.hash_remotely, commit)
        else:
            self._commit(call, record, holds, [])
        return True

    def _split(self, call: Call, message: TaskReturns, payload: bytes) -> list[bytes] | None:
        if any(value.refs for value in message.returns):
            self.warn(call.function.name, "result", results.BOUND_TO_SESSION)
            return None
        if any(value.kind != kinds.INLINE for value in message.returns):
            return None  # its worker could not store it, and has warned
        payloads = []
        offset = 0
        for size in message.sizes or [value.size for value in message.returns]:
            payloads.append(payload[offset : offset + size])
            offset += size
        return payloads

    def _are_storable(self, call: Call, payloads: list[bytes]) -> bool:
        if all(map(results.is_storable, payloads)):
            return True
        self.warn(call.function.name, "result", results.BOUND_TO_SESSION)
        return False

    def _commit(self, call: Call, record: Record, holds: Holds, identities: list[Identity]) -> None:
        if identities == call.identities:
            self._send_commit(call, record, lambda result: holds.release())
        else:
            holds.release()

    def _send_commit(self, call: Call, record: Record, reply: Callable[[bytes | None], None]) -> None:
        function = call.function
        driver = self._job.driver
        record.code_tags = function.key.tag
        if call.inputs:
            record.code_tags = result_tags(record.code_tags, (self.code_tags.get(x, b"") for x in call.inputs))
        self._send_profile(function)
        if self._bookkeeper is not None:
            self._bookkeeper.commit(function.name, call.key, record, function.source, reply)
        else:
            arguments = function.name, call.key, formats.encode_record(record), function.source
            self._requests.send(driver, "commit_result", arguments, reply)

    def _send_profile(self, function: Function) -> None:
        if function.history.profile is not None and function.name not in self._profiled:
            self._profiled.add(function.name)
            profile = function.name, profile_key(function.name), formats.encode_record(function.history.profile)
            self._requests.send(self._job.driver, "commit", profile, lambda result: None)

    # --- local mode ---------------------------------------------------------------------------------------------------

    def run_locally(self, call: Call) -> None:
        """All steps, where submitting a task runs it. The inputs must be ready. Not under the lock."""
        assert self._store is not None
        runtime = self._runtime
        task = call.task
        self._identities.hash_ready(call.inputs)
        with runtime.lock:
            self._name(call, self._identities.get_all(call.inputs) or [""] * len(call.inputs))
        if not (checks := call.function.checks).is_ready:
            checks.check([])
            checks.is_ready = True
        record, why = self._find_locally(call) if call.key else (None, NO_KEY)
        why = why or _why_untrusted(call, record)
        if record is not None and not why and len(record.values) == task.num_returns:
            with runtime.lock:
                self._submitter.defer(task, call.payload, "")
                self._decide(call, record, REUSED)
                runtime.flush()
            return
        with runtime.lock:
            self._write_ticket(call)
            self._count(call, why or NOT_STORED)
            sent = self._footprints[task.task_id] = []
        self._submitter.submit(task, call.payload)
        object_ids = return_ids(task.task_id, task.num_returns)
        with runtime.lock:
            self._footprints.pop(task.task_id, None)
            entries = [runtime.entries[object_id] for object_id in object_ids]
            if not call.key or not entries or any(entry.state is not INLINE for entry in entries):
                return
            if not self._are_storable(call, payloads := [entry.value for entry in entries]):
                return
            record = self._record_of(call, payloads, sent)
            self._identities.known.update(zip(object_ids, _identities_of(call, record)))
            self._send_commit(call, record, (stored := Answer()).give)
            self.code_tags.update(dict.fromkeys(object_ids, record.code_tags))
            runtime.flush()
        while not block(runtime.reactor, stored.waiter, 1.0):
            runtime.check_open()

    def _find_locally(self, call: Call) -> tuple[Record | None, str]:
        """A call's record, and why it cannot be used."""
        assert self._store is not None
        function = call.function
        record = self._store.lookup(function.name, call.key, verify=True)
        if record is not None:
            call.footprint = footprints.decode(record.footprint)
            why = function.verdicts.check_here(record.evidence)
            return record, why or function.checks.check([(call.key, call.footprint)])[0]
        if function.first_key is not None:
            hashed = [object_id for object_id in call.inputs if object_id in self._identities.by_content]
            self._first_identities.hash_ready(hashed)
            key = _first_key(call, function.first_key, {x: self._first_identities.known.get(x, "") for x in hashed})
            if key and (record := self._store.lookup(function.name, key, verify=True)) is not None:
                call.key = call.key if _why_untrusted(call, record) else key
                return record, REUSED
        return None, function.history.why_missing


def _why_untrusted(call: Call, record: Record | None) -> str:
    is_unchecked = record is not None and record.footprint is None
    return unchecked(OF_EARLY_RELEASE) if is_unchecked and not call.function.checks.terms.trusts else ""


def _identities_of(call: Call, record: Record) -> list[bytes]:
    return results.identities_of(call.key, record, call.footprint.inputs_digest if record.footprint else b"")


def _first_key(call: Call, first: Key, hashed: Mapping[bytes, Identity]) -> bytes:
    """Empty if the call had none."""
    identities = [hashed.get(object_id, known) for object_id, known in zip(call.inputs, call.identities, strict=True)]
    hashes = [each for each in identities if isinstance(each, bytes)]
    if call.first_arguments is None or len(hashes) < len(identities):
        return b""
    return combine(
        combine(combine(call.scope.name, first.label, call.first_arguments, *hashes), call.number), first.code
    )
