"""The facts about this node that all of its components read."""

from __future__ import annotations

import math
import os
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.raylet.session.gpus import NO_GPUS, Gpus


class NodeInfo(msgspec.Struct, kw_only=True):
    """This node's identity, resources and endpoints."""

    node_id: bytes
    cluster_id: bytes
    head: bool
    resources: dict[str, float]
    labels: dict[str, str]
    session_dir: str
    raylet_endpoint: str
    gcs_endpoints: tuple[str, ...]
    arena_fd: int
    arena_bytes: int
    memory_bytes: int
    """The lowest limit of the machine and the control groups, when the node started."""
    token: bytes
    """The token at the node's start. The reactor's keyring has the present one."""
    records_dir: str
    """The parent of the folders with jobs' records. On a head with a directory, it is that one."""
    tls_dir: str = ""
    job_files_root: str = ""
    """Where jobs' folders are. Empty in the simulator, which has none."""
    gpus: Gpus = NO_GPUS
    accelerators: dict[str, tuple[str, ...]] = {}
    """The ids of its devices other than GPUs, by resource."""
    started_s: float = 0.0
    address: str = ""
    """The `tcp:HOST:PORT` at which other machines reach this node and its processes. Empty if none may join."""

    def certificate(self) -> dict[str, Any]:
        """The `end_s` of the certificates in `tls_dir`, and a `warning` if that is near. Others never end."""
        if not self.tls_dir:
            return {}
        from ftray.base.wire.tls_folder import tls_folder

        folder = tls_folder(self.tls_dir)
        return {"end_s": folder.contexts().expires_s, "warning": folder.expiry_warning(system.wall_time())}

    def local_socket(self, endpoint: str) -> str:
        """The path of the endpoint's socket file if it belongs to a process of this node, else ''."""
        path = parse_process_endpoint(endpoint).socket.removeprefix("unix:")
        return path if os.path.dirname(path) == os.path.join(self.session_dir, "sockets") else ""


class NodeStatus(msgspec.Struct):
    """How far this node is on its way out of the cluster."""

    draining: bool = False
    """No new work starts, except tasks that local workers wait for and no other node can run."""
    task_deadline_ms: float = math.inf
    """From this time on, a draining node starts no work at all."""
    only_lossless: bool = False
    """The drain is only to save a node, so no actor loses state for it."""
    ending_workers: bool = False
    """The workers were asked to exit, and get no successors."""
    orphaned: str = ""
    """Why the node's cluster is gone, if it is (`orphaning.py`)."""
    stopping: bool = False
    """The components ignore further events."""
