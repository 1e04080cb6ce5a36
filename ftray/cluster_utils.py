"""A cluster of several heads and nodes on one machine, for tests and experiments.

Role: shell. Each head and node is a real process with its own session and journal, on loopback ports. All of them end
with the process that created the cluster.

    with Cluster(heads=3, nodes=1, num_cpus=2) as cluster:
        cluster.connect()
        cluster.kill_head(cluster.leader())

Tests written for Ray's `Cluster` work too. With Ray's arguments, the first node added is the head, and it runs work
like any other node.

    cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 2})
    cluster.add_node(num_cpus=1, resources={"disk": 1})
    ftray.init(address=cluster.address)

Rules: a head keeps its port and directory for the cluster's lifetime, so that it can be killed and restarted. Heads
have no CPUs by default, so work runs on the nodes and killing a head kills no task. Drivers prefer the nodes too, even
if `address` is that of a single head.
"""

from __future__ import annotations

import os
import secrets
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from types import TracebackType
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.base.environ import variables_set
from ftray.base.wire.tls_setting import TLS_DIR_VARIABLE, tls_dir_of
from ftray.exceptions import FtrayError
from ftray.raylet.session import launcher, scratch, signals
from ftray.raylet.session.folders import mark_whole_cluster

if TYPE_CHECKING:
    from ftray.autoscaler.provider import Provider
    from ftray.autoscaler.spec import ClusterSpec

READY_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 15.0
POLL_S = 0.005
HEADS = 3
NUM_CPUS = 2.0
RAY_NUM_CPUS = 1.0
"""The default for a node of Ray's test clusters."""
RAY_STORE_BYTES = 150 << 20
RAY_MAX_WORKERS = 8
RAY_IDLE_MINUTES = 0.1


class ClusterError(FtrayError):
    """A process of a test cluster failed to start (the cause is then a `NotStartedError`) or misbehaved."""


