"""What Ray's libraries ask about their own process: its node's folders, its objects, and its pickler."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from ftray.api.context import get_node_ip_address, get_runtime_context
from ftray.api.entry import running_core
from ftray.api.lifecycle import current_session
from ftray.api.task_function import RemoteFunction
from ftray.base.ids import ActorID, JobID, NodeID, WorkerID
from ftray.base.serialization.codec import serialize
from ftray.base.serialization.pickler import registered
from ftray.features.current_core import core_or_none
from ftray.owner.references.objects import INLINE
from ftray.owner.shell.objects.refs import ObjectRef


def node_ip_address() -> str:
    """Raises NotInitializedError without a session."""
    running_core()
    return get_node_ip_address()


def cluster_address() -> str:
    """What another driver passes to `init` to join this cluster. Raises NotInitializedError without a session."""
    return get_runtime_context().gcs_address


class Node(NamedTuple):
    """This process's node. Unlike in Ray, each node has a session folder of its own."""

    session_dir: str
    cluster_id: str
    """The address of the heads."""

    @property
    def session_name(self) -> str:
        return os.path.basename(self.session_dir)

    @property
    def max_bytes(self) -> int:
        """The size at which a log file is rotated."""
        return running_core().runtime.config.log_file_bytes_max

    @property
    def backup_count(self) -> int:
        return max(1, running_core().runtime.config.log_files_max - 1)

    @property
    def address(self) -> str:
        return cluster_address()

    @property
    def gcs_address(self) -> str:
        return cluster_address()

    @property
    def node_ip_address(self) -> str:
        return node_ip_address()

    @property
    def node_id(self) -> str:
        return get_runtime_context().get_node_id()

    def get_temp_dir_path(self) -> str:
        return os.path.dirname(self.session_dir)

    def get_session_dir_path(self) -> str:
        return self.session_dir

    def get_logs_dir_path(self) -> str:
        return os.path.join(self.session_dir, "logs")


def current_node() -> Node | None:
    """The node of this process; None without a session. Raises RuntimeError in local mode."""
    session = current_session()
    if session is None:
        return None
    if not session.session_dir:
        raise RuntimeError("Ray's libraries do not run with local_mode=True: call ray.init() without it")
    return Node(session.session_dir, ",".join(running_core().gcs.client.endpoints))


class CoreWorker:
    """The identity of this process, and the objects that it owns."""

    def get_worker_id(self) -> WorkerID:
        return get_runtime_context().worker_id

    def get_current_job_id(self) -> JobID:
        return get_runtime_context().job_id

    def get_current_node_id(self) -> NodeID:
        return get_runtime_context().node_id

    def get_actor_id(self) -> ActorID:
        return get_runtime_context().actor_id or ActorID.nil()

    def current_actor_is_asyncio(self) -> bool:
        core = core_or_none()
        worker = None if core is None else core.worker_state
        return worker is not None and worker.creation is not None and worker.creation.asynchronous == "asyncio"

    def add_object_out_of_scope_callback(self, ref: ObjectRef[Any], callback: Callable[[bytes], object]) -> bool:
        return running_core().when_freed(ref.binary(), callback)

    def get_local_memory_store_bytes_used(self) -> int:
        """The size of the values that are kept in this process, because they are too small for the store."""
        runtime = running_core().runtime
        with runtime.lock:
            return sum(len(entry.value) for entry in runtime.entries.values() if entry.state is INLINE)

    def get_disable_job_level_lineage_reconstruction(self) -> bool:
        """ftray has no such switch, so Data may rely on the core to reconstruct lost blocks."""
        return False


class Rerun(NamedTuple):
    name: str
    labels: dict[str, str]


def ongoing_reconstructions() -> list[tuple[Rerun, int]]:
    """The kinds of this process's tasks that are running again for lost results, each with its count."""
    core = running_core()
    with core.runtime.lock:
        reruns = core.reconstruction.reruns()
        counts = Counter((task.function.name, task.options.labels) for task in reruns)
    return [(Rerun(name, dict(labels)), count) for (name, labels), count in counts.items()]


class SerializedSize(NamedTuple):
    total_bytes: int


class SerializationContext:
    """This process's pickler."""

    def serialize(self, value: Any) -> SerializedSize:
        return SerializedSize(serialize(value).size)

    def _register_cloudpickle_reducer(self, cls: type, reducer: Callable[[Any], Any]) -> None:
        # Data's reducer removes the session from a remote function's pickle. Ours has none, and another layout.
        if cls is not RemoteFunction:
            registered[cls] = reducer

    def _unregister_cloudpickle_reducer(self, cls: type) -> None:
        registered.pop(cls, None)
