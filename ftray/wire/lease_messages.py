"""What the owners of tasks and a raylet say to each other about leased workers.

Role: pure data, a part of the union in `messages.py`, which gives these names on.
"""

from __future__ import annotations

from ftray.wire.store_messages import Whereabouts
from ftray.wire.values import Message
from ftray.wire.where import Where


class LeaseDemand(Message, tag=21):
    """'I want `want` leases of this class in all', replacing what was said of the class before."""

    class_id: int
    want: int
    resources: dict[str, float] | None = None
    name: str = ""
    environment: str = ""
    """The runtime environment as JSON (`runtime_env.py`), empty for the job's; said with `resources`."""
    retriable: bool = True
    """Its tasks may be repeated if the memory monitor ends their worker; said with `resources`."""
    prefer: bytes = b""
    """The node that holds most of their arguments, if that matters."""
    spread: bool = False
    """They are to go round the nodes."""
    arguments: dict[bytes, Whereabouts] = {}
    """Large ones of the task that is next: they are fetched before it gets a lease."""
    where: Where | None = None
    """The nodes that may run them, if not all; said with `resources`."""
    last: bool = False
    """None is wanted, and this id is never named again: the class can be forgotten."""
    failed_on: tuple[bytes, ...] = ()
    """Nodes to use only while all others are busy."""
    excluded: tuple[bytes, ...] = ()
    """Nodes to use only if no other node can run the class."""


class ReturnLeases(Message, tag=22):
    lease_ids: tuple[int, ...]


class WorkerBlocked(Message, tag=23):
    """The sending worker waits in `get`: lend its CPU."""


class WorkerUnblocked(Message, tag=24):
    pass


class WorkerOwns(Message, tag=39):
    """Others would lose objects, actors or running tasks with the sending worker, or would not any more."""

    owns: bool


class WorkerKeeps(Message, tag=51):
    """The sending worker serves nobody any more, and stays for what it owns. `spare`: for objects alone of which nobody
    can say whether they are held."""

    spare: bool = False


class OwnerGone(Message, tag=57):
    """To a leased worker: who has leased it is dead, and what it runs is of no use to anybody. Answered by
    `WorkerFree`, when it runs nothing any more; or it asks to be killed."""

    owner: bytes


class WorkerFree(Message, tag=58):
    pass


class EndInOrder(Message, tag=128):
    """To a worker, before the SIGTERM that ends it because its job is over. The node goes on, and so does what others
    hold: the worker leaves a `Bequeath` if anybody does."""


class Bequeath(Message, tag=122):
    """The sending driver or worker is about to end, and others hold objects that it owns. Payload: what its heir must
    know (`worker/succession.py`). The node sees to one."""

    holders: tuple[bytes, ...] = ()
    """Who holds them."""
    repeats: bool = False
    """Detached actors may be made anew from them, whoever holds them now."""


class Inherit(Message, tag=123):
    """To a new worker, which has the id of one that has ended: go on in its place. Payload as of `Bequeath`. Answered
    by `Inherited`."""


class Inherited(Message, tag=124):
    pass


class KillWorker(Message, tag=34):
    """An owner asks to SIGKILL a worker it has leased, or a worker itself (forced cancel)."""

    worker_id: bytes
    reason: str


class LeaseGranted(Message, tag=41):
    class_id: int
    lease_id: int
    worker_id: bytes
    endpoint: str
    node_id: bytes
    pid: int
    once: bool = False
    """For one task: the next one goes to another node."""


class LeaseInfeasible(Message, tag=42):
    """No node could ever grant this class. With nothing `missing` one has come that could."""

    class_id: int
    missing: str
    never: bool = False
    """Nor will there be one: it was asked for on a node that is dead."""
    waits: bool = False
    """A lost node could run it: the tasks wait for a replacement."""


class LeaseReclaim(Message, tag=43):
    """Others wait: give back idle leases of any class, and `lease_id` (if not 0) once its running tasks are done."""

    lease_id: int = 0


class LeaseEnvironmentFailed(Message, tag=53):
    """The runtime environment of this class could not be set up here."""

    class_id: int
    error: str


class WorkerDoomed(Message, tag=52):
    """To the owner that has leased a worker: it is about to be killed because the node is short of memory. Answered by
    `DoomedSeen`, so that its end is not taken for a crash."""

    worker_id: bytes
    reason: str
    drained: bool = False
    """It is because the node is to end: what runs there runs elsewhere, for nothing."""


class DoomedSeen(Message, tag=38):
    """The owner knows that this worker is about to be killed."""

    worker_id: bytes


LeaseMessage = (
    LeaseDemand | ReturnLeases | WorkerBlocked | WorkerUnblocked | KillWorker | LeaseGranted | LeaseInfeasible
    | LeaseReclaim | LeaseEnvironmentFailed | WorkerDoomed | DoomedSeen | WorkerOwns | WorkerKeeps
    | OwnerGone | WorkerFree | EndInOrder | Bequeath | Inherit
    | Inherited
)  # fmt: skip
