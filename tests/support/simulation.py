"""Runs the body of a test as the driver of a simulated cluster.

    @simulated(nodes=1)
    def test_something(cluster, tmp_path):
        node = cluster.add_node(1, resources={"place": 1})
        ...
        cluster.kill_node(node)

The body runs in a forked process, where `time.sleep` and `wait_until` use virtual time. Files are real, so tasks and
the driver can signal each other through `tmp_path`. `os.getpid`, `os.kill` and `os._exit` are real too: use
`ftray.base.system`. The test also fails if the runtime logs an error, hangs, or leaks anything.
"""

from __future__ import annotations

import functools
import inspect
import signal

import pytest
from support.processes import wait_until

from chaos.programs import Shape
from ftray.base.config import Config
from ftray.base.wire.domains import MARKET_LABEL, ON_DEMAND
from ftray.base.wire.tool_client import ToolClient
from ftray.sim.cluster.nodes import TOKEN
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import CRASH, simulate

LOG_LINES = 60
TIMEOUT_S = 60.0
QUICK_DEATHS = {
    "heartbeat_timeout_ms": 3_000,
    "heartbeat_timeout_protected_ms": Config().heartbeat_timeout_protected_ms,
}
"""Settings for a test that waits until silent nodes are declared dead. Each simulated second costs CPU time."""


def simulated(*, nodes=1, cpus=2, driver_cpus=0, store_bytes=64 << 20, seeds=(0,), stable=False, **layout):
    """Decorates a test whose first parameter is a `SimulatedCluster`. Other keywords are fields of `Layout`.

    With `stable`, the nodes are labelled as on demand, so that they keep copies for each other and not on the head.
    """
    added, nodes = (nodes, 0) if stable else (None, nodes)
    shape = Shape(nodes=nodes, cpus=cpus, driver_cpus=driver_cpus, store_bytes=store_bytes, remote="", scarce="")

    def decorate(body):
        @functools.wraps(body)
        def test(**fixtures):
            for seed in seeds:
                arguments = dict(fixtures)
                if "tmp_path" in arguments:
                    arguments["tmp_path"] /= f"seed{seed}"
                    arguments["tmp_path"].mkdir()
                _run(functools.partial(body, **arguments), seed, shape, Layout(**layout), added)

        signature = inspect.signature(body)
        test.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
        return test

    return decorate


def _run(body, seed, shape, layout, stable_nodes=None):
    def drive(world):
        cluster = SimulatedCluster(world)
        if stable_nodes is not None:
            cluster.labels = {MARKET_LABEL: ON_DEMAND}
            for _ in range(stable_nodes):
                cluster.add_node(shape.cpus)
        return body(cluster)

    report = simulate(drive, seed=seed, shape=shape, layout=layout)
    if not report.ok:
        log = "\n".join(report.log[-LOG_LINES:])
        pytest.fail(f"{log}\n\nseed {seed}, {report.kind}: {report.message}", pytrace=False)


def id_of(host):
    """The ID of a host's latest node, also after it has ended."""
    return host.node.info.node_id.hex()


class SimulatedCluster:
    """Adds, removes and queries nodes. Unlike with `world.inject`, a node that ends is not replaced."""

    def __init__(self, world):
        self.world = world
        self.nodes = world.cluster.nodes
        self.labels = {}
        """Those of added nodes."""
        self._added = len(self.nodes)

    def add_node(self, num_cpus=2, resources=None, **spec):
        """Starts a node on a new machine, and waits until it has joined. `spec` overrides fields of `NodeSpec`."""
        host = self.world.cluster.new_host(f"node{self._added}", num_cpus, resources or {})
        self._added += 1
        for name, value in {"labels": self.labels or host.spec.labels, **spec}.items():
            setattr(host.spec, name, value)
        host.on_unexpected_exit = functools.partial(self.world.fail, CRASH)
        self.nodes.append(host)
        host.start()
        wait_until(lambda: host.running, TIMEOUT_S, f"{host.name} joins")
        return host

    def kill_node(self, host):
        self.stop_node(host, signal.SIGKILL)

    def stop_node(self, host, signum=signal.SIGTERM):
        """Sends a signal to the node process, and returns its exit status."""
        host.expects_exit = True
        host.process.send_signal(signum)
        return self.wait_for_exit(host)

    def wait_for_exit(self, host):
        """Returns the exit status of the node process, once its workers have ended too."""
        wait_until(lambda: host.process.status is not None and not host.machine.alive(), TIMEOUT_S, f"{host.name} ends")
        self.nodes.remove(host)
        return host.process.status

    def collect_crashes(self):
        """Returns a list that receives the crashes and logged errors of nodes and workers, which would fail the test.
        A driver that fails or hangs still does. `del cluster.world.fail` ends this."""
        crashes = []
        fail = self.world.fail

        def collect(kind, message, signature=""):
            if kind == CRASH and "/driver[" not in message.partition("\n")[0]:
                crashes.append(message)
            else:
                fail(kind, message, signature)

        self.world.fail = collect
        return crashes

    def process(self, node_id, pid):
        """The process of that pid on a node, or None once it has been reaped."""
        (host,) = (each for each in self.world.cluster.hosts if id_of(each) == node_id)
        return host.machine.processes.get(pid)

    def query(self, host, what, **arguments):
        """Sends one query of the command-line tools to a node."""
        with self.connect(host) as tool:
            return tool.query(what, **arguments)

    def begin_drain(self, host, deadline_s=300.0, reason="by a test"):
        host.expects_exit = True
        return self.query(host, "drain", deadline_s=deadline_s, reason=reason)

    def drain(self, host, deadline_s=300.0, reason="by a test"):
        """Drains a node, which must lose nothing and exit with status 0. Returns its last progress report."""
        host.expects_exit = True
        with self.connect(host) as tool:
            state = tool.query("drain", deadline_s=deadline_s, reason=reason)
            while state["lost"] is None:
                state = tool.query("drain_watch")
        assert not state["lost"], state
        assert self.wait_for_exit(host) == 0
        return state

    def connect(self, host, timeout_s=TIMEOUT_S):
        """A connection to a node, as the command-line tools have."""
        endpoint = f"tcp:{host.machine.address}:{host.spec.port}"
        return ToolClient(endpoint, bytes.fromhex(TOKEN), timeout_s=timeout_s)
