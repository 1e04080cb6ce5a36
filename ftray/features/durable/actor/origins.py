"""Names the objects that a durable actor's running methods have made, in a way that is the same in each run.

Role: shell. An object's *origin* is a hash of the function, the options and the arguments that make it. By that, a
repeated method finds the results of its earlier run (`earlier_results.py`). A submission is only queued, under the
runtime's lock. Its arguments are unpickled and hashed, not under that lock, when a result is passed to a durable actor
or the queue has grown large. So most methods hash nothing.

Equal tasks are interchangeable, and have one origin. Equal calls of an actor are not, and neither are equal actors, so
their origins include their ordinal number in the method.
"""

from __future__ import annotations

import pickle
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Mapping
from functools import lru_cache
from io import BytesIO
from typing import Any, NamedTuple

from ftray.base import system
from ftray.base.ids import (
    PUT_INDEX,
    TASK_ID_BYTES,
    children_prefix,
    creator_of_group,
    group_among,
    return_ids,
    task_id_of,
)
from ftray.base.serialization.by_value import set_class_state
from ftray.base.serialization.codec import deserialize
from ftray.base.wire.placement import Where
from ftray.exceptions import FtrayError
from ftray.features.durable.caller.recorder import ActorOptions
from ftray.features.durable.log.outgoing_calls import CALL_BYTES
from ftray.features.durable.log.records import Source, SourceKind
from ftray.features.durable.value_digests import digest_of
from ftray.owner.references.objects import location_of
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.objects.store_client import UnreadableError
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.records import TaskRecord

DIGESTS_KEPT = 4096
FUNCTIONS_KEPT = 100_000
QUEUED_BYTES_MAX = 16 << 20
"""The limit on the arguments that are kept only to be hashed."""
KNOWN_MIN = 100_000
"""Beyond this number of origins, those of freed objects are forgotten."""


class _Submission(NamedTuple):
    task: TaskRecord
    payload: bytes
    pinned_ids: tuple[bytes, ...]
    puts: list[ObjectRef[Any]]
    actor_options: ActorOptions | None


class _Returned(NamedTuple):
    """The objects that a task has made itself, and has returned inside one of its results."""

    result_id: bytes
    inner_ids: list[bytes]


class _Names(NamedTuple):
    origin: bytes
    unique: bytes = b""
    """A name that also tells a submission from equal ones, by its method's call and its ordinal number."""


class _Run:
    """What is known about the methods that have run since the last staging."""

    def __init__(self) -> None:
        self.queue: deque[_Submission | _Returned] = deque()
        self.queued_bytes = 0
        self.names: dict[bytes, _Names] = {}
        """By the task id of each submission."""
        self.ordinals: Counter[tuple[bytes, bytes]] = Counter()
        self.known_max = KNOWN_MIN


