"""The connected drivers and workers, and their jobs.

Role: plain data of the shell. `Client` is a registered link. `Job` has the data that a worker needs to serve a job, and
outlives its driver as long as detached actors do.
"""

from __future__ import annotations

import enum
from collections import OrderedDict, deque
from typing import Any, Protocol

import msgspec

from ftray.base import system
from ftray.base.wire.messages import Message, RegisterClient
from ftray.base.wire.store_messages import TasksThrottled

JOBS_KEPT = 1_000


class ClientLink(Protocol):
    """A link to a local client, or a proxy link to a remote one."""

    @property
    def out(self) -> bytes | bytearray: ...
    def send(self, message: Message, payload: bytes = b"") -> None: ...


class Job(msgspec.Struct, eq=False):
    job_id: bytes
    driver_id: bytes
    namespace: str
    sys_path: tuple[str, ...] = ()
    cwd: str = ""
    argv: tuple[bytes, ...] = ()
    ended: bool = False
    grace_ms: float | None = None
    """Set once it is being stopped: the time that its workers get between SIGTERM and SIGKILL."""


UNREPORTED_MAX = 2_048
"""More results than a worker stores ahead of its replies, with the default settings."""


class KillCause(enum.Enum):
    ROUTINE = enum.auto()
    """The worker is not needed, or its work was cancelled."""
    USER = enum.auto()
    """A user has killed its actor, which ends its objects too. The restart of a durable actor is ROUTINE."""
    MEMORY = enum.auto()
    CRASHED = enum.auto()
    """The worker seems to have died already."""


class Client:
    """A driver or worker with a link to this raylet, identified by `worker_id`."""

    __slots__ = (
        "class_names", "driver", "endpoint", "entrypoint", "exit_code", "exit_reason", "gone", "job_id", "kill_cause",
        "lease_id", "link", "log_to_driver", "node_id", "not_retriable", "pid", "running", "sealed", "since_ms",
        "spread", "started_s", "worker_id", "generation", "throttled", "unused_revocations",
    )  # fmt: skip

    def __init__(self, link: ClientLink, hello: RegisterClient, node_id: bytes = b"") -> None:
        self.link: Any = link
        self.node_id = node_id
        """The node of a remote client; empty for a local one."""
        self.worker_id = hello.worker_id
        self.pid = hello.pid
        self.endpoint = hello.endpoint
        self.driver = hello.driver
        self.entrypoint = hello.entrypoint
        self.log_to_driver = hello.log_to_driver
        self.generation = 0
        """The generation of a successor; see `succession/logic/records.py`."""
        self.started_s = system.wall_time()
        self.job_id = b""
        self.exit_reason: str | None = None
        """The reason that it announced, if any."""
        self.exit_code = 0
        """The exit code that it announced."""
        self.kill_cause: KillCause | None = None
        """Why this node has killed it, if it has."""
        self.gone = False
        self.lease_id = 0
        """The worker's current lease (task or actor), or 0."""
        self.since_ms = 0.0
        """When the worker got that lease."""
        self.running = ""
        """The work that it reports running."""
        self.sealed: deque[bytes] = deque(maxlen=UNREPORTED_MAX)
        """The client's most recently stored objects. If it dies, their owners may not know of them."""
        self.class_names: dict[int, str] = {}
        """Names of its scheduling classes, for status and for errors."""
        self.spread: set[int] = set()
        """Scheduling classes whose tasks are spread over nodes, with one lease per task."""
        self.unused_revocations = 0
        """How often in a row it has lost leases before it had used them."""
        self.not_retriable: set[int] = set()
        """Scheduling classes whose tasks cannot be retried."""
        self.throttled: tuple[str, ...] = ()
        """The functions whose tasks it holds back."""

    def on_throttled(self, message: TasksThrottled) -> None:
        self.throttled = message.names


class Clients:
    def __init__(self) -> None:
        self.by_id: dict[bytes, Client] = {}
        """Local clients."""
        self.remote: dict[bytes, Client] = {}
        """Remote clients that hold or have requested leases here."""
        self.jobs: OrderedDict[bytes, Job] = OrderedDict()

    def add_job(self, job: Job) -> None:
        """Remembers a job; the oldest ended ones are forgotten."""
        self.jobs[job.job_id] = job
        if len(self.jobs) > JOBS_KEPT:
            for job_id, other in self.jobs.items():
                if other.ended:
                    del self.jobs[job_id]
                    break

    def owner(self, worker_id: bytes) -> Client | None:
        """The local or remote client with this id."""
        return self.by_id.get(worker_id) or self.remote.get(worker_id)

    def on_node(self, node_id: bytes) -> list[bytes]:
        """The ids of that node's remote clients."""
        return [worker_id for worker_id, client in self.remote.items() if client.node_id == node_id]

    def send(self, worker_id: bytes, message: Message) -> None:
        """Sends to a local or remote client, unless it is gone."""
        if (client := self.owner(worker_id)) is not None:
            client.link.send(message)

    def broadcast(self, message: Message, drivers: bool | None = None) -> None:
        """Sends to all local clients, or only to the drivers or workers."""
        for client in self.by_id.values():
            if drivers in (None, client.driver):
                client.link.send(message)
