"""Ray's record of the current process."""

from __future__ import annotations

from typing import Any

import ftray
from ftray.api.lifecycle import current_session
from ftray.worker.core import core_or_none

__all__ = ["LOCAL_MODE", "SCRIPT_MODE", "WORKER_MODE", "Worker", "get_dashboard_url", "global_worker"]

SCRIPT_MODE, WORKER_MODE, LOCAL_MODE = 0, 1, 2


class Worker:
    """A view of this process's session."""

    @property
    def connected(self) -> bool:
        return ftray.is_initialized()

    @property
    def mode(self) -> int | None:
        """None without a session."""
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

    def __reduce__(self) -> str:
        return "global_worker"


global_worker = Worker()


def get_dashboard_url() -> str | None:
    """The `host:port` of the cluster's dashboard, if it has one."""
    session = current_session()
    return (session.dashboard_url or None) if session is not None else None
