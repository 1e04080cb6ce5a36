"""The interface between the autoscaler and the systems that supply machines.

Role: pure data.

A provider keeps no state of its own: another head, with a new instance, finds the same machines with `machines()`.
Its calls may block, and each ends within a time limit of its own. The autoscaler retries them, with backoff.
"""

from __future__ import annotations

import enum
from typing import Protocol

import msgspec

from ftray.autoscaler.spec import NodeType
from ftray.exceptions import FtrayError


class ClusterAccess(msgspec.Struct, kw_only=True, frozen=True):
    """The cluster that a provider serves."""

    name: str
    cluster_id: str
    """Hex. Machines are tagged with it, so two clusters of the same name never see each other's."""
    token: str
    """Hex. Nodes get it as FTRAY_TOKEN, never on a command line."""
    tls_dir: str | None = None
    """This head's certificate folder, if the cluster has one. Nodes get theirs as FTRAY_TLS_DIR."""
    session_root: str | None = None
    """This head's session root, which local machines share."""


class Launch(msgspec.Struct, kw_only=True, frozen=True):
    """A request for one machine."""

    launch_id: str
    """Lowercase hex, unique in the cluster, and recorded in the GCS before the provider is called."""
    node_type: NodeType
    arguments: tuple[str, ...]
    """The machine runs `ftray` with these. The command stays in the foreground, and drains the node on SIGTERM."""


class MachineState(enum.Enum):
    PENDING = "pending"
    """Queued or starting."""
    RUNNING = "running"
    ENDED = "ended"


class Machine(msgspec.Struct, kw_only=True, frozen=True):
    """A machine that the provider launched for this cluster."""

    launch_id: str
    name: str
    """The provider's name for it: a process id, a pod or a Slurm job."""
    state: MachineState
    reason: str = ""
    """Why the machine is pending or has ended, for the user."""
    queued: bool = True
    """Whether a pending machine waits for capacity, which may take any time. One that has its place, or is held, must
    start within `join_timeout_s`."""


class Failure(enum.Enum):
    QUOTA = "quota"
    RATE_LIMIT = "rate limit"
    REJECTED = "rejected"
    """The request or the credentials are invalid."""
    UNAVAILABLE = "unavailable"
    """The provider did not answer. Unlike after the other failures, the call may have taken effect."""


class ProviderError(FtrayError):
    """A provider's call failed. The message gives the cause and a remedy."""

    def __init__(self, message: str, failure: Failure = Failure.UNAVAILABLE, retry_after_s: float = 0.0) -> None:
        super().__init__(message)
        self.failure = failure
        self.retry_after_s = retry_after_s


class Provider(Protocol):
    """Every method raises ProviderError."""

    def launch(self, launch: Launch) -> None:
        """Requests a machine, without waiting for it to start. Repeating a `launch_id` adds no second machine."""

    def machines(self) -> list[Machine]:
        """All machines launched for this cluster, and no others. An incomplete list is an error."""

    def terminate(self, machine: Machine) -> None:
        """Ends the machine and removes its record. A machine that is already gone is no error."""
