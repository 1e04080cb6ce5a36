"""A cluster of several heads and nodes on one machine, for tests and to try things out.

Role: shell. Each head and each node is a real process with a session and a journal of its own, on ports of the loopback
interface; all of them end with the process that has made the cluster.

    with Cluster(heads=3, nodes=1, num_cpus=2) as cluster:
        cluster.connect()
        cluster.kill_head(cluster.leader())

Tests written for Ray's class of this name run on it, too: without arguments, or with Ray's, the first node that is
added is the head, and programs run on it like on the others.

    cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 2})
    cluster.add_node(num_cpus=1, resources={"disk": 1})
    ftray.init(address=cluster.address)

Rules: a head keeps its port and its folder for as long as the cluster lives, so that it can be killed and come back.
Heads offer no CPUs unless they are told to: programs run on the nodes, and a killed head takes no task with it.
"""

from __future__ import annotations

import os
import secrets
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from types import TracebackType
from typing import Any

from ftray.chaos import signals
from ftray.exceptions import FtrayError
from ftray.raylet import scratch, starting

READY_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 15.0
POLL_S = 0.005
HEADS = 3
NUM_CPUS = 2.0
RAYS_NUM_CPUS = 1.0
"""What a node of Ray's test clusters has, unless it is told."""
RAYS_STORE_BYTES = 150 << 20


class ClusterError(FtrayError):
    """A process of a test cluster did not start, or did not do what it should."""


