"""Functions and classes in the GCS: the caller exports each once per session, and the worker fetches it.

Role: shell. An oversized function is rejected at the call, before anything is sent. If the GCS still refuses one, the
reason is stored in its place, so waiting workers raise it instead of hanging.

A worker whose GCS does not answer also asks the task's submitter, so that tasks run while the only head stalls. Actor
classes need no such path: an actor cannot start without the GCS.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, NamedTuple

from ftray.exceptions import FtrayError
from ftray.gcs.state.commands import JobKvPut
from ftray.gcs.state.tables import Code
from ftray.serialization.codec import deserialize, dump_inband, loading_refs
from ftray.worker.objects.access import Answer
from ftray.worker.rpc.gcs_access import wait_for_gcs
from ftray.worker.rpc.import_paths import stamped, unstamped
from ftray.worker.rpc.recent_exports import QUESTION
from ftray.worker.runtime.interrupts import interruptible
from ftray.worker.runtime.waiting import block

if TYPE_CHECKING:
    from ftray.ownership.tasks import FunctionInfo
    from ftray.wire.messages import PeerHello
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

FUNCTIONS = "functions"
"""The key-value namespace of exported functions and classes."""
COMMAND_BYTES = 4096
"""Message space reserved for the command around the function."""
ASK_SUBMITTER_MS = 100.0
"""How long a worker waits for the GCS alone."""


class Refused(NamedTuple):
    """Stored in the GCS in place of a function that it refused."""

    why: str


def export(core: Core, function: FunctionInfo, data: bytes) -> None:
    """Stores a function or class for as long as its job lasts. Not under the lock.

    Raises ValueError when it is too large.
    """
    core.runtime.check_entry()
    data = stamped(core, data)
    limit = min(core.runtime.config.value_bytes_max, core.runtime.config.frame_bytes_max - COMMAND_BYTES)
    if len(data) > limit:
        raise ValueError(
            f"{function.name} takes {len(data):,} bytes when serialised, over the limit of {limit:,}: it captures a "
            "large object. Put that with ftray.put(), and pass the reference as an argument"
        )

    def answered(result: Any) -> None:
        if result is None or result.code in (Code.OK, Code.ENDED) or core.runtime.closed:
            return
        log.error("the GCS refused %s: %s %s", function.name, result.code, result.message)
        reason = dump_inband(Refused(f"{function.name} could not be sent to workers: {result.message}"))
        core.gcs.command(
            JobKvPut(core.runtime.job_id, FUNCTIONS, function.function_id, reason, False), lambda result: None
        )

    with core.runtime.lock:
        core.exports.add(function.function_id, data)
        core.gcs.command(JobKvPut(core.runtime.job_id, FUNCTIONS, function.function_id, data), answered)
        core.runtime.reactor.flush_dirty()


def _read(core: Core, function_id: bytes, submitter: PeerHello | None) -> bytes | None:
    """The serialized function, from the GCS or the submitter, whichever answers first."""
    answer = Answer()
    question = 0

    def received(data: bytes | None) -> None:
        if answer.message is None:
            answer.give(data)

    with core.runtime.lock:
        core.gcs.read_kv(FUNCTIONS, function_id, received, wait=True, immutable=True)
        core.runtime.reactor.flush_dirty()
    if submitter is not None and not block(core.runtime.reactor, answer.waiter, ASK_SUBMITTER_MS / 1000):
        with core.runtime.lock:
            line = core.peers.link_to(submitter.worker_id, submitter.endpoint)
            if line is not None:
                arguments = {"id": function_id.hex()}
                question = core.questions.ask(line, QUESTION, arguments, lambda data: received(data) if data else None)
                core.runtime.reactor.flush_dirty()
    try:
        wait_for_gcs(core, answer, "fetching a function that has not run here yet")
    finally:
        with core.runtime.lock:
            core.questions.cancel(question)
    data: bytes | None = answer.message
    return data


def fetch(core: Core, function_id: bytes, submitter: PeerHello | None = None) -> Any:
    """An exported function or class. Not under the lock. Raises unpickling errors, or FtrayError if refused."""
    data = _read(core, function_id, submitter)
    if data is None:
        raise FtrayError("the function could not be fetched: no GCS answers")
    data = unstamped(data)
    with loading_refs(core.peers.ref_loader(None)):
        function = deserialize(data)
    if isinstance(function, Refused):
        raise FtrayError(function.why)
    return interruptible(function)
