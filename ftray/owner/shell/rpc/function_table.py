"""Functions and classes in the GCS: the caller exports each once per session, and the worker fetches it.

Role: shell. An oversized function is rejected at the call, before anything is sent. If the GCS still refuses one, the
reason is stored in its place, so waiting workers raise it instead of hanging. The alias allows functions that exceed
one value of the GCS, which are stored in parts (`code_parts.py`).

A worker whose GCS does not answer also asks the task's submitter, so that tasks run while the only head stalls. Actor
classes need no such path: an actor cannot start without the GCS.

A process that exports much code only *holds* it in the GCS, and releases it when its last `Export` is gone: the program
has dropped the function, and no task, lineage or actor needs it. The GCS deletes code that no process holds. Code that
must outlive this process's use of it, and is saved nowhere else, is never released (`keep`).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from ftray.base.pickled_names import stable_name
from ftray.base.serialization.codec import deserialize, dump_inband, loading_refs
from ftray.base.serialization.package_versions import trailer_of
from ftray.base.wire.peer_messages import PeerQuery
from ftray.exceptions import FtrayError
from ftray.gcs.state.commands import HoldKey, JobKvPut, ReleaseKeys
from ftray.gcs.state.namespaces import FUNCTIONS, JOB_KEYS
from ftray.gcs.state.tables import Code, kv_key
from ftray.owner.shell.rpc import code_parts
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.import_paths import stamp_size, stamped, unstamped
from ftray.owner.shell.rpc.peers import Peers, Reply
from ftray.owner.shell.rpc.version_warnings import VersionWarnings
from ftray.owner.shell.runtime.interrupts import interruptible
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, block

if TYPE_CHECKING:
    from ftray.base.wire.messages import PeerHello
    from ftray.owner.tasks.records import FunctionInfo

log = logging.getLogger("ftray.worker")

COMMAND_BYTES = 4096
"""Message space reserved for the command around the function."""
ASK_SUBMITTER_MS = 100.0
"""How long a worker waits for the GCS alone."""
RECENT_BYTES_MAX = 16 << 20
CODE_BYTES_MIN = 16 << 10
"""What a small function counts for, with its records and its loaded form."""
PERMANENT_BYTES = 4 << 20
"""The first code that a process exports stays until the job ends, up to this size. Most programs thus never hold or
release any."""
RELEASE_BYTES = 1 << 20
"""Dropped code is released in batches of this size. Until then it may be exported again, and workers keep its state."""
RELEASE_COUNT_MAX = 1_000


@stable_name
class Refused(NamedTuple):
    """Stored in the GCS in place of a function that it refused."""

    why: str


class GetFunction(PeerQuery):
    """From a worker to its task's submitter, which replies with the serialized function if it still has it."""

    what = "function"
    function_id: bytes


class RecentExports:
    """Keeps the newest export, and older ones while all together fit into `bytes_max`."""

    def __init__(self, bytes_max: int = RECENT_BYTES_MAX) -> None:
        self._data: dict[bytes, bytes] = {}
        self._free_bytes = bytes_max

    def add(self, function_id: bytes, data: bytes) -> None:
        """Remembers a serialized function, and evicts the oldest ones if necessary."""
        self._free_bytes += len(self._data.pop(function_id, b"")) - len(data)
        while self._free_bytes < 0 and self._data:
            self._free_bytes += len(self._data.pop(next(iter(self._data))))
        self._data[function_id] = data

    def get(self, function_id: bytes) -> bytes | None:
        """The serialized function, unless it is unknown or was evicted."""
        return self._data.get(function_id)

    def discard(self, function_id: bytes) -> None:
        self._free_bytes += len(self._data.pop(function_id, b""))


class Export:
    """Keeps a function or class in the GCS for as long as this object lives."""

    __slots__ = ("_dropped", "_function_id", "_size_bytes")

    def __init__(self, function_id: bytes, size_bytes: int, dropped: deque[bytes]) -> None:
        self._function_id = function_id
        self._size_bytes = size_bytes
        self._dropped = dropped

    def __del__(self) -> None:
        self._dropped.append(self._function_id)

    def take_size(self) -> int:
        """Returns the code's size the first time, and then 0, so that the lineage counts it with only one task."""
        size, self._size_bytes = self._size_bytes, 0
        return size


