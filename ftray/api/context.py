"""The runtime context, and queries for nodes and resources.

Role: shell around the core's context and raylet queries.
"""

from __future__ import annotations

import json
import math
import os
from typing import Any, NamedTuple

from ftray.api.actor import ActorHandle
from ftray.api.actor import current_actor as current_actor_of
from ftray.api.entry import get_core, running_core
from ftray.base.ids import (
    BUNDLE,
    GROUP_ID_BYTES,
    ActorID,
    JobID,
    NodeID,
    PlacementGroupID,
    TaskID,
    WorkerID,
    group_resource,
    host_of,
    plain_resource,
    without_addresses,
)
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.base.wire.queries import NamedQuery, NodeQuery
from ftray.exceptions import FtrayError, also
from ftray.features.core import Core
from ftray.features.current_core import core_or_none
from ftray.gcs.state.commands import KvDelete
from ftray.gcs.state.namespaces import HANDLES
from ftray.owner.shell.gcs_queries import node_rows
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.runtime_env import RuntimeEnv, decode, encode, without_hooks
from ftray.worker.execution.gpus import accelerator_ids
from ftray.worker.execution.gpus import get_gpu_ids as get_gpu_ids

FLUSH_TIMEOUT_S = 1.0


class DrainNotice(NamedTuple):
    """A node is being drained."""

    reason: str
    seconds_left: float
    """The seconds until running tasks, and actors that cannot move, are ended; infinite if there is no deadline."""


