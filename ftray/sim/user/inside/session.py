"""`init` in a simulated driver: starts the simulated cluster with the program's resources, and joins it.

Role: shell. It replaces only the step of `init` that starts a real node, so arguments are checked as usual.

The driver is on a head without CPUs, which is never killed. A program that states its resources gets one node with
exactly those, because it may rely on them to limit what runs at once. Each `init` that starts a node gets a new
cluster, except that a restarted driver returns to the cluster of its first `init` if that still runs.
"""

from __future__ import annotations

import inspect
import os
import signal
from collections.abc import Callable, Mapping
from typing import Any

from ftray.api import lifecycle
from ftray.base import system
from ftray.base.wire.domains import MARKET_LABEL, SPOT
from ftray.driver import joining, packaging
from ftray.driver.init_arguments import check_environment, check_new_node, node_spec
from ftray.sim.cluster.injector import Injector
from ftray.sim.cluster.nodes import TOKEN, Host, SimCluster
from ftray.sim.user.records import Order

NODES = 2
NUM_CPUS = 4
STORE_BYTES = 1 << 30
POLL_S = 0.002
_RESOURCES = ("num_cpus", "num_gpus", "resources")


class Sessions:
    """Makes `ftray.init` start and join a simulated cluster. `refuse` ends the run with a message. `directory` gives
    the simulated place of a checkpoint directory."""

    def __init__(
        self,
        cluster: SimCluster,
        injector: Injector,
        order: Order,
        refuse: Callable[[str], None],
        directory: Callable[[str], str],
    ) -> None:
        self._directory = directory
        self.description = "no cluster"
        self._cluster = cluster
        self._injector = injector
        self._program = order.program
        self._labels = {MARKET_LABEL: SPOT} if order.spot else {}
        self._refuse = refuse
        self._settings = {**cluster.home.spec.config, "verify_read_only": 1}
        self._started = 0
        self._keeps_cluster = False
        signature = inspect.signature(lifecycle._begin)
        pack = packaging.pack_environment
        vars(lifecycle).update(
            _begin=lambda *args, **kwargs: self._begin(**signature.bind(*args, **kwargs).arguments),
            _start_session=lambda *args, **kwargs: refuse(
                "init(local_mode=True) cannot be simulated: it has no cluster"
            ),
        )
        vars(packaging).update(pack_environment=lambda core, own: pack(core, self._simulated_environment(own)))

    def on_driver_restarted(self) -> None:
        self._keeps_cluster = self._started == 1

    def _begin(
        self,
        address: str | None,
        new_node: Mapping[str, Any],
        namespace: str,
        log_to_driver: bool,
        runtime_env: Mapping[str, Any] | None,
        system_config: Mapping[str, Any] | None,
        checkpoint_dir: str,
        **others: Any,
    ) -> lifecycle.Session:
        check_new_node(new_node)
        if runtime_env is not None:
            runtime_env = check_environment(self._simulated_environment(runtime_env))
        if self._keeps_cluster:
            self._keeps_cluster = False
        elif address in (None, "local") or not self._started:
            self._stop_cluster()
            self._start_cluster(node_spec(new_node, system_config), any(new_node[name] for name in _RESOURCES))
        node = self._cluster.home.node
        assert node is not None
        checkpoint_dir = checkpoint_dir and self._directory(checkpoint_dir)
        info = {**node.ready(), "token": TOKEN}
        core, printer = joining.join(
            info,
            namespace,
            log_to_driver,
            lifecycle.REGISTER_TIMEOUT_S,
            runtime_env,
            checkpoint_dir=checkpoint_dir,
            begin_checkpoints=lifecycle.begin_checkpoints,
        )
        session = lifecycle._session = lifecycle.Session(core, info, printer)
        system.at_exit(lifecycle.shutdown)
        return session

    def _start_cluster(self, wanted: Mapping[str, Any], states_resources: bool) -> None:
        cluster = self._cluster
        program = self._program
        head = self._cluster.home
        count = program.nodes or (1 if states_resources else NODES)
        cpus = next(each for each in (program.num_cpus, wanted["num_cpus"], NUM_CPUS) if each is not None)
        nodes = f"{count} {'spot ' if self._labels else ''}node{'s' if count > 1 else ''}"
        self.description = f"a head for the driver, and {nodes} with {cpus:g} CPUs"
        self._started += 1
        head.spec.config = {**wanted["config"], **self._settings}
        head.spec.gcs_dir = f"/gcs{self._started}"
        cluster.nodes[:] = [cluster.new_host(f"node{x + 1}", cpus, dict(wanted["resources"])) for x in range(count)]
        for host in cluster.nodes:
            host.spec.num_gpus = wanted["num_gpus"] or 0
            host.spec.labels = {**(wanted["labels"] or {}), **self._labels}
            host.spec.memory = wanted["memory"] or host.spec.memory
        for group in ([head], cluster.nodes):
            for host in group:
                host.spec.object_store_bytes = wanted["object_store_bytes"] or STORE_BYTES
                host.start()
            _await(lambda: all(each.running for each in group))  # noqa: B023

    def _stop_cluster(self) -> None:
        _await(lambda: not self._injector.active)
        head: Host = self._cluster.home
        for host in self._cluster.nodes:
            host.machine.power_off()
        if (process := head.process) is not None:
            process.send_signal(signal.SIGKILL)
            _await(lambda: process.status is not None)

    def _simulated_environment(self, own: Mapping[str, Any]) -> dict[str, Any]:
        """All nodes see the same files, so the program's folders need no upload, only a place on the import path."""
        env = dict(own)
        for key in ("pip", "uv", "conda", "container", "py_executable"):
            if env.get(key):
                self._refuse(f"runtime_env's `{key}` cannot be simulated: install the packages here, and leave it out")
        paths = []
        if folder := env.pop("working_dir", None):
            if os.path.realpath(folder) not in (os.getcwd(), os.path.realpath(self._program.folder)):
                self._refuse(
                    f"runtime_env's working_dir {str(folder)!r} cannot be simulated: only the current folder can"
                )
            paths.append(self._program.folder)
        for module in env.pop("py_modules", None) or ():
            path = os.path.join(self._program.folder, getattr(module, "__path__", [module])[0])
            paths.append(path if path.endswith(".whl") else os.path.dirname(os.path.normpath(path)))
        env.pop("excludes", None)
        if paths:
            env["env_vars"] = {"PYTHONPATH": os.pathsep.join(paths), **env.get("env_vars", {})}
        return env


def _await(done: Callable[[], bool]) -> None:
    while not done():
        system.sleep(POLL_S)