class NodeProcess:
    """One process of the cluster: a head, or a node that has joined."""

    def __init__(self, spec: dict[str, Any], name: str = "") -> None:
        self.spec = spec
        self.name = name
        """"head 0", "node 3": no other process of the cluster has had it, but for a former life of the same head."""
        self.ready: dict[str, Any] = {}
        self._node = starting.NodeProcess()
        self.process = self._node.process
        self._node.begin(spec)

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def node_id(self) -> str:
        return str(self.ready.get("node_id", ""))

    @property
    def unique_id(self) -> str:
        """Ray's name for what tells nodes apart."""
        return self.node_id

    @property
    def session_dir(self) -> str:
        return str(self.ready.get("session_dir", ""))

    def wait_ready(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Waits until it is a member of its cluster. Raises ClusterError with what it said if it becomes none."""
        if not self.ready:
            try:
                self.ready = self._node.ready(timeout_s)
            except starting.NotStartedError as error:
                raise ClusterError(str(error)) from None

    def stop(self, signum: int = signal.SIGTERM, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Sends a signal, and waits for the end. What does not end in time is killed."""
        if self.process.poll() is None:
            signals.send(self.pid, signum)
        self.wait(timeout_s)

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Waits for the end of one that has been told to end. What does not end in time is killed."""
        self._node.wait(timeout_s)


class Cluster:
    """See the module. `heads` must be odd to be of use: three outlive the loss of one, five of two.

    `num_cpus` is what each of the `nodes` offers (2 by default), `head_num_cpus` what each head does. `config` are
    settings as of `_system_config`; with `fsync=False` writes survive the death of processes, not of the machine.
    `hooks` gives those of a process by its name, as for `NodeSpec.hooks`. `node_args` are the defaults of `add_node`.

    Without arguments it has three heads, which run at once. With Ray's arguments nothing runs until `add_node` has
    started the one head: at once with `initialize_head=True`, from `head_node_args`; `connect=True` then joins it.
    What is `Cluster()` in Ray is `Cluster(initialize_head=False)` here. All ends with this process, whatever
    `shutdown_at_exit` says.

    Raises ClusterError if a process does not start; then nothing is left running. Raises TypeError for arguments of
    both kinds, ValueError for what can't be.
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
        initialize_head: bool | None = None,
        connect: bool | None = None,
        head_node_args: Mapping[str, Any] | None = None,
        shutdown_at_exit: bool | None = None,
    ) -> None:
        if isinstance(heads, bool):  # the first argument of Ray's class
            heads, initialize_head = None, heads
        ours = {"heads": heads, "nodes": nodes, "num_cpus": num_cpus, "head_num_cpus": head_num_cpus}
        rays = {
            "initialize_head": initialize_head, "connect": connect, "head_node_args": head_node_args,
            "shutdown_at_exit": shutdown_at_exit,
        }  # fmt: skip
        given = [[name for name, value in each.items() if value is not None] for each in (ours, rays)]
        if all(given):
            raise TypeError(f"{given[0][0]} and {given[1][0]} can't go together: a cluster has our arguments or Ray's")
        self._as_rays = bool(given[1])
        if heads is None:
            heads = 1 if self._as_rays else HEADS
        if heads < 1:
            raise ValueError(f"heads={heads}: a cluster has at least one")
        if not initialize_head and (connect or head_node_args):
            what = "connect" if connect else "head_node_args"
            raise ValueError(f"{what} needs initialize_head=True: there is no head")
        self.token = secrets.token_hex(32)
        self.session_root = scratch.make()
        self._common: dict[str, Any] = {
            "token": self.token, "session_root": self.session_root, "lifeline": True, "memory": 1 << 30,
            "object_store_bytes": object_store_bytes or (RAYS_STORE_BYTES if self._as_rays else 64 << 20),
            "config": config or {}, "fsync": fsync,
        }  # fmt: skip
        self._head_num_cpus = head_num_cpus or 0.0
        cpus = num_cpus if num_cpus is not None else RAYS_NUM_CPUS if self._as_rays else NUM_CPUS
        self._hooks = hooks
        self._node_args = {"num_cpus": cpus, **(node_args or {})}
        self.object_store_bytes: int = self._common["object_store_bytes"]
        """Of each process."""
        self._nodes_made = 0
        self.nodes: list[NodeProcess] = []
        """Those that are no heads."""
        self.heads: list[NodeProcess | None] = [None] * heads
        """By index; None while that head does not run."""
        self.endpoints = [f"tcp:{self.host_of(f'head {i}')}:{port}" for i, port in enumerate(free_ports(heads))]
        self._closed = False
        try:
            if not self._as_rays:
                self.restart_heads(range(heads))
            elif initialize_head:
                self.add_node(**(head_node_args or {}))
            for _ in range(nodes or 0):
                self.add_node()
            if connect:
                self.connect()
        except BaseException:
            self.shutdown()
            raise

    @property
    def address(self) -> str:
        """What `ftray.init(address=...)` takes: all heads, separated by commas, as `ftray start --address` does.

        With Ray's arguments it is the head's session, which any program of this user finds: tests rely on it that
        they join the first node, and may then remove the others. Raises ClusterError if there is none."""
        if not self._as_rays:
            return self._heads_address
        if self.head_node is None:
            raise ClusterError("this cluster has no head yet: its first node is one, see add_node()")
        self.head_node.wait_ready()
        return self.head_node.session_dir

    @property
    def worker_nodes(self) -> set[NodeProcess]:
        """`nodes`, as Ray has them."""
        return set(self.nodes)

    @property
    def gcs_address(self) -> str:
        """`address`, by another name of Ray's."""
        return self.address

    @property
    def _heads_address(self) -> str:
        return ",".join(endpoint.removeprefix("tcp:") for endpoint in self.endpoints)

    @property
    def head_node(self) -> NodeProcess | None:
        """The head, or the first of several that runs."""
        return next((head for head in self.heads if head is not None), None)

    @property
    def environ(self) -> dict[str, str]:
        """Environment variables with which another program, or the command line, finds this cluster."""
        return {"FTRAY_SESSION_ROOT": self.session_root, "FTRAY_ADDRESS": self.address, "FTRAY_TOKEN": self.token}

    def connect(self, namespace: str | None = None, **arguments: Any) -> Any:
        """`ftray.init` for this process, with this cluster's address. `shutdown` ends that session, too."""
        return self._join(self.address, namespace, arguments)

    def _join(self, address: str, namespace: str | None, arguments: Mapping[str, Any]) -> Any:
        import ftray

        former = {name: os.environ.get(name) for name in self.environ}
        os.environ.update(self.environ)
        try:
            return ftray.init(address=address, namespace=namespace, **arguments)
        finally:
            for name, value in former.items():
                if value is None:
                    del os.environ[name]
                else:
                    os.environ[name] = value

    # --- nodes --------------------------------------------------------------------------------------------------------

    def add_node(self, num_cpus: float | None = None, wait: bool = True, **arguments: Any) -> NodeProcess:
        """Starts a node that joins, and waits until it has; with `wait=False`, `wait_for_nodes` does.

        `arguments` are those of `init` for a new node (`num_gpus`, `resources`, `labels`, `object_store_memory`,
        `memory`) or fields of its specification. Names of Ray's that concern ports, folders and processes of its own
        are accepted and change nothing.

        Raises ClusterError if it does not start, TypeError or ValueError for arguments that no node can have.
        """
        from ftray.api.cluster_arguments import node_fields

        if num_cpus is not None:
            arguments["num_cpus"] = num_cpus
        fields = node_fields({**self._node_args, **arguments}, self._common["config"])
        if self._as_rays and self.head_node is None:
            node = self.start_head(0, **fields)
        else:
            name = f"node {self._nodes_made}"
            self._nodes_made += 1
            own = {
                "head": False, "address": self._heads_address, "host": self.host_of(name), "hooks": self.hooks_of(name),
            }  # fmt: skip
            with self.inside(name):
                node = NodeProcess({**self._common, **own, **fields}, name)
            self.nodes.append(node)
        if wait:
            node.wait_ready()
        return node

    def remove_node(self, node: NodeProcess, signum: int = signal.SIGTERM, allow_graceful: bool = True) -> None:
        """Ends a node, by SIGKILL unless `allow_graceful`. Raises ValueError if the cluster does not have it."""
        if isinstance(signum, bool):  # by position, as Ray has it
            allow_graceful = signum
            signum = signal.SIGTERM
        if not allow_graceful:
            signum = signal.SIGKILL
        if node in self.heads:
            self.stop_head(self.heads.index(node), signum)
            return
        if node not in self.nodes:
            raise ValueError(f"process {node.pid} is no node of this cluster, or was removed before")
        self.nodes.remove(node)
        node.stop(signum)

    def list_all_nodes(self) -> list[NodeProcess]:
        """All that run, heads first."""
        return [head for head in self.heads if head is not None] + self.nodes

    def wait_for_nodes(self, timeout: float = 30.0) -> None:
        """Waits until the cluster has exactly the nodes that were added and not removed: those have joined, and what
        has ended is known to be dead.

        Raises TimeoutError after `timeout` seconds, which says what is missing or too many; ClusterError if a node
        has not started.
        """
        deadline = time.monotonic() + timeout
        nodes = self.list_all_nodes()
        for node in nodes:
            node.wait_ready(max(0.0, deadline - time.monotonic()))
        expected = {node.pid for node in nodes}
        # Whoever has just died may still be taken for alive.
        while (alive := self._alive() - {node.pid for node in nodes if node.process.poll() is not None}) != expected:
            if time.monotonic() > deadline:
                missing, left = sorted(expected - alive), sorted(alive - expected)
                raise TimeoutError(
                    f"the cluster has not the nodes that it should after {timeout:g} s: of their processes "
                    f"{missing or 'none'} are missing, and {left or 'none'} should have left"
                )
            time.sleep(POLL_S)

    def _alive(self) -> set[int]:
        """The process ids of the nodes that the cluster takes for alive; empty while no head answers."""
        from ftray.cli.tool import ToolClient

        for head in self.heads:
            if head is None or not head.ready:
                continue
            try:
                with ToolClient(head.ready["raylet_endpoint"], bytes.fromhex(self.token)) as client:
                    nodes = client.query("status")["gcs"]["nodes"]
            except (OSError, FtrayError):
                continue
            return {node["pid"] for node in nodes if node["state"] == "ALIVE"}
        return set()

    # --- heads --------------------------------------------------------------------------------------------------------

    def kill_head(self, index: int) -> None:
        """SIGKILL: nobody is told anything. Returns when the process is gone."""
        self.stop_head(index, signal.SIGKILL)

    def stop_head(self, index: int, signum: int = signal.SIGTERM) -> None:
        """Asks a head to stop, and waits until it has."""
        head, self.heads[index] = self.heads[index], None
        if head is None:
            raise ValueError(f"head {index} does not run")
        head.stop(signum)

    def restart_head(self, index: int, **spec: Any) -> NodeProcess:
        """Starts a head again, in its folder. Returns when it is a member, for which a majority must run. Raises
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
            raise ValueError(f"head {index} runs already")
        endpoint = self.endpoints[index]
        own = {
            "head": True, "heads": self.endpoints, "head_endpoint": endpoint, "num_cpus": self._head_num_cpus,
            "port": int(endpoint.rpartition(":")[2]), "gcs_dir": self.gcs_dir(index),
        }  # fmt: skip
        name = f"head {index}"
        own |= {"host": self.host_of(name), "hooks": self.hooks_of(name)}
        with self.inside(name):
            head = self.heads[index] = NodeProcess({**self._common, **own, **spec}, name)
        return head

    def host_of(self, name: str) -> str:
        """The address on which a process listens, by its name."""
        return "127.0.0.1"

    def inside(self, name: str) -> AbstractContextManager[None]:
        """For a `with` block: what this thread starts is on the machine of that process."""
        return nullcontext()

    def hooks_of(self, name: str) -> list[tuple[str, str]]:
        """Those of a process by its name."""
        return self._hooks(name) if self._hooks is not None else []

    def gcs_dir(self, index: int) -> str:
        """Where that head keeps the state of the cluster."""
        return os.path.join(self.session_root, f"gcs-{self.endpoints[index].rpartition(':')[2]}")

    def ask_head(self, index: int, what: str = "heads", timeout_s: float = 5.0, **arguments: Any) -> Any:
        """Asks one head as `ftray heads` does. Raises OSError or FtrayError if it does not answer."""
        from ftray.cli.tool import ToolClient

        with ToolClient(self.endpoints[index], bytes.fromhex(self.token), timeout_s=timeout_s) as client:
            return client.query(what, **arguments)

    def leader(self, timeout_s: float = 10.0) -> int:
        """The index of the head that leads, as it says itself; waits for an election. Raises ClusterError."""
        deadline = time.monotonic() + timeout_s
        while True:
            for index, head in enumerate(self.heads):
                if head is None:
                    continue
                try:
                    if self.ask_head(index, timeout_s=1.0)["role"] == "leader":
                        return index
                except (OSError, FtrayError):
                    continue
            if time.monotonic() > deadline:
                raise ClusterError(f"no head leads after {timeout_s:g} s")
            time.sleep(POLL_S)

    # --- the end ------------------------------------------------------------------------------------------------------

    def shutdown(self) -> None:
        """Ends this process's session, if it is one of this cluster, and all processes; removes their files. May be
        repeated."""
        if self._closed:
            return
        self._closed = True
        if "ftray.api.lifecycle" in sys.modules:
            import ftray
            from ftray.api import lifecycle

            session = lifecycle._session
            if session is not None and str(session.session_dir).startswith(self.session_root + os.sep):
                ftray.shutdown()
        for node in self.nodes:
            node.stop(signal.SIGINT)  # at once: there is nobody to hand anything on to
        for head in self.heads:
            if head is not None:
                head.stop(signal.SIGKILL)  # there is nothing to hand over to
        scratch.remove(self.session_root)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.shutdown()


def free_ports(count: int) -> list[int]:
    """Ports of the loopback interface on which nobody listens now."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]
    finally:
        for each in sockets:
            each.close()