class RuntimeContext:
    """Information about the calling driver, task or actor.

    The `get_*` methods return ids as strings. The matching attributes (`node_id`, `task_id`, ...) also have `hex()`.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._context = core.runtime.context()
        self._place = core.runtime.place()

    def get_job_id(self) -> str:
        """The id of the job that this process works for."""
        return self._core.runtime.job_id.hex()

    def get_node_id(self) -> str:
        """The id of this process's node."""
        return self._core.runtime.node_id.hex()

    def get_worker_id(self) -> str:
        """The id of this worker or driver process."""
        return self._core.runtime.worker_id.hex()

    def get_task_id(self) -> str | None:
        """The id of the running task or actor call; None in a driver."""
        return self._context.task_id.hex() or None

    def get_call_id(self) -> str | None:
        """An idempotency key: the same in all attempts of this task or actor call. None in a driver."""
        if self._core.outbox is not None:
            self._core.outbox.before_showing_id(self._context.task_id)
        return self.get_task_id()

    def get_task_name(self) -> str | None:
        """The name from `options(name=...)` of the task or actor call, or else the function name; None in a driver."""
        return self._context.function_name or None

    def get_task_function_name(self) -> str | None:
        """The function name, regardless of `options(name=...)`."""
        return getattr(self._context, "own_name", None) or self.get_task_name()

    def is_canceled(self) -> bool:
        """Whether `ftray.cancel` was called for the current task or actor call. Calls of non-async actors are not
        interrupted: a long call should poll this, clean up and return.

        Raises RuntimeError in a driver, where there is nothing to cancel.
        """
        context = self._context
        worker = self._core.worker_state
        if worker is None or not context.task_id:
            raise RuntimeError(
                "is_canceled can be called only in a task or an actor method: a driver cannot be cancelled"
            )
        return context.cancelled or context.task_id in worker.cancelled

    is_cancelled = is_canceled

    def get_actor_id(self) -> str | None:
        """The id of this actor; None outside an actor."""
        worker = self._core.worker_state
        return worker.actor_id.hex() if worker is not None and worker.actor_id else None

    def get_actor_name(self) -> str | None:
        """The name of this actor, empty if it has none; None outside an actor."""
        worker = self._core.worker_state
        return worker.creation.name if worker is not None and worker.creation is not None else None

    @property
    def current_actor(self) -> ActorHandle:
        """A handle to this actor, which can be passed to others. Raises RuntimeError outside an actor.

        An actor that stores this handle stays alive.
        """
        return current_actor_of(self._core)

    def get_placement_group_id(self) -> str | None:
        """The id of the placement group that the task or actor runs in, or None."""
        return self._place[:GROUP_ID_BYTES].hex() or None

    @property
    def current_placement_group_id(self) -> PlacementGroupID:
        """The placement group id; nil outside a group."""
        return PlacementGroupID(self.get_placement_group_id() or "")

    @property
    def should_capture_child_tasks_in_placement_group(self) -> bool:
        """Whether child tasks and actors run in the same placement group."""
        return len(self._place) > GROUP_ID_BYTES

    def get_assigned_resources(self) -> dict[str, float]:
        """The resources assigned to the current task or actor, including CPUs that a task releases while blocked in
        `get`. Raises RuntimeError in a driver, FtrayError if the node does not respond."""
        core = self._core
        if core.worker_state is None:
            raise also(RuntimeError, AssertionError)(
                "get_assigned_resources can be called only in a task or an actor: a driver has no assigned resources"
            )
        if own := core.execution and getattr(core.execution.state.running, "resources", None):
            return dict(own)
        worker_id = core.runtime.worker_id.hex()
        actor_id = core.worker_state.actor_id.hex()
        from ftray.base.wire.node_queries import GetNode  # Few programs ask their node.

        for lease in ask_node(GetNode())["leases"]:
            if lease["worker_id"] == worker_id or (actor_id and lease["actor"] == actor_id):
                held = lease["resources"].items()
                places = group_resource(BUNDLE, b"")
                return {plain_resource(name): float(amount) for name, amount in held if not name.startswith(places)}
        return {}

    def get_resource_ids(self) -> dict[str, list[str]]:
        """Ray's former name for `get_accelerator_ids`."""
        return self.get_accelerator_ids()

    def get_accelerator_ids(self) -> dict[str, list[str]]:
        """The device ids of the current task or actor, by resource: "GPU", "TPU", "neuron_cores", ..."""
        return accelerator_ids()

    def get_node_labels(self) -> dict[str, str]:
        """The labels of this node. Raises FtrayError if the node does not respond."""
        from ftray.base.wire.node_queries import GetNode

        labels: dict[str, str] = ask_node(GetNode())["node"]["labels"]
        return labels

    def get_drain_notice(self) -> DrainNotice | None:
        """The notice of this node's drain, or None if it is not being drained. Each call asks the node, which takes
        about a millisecond."""
        from ftray.base.wire.node_queries import GetDrainDeadline

        if not self._core.runtime.raylet_endpoint:
            return None
        reply = ask_node(GetDrainDeadline())
        if not reply.get("reason"):
            return None
        return DrainNotice(reply["reason"], math.inf if reply["left_ms"] is None else max(0.0, reply["left_ms"] / 1000))

    def get_attempt_number(self) -> int:
        """0 for the task's first attempt, incremented on each retry."""
        return self._context.attempt

    @property
    def was_current_actor_reconstructed(self) -> bool:
        """Whether this actor has been restarted."""
        worker = self._core.worker_state
        return worker is not None and bool(worker.actor_id) and worker.is_restart

    @property
    def job_id(self) -> JobID:
        """The id of the job that this process works for."""
        return JobID(self.get_job_id())

    @property
    def node_id(self) -> NodeID:
        """The id of this process's node."""
        return NodeID(self.get_node_id())

    @property
    def worker_id(self) -> WorkerID:
        """The id of this worker or driver process."""
        return WorkerID(self.get_worker_id())

    @property
    def task_id(self) -> TaskID | None:
        """The id of the running task or actor call; None in a driver."""
        task_id = self.get_task_id()
        return None if task_id is None else TaskID(task_id)

    @property
    def actor_id(self) -> ActorID | None:
        """The id of this actor; None outside an actor."""
        actor_id = self.get_actor_id()
        return None if actor_id is None else ActorID(actor_id)

    def get(self) -> dict[str, Any]:
        """Returns `job_id`, `node_id`, `namespace` and, if set, `task_id` and `actor_id`."""
        found = {name: getattr(self, name) for name in ("job_id", "node_id", "namespace", "task_id", "actor_id")}
        return {name: value for name, value in found.items() if value is not None}

    @property
    def namespace(self) -> str:
        """The namespace in which this job names and finds actors."""
        return self._core.runtime.namespace

    @property
    def runtime_env(self) -> RuntimeEnv:
        """The runtime environment that children of this task, actor or driver inherit, with local paths replaced by
        cluster packages. In a driver it is the job's environment, which does not apply to the driver itself."""
        return without_hooks(decode(self._core.runtime.environment))

    def get_runtime_env_string(self) -> str:
        """`runtime_env` as JSON."""
        return encode(self.runtime_env) or "{}"

    def get_session_name(self) -> str:
        """The name of the session directory."""
        return os.path.basename(
            os.path.dirname(os.path.dirname(parse_process_endpoint(self._core.runtime.endpoint).socket))
        )

    def get_temp_dir(self) -> str:
        """The folder that holds the session directories of this machine."""
        socket = parse_process_endpoint(self._core.runtime.endpoint).socket.removeprefix("unix:")
        return os.path.dirname(os.path.dirname(os.path.dirname(socket)))

    @property
    def gcs_address(self) -> str:
        """What `init` takes to join this cluster: the heads' `HOST:PORT`, or the folder of a program's own session."""
        from ftray.raylet.session.addresses import address_of

        session_dir = os.path.join(self.get_temp_dir(), self.get_session_name())
        return address_of({"gcs_endpoints": self._core.gcs.client.endpoints, "session_dir": session_dir})


