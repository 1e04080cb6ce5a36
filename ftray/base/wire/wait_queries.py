"""The queries about waiting work, the facts that answer them, and the queries that lead to a driver's warnings.

Role: pure data. Each fact comes from its authority: a task's state from its owner, a blocked thread from its process,
and leases from their node. Every list of a process is bounded, except in a search for needs.
"""

from __future__ import annotations

from msgspec import Struct, json

from ftray.base.wire.placement import Where
from ftray.base.wire.queries import ProcessQuery, StructQuery
from ftray.base.wire.usage import Launchable


class Process(Struct, frozen=True, array_like=True):
    node_id: bytes
    worker_id: bytes


class Work(Struct, frozen=True, array_like=True):
    """The producer of an object: a task, an actor call, an actor's creation, or a placement group's `ready()`."""

    task_id: bytes
    owner: Process


class Request(Struct, frozen=True):
    """Resources that a task, an actor or a bundle needs on one node."""

    resources: tuple[tuple[str, float], ...]
    where: Where | None
    job_id: bytes
    node_id: bytes
    """The node to look at first."""
    requester: bytes
    """The owner of the task, the actor, or the placement group."""
    class_id: int = 0


class WorkFacts(Struct, omit_defaults=True):
    """An owner's knowledge of unfinished work. The fields after `reason` say what must happen next."""

    task_id: bytes
    name: str
    reason: str
    inputs: list[Work] = []
    """The producers of the work's pending arguments. For a search for needs, the owner's tasks among them that lack
    arguments are replaced by the producers of theirs."""
    behind: Work | None = None
    """An earlier call to the same actor that lacks arguments."""
    request: Request | None = None
    worker: Process | None = None
    """The process that runs the work or has it in its queue."""
    actor: Work | None = None
    """The creation of the call's actor, if that has not started."""
    group_id: bytes = b""
    """The placement group that must be placed."""
    ends_anyway: bool = False
    """Whether the work has a second attempt, or was cancelled."""


class WaitFacts(Struct):
    """A thread or coroutine that waits for objects."""

    number: int
    """The wait's number, which is unique in its process. Two reports with the same number prove that it has waited all
    the time between them."""
    task_id: bytes
    name: str
    job_id: bytes
    """The job of the waiting work. For a detached actor, that is the job of its caller."""
    call: str
    awaited: list[Work]
    needed: int
    """How many of `awaited` must end, even if all objects that are not listed become ready."""
    age_s: float
    has_timeout: bool
    group: str | None
    """The concurrency group whose thread the wait occupies. None for a coroutine, or a thread that the program
    started."""


class SlotFacts(Struct):
    """One concurrency group of an actor."""

    threads: int
    is_event_loop: bool = False
    calls: list[bytes] = []
    """The calls that are known to belong to it. Only an actor with several groups lists them."""


class ProcessFacts(Struct):
    worker_id: bytes
    pid: int
    is_driver: bool = False
    actor_class: str = ""
    slots: dict[str, SlotFacts] = {}
    running: list[bytes] = []
    running_names: list[str] = []
    ended: list[bytes] = []
    """The process's latest finished calls. Their replies may not have reached the callers."""
    waits: list[WaitFacts] = []
    work: list[WorkFacts] = []
    """The work that was asked for or is awaited here, and its inputs."""
    samples: list[Work] = []
    """One example of each kind of its unfinished work."""
    leased: list[tuple[bytes, str]] = []
    """The workers that the process has leased, each with the name of its first task."""
    unfinished: list[Work] = []
    """For a search for needs: a worker's oldest task, and the work that all its tasks and new actors wait for."""
    pending: list[Work] = []
    """For a search for needs: the producers of a worker's other pending objects, which its running code may poll."""


class Holder(Struct, omit_defaults=True):
    """A lease: that of an actor, of a placement group, or of an owner's tasks."""

    lease_id: int
    resources: dict[str, float]
    """The resources that the holder has, without the CPUs that it has released to wait."""
    job_id: bytes = b""
    is_blocked: bool = False
    worker_id: bytes = b""
    pid: int = 0
    owner: Process | None = None
    actor_id: bytes = b""
    actor_class: str = ""
    group_id: bytes = b""


class ResourceFacts(Struct):
    total: dict[str, float]
    labels: dict[str, str] = {}
    holders: list[Holder] = []
    reasons: list[tuple[bytes, int, str]] = []
    """The scheduler's reason for each request that waits here, after its `requester` and `class_id`."""
    launchable: tuple[Launchable, ...] = ()


class NodeFacts(Struct):
    """A node's answer. It leaves out the processes that are gone or did not answer in time."""

    processes: list[ProcessFacts] = []
    resources: ResourceFacts | None = None


class FactsWanted(StructQuery[NodeFacts]):
    """The query to a node."""

    what = "wait_facts"
    processes: dict[str, list[bytes]] = {}
    """The task ids of the work to report, by worker id in hexadecimal."""
    resources: bool = False
    everyone: bool = False
    """All processes answer, and add their samples."""
    task_ids: list[bytes] = []
    """Further work for its owner to report, if `everyone` is set."""
    for_needs: bool = False
    """Whether the facts are for a search for needs. The processes then scan all their tasks."""


class ProcessFactsWanted(ProcessQuery[ProcessFacts]):
    """A node's query to one of its processes."""

    what = "wait_facts"
    task_ids: list[bytes]
    samples: bool
    for_needs: bool = False

    @classmethod
    def decode_answer(cls, payload: bytes) -> ProcessFacts:
        return json.decode(payload, type=ProcessFacts)


class Spilled(ProcessQuery[dict[str, str]]):
    """Objects that a node has just written to disk. Their owner may answer with the text of a notice as `hint`."""

    what = "spilled"
    object_ids: list[bytes]
    node_id: bytes
    capacity_bytes: int

    @classmethod
    def decode_answer(cls, payload: bytes) -> dict[str, str]:
        return json.decode(payload, type=dict[str, str])


class Notice(ProcessQuery[dict[str, str]]):
    """A warning for a driver to print. The answer is empty."""

    what = "notice"
    text: str
    kind: str
    """Problems of one kind come from the same code, so one warning stands for all that arise together."""
    keys: list[str]
    """Notices that share a key are about the same problem."""
