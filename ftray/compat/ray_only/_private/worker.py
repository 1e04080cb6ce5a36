"""Ray's record of the current process."""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TextIO

import ftray
from ftray.api.entry import running_core
from ftray.api.lifecycle import Session, after_init, current_session
from ftray.compat.raylibs import process
from ftray.features.current_core import core_or_none

if TYPE_CHECKING:
    from ftray.compat.raylibs.gcs_client import GcsClient

SCRIPT_MODE = 0
WORKER_MODE = 1
LOCAL_MODE = 2
SPILL_WORKER_MODE = 3  # No process of ftray has this mode or the next.
RESTORE_WORKER_MODE = 4
_PUBLIC_FUNCTIONS = (
    "cancel", "get", "get_actor", "get_gpu_ids", "init", "is_initialized", "kill", "put", "remote", "shutdown", "wait",
)  # fmt: skip
"""Ray defines these in this module."""

BaseContext = RayContext = Session
logger = logging.getLogger("ray._private.worker")
blocking_get_inside_async_warned = False
"""Programs set this to silence a warning of Ray's. ftray does not read it."""
_post_init_hooks = after_init


class RemoteFunctionNoArgs[*Types]:
    """A remote function in type annotations. It also stands for `RemoteFunction0` to `RemoteFunction9`."""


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

    @property
    def node_ip_address(self) -> str:
        return process.node_ip_address()

    @property
    def current_task_id(self) -> Any:
        """Nil in a driver."""
        return ftray.get_runtime_context().task_id or ftray.TaskID.nil()

    @property
    def actor_name(self) -> str:
        return ftray.get_runtime_context().get_actor_name() or ""

    @property
    def placement_group_id(self) -> Any:
        return ftray.get_runtime_context().current_placement_group_id

    @property
    def runtime_env(self) -> str:
        """The runtime environment as JSON."""
        return ftray.get_runtime_context().get_runtime_env_string()

    @property
    def gcs_client(self) -> GcsClient | None:
        from ftray.compat.raylibs.gcs_client import GcsClient

        return GcsClient() if self.connected else None

    def check_connected(self) -> None:
        """Raises NotInitializedError without a session."""
        running_core()

    def get_serialization_context(self) -> process.SerializationContext:
        return process.SerializationContext()

    def __reduce__(self) -> str:
        return "global_worker"


global_worker = Worker()


def __getattr__(name: str) -> Any:
    if name == "_global_node":
        return process.current_node()
    if name in _PUBLIC_FUNCTIONS:
        return getattr(ftray, name)
    if name[:-1] == "RemoteFunction" and name[-1].isdigit():
        return RemoteFunctionNoArgs
    raise AttributeError(f"module 'ray._private.worker' has no attribute {name!r}")


def _mode(worker: Worker = global_worker) -> int | None:
    return worker.mode


def get_dashboard_url() -> str | None:
    """The `host:port` of the cluster's dashboard, if it has one."""
    session = current_session()
    return (session.dashboard_url or None) if session is not None else None


def print_worker_logs(data: Mapping[str, Any], print_file: TextIO, ignore_prefix: bool = False) -> None:
    """Prints the `lines` of a batch that a program has read from a worker's log, each after the worker's name."""
    name = data.get("actor_name") or data.get("task_name")
    prefix = f"({name} pid={data.get('pid')}) " if name else f"(pid={data.get('pid')}) "
    for line in data.get("lines", ()):
        print(line if ignore_prefix else prefix + line, file=print_file)


def print_to_stdstream(data: Mapping[str, Any], ignore_prefix: bool = False) -> None:
    print_worker_logs(data, sys.stderr if data.get("is_err") else sys.stdout, ignore_prefix)