def get_runtime_context() -> RuntimeContext:
    """Returns the caller's runtime context. Raises NotInitializedError."""
    return RuntimeContext(core_or_none() or get_core())  # It describes this process: no use of the cluster.


ASK_TIMEOUT_S = 10.0


def ask_node[A](query: NodeQuery[A]) -> A:
    """Sends a query to the local raylet and returns its answer. Raises FtrayError."""
    return query.decode_answer(_exchange(query))


def ask_raylet(what: str, /, **arguments: Any) -> Any:
    """Like `ask_node`, for a query that is given by its name on the wire, and whose answer is JSON."""
    return ask_node(NamedQuery(what, arguments))


def _exchange(query: NodeQuery[Any]) -> bytes:
    from ftray.base.wire.node_calls import NodeCall, Timeouts  # Few programs need it.

    core = running_core()
    runtime = core.runtime
    if core.is_client:
        return core.on_cluster(_exchange, query)
    if not runtime.raylet_endpoint:  # local mode
        return json.dumps(core.ask_node(query.what, query.wire_arguments())).encode()
    answer = Answer()
    with runtime.lock:
        NodeCall(runtime.reactor, runtime.raylet_endpoint, query, Timeouts(ASK_TIMEOUT_S, ASK_TIMEOUT_S), answer.give)
        runtime.flush()
    if not block(runtime.reactor, answer.waiter, ASK_TIMEOUT_S):
        raise FtrayError(f"the raylet did not answer within {ASK_TIMEOUT_S:g} s")
    reply = answer.message
    if reply.error:
        raise FtrayError(f"the raylet did not answer: {reply.error}" if reply.payload is None else reply.error)
    return bytes(reply.payload)


def nodes() -> list[dict[str, Any]]:
    """The nodes of the cluster, dead ones included, with ids, addresses, resources and labels."""
    return node_rows(running_core())


def cluster_resources() -> dict[str, float]:
    """The total resources of all live nodes, without their `node:<ip>` resources, which `nodes` lists."""
    total: dict[str, float] = {}
    for node in nodes():
        if node["Alive"]:
            for name, amount in without_addresses(node["Resources"], node["NodeManagerAddress"]).items():
                total[name] = total.get(name, 0.0) + amount
    return total


def available_resources() -> dict[str, float]:
    """The cluster's currently free resources. A task's resources are free once `get` has returned its result; an
    actor's once it is killed or its last handle is released."""
    return free_resources(addresses=False)


def free_resources(*, addresses: bool) -> dict[str, float]:
    """`available_resources`, with or without the `node:<ip>` resources."""
    from ftray.base.wire.node_queries import GetResources

    core = running_core()
    _flush_releases(core)
    answer = ask_node(GetResources(asker=core.runtime.worker_id.hex()))
    free = answer["available"] | (answer.get("available_addresses", {}) if addresses else {})
    return {name: max(0.0, amount) for name, amount in free.items()}


def get_node_ip_address(address: str | None = None) -> str:
    """The address at which the other machines of the cluster reach this one, as `nodes` lists it.

    It is a host name if the node advertises one, and 127.0.0.1 in a session that no other machine can join. Without a
    session, it is this machine's address on the route to `address` (`host:port`), or on the default route.
    """
    core = core_or_none()
    if core is not None:
        return host_of(parse_process_endpoint(core.runtime.endpoint).address)
    from ftray.raylet.session.own_address import default_route_address, source_for

    return (address and source_for(host_of(f"tcp:{address}"))) or default_route_address()


def _flush_releases(core: Core) -> None:
    """Waits until the GCS knows of the actors whose last handle this process has released."""
    core.runtime.check_entry()
    answer = Answer()
    with core.runtime.lock:
        core.runtime.process_releases()
        core.runtime.flush()
        if not core.gcs.client.waits():
            return
        # Commands are applied in order, so this no-op completes after all pending ones.
        core.gcs.command(KvDelete(HANDLES, b""), answer.give)
        core.runtime.flush()
    block(core.runtime.reactor, answer.waiter, FLUSH_TIMEOUT_S)
