"""The core of a driver or worker: one lock, one reactor, the reference table, and their components.

Role: shell. `Core` connects the components and runs the effects of the reference table:
- `objects.ObjectPlane`: values, `get`, `wait`, `put`, the node's store
- `submit.Submitter`: tasks, leases, retries
- `actors.ActorClient`: actors created and called here
- `liveness.Liveness`: peer connections and failure detection
- `peers.Peers`: borrowing, and serving values to borrowers
- `raylet_client.RayletClient`: the link to this node's raylet
- `outcomes.Outcomes`: results of tasks and calls
- `recovery.Recovery`: recovers lost objects; `reconstruction` is its logic
- `cancelling.Canceller`: cancels tasks submitted here
- `execution.Executor`: runs pushed tasks, in workers
- `callbacks.Callbacks`: threads for work that must not run under the lock

Rules: no code blocks, calls user code or serialises under `lock`. Each entry from a user thread begins with `drain`
(released references) and ends with `settle` (effects). Finalisers only append to `released` and `unviewed`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.config import Config
from ftray.exceptions import LocalRayletDiedError, NotInitializedError
from ftray.ownership.objects import PENDING
from ftray.ownership.references import (
    AckReturns,
    AddBorrower,
    BorrowLost,
    Forgot,
    Freed,
    PinAtOwner,
    RemoveBorrower,
    TaskMayReply,
)
from ftray.worker.rpc.peer_queries import Questions
from ftray.worker.rpc.recent_exports import RecentExports
from ftray.worker.runtime.callbacks import Callbacks
from ftray.worker.runtime.state import Runtime

if TYPE_CHECKING:
    from ftray.ownership.reconstruction import Reconstruction
    from ftray.worker.execution.executor import Executor
    from ftray.worker.objects.access import ObjectPlane
    from ftray.worker.objects.borrowing import Peers
    from ftray.worker.rpc.gcs_access import GcsAccess
    from ftray.worker.rpc.liveness import Liveness
    from ftray.worker.rpc.raylet_client import RayletClient
    from ftray.worker.submission.actor_submitter import ActorClient
    from ftray.worker.submission.cancellation import Canceller
    from ftray.worker.submission.placement_groups import Groups
    from ftray.worker.submission.recovery import Recovery
    from ftray.worker.submission.streams import Streams
    from ftray.worker.submission.task_manager import Outcomes
    from ftray.worker.submission.task_submitter import Submitter

log = logging.getLogger("ftray.worker")


class Core:
    """The runtime state of one driver or worker. `worker_id` identifies it in the cluster."""

    objects: ObjectPlane
    outcomes: Outcomes
    submitter: Submitter
    actors: ActorClient
    liveness: Liveness
    peers: Peers
    streams: Streams
    raylet: RayletClient
    reconstruction: Reconstruction
    recovery: Recovery
    gcs: GcsAccess
    groups: Groups
    canceller: Canceller
    executor: Executor | None

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        runtime.hooks = self
        self.executor = None
        self.sites: dict[bytes, str] | None = None
        """Where objects were created, for `ftray memory`; None unless `record_call_sites` is set."""
        self.log_sink: Callable[[Any], None] | None = None
        self.trace_sink: Callable[[bytes], None] | None = None
        """Receives event log lines, in a driver that traces."""
        self.on_let_go: Callable[[], None] | None = None
        """Called after effects such as freeing or forgetting objects, which an exiting worker may await."""
        self.callbacks = Callbacks(self)
        self.questions = Questions()
        self.exports = RecentExports()

        self.adopt_config(runtime.config)

    def adopt_config(self, config: Config) -> None:
        """Applies the session's settings, which a driver receives when it registers."""
        self.runtime.config = config
        if config.record_call_sites and self.sites is None:
            self.sites = {}

    # --- entry points -----------------------------------------------------------------------------------------------

    def ask_node(self, what: str, arguments: dict[str, Any]) -> Any:
        """Answers a CLI query in a session that has no node."""
        raise LocalRayletDiedError("this session has no node")

    def run_effects(self) -> None:
        """Carries out what the reference table decided, under the lock."""
        table = self.runtime.table
        while table.effects:
            for effect in table.take_effects():
                if isinstance(effect, Freed):
                    self.objects.freed(effect.object_id, effect.entry)
                elif isinstance(effect, Forgot):
                    self.objects.forgot(effect.object_id, effect.entry)
                elif isinstance(effect, AddBorrower):
                    self.peers.add_borrower(effect.owner, effect.owner_endpoint, effect.object_ids)
                elif isinstance(effect, RemoveBorrower):
                    self.peers.remove_borrower(effect.owner, effect.owner_endpoint, effect.object_ids)
                elif isinstance(effect, PinAtOwner):
                    self.peers.pin_at_owner(effect.owner, effect.owner_endpoint, effect.object_ids)
                elif isinstance(effect, BorrowLost):
                    self.objects.borrow_lost(effect.object_id, effect.entry)
                elif isinstance(effect, AckReturns):
                    self.peers.ack_returns(effect.token)
                elif isinstance(effect, TaskMayReply) and self.executor is not None:
                    self.executor.replies.may_reply(effect.token)
        if self.on_let_go is not None:
            self.on_let_go()

    def drop_views(self) -> None:
        self.objects.drop_views()

    def send_demands(self) -> None:
        if self.submitter.dispatcher.lagging:
            self.submitter.say_demands()

    def tick(self) -> bool:
        return self.submitter.tick()

    def stop_loop(self) -> None:
        """Ends the service loop and the callback threads, and closes all links."""
        self.callbacks.close()
        self.runtime.stop_loop()

    def fail_all(self, error: Exception) -> None:
        """Fails every pending object with `error`, on node death or shutdown. Under the lock."""
        self.runtime.closed = True
        self.runtime.close_reason = str(error)
        self.raylet.fail_all(error)
        if self.runtime.is_driver:
            self.gcs.close()  # fails the requests that wait for it
        for object_id, entry in list(self.runtime.entries.items()):
            if entry.state is PENDING:
                self.runtime.states.fail(object_id, entry, error)


class _Process:
    def __init__(self) -> None:
        self.core: Core | None = None


process = system.process_local(_Process)


def set_core(core: Core | None) -> None:
    """Sets this process's core."""
    process.core = core


def get_core() -> Core:
    """This process's core. Raises NotInitializedError."""
    core = process.core
    if core is None:
        raise NotInitializedError(
            "ftray is not running in this process: call ftray.init() first (and not after ftray.shutdown(), "
            "nor in a child made by os.fork)"
        )
    return core


def core_or_none() -> Core | None:
    """This process's core, if there is one."""
    return process.core
