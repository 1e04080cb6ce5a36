"""The startup parameters of a worker.

Role: leaf, shared by the raylet's fork server and the worker's main program.
"""

from __future__ import annotations

import msgspec

from ftray.base.config import Config


class WorkerStart(msgspec.Struct, frozen=True):
    """Everything a forked worker needs before it can register with its raylet."""

    worker_id: bytes
    raylet_endpoint: str
    token: bytes
    cluster_id: bytes
    node_id: bytes
    arena_fd: int
    arena_bytes: int
    session_dir: str
    config: Config
    is_successor: bool = False
    """The worker succeeds an exited process, and ignores peers until it has that process's state."""
    tls_dir: str = ""
    scoreboard_offset: int = 0
    """Where its scoreboard is in the arena's file; 0 if it has none."""
