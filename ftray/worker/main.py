"""A worker process, from fork to exit.

Role: shell. `features/worker_entry.py` builds the worker with its features, and calls `set_up_process`, `begin` and
`run` in each child of the fork server.
"""

from __future__ import annotations

import contextlib
import logging
import traceback

import msgspec

from ftray.base import system
from ftray.base.ids import content_hash
from ftray.base.wire.handover import Arrivals
from ftray.base.wire.handshake import ROLE_PEER, ROLE_TASK
from ftray.base.wire.internal_errors import EXIT_STATUS, end_worker
from ftray.base.wire.loop import TrioLoop
from ftray.base.wire.messages import RegisterClient
from ftray.base.wire.process_endpoints import worker_socket
from ftray.base.wire.reactor import Handler, Link
from ftray.base.wire.resolver import NAMES
from ftray.base.wire.user_signals import raised_by_handler
from ftray.owner.shell.owner import Owner
from ftray.owner.shell.rpc import import_paths
from ftray.owner.shell.runtime import fork_guard
from ftray.owner.shell.runtime.start import WorkerStart
from ftray.owner.shell.runtime.waiting import block
from ftray.store.arena import Arena
from ftray.store.scoreboard import Scoreboard, map_scoreboard
from ftray.worker.actor_host.host import exit_uncleanly
from ftray.worker.diagnostics import debugging
from ftray.worker.diagnostics.stacks import allow_profiling, install_stack_signal
from ftray.worker.execution.environment import imitate_worker
from ftray.worker.execution.printing import OutputCapture, TaskStream, wrap_streams
from ftray.worker.execution.state import WorkerState
from ftray.worker.wiring import Execution

OOM_SCORE = "500"
"""Added to a worker's kernel OOM score, where 1,000 stands for all memory."""
_outputs: list[OutputCapture] = []


def _log_to(stream: TaskStream) -> None:
    """Sends the runtime's log to stderr through its own handler, leaving the root logger to user code."""
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logging.Formatter("%(asctime)s %(name)s %(levelname)s %(message)s"))
    logger = logging.getLogger("ftray")
    logger.addHandler(handler)
    logger.propagate = False  # avoids duplicate lines


def _raise_oom_score() -> None:
    """Makes the kernel's OOM killer prefer a worker to the node or driver, if it acts before the memory monitor."""
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:  # it may not be permitted
        file.write(OOM_SCORE)


def prepare_libraries(assignment: bytes) -> None:
    """In a library server: takes the streams, variables and directory that a worker with this assignment has."""
    _outputs.append(wrap_streams())  # Libraries keep the streams that they find, for their logging handlers.
    imitate_worker(assignment)
    msgspec.msgpack.Decoder(import_paths.Stamp)  # Otherwise each worker would evaluate its annotations.


def set_up_process(start: WorkerStart) -> OutputCapture:
    """Takes over the streams, the log and the signals of a new worker."""
    output = _outputs[0] if _outputs else wrap_streams()
    if system.owns_interpreter:
        _log_to(output.streams[1])
        _raise_oom_score()
        fork_guard.install()
        debugging.install(f"{start.session_dir}/sockets")
        install_stack_signal()
    return output


def begin(owner: Owner, start: WorkerStart) -> Scoreboard | None:
    """Gives the owner this worker's identity, and maps the worker's scoreboard."""
    endpoint = worker_socket(start.session_dir, start.worker_id, start.is_successor)
    # A successor has its predecessor's worker id, under which the GCS would take its commands for stale copies.
    own_id = content_hash(start.worker_id + start.node_id + b"%d" % system.getpid()) if start.is_successor else b""
    owner.begin(start.worker_id, endpoint, own_id)
    owner.runtime.node_id = start.node_id
    owner.runtime.raylet_endpoint = start.raylet_endpoint
    return map_scoreboard(start.arena_fd, start.scoreboard_offset) if start.scoreboard_offset else None


def run(owner: Owner, execution: Execution, start: WorkerStart) -> None:
    """Registers with the raylet, and runs pushed tasks until the worker exits. Never returns."""
    runtime = owner.runtime
    endpoint = runtime.endpoint
    NAMES.share(start.session_dir)
    owner.objects.attach(Arena(start.arena_fd, start.arena_bytes))
    owner.peers.absent = start.is_successor

    def accept(link: Link) -> Handler | None:
        if link.role == ROLE_TASK:
            return None if start.is_successor else execution.receiver.accept(link)
        return owner.peers if link.role == ROLE_PEER else None

    if start.is_successor:  # An earlier one that was killed before it registered has left this socket.
        with contextlib.suppress(FileNotFoundError):
            system.unlink(endpoint.removeprefix("unix:"))
    runtime.reactor.listen(endpoint, Arrivals(runtime.reactor, accept, start.worker_id).accept)
    import_paths.install(runtime, owner.peers)
    hello = RegisterClient(start.worker_id, system.getpid(), endpoint, driver=False)
    try:
        owner.raylet.connect(start.raylet_endpoint, hello)
    except ConnectionError, FileNotFoundError:  # the node has died since it started this worker
        system.exit_now(1)
    runtime.start_loop(TrioLoop(runtime.reactor))
    block(runtime.reactor, owner.raylet.registered.waiter, None)
    registered = owner.raylet.registered.message
    if registered is None:
        system.exit_now(1)
    if system.owns_interpreter:
        allow_profiling(owner.raylet.link)
    owner.gcs.set_endpoints(list(registered.gcs_endpoints))
    if start.is_successor:  # It runs no user code, but owns objects that must survive a drain.
        execution.shutdown.install()
    try:
        execution.executor.run()
    except BaseException as error:
        if not _is_user_exit(execution.state, error):
            end_worker("the worker's main loop", error)
            system.exit_now(EXIT_STATUS)
    execution.receiver.flush_before_exit()
    execution.shutdown.exit()


def _is_user_exit(state: WorkerState, error: BaseException) -> bool:
    """Whether user code exited outside a call, such as a signal handler that raises or calls `sys.exit`."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    for each in (error, error.__cause__):  # trio wraps it as an internal error
        if isinstance(each, SystemExit):
            error = each
            break
        if each is not None and raised_by_handler(each):
            traceback.print_exception(each)
            state.exit_code, state.exit_reason = 1, f"a signal handler raised {type(each).__name__} between calls"
            return True
    if not isinstance(error, SystemExit):
        return False
    if not exit_uncleanly(state, error):
        state.exit_reason = "sys.exit was called"
    return True
