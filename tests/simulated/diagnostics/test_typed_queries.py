"""Each declared query has a handler, and refuses arguments of a wrong type."""

from __future__ import annotations

import msgspec
import pytest
from support.simulation import simulated

import ftray
from ftray.api.context import ask_node, ask_raylet
from ftray.base.wire import node_queries, process_queries
from ftray.base.wire.queries import TypedQuery
from ftray.base.wire.wait_queries import FactsWanted, Notice, ProcessFactsWanted, Spilled
from ftray.exceptions import FtrayError
from ftray.features.cluster_core import introspector
from ftray.features.current_core import get_core
from ftray.raylet.admin.notices import Delivery


def declared_in(module):
    classes = [each for each in vars(module).values() if isinstance(each, type) and issubclass(each, TypedQuery)]
    return [kind for kind in classes if kind.__module__ == module.__name__]


OF_NODES = [*declared_in(node_queries), FactsWanted, Delivery]
OF_PROCESSES = [*declared_in(process_queries), ProcessFactsWanted, Notice, Spilled]


def test_bytes_travel_unchanged_through_a_relay():
    copies = node_queries.GetObjectCopies([b"\xff"])
    assert node_queries.Relay.of("tcp:a:1", copies, 1.0, 1.0).wire_arguments()["arguments"] == {"object_ids": [b"\xff"]}


def wrong_arguments(kind):
    """For each argument, a value that no declaration accepts. The first wrong one is reported before a missing one."""
    for field in msgspec.structs.fields(kind):
        yield {field.encode_name: [[None]]}


@simulated(nodes=0)
def test_a_node_has_a_handler_for_each_query_and_refuses_wrong_arguments(cluster):
    head = cluster.world.cluster.heads[0]
    with pytest.raises(FtrayError, match="unknown query 'weather'") as refusal:
        cluster.query(head, "weather")
    assert sorted(str(refusal.value).partition("use one of ")[2].split(", ")) == sorted(x.what for x in OF_NODES)
    for kind in OF_NODES:
        for arguments in wrong_arguments(kind):
            expected = rf"invalid arguments of {kind.what}: .*\$\.{next(iter(arguments))}"
            with pytest.raises(FtrayError, match=expected):
                ask_raylet(kind.what, **arguments)
    for query in (node_queries.StartDrain(float("nan")), node_queries.GetJobCost("no id")):
        with pytest.raises(FtrayError, match=f"invalid arguments of {query.what}"):
            ask_node(query)
    assert ftray.get(ftray.remote(lambda: 1).options(num_cpus=0).remote()) == 1


@simulated(nodes=0)
def test_a_process_has_a_handler_for_each_query_and_refuses_wrong_arguments(cluster):
    core = get_core()
    with core.runtime.lock:
        with pytest.raises(ValueError, match="unknown query 'weather'") as refusal:
            introspector(core).answer("weather", {})
        kinds = declared_in(process_queries)
        assert str(refusal.value).partition("use one of ")[2].split(", ") == sorted(kind.what for kind in kinds)
        for kind in kinds:
            for arguments in wrong_arguments(kind):
                with pytest.raises(ValueError, match=f"invalid arguments of {kind.what}"):
                    introspector(core).answer(kind.what, arguments)


@simulated(nodes=0)
def test_a_node_that_cannot_load_its_handlers_refuses_the_query_and_tries_again(cluster):
    errors = [OSError("Too many open files")]

    def register():
        if errors:
            raise errors.pop()

    head = cluster.world.cluster.heads[0]
    head.node.raylet.query_server.register_later(register)
    with pytest.raises(FtrayError, match="cannot load the code that answers queries"):
        cluster.query(head, "start_times")
    assert cluster.query(head, "start_times")
