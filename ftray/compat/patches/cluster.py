"""Ray's test cluster, for a `Cluster` that is given none of ftray's own arguments.

Such a cluster has no node until `add_node`. Its sessions are in the user's session root, so its `HOST:PORT` and "auto"
find it from any process, without a token. With any argument that only ftray has, it behaves as without the alias.
"""

from __future__ import annotations

import os
import signal
from typing import Any

import ftray
from ftray.exceptions import also
from ftray.raylet.session.folders import clean_session, default_root

RAYS_ARGUMENTS = ("initialize_head", "connect", "head_node_args", "shutdown_at_exit")


def adopt_rays_cluster(module: Any) -> None:
    _add_to_nodes(module.NodeProcess)

    class Cluster(module.Cluster):  # type: ignore[misc]
        __doc__ = module.Cluster.__doc__
        redis_address = None
        _root = ""
        """The session root of Ray's kind of cluster; empty for ftray's."""

        def __init__(self, *args: Any, **options: Any) -> None:
            if args and isinstance(args[0], bool) and (len(args) > 1 or set(options) <= set(RAYS_ARGUMENTS)):
                options = dict(zip(RAYS_ARGUMENTS[: len(args)], args, strict=True), **options)
                args = ()
            if args or not set(options) <= set(RAYS_ARGUMENTS):
                super().__init__(*args, **options)
                return
            if options.get("connect") and not options.get("initialize_head"):
                raise also(ValueError, RuntimeError)("connect needs initialize_head=True: there is no head")
            super().__init__(initialize_head=False, node_args={"num_gpus": 0})
            self._root = self._common["session_root"] = os.environ.get("FTRAY_SESSION_ROOT") or default_root()
            del self._common["memory"]  # Each node offers the machine's, since Ray Data asks for gigabytes.
            self._started: list[Any] = []
            try:
                if options.get("initialize_head"):
                    self.add_node(**(options.get("head_node_args") or {}))
                if options.get("connect"):
                    self.connect()
            except BaseException:
                self.shutdown()
                raise

        @property
        def address(self) -> Any:
            if not self._root:
                return super().address
            if self.head_node is None:
                return None
            self.head_node.wait_ready()
            return self._heads_address

        @property
        def environ(self) -> dict[str, str]:
            return {**super().environ, "FTRAY_SESSION_ROOT": self._root or self.session_root}

        @property
        def webui_url(self) -> str:
            return self.head_node.webui_url if self.head_node is not None else ""

        @property
        def connected(self) -> bool:
            return _own_node_id() in {node.node_id for node in self.list_all_nodes()}

        def connect(self, namespace: str | None = None, **arguments: Any) -> Any:
            if self._root:
                if self.head_node is None:
                    raise module.ClusterError("this cluster has no head yet: call add_node() first")
                arguments.setdefault("ignore_reinit_error", True)
            return super().connect(namespace, **arguments)

        def add_node(self, *args: Any, **arguments: Any) -> Any:
            if not self._root:
                return super().add_node(*args, **arguments)
            if len(args) == 1 and isinstance(args[0], bool):  # Ray's first parameter
                arguments = dict(wait=args[0], **arguments)
                args = ()
            if self.head_node is None and (port := arguments.pop("gcs_server_port", None)):
                self.endpoints[0] = f"{self.endpoints[0].rpartition(':')[0]}:{port}"
            self._started.append(node := super().add_node(*args, **arguments))
            return node

        def remove_node(self, node: Any, *args: Any, **options: Any) -> None:
            if self._root and node in self.list_all_nodes() and node.node_id == _own_node_id():
                ftray.shutdown()
                raise ValueError(
                    "this program was attached to that node, and could not run without it. Its session has been shut "
                    "down, and the node still runs: remove another node, or call remove_node again"
                )
            super().remove_node(node, *args, **options)

        def remaining_processes_alive(self) -> bool:
            """Whether all nodes run, other than those that were removed or killed through this class."""
            return all(node.remaining_processes_alive() for node in self.list_all_nodes())

        def shutdown(self) -> None:
            if self._root and _own_node_id() in {node.node_id for node in self._started}:
                ftray.shutdown()
            super().shutdown()
            while self._root and self._started:
                if session_dir := self._started.pop().session_dir:
                    clean_session(session_dir)  # A killed node leaves its files.

    Cluster.__module__ = module.__name__
    Cluster.__qualname__ = "Cluster"
    module.Cluster = Cluster


def _own_node_id() -> str | None:
    return ftray.get_runtime_context().get_node_id() if ftray.is_initialized() else None


def _add_to_nodes(node_class: Any) -> None:
    def address(node: Any) -> str:
        from ftray.raylet.session.addresses import address_of

        node.wait_ready()
        return address_of(node.ready)

    def kill(node: Any, check_alive: bool = True, allow_graceful: bool = False, wait: bool = False) -> None:
        """Ends the node's process, and with it its workers. The node stays in the cluster's lists."""
        node.was_killed = True
        node.stop(signal.SIGTERM if allow_graceful else signal.SIGKILL)

    added = {
        "address": property(address),
        "gcs_address": property(address),
        "node_ip_address": property(lambda node: node.spec["host"]),
        "webui_url": property(lambda node: node.dashboard_url.rpartition("://")[2]),
        "is_head": lambda node: node.spec["head"],
        "get_session_dir_path": lambda node: node.session_dir,
        "get_logs_dir_path": lambda node: os.path.join(node.session_dir, "logs"),
        "was_killed": False,
        "kill_raylet": kill,
        "kill_all_processes": kill,
        "any_processes_alive": lambda node: node.process.poll() is None,
        "remaining_processes_alive": lambda node: node.was_killed or node.process.poll() is None,
    }
    for name, value in added.items():
        setattr(node_class, name, value)