class HeldCode:
    """Decides which exports are held, and when they are released."""

    def __init__(self) -> None:
        self.kept: set[bytes] = set()
        """Never released."""
        self.size_bytes = 0
        """The total size of the code that is held."""
        self.dropped: deque[bytes] = deque()
        """Finalisers append to it."""
        self._permanent_bytes = 0
        self._held: dict[bytes, tuple[int, int]] = {}
        """The size of each, and its number of `Export`s."""
        self._unused: dict[bytes, None] = {}
        self._unused_bytes = 0

    def add(self, function_id: bytes, size_bytes: int) -> Export | None:
        """None if the code is to stay until the job ends."""
        if function_id in self.kept:
            return None
        size, users = self._held.get(function_id) or (max(size_bytes, CODE_BYTES_MIN), 0)
        if function_id in self._unused:
            del self._unused[function_id]
            self._unused_bytes -= size
        elif not users:
            if self._permanent_bytes + size <= PERMANENT_BYTES:
                self._permanent_bytes += size
                self.kept.add(function_id)
                return None
            self.size_bytes += size
        self._held[function_id] = size, users + 1
        return Export(function_id, size_bytes, self.dropped)

    def take_unused(self) -> list[bytes]:
        """The code to release now."""
        while self.dropped:
            function_id = self.dropped.popleft()
            size, users = self._held[function_id]
            self._held[function_id] = size, users - 1
            if users == 1:
                self._unused[function_id] = None
                self._unused_bytes += size
        if self._unused_bytes < RELEASE_BYTES:
            return []
        unused, self._unused, self._unused_bytes = self._unused, {}, 0
        self.size_bytes -= sum(self._held.pop(x)[0] for x in unused)
        return [x for x in unused if x not in self.kept]


def is_internal_code(code: object) -> bool:
    return str(getattr(code, "__module__", "")).startswith(("ftray.", "ray."))