class NodeProcess:
    """One process of the cluster: a head, or a node that has joined."""

    def __init__(self, spec: dict[str, Any], name: str = "") -> None:
        self.spec = spec
        self.name = name
        """"head 0", "node 3". Unique in the cluster, except that a restarted head keeps its name."""
        self.ready: dict[str, Any] = {}
        self._node = launcher.NodeProcess(token=spec.get("token") or "")
        self.process = self._node.process
        self._node.begin(spec)

    @property
    def pid(self) -> int:
        """The id of the node's process."""
        return self.process.pid

    @property
    def node_id(self) -> str:
        """The id of the node."""
        return str(self.ready.get("node_id", ""))

    @property
    def unique_id(self) -> str:
        """Ray's name for `node_id`."""
        return self.node_id

    @property
    def session_dir(self) -> str:
        """The node's session folder, which has its logs."""
        return str(self.ready.get("session_dir", ""))

    @property
    def dashboard_url(self) -> str:
        """`http://host:port` (`https` with a `tls_dir`) for a head with a dashboard, else empty."""
        return str(self.ready.get("dashboard_url", ""))

    def wait_ready(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Waits at most `timeout_s` until the process has joined. Raises ClusterError with its message otherwise."""
        if not self.ready:
            try:
                self.ready = self._node.ready(timeout_s)
            except launcher.NotStartedError as error:
                raise ClusterError(str(error)) from error

    def stop(self, signum: int = signal.SIGTERM, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Sends the signal `signum`, and waits for the process to exit. Kills it after `timeout_s`."""
        if self.process.poll() is None:
            signals.send(self.pid, signum)
        self.wait(timeout_s)

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Waits for a process that was told to exit. Kills it after `timeout_s`."""
        self._node.wait(timeout_s)


class Cluster:
    """A test cluster on this machine. Use an odd number of `heads`: three tolerate one failure, five tolerate two.

    `num_cpus` is the CPUs of each of the `nodes` (default 2), `head_num_cpus` those of each head. `config` holds
    settings, like `_system_config`. With `fsync=False` writes survive process crashes but not machine crashes. `hooks`
    maps a process name to its `NodeSpec.hooks`. `node_args` are the defaults of `add_node`. With
    `include_dashboard` each head serves a dashboard on a free port. `autoscaling_config`, a cluster file, turns the
    autoscaler on; `shutdown` removes its machines. With `tls_dir` (default: FTRAY_TLS_DIR), a folder from
    `ftray certs create`, the cluster uses those certificates.

    Without arguments, three heads start immediately. With Ray's arguments, nothing runs until `add_node` starts the
    single head. `initialize_head=True` does that immediately, with `head_node_args`; `connect=True` then joins it.
    Ray's `Cluster()` is `Cluster(initialize_head=False)` here, except under the alias. The cluster always ends with
    this process, regardless of `shutdown_at_exit`.

    `object_store_bytes` is the size of each object store. A method's `timeout_s` limits its wait, and its `signum` is
    the signal that it sends.

    Raises ClusterError if a process does not start, and leaves nothing running. Raises TypeError if ftray's and Ray's
    arguments are mixed, ValueError for invalid values.
    """

    def __init__(
        self,
        heads: int | None = None,
        nodes: int | None = None,
        *,
        num_cpus: float | None = None,
        head_num_cpus: float | None = None,
        config: dict[str, Any] | None = None,
        fsync: bool = True,
        object_store_bytes: int | None = None,
        hooks: Callable[[str], list[tuple[str, str]]] | None = None,
        node_args: Mapping[str, Any] | None = None,
        include_dashboard: bool = False,
        autoscaling_config: str | os.PathLike[str] | ClusterSpec | None = None,
        tls_dir: str | os.PathLike[str] | None = None,
        initialize_head: bool | None = None,
        connect: bool | None = None,
        head_node_args: Mapping[str, Any] | None = None,
        shutdown_at_exit: bool | None = None,
    ) -> None:
        if isinstance(heads, bool):  # the first argument of Ray's class
            initialize_head = heads
            heads = None
        ours = {"heads": heads, "nodes": nodes, "num_cpus": num_cpus, "head_num_cpus": head_num_cpus}
        rays = {
            "initialize_head": initialize_head,
            "connect": connect,
            "head_node_args": head_node_args,
            "shutdown_at_exit": shutdown_at_exit,
        }
        self._ray_style = _uses_ray_arguments(ours, rays)
        if heads is None:
            heads = 1 if self._ray_style else HEADS
        _check_heads(heads, initialize_head, connect, head_node_args)
        if isinstance(autoscaling_config, str | os.PathLike):
            from ftray.autoscaler.cluster_file import read_autoscaling_spec

            autoscaling_config = read_autoscaling_spec(autoscaling_config)
        self._autoscaling = autoscaling_config
        self._cluster_id = ""
        self.token = secrets.token_hex(32)
        self.tls_dir = tls_dir_of(environ=os.environ if tls_dir is None else {TLS_DIR_VARIABLE: os.fspath(tls_dir)})
        self.session_root = scratch.make()
        self._common: dict[str, Any] = {
            "token": self.token,
            "session_root": self.session_root,
            "lifeline": True,
            "memory": 1 << 30,
            "object_store_bytes": object_store_bytes or (RAY_STORE_BYTES if self._ray_style else 64 << 20),
            "config": config or {},
            "fsync": fsync,
            "tls_dir": self.tls_dir,
        }
        self._head_num_cpus = head_num_cpus or 0.0
        cpus = num_cpus if num_cpus is not None else RAY_NUM_CPUS if self._ray_style else NUM_CPUS
        self._hooks = hooks
        self._include_dashboard = include_dashboard
        self._node_args = {"num_cpus": cpus, **(node_args or {})}
        self.object_store_bytes: int = self._common["object_store_bytes"]
        """Object store size of each process."""
        self._nodes_started = 0
        self.nodes: list[NodeProcess] = []
        """The non-head nodes."""
        self.heads: list[NodeProcess | None] = [None] * heads
        """The heads by index. An entry is None while that head is down."""
        self.endpoints = [f"tcp:{self.host_of(f'head {i}')}:{port}" for i, port in enumerate(free_ports(heads))]
        self._closed = False
        try:
            self._start_heads(initialize_head, head_node_args)
            for _ in range(nodes or 0):
                self.add_node()
            if connect:
                self.connect()
        except BaseException:
            self.shutdown()
            raise

    def _start_heads(self, initialize_head: bool | None, head_node_args: Mapping[str, Any] | None) -> None:
        """Starts all heads, or with Ray's arguments the one head that `initialize_head` asks for."""
        if not self._ray_style:
            mark_whole_cluster(self.session_root, self._heads_address)
            self.restart_heads(range(len(self.heads)))
        elif initialize_head:
            self.add_node(**(head_node_args or {}))

    @property
    def address(self) -> str:
        """The address for `ftray.init(address=...)`: all heads, comma-separated, as for `ftray start --address`.

        A program with this address needs the variables of `environ`; `connect` does not. It attaches to the newest
        node, and ends with it. To remove that node, give the program the `session_dir` of another.

        With Ray's arguments it is the head's session directory, which any program of this user can find. Ray tests rely
        on joining the first node, so that they can remove the others. Raises ClusterError if there is no head."""
        if not self._ray_style:
            return self._heads_address
        if self.head_node is None:
            raise ClusterError("this cluster has no head yet: call add_node(), whose first node is the head")
        self.head_node.wait_ready()
        return self.head_node.session_dir

    @property
    def worker_nodes(self) -> set[NodeProcess]:
        """`nodes` as a set, as in Ray."""
        return set(self.nodes)

    @property
    def gcs_address(self) -> str:
        """Ray's alias of `address`."""
        return self.address

    @property
    def _heads_address(self) -> str:
        return ",".join(endpoint.removeprefix("tcp:") for endpoint in self.endpoints)

    @property
    def head_node(self) -> NodeProcess | None:
        """The first running head."""
        return next((head for head in self.heads if head is not None), None)

    @property
    def dashboard_urls(self) -> list[str]:
        """The URLs of the running heads' dashboards. A restarted head gets a new one."""
        return [head.dashboard_url for head in self.heads if head is not None and head.dashboard_url]

    @property
    def environ(self) -> dict[str, str]:
        """Environment variables that point another program or the CLI at this cluster."""
        tls = {TLS_DIR_VARIABLE: self.tls_dir} if self.tls_dir or tls_dir_of() else {}
        return {
            "FTRAY_SESSION_ROOT": self.session_root,
            "FTRAY_ADDRESS": self.address,
            "FTRAY_TOKEN": self.token,
            **tls,
        }

    def connect(self, namespace: str | None = None, **arguments: Any) -> Any:
        """Calls `ftray.init` with this cluster's address. `shutdown` ends that session too.

        `namespace` and the other arguments are those of `init`.
        """
        return self._join(self.address, namespace, arguments)

    def _join(self, address: str, namespace: str | None, arguments: Mapping[str, Any]) -> Any:
        import ftray

        with variables_set(self.environ):
            return ftray.init(address=address, namespace=namespace, **arguments)

    # --- nodes --------------------------------------------------------------------------------------------------------

    def add_node(self, num_cpus: float | None = None, wait: bool = True, **arguments: Any) -> NodeProcess:
        """Starts a node and waits until it has joined. With `wait=False`, use `wait_for_nodes` to wait.

        `arguments` are `init`'s for a new node (`num_gpus`, `resources`, `labels`, `object_store_memory`, `memory`) or
        fields of the node specification. Ray's arguments for its ports, directories and processes are ignored.

        Raises ClusterError if the node does not start, TypeError or ValueError for invalid arguments.
        """
        from ftray.api.cluster.node_arguments import node_fields

        if num_cpus is not None:
            arguments["num_cpus"] = num_cpus
        fields = node_fields({**self._node_args, **arguments}, self._common["config"])
        if self._ray_style and self.head_node is None:
            node = self.start_head(0, **fields)
        else:
            name = f"node {self._nodes_started}"
            self._nodes_started += 1
            own = {
                "head": False,
                "address": self._heads_address,
                "host": self.host_of(name),
                "hooks": self.hooks_of(name),
            }
            with self.inside(name):
                node = NodeProcess({**self._common, **own, **fields}, name)
            self.nodes.append(node)
        if wait:
            node.wait_ready()
        return node

    def remove_node(self, node: NodeProcess, signum: int = signal.SIGTERM, allow_graceful: bool = True) -> None:
        """Stops a node, with SIGKILL unless `allow_graceful`. Raises ValueError if it is not in the cluster."""
        if isinstance(signum, bool):  # Ray's positional `allow_graceful`
            allow_graceful = signum
            signum = signal.SIGTERM
        if not allow_graceful:
            signum = signal.SIGKILL
        if node in self.heads:
            self.stop_head(self.heads.index(node), signum)
            return
        if node not in self.nodes:
            raise ValueError(f"process {node.pid} is not a node of this cluster, or was already removed")
        self.nodes.remove(node)
        node.stop(signum)

    def list_all_nodes(self) -> list[NodeProcess]:
        """Returns all running processes, heads first."""
        return [head for head in self.heads if head is not None] + self.nodes

    def wait_for_nodes(self, timeout: float = 30.0) -> None:
        """Waits until all added nodes have joined and all removed nodes are known to be dead.

        Raises TimeoutError after `timeout` seconds, listing missing and extra nodes; ClusterError if a node failed to
        start.
        """
        deadline = system.monotonic() + timeout
        nodes = self.list_all_nodes()
        for node in nodes:
            node.wait_ready(max(0.0, deadline - system.monotonic()))
        expected = {node.pid for node in nodes}
        # A node that has just died may still be reported as alive.
        while (alive := self._alive() - {node.pid for node in nodes if node.process.poll() is not None}) != expected:
            if system.monotonic() > deadline:
                missing = sorted(expected - alive)
                left = sorted(alive - expected)
                raise TimeoutError(
                    f"the cluster did not reach its expected nodes within {timeout:g} s: processes {missing or 'none'} "
                    f"have not joined, and {left or 'none'} have not left"
                )
            time.sleep(POLL_S)

    def _alive(self) -> set[int]:
        """Returns the pids of the nodes that the cluster considers alive; empty if no head responds."""
        from ftray.base.wire.node_queries import GetStatus
        from ftray.base.wire.placement import is_driver_node
        from ftray.base.wire.tool_client import ToolClient

        for head in self.heads:
            if head is None or not head.ready:
                continue
            try:
                with ToolClient(head.ready["raylet_endpoint"], bytes.fromhex(self.token)) as client:
                    tables = client.ask(GetStatus())["gcs"]
            except OSError, FtrayError:
                continue
            if tables is None:  # it has reached no leader
                continue
            nodes = tables["nodes"]
            return {node["pid"] for node in nodes if node["state"] == "ALIVE" and not is_driver_node(node["labels"])}
        return set()

    # --- heads --------------------------------------------------------------------------------------------------------

    def kill_head(self, index: int) -> None:
        """Kills a head with SIGKILL, without notice. Returns when the process is gone."""
        self.stop_head(index, signal.SIGKILL)

    def stop_head(self, index: int, signum: int = signal.SIGTERM) -> None:
        """Asks a head to stop, and waits until it has."""
        head = self.heads[index]
        self.heads[index] = None
        if head is None:
            raise ValueError(f"head {index} is not running")
        self._cluster_id = head.ready.get("cluster_id", self._cluster_id)
        head.stop(signum)

    def restart_head(self, index: int, **spec: Any) -> NodeProcess:
        """Restarts a head in its directory and waits until it has joined, which needs a majority. Raises
        ClusterError."""
        return self.restart_heads([index], **spec)[0]

    def restart_heads(self, indices: Iterable[int], **spec: Any) -> list[NodeProcess]:
        """Starts several heads at once, and waits for all of them. Raises ClusterError."""
        started = [self.start_head(index, **spec) for index in indices]
        for head in started:
            head.wait_ready()
        return started

    def start_head(self, index: int, **spec: Any) -> NodeProcess:
        """Starts a head without waiting for it."""
        if self.heads[index] is not None:
            raise ValueError(f"head {index} is already running")
        endpoint = self.endpoints[index]
        own = {
            "head": True,
            "heads": self.endpoints,
            "head_endpoint": endpoint,
            "num_cpus": self._head_num_cpus,
            "port": int(endpoint.rpartition(":")[2]),
            "gcs_dir": self.gcs_dir(index),
        }
        name = f"head {index}"
        own |= {"host": self.host_of(name), "hooks": self.hooks_of(name)}
        if spec.get("include_dashboard", self._include_dashboard):
            own |= {"include_dashboard": True, "dashboard_host": self.host_of(name), "dashboard_port": 0}
        if self._autoscaling is not None:
            import msgspec

            own["autoscaling"] = msgspec.to_builtins(self._autoscaling)
        with self.inside(name):
            head = self.heads[index] = NodeProcess({**self._common, **own, **spec}, name)
        return head

    def host_of(self, name: str) -> str:
        """Returns the address on which the named process listens."""
        return "127.0.0.1"

    def inside(self, name: str) -> AbstractContextManager[None]:
        """Returns a context in which this thread starts processes on the named process's machine."""
        return nullcontext()

    def hooks_of(self, name: str) -> list[tuple[str, str]]:
        """Returns the hooks of the named process."""
        return self._hooks(name) if self._hooks is not None else []

    def gcs_dir(self, index: int) -> str:
        """Returns the directory in which that head stores the cluster state."""
        return os.path.join(self.session_root, f"gcs-{self.endpoints[index].rpartition(':')[2]}")

    def ask_head(self, index: int, what: str = "heads", timeout_s: float = 5.0, **arguments: Any) -> Any:
        """Queries one head, as `ftray heads` does. Raises OSError or FtrayError if it does not respond.

        `what` names the query.
        """
        from ftray.base.wire.tool_client import ToolClient

        with ToolClient(
            self.endpoints[index], bytes.fromhex(self.token), timeout_s=timeout_s, tls_dir=self.tls_dir
        ) as client:
            return client.query(what, **arguments)

    def leader(self, timeout_s: float = 10.0) -> int:
        """Returns the index of the head that reports itself leader, waiting for an election. Raises ClusterError."""
        deadline = system.monotonic() + timeout_s
        while True:
            for index, head in enumerate(self.heads):
                if head is None:
                    continue
                try:
                    if self.ask_head(index, timeout_s=1.0)["role"] == "leader":
                        return index
                except OSError, FtrayError:
                    continue
            if system.monotonic() > deadline:
                raise ClusterError(f"no leader was elected within {timeout_s:g} s")
            time.sleep(POLL_S)

    def provider(self) -> Provider | None:
        """The provider of `autoscaling_config`, to list or terminate its machines. None until a head has been ready."""
        ids = [head.ready.get("cluster_id") for head in self.heads if head is not None]
        cluster_id = next(filter(None, ids), self._cluster_id)
        if self._autoscaling is None or not cluster_id:
            return None
        from ftray.autoscaler.provider import ClusterAccess
        from ftray.autoscaler.providers import create_provider

        name = self._autoscaling.name
        root = self.session_root
        access = ClusterAccess(
            name=name, cluster_id=cluster_id, token=self.token, session_root=root, tls_dir=self.tls_dir or None
        )
        return create_provider(self._autoscaling, access)

    # --- the end ------------------------------------------------------------------------------------------------------

    def shutdown(self) -> None:
        """Stops all processes, removes their files, and ends this process's session on this cluster. Idempotent."""
        if self._closed:
            return
        self._closed = True
        if "ftray.api.lifecycle" in sys.modules:
            import ftray
            from ftray.api import lifecycle

            session = lifecycle.current_session()
            if session is not None and str(session.session_dir).startswith(self.session_root + os.sep):
                ftray.shutdown()
        for node in self.nodes:
            node.stop(signal.SIGINT)  # immediately: no node remains to drain to
        for head in self.heads:
            if head is not None:
                head.stop(signal.SIGKILL)  # no head remains to take over
        try:
            if (provider := self.provider()) is not None:
                from ftray.autoscaler.teardown import terminate_all

                terminate_all(provider)
        finally:
            scratch.remove(self.session_root)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.shutdown()


class AutoscalingCluster:
    """Ray's test cluster with an autoscaler: one head, and local processes as machines. Between `start` and `shutdown`,
    `ftray.init(address="auto")` finds it, here and in child processes.

    `worker_node_types` maps a name to its `resources`, `labels`, `min_workers` and `max_workers`. Of Ray's other
    settings, `max_workers` and `idle_timeout_minutes` are used. Raises TypeError or ValueError for invalid resources.

    `head_resources` are the head's resources. Ray's `autoscaler_v2` changes nothing.
    """

    def __init__(
        self,
        head_resources: Mapping[str, float],
        worker_node_types: Mapping[str, Mapping[str, Any]],
        autoscaler_v2: bool = False,
        **config_kwargs: Any,
    ) -> None:
        from ftray.autoscaler.spec import ClusterSpec, NodeType
        from ftray.raylet.scheduling.resources import parse_resources

        limit = config_kwargs.get("max_workers", RAY_MAX_WORKERS)
        types = []
        for name, given in worker_node_types.items():
            arguments = _node_arguments(given["resources"])
            store_bytes = int(arguments.pop("object_store_memory") or RAY_STORE_BYTES)
            node_type = NodeType(
                name=name,
                resources=parse_resources(**arguments),
                labels=dict(given.get("labels", {})),
                min_nodes=given.get("min_workers", 0),
                max_nodes=given.get("max_workers", limit),
                object_store_bytes=store_bytes,
            )
            if not 0 <= node_type.min_nodes <= node_type.max_nodes:
                raise ValueError(f"node type {name!r}: min_workers must be from 0 to max_workers")
            types.append(node_type)
        idle_s = 60.0 * config_kwargs.get("idle_timeout_minutes", RAY_IDLE_MINUTES)
        self._spec = ClusterSpec(name="test", node_types=tuple(types), max_nodes=limit, idle_timeout_s=idle_s)
        self._head = {key: value for key, value in _node_arguments(head_resources).items() if value is not None}
        self._variables = ExitStack()
        self.cluster: Cluster | None = None
        """The running cluster."""

    def start(
        self, _system_config: dict[str, Any] | None = None, override_env: Mapping[str, str] | None = None
    ) -> None:
        """Starts the head, with `override_env` added to the environment. Raises ClusterError."""
        self.shutdown()
        try:
            self._variables.enter_context(variables_set(override_env or {}))
            self.cluster = Cluster(
                initialize_head=True, head_node_args=self._head, config=_system_config, autoscaling_config=self._spec
            )
            self._variables.enter_context(variables_set(self.cluster.environ))
        except BaseException:
            self.shutdown()
            raise

    def shutdown(self) -> None:
        """Stops the head and all machines, and restores the environment. Idempotent."""
        cluster, self.cluster = self.cluster, None
        self._variables.close()
        if cluster is not None:
            cluster.shutdown()


def _uses_ray_arguments(ours: Mapping[str, object], rays: Mapping[str, object]) -> bool:
    """Whether `Cluster` was called with the arguments of Ray's class. Raises TypeError for a mix of both kinds."""
    our_names = [name for name, value in ours.items() if value is not None]
    ray_names = [name for name, value in rays.items() if value is not None]
    if our_names and ray_names:
        raise TypeError(f"{our_names[0]} and {ray_names[0]} cannot be combined: use either ftray's arguments or Ray's")
    return bool(ray_names)


def _check_heads(
    heads: int, initialize_head: bool | None, connect: bool | None, head_node_args: Mapping[str, Any] | None
) -> None:
    if heads < 1:
        raise ValueError(f"heads={heads}: a cluster needs at least one head")
    if not initialize_head and (connect or head_node_args):
        what = "connect" if connect else "head_node_args"
        raise ValueError(f"{what} needs initialize_head=True: there is no head")


def _node_arguments(resources: Mapping[str, float]) -> dict[str, Any]:
    """Splits the resources of Ray's node types into the arguments of `add_node`."""
    custom = dict(resources)
    return {
        "num_cpus": custom.pop("CPU", 0),
        "num_gpus": custom.pop("GPU", 0),
        "memory": custom.pop("memory", None),
        "object_store_memory": custom.pop("object_store_memory", None),
        "resources": custom,
    }


def free_ports(count: int) -> list[int]:
    """Returns free loopback ports, for servers that set SO_REUSEADDR.

    Each is left in TIME_WAIT, so for a minute the kernel gives it to no outgoing connection, and to no other server
    that asks for any port.
    """
    ports = []
    for _ in range(count):
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
            server.accept()[0].close()
            ports.append(server.getsockname()[1])
    return ports
