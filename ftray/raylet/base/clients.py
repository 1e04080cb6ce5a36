"""The connected drivers and workers, and their jobs.

Role: plain data of the shell. `Client` is a registered link. `Job` has the data that a worker needs to serve a job, and
outlives its driver as long as detached actors do.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import TYPE_CHECKING, Any

from ftray.wire.messages import RegisterClient
from ftray.wire.reactor import Link

if TYPE_CHECKING:
    from ftray.raylet.cluster.peers import ProxyLink
    from ftray.raylet.leasing.worker_setup import ClassEnvironment
    from ftray.raylet.runtime_envs.environments import Environment

JOBS_KEPT = 1_000


class Job:
    """A job as this node knows it."""

    __slots__ = ("cwd", "driver_id", "ended", "job_id", "namespace", "sys_path")

    def __init__(
        self, job_id: bytes, driver_id: bytes, namespace: str, sys_path: tuple[str, ...] = (), cwd: str = ""
    ) -> None:
        self.job_id = job_id
        self.driver_id = driver_id
        self.namespace = namespace
        self.sys_path = sys_path
        self.cwd = cwd
        self.ended = False


UNREPORTED_MAX = 2_048
"""More results than a worker stores ahead of its replies, with the default settings."""


class Client:
    """A driver or worker with a link to this raylet, identified by `worker_id`."""

    __slots__ = (
        "class_names", "driver", "endpoint", "entrypoint", "environment", "environments", "exit_code", "goodbye",
        "gone", "job_id", "lease_id", "link", "log_to_driver", "node_id", "not_retriable", "once", "pid", "running",
        "sealed", "since_ms", "wants_peer_states", "worker_id",
    )  # fmt: skip

    def __init__(self, link: Link | ProxyLink, hello: RegisterClient, node_id: bytes = b"") -> None:
        self.link: Any = link
        self.node_id = node_id
        """The node of a remote client (`visitors.py`); empty for a local one."""
        self.worker_id = hello.worker_id
        self.pid = hello.pid
        self.endpoint = hello.endpoint
        self.driver = hello.driver
        self.entrypoint = hello.entrypoint
        self.log_to_driver = hello.log_to_driver
        self.wants_peer_states = hello.wants_peer_states
        self.job_id = b""
        self.goodbye: str | None = None
        """The exit reason that it announced, if any."""
        self.exit_code = 0
        """The exit code that it announced."""
        self.gone = False
        self.lease_id = 0
        """Its current lease (task or actor), or 0."""
        self.since_ms = 0.0
        """When it got that lease."""
        self.running = ""
        """The work that it reports running."""
        self.sealed: deque[bytes] = deque(maxlen=UNREPORTED_MAX)
        """Its most recently stored objects. If it dies, their owners may not know of them."""
        self.class_names: dict[int, str] = {}
        """Names of its scheduling classes, for status and for errors."""
        self.environments: dict[int, ClassEnvironment] = {}
        """By scheduling class, for those that have one."""
        self.environment: Environment | None = None
        """The environment that this worker has applied or is applying."""
        self.once: set[int] = set()
        """Scheduling classes whose tasks are spread over nodes, with one lease per task."""
        self.not_retriable: set[int] = set()
        """Scheduling classes whose tasks cannot be retried."""


class Clients:
    """All registered clients and known jobs."""

    def __init__(self) -> None:
        self.by_id: dict[bytes, Client] = {}
        """Local clients."""
        self.elsewhere: dict[bytes, Client] = {}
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
        return self.by_id.get(worker_id) or self.elsewhere.get(worker_id)

    def link_of(self, worker_id: bytes) -> Link | None:
        """The link to a local or remote client."""
        client = self.owner(worker_id)
        return client.link if client is not None else None