class FunctionTable:
    split_bytes_max = 0
    """Code up to this size is accepted even if it must be stored in parts. The alias sets it."""

    def __init__(self, runtime: Runtime, gcs: GcsAccess, peers: Peers) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._peers = peers
        self.recent = RecentExports()
        self.held = HeldCode()
        self.internal_names: set[str] = set()
        """The remote functions and classes of ftray's own libraries that this process has used."""
        self._held_parts: dict[bytes, list[bytes]] = {}
        """The keys of the parts of held code, by its id."""
        self.versions = VersionWarnings(runtime, peers)
        peers.serve(GetFunction, self._on_query)

    def note_use(self, code: Any) -> None:
        if is_internal_code(code):
            self.internal_names.add(code.__name__)

    def export(self, function: FunctionInfo, data: bytes, droppable: bool = False) -> None:
        """Stores a function or class for as long as its job lasts, or if `droppable` for as long as `function.export`
        lives. Not under the lock.

        Raises ValueError when it is too large.
        """
        runtime = self._runtime
        runtime.check_entry()
        data = stamped(runtime, data)
        config = runtime.config
        limit = min(max(config.value_bytes_max, self.split_bytes_max), config.frame_bytes_max - COMMAND_BYTES)
        if len(data) > limit:
            raise ValueError(
                f"{function.name} takes {len(data):,} bytes when serialised, over the limit of {limit:,}: it "
                "captures a large object. Put that with ftray.put(), and pass the reference as an argument"
            )
        self._store(function, data, droppable)

    def _store(self, function: FunctionInfo, data: bytes, droppable: bool) -> None:
        if droppable:
            with self._runtime.lock:
                function.export = self.held.add(function.function_id, len(data))
        self.publish(function.function_id, function.name, data, holds=function.export is not None)

    def publish(self, function_id: bytes, name: str, data: bytes, holds: bool = False) -> None:
        """Like `export`, for code that was exported before, as `recent` had it."""
        runtime = self._runtime

        def answered(result: Any) -> None:
            if result is None or result.code in (Code.OK, Code.ENDED) or runtime.closed:
                return
            log.error("the GCS refused %s: %s %s", name, result.code, result.message)
            reason = dump_inband(Refused(f"{name} could not be sent to workers: {result.message}"))
            self._gcs.command(JobKvPut(runtime.job_id, FUNCTIONS, function_id, reason, False), lambda result: None)

        own_value = data
        parts: dict[bytes, bytes] = {}
        if len(data) > runtime.config.value_bytes_max >= code_parts.PART_BYTES:
            own_value, parts = code_parts.split(function_id, data, stamp_size(data), len(trailer_of(data)))
        with runtime.lock:
            self.recent.add(function_id, data)
            for key, value in (*parts.items(), (function_id, own_value)):
                if holds:
                    self._gcs.command(HoldKey(runtime.job_id, FUNCTIONS, key, value, runtime.worker_id), answered)
                else:
                    self._gcs.command(JobKvPut(runtime.job_id, FUNCTIONS, key, value), answered)
            if holds:
                if parts:
                    self._held_parts[function_id] = list(parts)
                self.release_unused()
            runtime.reactor.flush_dirty()

    def release_unused(self) -> None:
        """Releases the code that is no longer used here. Under the lock."""
        runtime = self._runtime
        unused = []
        for function_id in self.held.take_unused():
            self.recent.discard(function_id)
            unused += [function_id, *self._held_parts.pop(function_id, ())]
        for start in range(0, len(unused), RELEASE_COUNT_MAX):
            keys = tuple(unused[start : start + RELEASE_COUNT_MAX])
            self._gcs.command(ReleaseKeys(runtime.job_id, FUNCTIONS, keys, runtime.worker_id), lambda result: None)

    def keep(self, function_id: bytes) -> None:
        """Leaves exported code in the GCS until the job ends."""
        self.held.kept.add(function_id)

    def code_to_save(self, function_id: bytes) -> bytes | None:
        """The code to save with a task that another process may run again. If this one no longer has it, the GCS keeps
        it instead. Under the lock."""
        if (data := self.recent.get(function_id)) is None:
            self.keep(function_id)
        return data

    def inherit(self, functions: Mapping[bytes, bytes]) -> None:
        """A successor serves all the code of its lineage: the GCS may not have it any more."""
        self.recent = RecentExports(sum(map(len, functions.values())))
        for function_id, data in functions.items():
            self.recent.add(function_id, data)

    def list_exported(self, then: Callable[[set[bytes]], None]) -> None:
        """Calls back with the ids of the code that the GCS has for this job. Under the lock."""
        prefix = self._runtime.job_id + kv_key(FUNCTIONS, b"")
        self._gcs.kv_keys(JOB_KEYS, prefix, lambda keys: then({key[len(prefix) :] for key in keys}))

    def _read(self, function_id: bytes, submitter: PeerHello | None = None) -> bytes:
        """The value under a function's key, from the GCS or the submitter, whichever answers first."""
        runtime = self._runtime
        answer = Answer()

        def received(data: bytes | None) -> None:
            if answer.message is None:
                answer.give(data)

        with runtime.lock:
            self._gcs.read_kv(FUNCTIONS, function_id, received, wait=True, immutable=True)
            runtime.reactor.flush_dirty()
        if submitter is not None and not block(runtime.reactor, answer.waiter, ASK_SUBMITTER_MS / 1000):
            with runtime.lock:
                line = self._peers.link_to(submitter.worker_id, submitter.endpoint)
                if line is not None:
                    self._peers.ask(line, GetFunction(function_id), lambda data: received(data) if data else None)
                    runtime.reactor.flush_dirty()
        self._gcs.wait(answer, "fetching a function that has not run here yet")
        data: bytes | None = answer.message
        if data is None:
            raise FtrayError("the function could not be fetched: no GCS answers")
        return data

    def fetch(self, function_id: bytes, submitter: PeerHello | None = None) -> Any:
        """An exported function or class. Not under the lock. Raises unpickling errors, or FtrayError if refused."""
        return self.fetch_sized(function_id, submitter)[0]

    def fetch_sized(
        self, function_id: bytes, submitter: PeerHello | None, inspect: Callable[[bytes], None] | None = None
    ) -> tuple[Any, int]:
        """Like `fetch`, with the bytes that it counts for. `inspect` gets the pickle before it is loaded."""
        data = unstamped(self._read(function_id, submitter))
        data = code_parts.join(function_id, data, self._read)
        if inspect is not None:
            inspect(data)
        with loading_refs(None):
            function = deserialize(data)
        if isinstance(function, Refused):
            raise FtrayError(function.why)
        self.versions.on_loaded(function, data)
        return interruptible(function), max(len(data), CODE_BYTES_MIN)

    def _on_query(self, peer: PeerHello, query: GetFunction, reply: Reply) -> None:
        reply(self.recent.get(query.function_id))