class Origins:
    """Computes the origins of the objects that the running methods have made. `committed` has the objects
    that the log names, and `actors` the ids of the actors that are known here. `renamed` maps the ids of objects in
    earlier incarnations to those in this one."""

    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        committed: Container[bytes],
        actors: Container[bytes],
        renamed: Mapping[bytes, bytes],
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._committed = committed
        self._actors = actors
        self._renamed = renamed
        self._former: dict[bytes, bytes] | None = None
        """The id that each object had in the previous incarnation, while that incarnation's methods are repeated."""
        self._variants: OrderedDict[bytes, tuple[bytes, bool]] = OrderedDict()
        """By function id: a digest that tells the function from others of its name, and whether its calls have a
        checkpoint ticket. The id and the ticket differ between incarnations."""
        self._run = _Run()
        self._hashing = system.RLock()
        self._read_put = lru_cache(DIGESTS_KEPT)(self._hash_put)
        self.in_use = True
        """Whether `clear` has anything to do."""

    # --- under the runtime's lock ------------------------------------------------------------------------------------

    def on_submitted(self, task: TaskRecord, payload: bytes, actor_options: ActorOptions | None = None) -> None:
        """Notes a task, an actor call or the creation of an actor."""
        run = self._run
        if task.task_id in run.names:  # It was named before its submission.
            return
        puts: list[ObjectRef[Any]] = []
        run.queued_bytes += CALL_BYTES + len(payload)
        for object_id in task.pinned_ids:
            if object_id.endswith(PUT_INDEX) and self._is_new_put(object_id):
                entry = self._runtime.entries[object_id]
                entry.local += 1
                puts.append(ObjectRef(object_id, self._objects))
                if (location := location_of(entry)) is not None:
                    run.queued_bytes += location.size
                elif isinstance(entry.value, bytes):
                    run.queued_bytes += len(entry.value)
        run.queue.append(_Submission(task, payload, task.pinned_ids, puts, actor_options))
        self.in_use = True
        if run.queued_bytes > QUEUED_BYTES_MAX:
            run.queued_bytes = 0
            self._objects.callbacks.submit(self.hash_queued)

    def on_ended(self, task: TaskRecord) -> None:
        for result_id in return_ids(task.task_id, max(task.num_returns, 0)):
            if (entry := self._runtime.entries.get(result_id)) is not None and entry.contains:
                prefix = children_prefix(task.task_id, task.attempt)
                self._run.queue.append(_Returned(result_id, [x for x in entry.contains if x.startswith(prefix)]))

    def clear(self) -> None:
        """Forgets all submissions, because no method that has run so far will continue or be repeated."""
        self._run.queue.clear()
        self._run = _Run()
        self._former = {}
        self.in_use = False

    def name_of(self, task_id: bytes) -> bytes:
        """Returns the unique name of a submission, which is empty until `hash_queued` has run."""
        names = self._run.names.get(task_id)
        return b"" if names is None else names.unique

    # --- not under the lock ------------------------------------------------------------------------------------------

    def on_exported(self, function_id: bytes, code: object, has_ticket: bool) -> None:
        self._variants[function_id] = digest_of(code, name_of=bytes), has_ticket
        if len(self._variants) > FUNCTIONS_KEPT:
            self._variants.popitem(last=False)

    def name_before_submission(self, task: TaskRecord, payload: bytes) -> bytes:
        with self._runtime.lock:
            self.on_submitted(task, payload)
        self.hash_queued()
        return self.name_of(task.task_id)

    def add_alias(self, task_id: bytes, earlier_id: bytes) -> None:
        """Gives a task's names to the earlier one whose results stand for its own."""
        with self._hashing:
            if (names := self._run.names.get(task_id)) is not None:
                self._run.names[earlier_id] = names

    def sources_of(self, object_ids: Iterable[bytes]) -> list[Source]:
        """The sources of these objects, and then of the references inside the puts among them."""
        return _walk(object_ids, self._source_of)

    def _source_of(self, object_id: bytes) -> tuple[Source, list[bytes]]:
        entry = self._runtime.entries.get(object_id)
        if entry is None or entry.guards:
            return Source(object_id), []
        is_new = entry.owner is None and object_id not in self._committed
        if entry.owner is None and object_id.endswith(PUT_INDEX):
            # A committed put counts by its value too: a cache may have supplied it that the next incarnation lacks.
            if is_new or not entry.contains:
                digest, inner_ids = self._read_put(object_id)
                if digest:
                    return Source(object_id, SourceKind.BOX if inner_ids else SourceKind.PUT, digest), inner_ids
        else:
            self.hash_queued()
            if task_id_of(object_id) in self._run.names:
                kind = SourceKind.HANDLE if task_id_of(object_id) in self._actors else SourceKind.RESULT
                return Source(object_id, kind, self._origin_of(object_id)), []
        return Source(object_id, SourceKind.UNKNOWN if is_new else SourceKind.FIXED), []

    def hash_queued(self) -> None:
        with self._hashing:
            run = self._run
            while True:
                try:
                    item = run.queue.popleft()
                except IndexError:  # A test for emptiness could race with `clear`.
                    break
                if isinstance(item, _Submission):
                    self._name_submission(run, item)
                    continue
                outer = self._origin_of(item.result_id)
                for position, inner_id in enumerate(item.inner_ids):
                    run.names[task_id_of(inner_id)] = _Names(digest_of((outer, position)))
            if len(run.names) > run.known_max:
                self._forget_freed(run)

    def _name_submission(self, run: _Run, item: _Submission) -> None:
        task = item.task
        if task.idempotency_key:  # The callee and the key decide the result.
            run.names[task.task_id] = _Names(digest_of((self._origin_of(item.pinned_ids[-1]), task.idempotency_key)))
            return
        variant, has_ticket = self._variants.get(task.function.function_id, (b"", False))
        outline, nested_ids = _outline(item.payload, has_ticket)
        callee_ids = item.pinned_ids[-1:] if task.actor is not None else ()
        inputs = [self._origin_of(x) for x in (*callee_ids, *(x for _, x in task.deps), *nested_ids)]
        environment = task.cls.environment if task.cls is not None else ""
        own_environment = "" if environment == self._runtime.environment else environment
        call = task.function.own_name, variant, own_environment, outline, *(position for position, _ in task.deps)
        origin = digest_of((*call, self._options_of(item), *inputs))
        run.ordinals[task.parent_id, origin] += 1
        ordinal = run.ordinals[task.parent_id, origin]
        unique = b"%b%b%d" % (origin, task.parent_id, ordinal)
        run.names[task.task_id] = _Names(digest_of((origin, ordinal)) if task.method else origin, unique)

    def _options_of(self, item: _Submission) -> object:
        task = item.task
        if (actor := item.actor_options) is not None:
            own_environment = "" if actor.environment == self._runtime.environment else actor.environment
            return own_environment, _placement(actor.resources, actor.where)
        if task.cls is None:  # Calls of an actor have their ordinal numbers.
            return None
        return task.options.name, _placement(task.cls.family.resources, task.cls.family.where)

    def _origin_of(self, object_id: bytes) -> bytes:
        """That of a result, of a new put by its contents, and of any other object by its id."""
        if (names := self._run.names.get(task_id_of(object_id))) is not None:
            return names.origin + object_id[TASK_ID_BYTES:]
        if self._is_new_put(object_id):
            return digest_of(_walk([object_id], self._part_of_put))
        if self._former is None:
            self._former = {present: former for former, present in self._renamed.items()}
        return self._former.get(object_id, object_id)

    def _part_of_put(self, object_id: bytes) -> tuple[bytes, list[bytes]]:
        return self._read_put(object_id) if self._is_new_put(object_id) else (self._origin_of(object_id), [])

    def _is_new_put(self, object_id: bytes) -> bool:
        entry = self._runtime.entries.get(object_id)
        is_own = entry is not None and entry.owner is None
        return is_own and object_id.endswith(PUT_INDEX) and object_id not in self._committed

    def _hash_put(self, object_id: bytes) -> tuple[bytes, list[bytes]]:
        """Returns the `_outline` of an object that this process owns."""
        entry = self._runtime.entries[object_id]
        try:
            if location_of(entry) is not None:
                return _outline(self._objects.views_of([object_id])[0])
        except FtrayError, UnreadableError:
            return b"", []
        return _outline(entry.value) if isinstance(entry.value, bytes) else (b"", [])

    def _forget_freed(self, run: _Run) -> None:
        with self._runtime.lock:
            needed = {task_id_of(object_id) for object_id in self._runtime.entries}
            for item in run.queue:
                object_ids = item.pinned_ids if isinstance(item, _Submission) else (item.result_id,)
                needed.update(task_id_of(x) for x in object_ids)
            run.names = {task_id: names for task_id, names in run.names.items() if task_id in needed}
        run.known_max = KNOWN_MIN + 2 * len(run.names)


