"""Ray's record of the current process."""

from __future__ import annotations

from typing import Any

import ftray
from ftray.api.lifecycle import after_init, current_session
from ftray.compat.raylibs import process
from ftray.worker.core import core_or_none

__all__ = ["LOCAL_MODE", "SCRIPT_MODE", "WORKER_MODE", "Worker", "get_dashboard_url", "global_worker"]

SCRIPT_MODE = 0
WORKER_MODE = 1
LOCAL_MODE = 2
_post_init_hooks = after_init


class Worker:
    """A view of this process's session."""

    core_worker = process.CoreWorker()

    @property
    def connected(self) -> bool:
        return ftray.is_initialized()

    @property
    def mode(self) -> int | None:
        """Ray's number for the kind of this process; None without a session."""
        core = core_or_none()
        if core is None:
            return None
        if not core.runtime.raylet_endpoint:
            return LOCAL_MODE
        return SCRIPT_MODE if core.runtime.is_driver else WORKER_MODE

    @property
    def namespace(self) -> str:
        return ftray.get_runtime_context().namespace

    @property
    def worker_id(self) -> bytes:
        return bytes.fromhex(ftray.get_runtime_context().get_worker_id())

    @property
    def current_job_id(self) -> Any:
        return ftray.get_runtime_context().job_id

    @property
    def current_node_id(self) -> Any:
        return ftray.get_runtime_context().node_id

    @property
    def actor_id(self) -> Any:
        """Nil outside an actor."""
        return (self.connected and ftray.get_runtime_context().actor_id) or ftray.ActorID.nil()

    @property
    def should_capture_child_tasks_in_placement_group(self) -> bool:
        return ftray.get_runtime_context().should_capture_child_tasks_in_placement_group

    @property
    def node(self) -> process.Node | None:
        return process.current_node()

    def get_serialization_context(self) -> process.SerializationContext:
        return process.SerializationContext()

    def __reduce__(self) -> str:
        return "global_worker"


global_worker = Worker()


def __getattr__(name: str) -> Any:
    if name != "_global_node":
        raise AttributeError(f"module 'ray._private.worker' has no attribute {name!r}")
    return process.current_node()


def get_dashboard_url() -> str | None:
    """The `host:port` of the cluster's dashboard, if it has one."""
    session = current_session()
    return (session.dashboard_url or None) if session is not None else None
