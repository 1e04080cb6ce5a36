"""Placement groups on a node that rejoins after it was fenced."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from ftray.base.wire.group_messages import BundlesHeld, PrepareBundles, ReturnBundles
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.raylet.scheduling.leases import LeaseScheduler

GROUP = b"g" * 16


class Node:
    """The reservations of a node with one CPU, and its messages to the GCS."""

    def __init__(self) -> None:
        self.sent: list[Any] = []
        leases: Any = SimpleNamespace(scheduler=LeaseScheduler({"CPU": 1.0}), dispatch_soon=lambda: None)
        gcs: Any = SimpleNamespace(
            node_id=b"n" * 16, send=self.sent.append, command=lambda x, done: self.sent.append(x)
        )
        reactor: Any = SimpleNamespace(now_ms=lambda: 0.0)
        actors: Any = SimpleNamespace(held=tuple)
        self.groups = PlacementGroups(reactor, NodeStatus(), gcs, Clients(), leases, actors)


def test_a_rejoined_node_reports_its_bundles_because_it_ignored_requests_while_fenced() -> None:
    node = Node()
    node.groups.on_request(PrepareBundles(GROUP, 0, {0: {"CPU": 1.0}}))
    node.groups.on_registered()
    assert node.sent == []  # it was a member all the time
    node.groups.on_fenced("it was frozen")
    node.groups.on_request(ReturnBundles(GROUP, 1, "removed by request"))  # registered, and does not know it yet
    assert node.sent == []
    node.groups.on_registered()
    assert node.sent == [BundlesHeld((), actors=())]
    node.groups.on_request(ReturnBundles(GROUP, 1, "removed by request"))
    assert [type(each).__name__ for each in node.sent[1:]] == ["BundlesReturned"]