def _placement(resources: Mapping[str, float], where: Where | None) -> object:
    """Returns the resources and placement in a form that is the same in each incarnation. A placement group that an
    actor has created counts by its creator, whose next incarnation may create it again."""
    group_id = group_among(resources) or b""
    amounts = {name.removesuffix(group_id.hex()): float(amount) for name, amount in resources.items()}
    return amounts, creator_of_group(group_id)[0], where


def _walk[T](object_ids: Iterable[bytes], visit: Callable[[bytes], tuple[T, list[bytes]]]) -> list[T]:
    """Visits the objects, and then once each object that a visit has found inside another."""
    found = []
    ids = list(object_ids)
    seen = set(ids)
    for object_id in ids:  # Puts may contain each other in chains that are too long for recursion.
        value, inner_ids = visit(object_id)
        found.append(value)
        ids += [x for x in inner_ids if x not in seen]
        seen.update(inner_ids)
    return found


class _OutlineLoader(pickle.Unpickler):
    """Loads a handle or its method as a tuple, because the actor may have ended since. It leaves the attributes of
    classes alone, which the method may have changed since."""

    def find_class(self, module: str, name: str) -> Any:
        if module.startswith("ftray.") and name in ("_load_handle", "_load_method"):
            return lambda *fields: fields[:-1]
        found = super().find_class(module, name)
        return (lambda cls, state: None) if found is set_class_state else found


def _outline(data: bytes | memoryview, has_ticket: bool = False) -> tuple[bytes, list[bytes]]:
    """The digest of a packed value without its references, and their ids. The digest is empty if it does not load."""
    object_ids: dict[bytes, None] = {}

    def note(object_id: bytes, owner: bytes, endpoint: str) -> object:
        object_ids[object_id] = None
        return object()

    def load(pickled: bytes, buffers: Any = None) -> Any:
        return _OutlineLoader(BytesIO(pickled), buffers=buffers).load()

    try:
        value: Any = deserialize(data, note, load) if data else ()
    except FtrayError:
        return b"", list(object_ids)
    if has_ticket:
        value = value[:-1] if type(value) is tuple else [value[0][:-1], value[1]]
    return digest_of(value, name_of=bytes), list(object_ids)
