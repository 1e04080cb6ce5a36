"""`init(trace=True)`: what is done for a program can be read in order, whichever nodes do it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import wait_until

import ftray
from ftray.cluster_utils import Cluster


def make_large() -> Any:
    return np.ones(1_000_000)


def make_small(array: Any) -> float:
    return float(array.sum())


@pytest.mark.slow
def test_the_five_phases_of_a_task_that_needs_another_ones_result(tmp_path: Path) -> None:
    """A runs on one node, B on the next, and C, which needs B's large result, on a third."""
    with Cluster(heads=1) as cluster:
        nodes = {name: cluster.add_node(1, resources={name: 1}).node_id[:12] for name in "ABC"}
        session = cluster.connect(trace=str(tmp_path / "trace"))
        b = ftray.remote(resources={"B": 1})(make_large).options(name="B")
        c = ftray.remote(resources={"C": 1})(make_small).options(name="C")

        @ftray.remote(resources={"A": 1})
        def a() -> float:
            return ftray.get(c.remote(b.remote()))

        assert ftray.get(a.remote(), timeout=30) == 1_000_000
        log = Path(session.trace_dir, "events.jsonl")
        wait_until(lambda: log.read_bytes().count(b'"object_freed"') >= 2, what="that the large result is gone")
        ftray.shutdown()
    events = [json.loads(line) for line in log.read_text().splitlines()]
    assert [event["time"] for event in events] == sorted(event["time"] for event in events)
    (large,) = {event["object"] for event in events if event["event"] == "object_stored"}

    at = 0

    def then(event: str, node: str, **facts: Any) -> dict[str, Any]:
        """The next event of that kind on that node, after the one before."""
        nonlocal at
        while at < len(events):
            found = events[at]
            if found["event"] == event and found["node"] == nodes[node] and facts.items() <= found.items():
                return found
            at += 1
        raise AssertionError(f"no {event} on node {node} with {facts} in its place")

    # 1: A's worker asks for a lease for B, and has it from B's node.
    then("leases_wanted", "A", kind="B")
    then("leases_asked_of", "A", other_node=nodes["B"])
    then("lease_granted", "B")
    then("lease_received", "A", on_node=nodes["B"])
    then("task_pushed", "A", to_node=nodes["B"])
    # 2: B runs, and its result stays there.
    then("object_stored", "B", object=large)
    then("task_done", "A", stored=[{"object": large, "on_node": nodes["B"]}])
    # 3: C's node has fetched it when it grants the lease.
    then("leases_asked_of", "A", other_node=nodes["C"])
    then("object_wanted", "C", object=large, from_node=nodes["B"])
    then("object_fetched", "C", object=large)
    then("lease_granted", "C")
    then("task_pushed", "A", to_node=nodes["C"])
    # 4: C reads it, and its own result travels in the reply.
    then("arguments_read", "C")
    then("task_ran", "C", failed=False)
    then("task_done", "A", stored=[])
    # 5: nobody needs the large result any more.
    then("object_released", "A", object=large)
    freed = {event["node"] for event in events[at:] if event["event"] == "object_freed" and event["object"] == large}
    assert freed == {nodes["B"], nodes["C"]}

    trace = json.loads((log.parent / "trace.json").read_text())["traceEvents"]
    assert {"B", "C"} <= {event["name"] for event in trace if event["ph"] == "X"}
    assert sum(event["name"] == "process_name" for event in trace) == 3


def test_what_cannot_be_traced() -> None:
    with pytest.raises(TypeError, match="name of a folder"):
        ftray.init(trace=5)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="local_mode"):
        ftray.init(trace=True, local_mode=True)


def test_failures_actors_and_generators_are_in_the_log() -> None:
    with ftray.init(num_cpus=2, trace=True, log_to_driver=False) as session:

        @ftray.remote(max_retries=0)
        def fail() -> None:
            raise ValueError("no")

        @ftray.remote
        class Adder:
            def add(self, number: int) -> int:
                return number + 1

        @ftray.remote
        def items() -> Any:
            yield from range(3)

        with pytest.raises(ValueError, match="no"):
            ftray.get(fail.remote())
        assert ftray.get(Adder.remote().add.remote(1)) == 2
        assert [ftray.get(each) for each in items.remote()] == [0, 1, 2]
    events = [json.loads(line) for line in Path(session.trace_dir, "events.jsonl").read_text().splitlines()]
    ran = {event["task"].rpartition(".")[2]: event["failed"] for event in events if event["event"] == "task_ran"}
    assert ran["fail"] and not ran["add"] and not ran["items"]
    assert not session.trace_dir.startswith("trace")
