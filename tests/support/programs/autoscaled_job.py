"""A job that grows a cluster from zero, loses a node and the leader, ends right, and lets the cluster shrink to zero.

Each provider's test runs it. The caller has connected this process to three heads without CPUs. Their autoscaler has no
machine yet, and one node type like `NODE_TYPE`, with a short idle timeout.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import ftray
from ftray.autoscaler.provider import Machine, MachineState
from ftray.autoscaler.records import LAUNCH_LABEL
from ftray.operations.admin.autoscaling import read_status
from ftray.operations.admin.connection import ClusterConnection
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

NODES = 2
NODE_TYPE = f"""
[node_types.worker]
resources = {{ CPU = 1 }}
max_nodes = {NODES}
object_store_memory = "64MiB"
"""
TASKS = 8
POLL_S = 0.1


def run_autoscaled_job(
    connection: ClusterConnection, machines: Callable[[], list[Machine]], kill_machine: Callable[[Machine], None],
    kill_leader: Callable[[], None], timeout_s: float = 45.0,
) -> None:  # fmt: skip
    """`machines` is the provider's own list. `kill_machine` ends a machine behind the autoscaler's back, without a
    drain. The head that the driver is attached to must survive `kill_leader`. `timeout_s` is for each step."""

    def wait[T](what: str, found: Callable[[], T]) -> T:
        deadline = time.monotonic() + timeout_s
        while not (result := found()):
            live = [each for each in machines() if each.state is not MachineState.ENDED]
            assert len(live) <= NODES + 1, f"too many machines: {live}"  # The killed one may still be listed.
            assert time.monotonic() < deadline, f"timed out: {what}\n{read_status(connection)}\n{machines()}"
            time.sleep(POLL_S)
        return result

    def joined() -> dict[str, str]:
        nodes = [node for node in ftray.nodes() if node["Alive"] and LAUNCH_LABEL in node["Labels"]]
        return {node["Labels"][LAUNCH_LABEL]: node["NodeID"] for node in nodes}

    @ftray.remote(num_cpus=0, max_restarts=0)
    class Gate:
        def __init__(self) -> None:
            self.nodes: set[str] = set()
            self.opened = False

        def passes(self, node_id: str) -> bool:
            self.nodes.add(node_id)
            return self.opened

        def reached_from(self) -> set[str]:
            return self.nodes

        def open(self) -> None:
            self.opened = True

    @ftray.remote(num_cpus=1)
    def square(gate: Any, number: int) -> bytes:
        while not ftray.get(gate.passes.remote(ftray.get_runtime_context().get_node_id())):
            time.sleep(0.1)
        return (number * number).to_bytes(4) * 100_000  # Large enough to stay in its node's store.

    def all_work(launches: dict[str, str]) -> bool:
        return len(launches) == NODES and set(launches.values()) <= ftray.get(gate.reached_from.remote())

    assert not machines() and not ftray.cluster_resources().get("CPU")
    here = NodeAffinitySchedulingStrategy(ftray.get_runtime_context().get_node_id(), soft=False)
    gate: Any = Gate.options(scheduling_strategy=here).remote()
    results = [square.remote(gate, number) for number in range(TASKS)]
    wait("the cluster grows from zero", lambda: all_work(joined()))

    victim, survivor = sorted(joined())
    kill_machine(next(each for each in machines() if each.launch_id == victim))
    kill_leader()
    wait("the new leader replaces the machine", lambda: victim not in (now := joined()) and all_work(now))
    assert survivor in joined(), "the change of leader cost a machine"
    wait("the provider has only the nodes' machines", lambda: {each.launch_id for each in machines()} == set(joined()))

    gate.open.remote()
    ftray.wait(results, num_returns=TASKS, timeout=timeout_s, fetch_local=False)
    wait("the cluster shrinks to zero", lambda: not machines() and not joined())
    expected = [(number * number).to_bytes(4) * 100_000 for number in range(TASKS)]
    assert ftray.get(results, timeout=timeout_s) == expected
    assert not machines(), "the results were lost in the drain, and computed again"
    wait("the status shows no machine", lambda: (read_status(connection) or {}).get("machines") == 0)
