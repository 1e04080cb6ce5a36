"""Functions and classes in the GCS: the caller exports each once per session, and the worker fetches it.

Role: shell. An oversized function is rejected at the call, before anything is sent. If the GCS still refuses one, the
reason is stored in its place, so waiting workers raise it instead of hanging.

A worker whose GCS does not answer also asks the task's submitter, so that tasks run while the only head stalls. Actor
classes need no such path: an actor cannot start without the GCS.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, NamedTuple

from ftray.exceptions import FtrayError, ProtocolError
from ftray.gcs.state.commands import JobKvPut
from ftray.gcs.state.tables import Code
from ftray.serialization.codec import deserialize, dump_inband, loading_refs
from ftray.serialization.pickled_names import stable_name
from ftray.wire.peer_messages import PeerQuery
from ftray.worker.rpc.gcs_access import GcsAccess
from ftray.worker.rpc.import_paths import stamped, unstamped
from ftray.worker.rpc.peers import Peers, Reply
from ftray.worker.runtime.interrupts import interruptible
from ftray.worker.runtime.state import Runtime
from ftray.worker.runtime.waiting import Answer, block

if TYPE_CHECKING:
    from ftray.ownership.tasks import FunctionInfo
    from ftray.wire.messages import PeerHello

log = logging.getLogger("ftray.worker")

FUNCTIONS = "functions"
"""The key-value namespace of exported functions and classes."""
COMMAND_BYTES = 4096
"""Message space reserved for the command around the function."""
ASK_SUBMITTER_MS = 100.0
"""How long a worker waits for the GCS alone."""
RECENT_BYTES_MAX = 16 << 20


@stable_name
class Refused(NamedTuple):
    """Stored in the GCS in place of a function that it refused."""

    why: str


class GetFunction(PeerQuery):
    """From a worker to its task's submitter, which replies with the serialized function if it still has it."""

    what = "function"
    id: str
    """In hex."""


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


class FunctionTable:
    def __init__(self, runtime: Runtime, gcs: GcsAccess, peers: Peers) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._peers = peers
        self.recent = RecentExports()
        peers.serve(GetFunction, self._on_query)

    def export(self, function: FunctionInfo, data: bytes) -> None:
        """Stores a function or class for as long as its job lasts. Not under the lock.

        Raises ValueError when it is too large.
        """
        runtime = self._runtime
        runtime.check_entry()
        data = stamped(runtime, data)
        limit = min(runtime.config.value_bytes_max, runtime.config.frame_bytes_max - COMMAND_BYTES)
        if len(data) > limit:
            raise ValueError(
                f"{function.name} takes {len(data):,} bytes when serialised, over the limit of {limit:,}: it "
                "captures a large object. Put that with ftray.put(), and pass the reference as an argument"
            )
        self.publish(function.function_id, function.name, data)

    def publish(self, function_id: bytes, name: str, data: bytes) -> None:
        """Like `export`, for code that was exported before, as `recent` had it."""
        runtime = self._runtime

        def answered(result: Any) -> None:
            if result is None or result.code in (Code.OK, Code.ENDED) or runtime.closed:
                return
            log.error("the GCS refused %s: %s %s", name, result.code, result.message)
            reason = dump_inband(Refused(f"{name} could not be sent to workers: {result.message}"))
            self._gcs.command(JobKvPut(runtime.job_id, FUNCTIONS, function_id, reason, False), lambda result: None)

        with runtime.lock:
            self.recent.add(function_id, data)
            self._gcs.command(JobKvPut(runtime.job_id, FUNCTIONS, function_id, data), answered)
            runtime.reactor.flush_dirty()

    def _read(self, function_id: bytes, submitter: PeerHello | None) -> bytes | None:
        """The serialized function, from the GCS or the submitter, whichever answers first."""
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
                    self._peers.ask(line, GetFunction(function_id.hex()), lambda data: received(data) if data else None)
                    runtime.reactor.flush_dirty()
        self._gcs.wait(answer, "fetching a function that has not run here yet")
        data: bytes | None = answer.message
        return data

    def fetch(self, function_id: bytes, submitter: PeerHello | None = None) -> Any:
        """An exported function or class. Not under the lock. Raises unpickling errors, or FtrayError if refused."""
        data = self._read(function_id, submitter)
        if data is None:
            raise FtrayError("the function could not be fetched: no GCS answers")
        data = unstamped(data)
        with loading_refs(None):
            function = deserialize(data)
        if isinstance(function, Refused):
            raise FtrayError(function.why)
        return interruptible(function)

    def _on_query(self, peer: PeerHello, query: GetFunction, reply: Reply) -> None:
        try:
            function_id = bytes.fromhex(query.id)
        except ValueError:
            raise ProtocolError(f"{query.id!r:.100} is not the id of a function") from None
        reply(self.recent.get(function_id))
