"""A worker process, from the fork to its end.

Role: shell. Called by the template in the forked child. Registers with the raylet, then the main thread runs what is
pushed.
"""

from __future__ import annotations

import logging
import sys

from ftray import system
from ftray.config import Config
from ftray.store.arena import Arena
from ftray.wire.handover import Arrivals
from ftray.wire.handshake import ROLE_PEER, ROLE_TASK
from ftray.wire.messages import RegisterClient
from ftray.wire.names import NAMES
from ftray.wire.reactor import Handler, Link
from ftray.worker import core as core_module
from ftray.worker import debugging, import_paths, inheritance
from ftray.worker.actor_modes import leaves
from ftray.worker.assembly import assemble
from ftray.worker.core import Core
from ftray.worker.execution import Executor
from ftray.worker.printing import TaskStream, wrap_streams
from ftray.worker.stacks import install_stack_signal
from ftray.worker.start import WorkerStart
from ftray.worker.waiting import block

OOM_SCORE = "500"
"""Added to the kernel's points for a worker, of 1,000 for all of the memory."""


def _log_to(stream: TaskStream) -> None:
    """What the runtime logs goes to the worker's stderr by a handler of its own: the root logger is left to the user's
    code, as in a program."""
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logging.Formatter("%(asctime)s %(name)s %(levelname)s %(message)s"))
    logger = logging.getLogger("ftray")
    logger.addHandler(handler)
    logger.propagate = False  # or it would be said twice


def _first_to_go() -> None:
    """Should the kernel run out of memory before the memory monitor acts, it ends a worker, not the node or driver."""
    try:
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write(OOM_SCORE)
    except OSError:
        pass  # not allowed here: then the kernel chooses as it does


def worker_main(start: WorkerStart) -> None:
    """Runs a worker; never returns."""
    prints = wrap_streams()
    if system.owns_interpreter:
        _log_to(prints.streams[1])
        _first_to_go()
        inheritance.install()
        debugging.install()
        install_stack_signal()
    config: Config = start.config
    endpoint = f"unix:{start.session_dir}/sockets/w-{start.worker_id.hex()[:12]}.sock"
    core = Core(config, start.token, start.cluster_id, start.worker_id, endpoint, is_driver=False)
    core.node_id = start.node_id
    core.raylet_endpoint = start.raylet_endpoint
    executor = Executor(core, prints)
    executor.interrupts.install()
    core.executor = executor
    NAMES.share(start.session_dir)
    assemble(core, start.session_dir)
    core.objects.arena = Arena(start.arena_fd, start.arena_bytes)
    core.peers.absent = start.heir

    def accept(link: Link) -> Handler | None:
        if link.role == ROLE_TASK:
            executor.moving.greet(link)
            return executor.greeting
        return core.peers if link.role == ROLE_PEER else None

    core.reactor.listen(endpoint, Arrivals(core.reactor, accept).accept)
    core_module.set_core(core)
    import_paths.install(core)
    hello = RegisterClient(start.worker_id, system.getpid(), endpoint, driver=False)
    try:
        core.raylet.connect(start.raylet_endpoint, hello)
    except (ConnectionError, FileNotFoundError):  # the node has died since it started this worker
        system.exit_now(1)
    core.start_loop()
    block(core.reactor, core.raylet.registered.waiter, None)
    registered = core.raylet.registered.message
    if registered is None:
        system.exit_now(1)
    core.endpoint = registered.endpoint
    core.gcs.set_endpoints(list(registered.gcs_endpoints))
    if start.heir:  # It runs no user code, but owns objects that must survive a drain.
        executor.ending.install()
    try:
        executor.run()
    except BaseException as error:
        if not _wants_end(executor, error):
            logging.getLogger("ftray.worker").exception("the worker's main loop failed")
            sys.stderr.flush()
            system.exit_now(70)
    executor.write_out()
    executor.ending.leave()


def _wants_end(executor: Executor, error: BaseException) -> bool:
    """Whether the user's code has ended the process from outside of a call: a signal handler that calls `sys.exit`."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    if isinstance(error.__cause__, SystemExit):  # trio takes it for a fault of its own
        error = error.__cause__
    if not isinstance(error, SystemExit):
        return False
    if not leaves(executor, error):
        executor.exiting = "sys.exit was called"
    return True
