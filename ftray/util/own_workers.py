"""Cluster workers that serve one pool or executor, and nothing else.

Role: shell, on both sides. A pool's workers are actors. An executor's are task workers whose environment has an
`EXECUTOR_VARIABLE` that no other running executor uses. They exit when it ends, because only an exit runs `atexit`
functions and finalisers, and closes files.

Rejected: a new value of the variable for each executor. Nodes preload libraries for an environment, and the session
keeps a scheduling class for each.
"""

from __future__ import annotations

import sys

from ftray.base import system
from ftray.base.serialization.by_value import received_definition, share_globals
from ftray.base.wire.messages import ExitWorker
from ftray.base.wire.peer_messages import PeerQuery
from ftray.features.core import Core
from ftray.features.current_core import get_core
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.runtime_env import decode, encode

EXECUTOR_VARIABLE = "FTRAY_EXECUTOR"


class EndWorker(PeerQuery):
    """A request whose only answer is the worker's death. A worker that has run no call of an executor refuses it."""

    what = "end_executor_worker"


def adopt_main() -> None:
    """In a worker: makes the main program's functions share their globals, and lets `pickle` find its definitions."""
    share_globals()
    if system.owns_interpreter and get_core().execution is not None:
        vars(sys.modules["__main__"])["__getattr__"] = received_definition


def reserve_worker() -> None:
    """In a worker, before its first call of an executor."""
    adopt_main()
    core = get_core()
    environment = decode(core.runtime.environment)
    # Tasks that this worker submits get its environment. Without the variable, they run in other workers.
    environment["env_vars"] = {name: text for name, text in environment.env_vars().items() if name != EXECUTOR_VARIABLE}
    core.runtime.environment = encode(environment)
    if (execution := core.execution) is not None:
        with core.runtime.lock:
            core.peers.serve(EndWorker, lambda *_: execution.receiver.post(ExitWorker("its executor has ended")))


def end_workers(core: Core, variable: str) -> None:
    """Returns when the workers with this value of `EXECUTOR_VARIABLE` have exited, or the session has ended. One that
    stays has run no call, and may serve the next executor. For a client, this runs in its proxy."""
    with core.runtime.lock:
        classes = core.submitter.dispatcher.classes.values()
        leased = [each.workers for each in classes if each.workers and variable in each.environment]
    for workers in leased:
        _end(core, workers)


def _end(core: Core, workers: dict[bytes, str]) -> None:
    runtime = core.runtime
    answers = []
    with runtime.lock:
        for worker in list(workers.items()):
            if not runtime.closed and (channel := core.peers.link_to(*worker)) is not None:
                answers.append(Answer())
                core.peers.ask(channel, EndWorker(), answers[-1].give)
                runtime.flush()
    while answers and not runtime.closed:
        if block(runtime.reactor, answers[-1].waiter, 1.0):
            answers.pop()
    with runtime.lock:
        for worker_id in [each for each in workers if each in core.peers.dead]:
            del workers[worker_id]
